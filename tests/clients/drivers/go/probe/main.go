// Command probe prints all that a program could log about each bad setting. See tests/clients/secrets_test.ts.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	distrilock "example.invalid/owner/distrilock/client/go"
)

func main() {
	for args := os.Args[1:]; len(args) > 0; args = args[3:] {
		os.Setenv("DISTRILOCK_SERVER", args[0])
		os.Setenv(args[1], args[2])
		for err := acquire(); err != nil; err = errors.Unwrap(err) {
			fmt.Printf("%v %#v\n", err, err)
		}
		os.Unsetenv(args[1])
		fmt.Println("\f")
	}
}

func acquire() error {
	client, err := distrilock.New(distrilock.Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Acquire(context.Background(), "a", distrilock.WithWait(0))
	return err
}
