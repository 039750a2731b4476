package distrilock

import (
	"context"
	"math/rand/v2"
	"time"
)

const (
	// forever stands for "no limit" in deadline arithmetic, and is far from overflowing.
	forever = 10 * 365 * 24 * time.Hour
	// responseTimeout is how long to wait for a response that is due.
	responseTimeout = 2 * time.Second
	// stopDelay is how long the holder of an expired lock has to stop before the client releases the lock.
	stopDelay = time.Second
	// stopWorkTimeout is how long Close waits for the functions that run under a lock.
	stopWorkTimeout = 10 * time.Second
	// maxSleep limits the timers that guard a deadline, because timers stop while the system is suspended.
	maxSleep = 2 * time.Second

	minBackoff = 100 * time.Millisecond
	maxBackoff = time.Second
)

// remaining is like time.Until, but trusts whichever clock is further ahead. The monotonic clock stops while
// the system is suspended, and the wall clock can be set back. Neither may extend a lock.
func remaining(deadline time.Time) time.Duration {
	now := time.Now()
	return min(deadline.Sub(now), deadline.Round(0).Sub(now))
}

// safeDeadline returns until when to rely on a promise, in the response to a request that was sent at sent,
// that left of a lifetime remains. It allows 2% for clock drift, and 3% (at most 1 s) for the holder to stop.
func safeDeadline(sent time.Time, left, lifetime time.Duration) time.Time {
	drift := left / 50
	stop := min(lifetime/100*3, time.Second)
	return sent.Add(left - drift - stop)
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// backoff returns the delay after an attempt, counted from 0. Jitter spreads out a failed server's clients.
func backoff(attempt int) time.Duration {
	limit := min(minBackoff<<min(attempt, 10), maxBackoff)
	return limit/2 + rand.N(limit/2)
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return contextError(ctx)
	}
}

// withResponseTimeout sets a limit of the client's own, which contextError reports as an outage.
func withResponseTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, errNoResponse)
}

// forCleanup returns a context that ends responseTimeout after ctx, for releases that the caller has deferred.
func forCleanup(ctx context.Context) (context.Context, context.CancelFunc) {
	longer, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		time.AfterFunc(responseTimeout, func() { cancel(errNoResponse) })
	})
	return longer, func() {
		stop()
		cancel(nil)
	}
}

func contextError(ctx context.Context) error {
	err := ctx.Err()
	if err != nil && context.Cause(ctx) == errNoResponse {
		return errNoResponse
	}
	return err
}
