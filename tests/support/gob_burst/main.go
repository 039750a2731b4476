// Command gob_burst starts many clients of the original distrilock's protocol at once, with gob over TCP.
// Each locks a new name at the first server. A rival then connects to the second server, and tries that name.
//
// Arguments: the two addresses, and the number of clients. It prints one JSON object, with how often each
// response occurred, and the longest time from a connection attempt or request to its response.
package main

import (
	"encoding/gob"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"strconv"
	"sync"
	"time"
)

// LockRequest and LockResponse have the original's names, which gob sends.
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

var commands = map[string]uint8{"acquire": 2, "release": 3, "verify": 4}

var report = struct {
	mutex     sync.Mutex
	Counts    map[string]int `json:"counts"`
	SlowestMs int64          `json:"slowestMs"`
}{Counts: map[string]int{}}

type client struct {
	net.Conn
	encoder *gob.Encoder
	decoder *gob.Decoder
	// When the connection attempt began, until the first response.
	since time.Time
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func dial(address string) *client {
	since := time.Now()
	connection, err := net.Dial("tcp", address)
	check(err)
	return &client{connection, gob.NewEncoder(connection), gob.NewDecoder(connection), since}
}

func (c *client) request(command, name string) {
	since := c.since
	if since.IsZero() {
		since = time.Now()
	}
	c.since = time.Time{}
	check(c.encoder.Encode(LockRequest{VersionMinor: 1, Command: commands[command], LockName: name}))
	var response LockResponse
	check(c.decoder.Decode(&response))
	elapsedMs := time.Since(since).Milliseconds()
	report.mutex.Lock()
	defer report.mutex.Unlock()
	report.Counts[fmt.Sprintf("%s: %d %s", command, response.Result, response.Reason)]++
	if elapsedMs > report.SlowestMs {
		report.SlowestMs = elapsedMs
	}
}

func main() {
	count, err := strconv.Atoi(os.Args[3])
	check(err)
	var refused, finished sync.WaitGroup
	refused.Add(count)
	finished.Add(count)
	for index := 0; index < count; index++ {
		go func(name string) {
			defer finished.Done()
			holder := dial(os.Args[1])
			defer holder.Close()
			holder.request("acquire", name)
			rival := dial(os.Args[2])
			defer rival.Close()
			rival.request("acquire", name)
			holder.request("verify", name)
			// No client leaves early, so that the servers really have all connections at once.
			refused.Done()
			refused.Wait()
			holder.request("release", name)
		}(fmt.Sprintf("burst-%d", index))
	}
	finished.Wait()
	check(json.NewEncoder(os.Stdout).Encode(&report))
}
