package gocronlock_test

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"

	distrilock "example.invalid/owner/distrilock/client/go"
	"example.invalid/owner/distrilock/client/go/gocronlock"
)

func testServer(t *testing.T) string {
	server := os.Getenv("DISTRILOCK_TEST_SERVER")
	if server == "" {
		t.Skip("DISTRILOCK_TEST_SERVER is not set")
	}
	return server
}

func newClient(t *testing.T) *distrilock.Client { return newClientOf(t, testServer(t)) }

func newClientOf(t *testing.T, server string) *distrilock.Client {
	client, err := distrilock.New(distrilock.Config{Servers: []string{server}, Prefix: uuid.NewString()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// schedule starts a scheduler with a frequent job. The channel gets nil for a run, or the locker's error.
func schedule(t *testing.T, option gocron.SchedulerOption) (gocron.Scheduler, <-chan error) {
	scheduler, err := gocron.NewScheduler(option)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { scheduler.Shutdown() })
	runs := make(chan error, 1000)
	_, err = scheduler.NewJob(
		gocron.DurationJob(50*time.Millisecond),
		gocron.NewTask(func() { runs <- nil }),
		gocron.WithName("job"),
		gocron.WithSingletonMode(gocron.LimitModeReschedule),
		gocron.WithEventListeners(gocron.AfterLockError(func(_ uuid.UUID, _ string, err error) { runs <- err })),
	)
	if err != nil {
		t.Fatal(err)
	}
	scheduler.Start()
	return scheduler, runs
}

func wantNext(t *testing.T, runs <-chan error, want error) {
	t.Helper()
	select {
	case got := <-runs:
		if !errors.Is(got, want) {
			t.Fatalf("got %v, want %v", got, want)
		}
	case <-time.After(10 * time.Second):
		t.Fatal("the job was not scheduled")
	}
}

func TestLockerKeepsLateHostFromRepeatingJob(t *testing.T) {
	option := gocron.WithDistributedLocker(gocronlock.NewLocker(newClient(t), time.Minute))
	first, runs := schedule(t, option)
	wantNext(t, runs, nil)
	first.StopJobs()
	_, lateRuns := schedule(t, option)
	wantNext(t, lateRuns, distrilock.ErrBusy)
}

func TestLockerReleasesAfterEachRun(t *testing.T) {
	_, runs := schedule(t, gocron.WithDistributedLocker(gocronlock.NewLocker(newClient(t), 0)))
	wantNext(t, runs, nil)
	wantNext(t, runs, nil)
}

// serverAfter returns the address of a proxy that drops all connections until an outage is over.
func serverAfter(t *testing.T, outage time.Duration) string {
	target := strings.TrimPrefix(testServer(t), "distrilock://")
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	start := time.Now()
	forward := func(client net.Conn) {
		defer client.Close()
		if time.Since(start) < outage {
			return
		}
		if server, err := net.Dial("tcp", target); err == nil {
			defer server.Close()
			go io.Copy(server, client)
			io.Copy(client, server)
		}
	}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go forward(client)
		}
	}()
	return "distrilock://" + listener.Addr().String()
}

func TestLockerOutlastsRestart(t *testing.T) {
	t.Parallel()
	client := newClientOf(t, serverAfter(t, 3*time.Second))
	_, runs := schedule(t, gocron.WithDistributedLocker(gocronlock.NewLocker(client, time.Minute)))
	wantNext(t, runs, nil)
}

func TestLockerGivesUpBeforeItCouldRepeatJob(t *testing.T) {
	t.Parallel()
	const minHold = 6 * time.Second
	client := newClientOf(t, serverAfter(t, minHold))
	_, runs := schedule(t, gocron.WithDistributedLocker(gocronlock.NewLocker(client, minHold)))
	wantNext(t, runs, distrilock.ErrUnavailable)
}

func TestElectorHandsOver(t *testing.T) {
	client := newClient(t)
	var first, second gocronlock.Elector
	_, firstRuns := schedule(t, gocron.WithDistributedElector(&first))
	_, secondRuns := schedule(t, gocron.WithDistributedElector(&second))
	ctx, resign := context.WithCancel(context.Background())
	defer resign()
	go first.Run(ctx, client, "leader")
	wantNext(t, firstRuns, nil)
	go second.Run(context.Background(), client, "leader")
	for range 3 {
		wantNext(t, firstRuns, nil)
	}
	if len(secondRuns) > 0 {
		t.Fatal("both schedulers ran the job")
	}
	resign()
	wantNext(t, secondRuns, nil)
	if first.IsLeader(ctx) == nil {
		t.Fatal("both schedulers lead")
	}
}

func TestCloseWaitsForRunningJob(t *testing.T) {
	config := distrilock.Config{Servers: []string{testServer(t)}, Prefix: uuid.NewString()}
	client, _ := distrilock.New(config)
	rival, _ := distrilock.New(config)
	defer rival.Close()
	ctx := context.Background()
	lock, err := gocronlock.NewLocker(client, 0).Lock(ctx, "job")
	if err != nil {
		t.Fatal(err)
	}
	closed := make(chan error, 1)
	go func() { closed <- client.Close() }()
	if _, err := rival.Acquire(ctx, "job", distrilock.WithWait(300*time.Millisecond)); !errors.Is(err, distrilock.ErrBusy) {
		t.Errorf("got %v while the job was running, want a busy lock", err)
	}
	lock.Unlock(ctx)
	wantNext(t, closed, nil)
	if _, err := rival.TryAcquire(ctx, "job"); err != nil {
		t.Fatal(err)
	}
}
