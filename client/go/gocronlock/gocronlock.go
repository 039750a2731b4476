// Package gocronlock makes the gocron schedulers of several hosts run each job on only one of them.
//
// gocron cannot interrupt a job whose lock is lost, and passes it no fencing token. If a job needs either, or
// another host should repeat a failed run, call [distrilock.Client.Once] in the job instead.
package gocronlock

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-co-op/gocron/v2"

	distrilock "example.invalid/owner/distrilock/client/go"
)

const (
	retryDelay   = 250 * time.Millisecond
	minRetryTime = 2 * time.Second
)

// NewLocker returns a locker for [gocron.WithDistributedLocker]. It locks the job's name for each run, and a
// scheduler that finds the name locked skips that run. Give each job a unique [gocron.WithName]: the default is
// the name of its function, which other jobs and programs may share.
//
// The name stays locked for at least minHold, so that a host whose clock is behind does not repeat a short
// job. Choose more than twice your clock skew, and less than the interval between runs. During an outage, a
// run waits for half of minHold, or at least 2 s, and is then skipped.
//
// [distrilock.Client.Close] waits for running jobs as it does for [distrilock.Client.Do].
func NewLocker(client *distrilock.Client, minHold time.Duration, opts ...distrilock.Option) gocron.Locker {
	opts = append([]distrilock.Option{distrilock.WithAtLeast(minHold)}, opts...)
	return &locker{client, minHold, append(opts, distrilock.WithWait(0))}
}

type locker struct {
	client  *distrilock.Client
	minHold time.Duration
	opts    []distrilock.Option
}

func (l *locker) Lock(ctx context.Context, key string) (gocron.Lock, error) {
	// gocron skips the run after any error, so a restart of the server would drop it on every host. Retries end
	// well within minHold, or a host that was cut off would repeat another host's run.
	retries, cancel := context.WithTimeout(ctx, max(l.minHold/2, minRetryTime))
	defer cancel()
	lock, err := l.try(ctx, key)
	for errors.Is(err, distrilock.ErrUnavailable) && !errors.Is(err, distrilock.ErrClosed) {
		outage := err
		time.Sleep(retryDelay)
		lock, err = l.try(retries, key)
		if err != nil && retries.Err() != nil {
			return nil, outage
		}
	}
	return lock, err
}

// try holds the lock in a call of Do that lasts until Unlock, so that closing the client does not free the lock
// of a running job.
func (l *locker) try(ctx context.Context, key string) (gocron.Lock, error) {
	granted, finished, result := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	go func() {
		result <- l.client.Do(ctx, key, func(context.Context, *distrilock.Lock) error {
			close(granted)
			<-finished
			return nil
		}, l.opts...)
	}()
	select {
	case <-granted:
		return jobLock(sync.OnceValue(func() error {
			close(finished)
			return <-result
		})), nil
	case err := <-result:
		return nil, err
	}
}

// A jobLock releases its lock when it is called.
type jobLock func() error

func (release jobLock) Unlock(context.Context) error { return release() }

// ErrNotLeader is returned by [Elector.IsLeader].
var ErrNotLeader = errors.New("gocronlock: not the leader")

// Elector is for [gocron.WithDistributedElector], which runs all jobs on one host. The zero value is ready
// for [Elector.Run].
type Elector struct {
	term atomic.Pointer[distrilock.Lock]
}

var _ gocron.Elector = (*Elector)(nil)

// Run campaigns for name until ctx ends, and returns like [distrilock.Client.Lead]. Shut the scheduler down
// before you cancel ctx or close the client, or its running jobs can overlap with those of the next leader.
func (e *Elector) Run(ctx context.Context, client *distrilock.Client, name string, opts ...distrilock.Option) error {
	return client.Lead(ctx, name, func(ctx context.Context, lock *distrilock.Lock) error {
		e.term.Store(lock)
		<-ctx.Done()
		return nil
	}, opts...)
}

// IsLeader returns nil during a term, and [ErrNotLeader] otherwise.
func (e *Elector) IsLeader(context.Context) error {
	if lock := e.term.Load(); lock == nil || lock.Err() != nil {
		return ErrNotLeader
	}
	return nil
}
