module driver

go 1.23

require distrilock v0.0.0

replace distrilock => ../../../../client/go
