package gocronlock_test

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"distrilock"
	"distrilock/gocronlock"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"
)

func newClient(t *testing.T) *distrilock.Client {
	server := os.Getenv("DISTRILOCK_TEST_SERVER")
	if server == "" {
		t.Skip("DISTRILOCK_TEST_SERVER is not set")
	}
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
