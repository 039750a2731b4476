module example.invalid/owner/distrilock/client/go/gocronlock

go 1.23

require example.invalid/owner/distrilock/client/go v0.1.0

require (
	github.com/go-co-op/gocron/v2 v2.23.2
	github.com/google/uuid v1.6.0
)

require (
	github.com/jonboulle/clockwork v0.5.0 // indirect
	github.com/robfig/cron/v3 v3.0.1 // indirect
)

// Applies only within this repository. Programs that import the adapter get the version above.
replace example.invalid/owner/distrilock/client/go => ../
