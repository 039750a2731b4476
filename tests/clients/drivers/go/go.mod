module driver

go 1.23

require example.invalid/owner/distrilock/client/go v0.0.0

replace example.invalid/owner/distrilock/client/go => ../../../../client/go
