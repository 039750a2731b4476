// Command bench is the Go counterpart of ../application.ts, with only its "run" command.
//
// Usage: bench distrilock|redsync PORT
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	distrilock "example.invalid/owner/distrilock/client/go"
)

const (
	retryDelay = 10 * time.Millisecond // redsync's default would inflate its waits
	poolSize   = 64                    // a Redis connection for every task
)

// A section uses a feature once. Without a feature, it acquires a lock and releases it.
type section func(name string, w workload) error

var errResign = errors.New("resign")

func openDistrilock(address string) section {
	client, err := distrilock.New(distrilock.Config{Servers: []string{"distrilock://" + address}})
	check(err)
	return func(name string, w workload) error {
		ctx := context.Background()
		var options []distrilock.Option
		switch w.Feature {
		case "lease":
			lease, err := client.AcquireLease(ctx, name, 30*time.Second)
			check(err)
			return lease.Release(ctx)
		case "job":
			job := "job/" + strconv.Itoa(rand.IntN(w.Size))
			run := func(context.Context, distrilock.JobContext) error { return nil }
			_, err := client.Once(ctx, job, distrilock.JobSchedule{Every: time.Hour, Force: true}, run)
			return err
		case "leader":
			term := func(context.Context, *distrilock.Lock) error { return errResign }
			err := client.Lead(ctx, name, term, distrilock.WithReason(strings.Repeat("x", w.Size)))
			if errors.Is(err, errResign) {
				return nil
			}
			return err
		case "names":
			var more []string
			for index := range w.Size - 1 {
				more = append(more, name+"/"+strconv.Itoa(index))
			}
			options = append(options, distrilock.WithNames(more...))
		case "semaphore":
			options = append(options, distrilock.WithSlots(w.Size), distrilock.WithTake(w.Size/2))
		}
		return client.Do(ctx, name, func(context.Context, *distrilock.Lock) error { return nil }, options...)
	}
}

func openRedsync(address string) section {
	locks := redsync.New(goredis.NewPool(redis.NewClient(&redis.Options{Addr: address, PoolSize: poolSize})))
	return func(name string, _ workload) error {
		mutex := locks.NewMutex(name, redsync.WithTries(math.MaxInt), redsync.WithRetryDelay(retryDelay))
		if err := mutex.Lock(); err != nil {
			return err
		}
		_, err := mutex.Unlock()
		return err
	}
}

type workload struct {
	Tasks   int
	Names   string
	Feature string
	Size    int
}

var lastName atomic.Int64

func (w workload) name(task int) string {
	switch w.Names {
	case "own":
		return "own/" + strconv.Itoa(task)
	case "new":
		return "new/" + strconv.FormatInt(lastName.Add(1), 10)
	}
	return "hot"
}

func (w workload) run(lock section, duration time.Duration) map[string]any {
	start, startCPU := time.Now(), cpuTime()
	worst := make([]time.Duration, w.Tasks)
	var count atomic.Int64
	var wg sync.WaitGroup
	for task := range w.Tasks {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for called := time.Now(); called.Sub(start) < duration; called = time.Now() {
				check(lock(w.name(task), w))
				worst[task] = max(worst[task], time.Since(called))
				count.Add(1)
			}
		}()
	}
	wg.Wait()
	return map[string]any{
		"count":     count.Load(),
		"worstMs":   slices.Max(worst).Seconds() * 1000,
		"elapsedMs": time.Since(start).Seconds() * 1000,
		"cpuMicros": (cpuTime() - startCPU).Microseconds(),
	}
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	libraries := map[string]func(string) section{"distrilock": openDistrilock, "redsync": openRedsync}
	lock := libraries[os.Args[1]]("127.0.0.1:" + os.Args[2])
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var command string
		var w workload
		var ms int
		check(input.Decode(&[]any{&command, &w, &ms}))
		check(json.NewEncoder(os.Stdout).Encode(w.run(lock, time.Duration(ms)*time.Millisecond)))
	}
}
