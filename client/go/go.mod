module example.invalid/owner/distrilock/client/go

go 1.23
