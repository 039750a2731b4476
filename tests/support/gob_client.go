// A client for the original distrilock protocol: gob-encoded requests over one TCP connection.
// Arguments: the address, then a command number and lock name per request. Prints one line per response.
package main

import (
	"encoding/gob"
	"fmt"
	"net"
	"os"
	"strconv"
)

type LockRequest struct {
	VersionMajor uint8
	VersionMinor uint8
	Command      uint8
	LockName     string
}

type LockResponse struct {
	LockRequest
	Result   uint8
	Reason   string
	IsLocked bool
}

func check(err error) {
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func main() {
	connection, err := net.Dial("tcp", os.Args[1])
	check(err)
	encoder, decoder := gob.NewEncoder(connection), gob.NewDecoder(connection)
	for rest := os.Args[2:]; len(rest) > 1; rest = rest[2:] {
		command, err := strconv.Atoi(rest[0])
		check(err)
		check(encoder.Encode(LockRequest{VersionMinor: 1, Command: uint8(command), LockName: rest[1]}))
		var response LockResponse
		check(decoder.Decode(&response))
		fmt.Println(response.Command, response.LockName, response.Result, response.Reason, response.IsLocked)
	}
}
