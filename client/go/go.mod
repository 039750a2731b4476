module distrilock

go 1.23
