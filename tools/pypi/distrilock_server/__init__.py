"""The distrilock server, its command and its pytest fixture, whose type is `distrilock_server.testing.LockServer`."""
