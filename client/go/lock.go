package distrilock

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// minLifetime is what the server rounds a shorter TTL or maximum hold up to [P-34].
	minLifetime = 100 * time.Millisecond
	// storeRetryTimeout is how long a request about a held lock is repeated while the store is unavailable.
	storeRetryTimeout = 30 * time.Second
)

// Do waits for the lock, calls fn, and releases the lock, even if fn panics.
//
// The context of fn derives from ctx. If the lock is lost, that context is canceled with a cause that matches
// [ErrLost], and so does the result of Do, even if fn returns nil. Otherwise Do returns the error of fn or of
// [Client.Acquire]. Canceling ctx does not release the lock until fn has returned.
//
// A Do whose ctx derives from the context of another one uses that lock if the lock has all the names and both
// could be held together, as two [Shared] locks can. With [WithTTL] or [WithMaxHold], it gets a lock of its own
// ahead of the waiters instead. The outer Do waits for both functions. Any other nested request that could wait
// for the outer lock returns [ErrDeadlock].
//
// During an outage, Do waits 2 s for the release and then leaves it to the background.
func (c *Client) Do(ctx context.Context, name string, fn func(context.Context, *Lock) error, opts ...Option) error {
	o := c.options(opts)
	if outer := c.joinEnclosing(ctx, name, o); outer != nil {
		return c.runNested(ctx, outer, name, o, fn)
	}
	l, err := c.acquire(ctx, ctx, name, o)
	if err != nil {
		return err
	}
	return l.run(fn)
}

// Acquire waits for the lock, which the caller must release. The context limits only the wait: if it ends,
// Acquire withdraws the request and returns its error. A waiter keeps its place through reconnects.
// After a deadline, the error also matches [ErrBusy] or [ErrUnavailable] if Acquire can find out the reason
// within 250 ms.
//
// Other errors match [ErrBusy] (see [WithWait]), [ErrUnavailable], [ErrInvalid], [ErrDenied] or [ErrDeadlock],
// or are an [*Error] with a rarer code.
func (c *Client) Acquire(ctx context.Context, name string, opts ...Option) (*Lock, error) {
	return c.acquire(ctx, context.WithoutCancel(ctx), name, c.options(opts))
}

// TryAcquire is like [Client.Acquire], but returns [ErrBusy] instead of waiting.
func (c *Client) TryAcquire(ctx context.Context, name string, opts ...Option) (*Lock, error) {
	if o := c.options(opts); o.wait != nil && !o.isTry() {
		return nil, newError(codeBadRequest, "TryAcquire never waits; for WithWait(%v), call Acquire", *o.wait)
	}
	return c.Acquire(ctx, name, append(slices.Clip(opts), WithWait(0))...)
}

// acquire waits until ctx ends for a lock whose context derives from parent.
func (c *Client) acquire(ctx, parent context.Context, name string, o *options) (*Lock, error) {
	req, err := c.newRequest("acquire", name, o)
	if err != nil {
		return nil, err
	}
	if err := c.checkNesting(ctx, name, o); err != nil {
		return nil, err
	}
	ctx, cancel := o.limit(ctx)
	defer cancel()
	var l *Lock
	err = c.withSession(ctx, o, func(s *session) error {
		l = newLock(parent, s, o)
		req.Enclosing = s.describeEnclosing(ctx)
		req.Traceparent = s.traceparent(ctx)
		return s.explainDeadline(l.acquire(ctx, req), o.names(name))
	})
	if err != nil {
		return nil, err
	}
	return l, nil
}

// Grant is one name, or one slot of a semaphore, in a lock or lease.
type Grant struct {
	Name  string `json:"name"`
	Token int64  `json:"token"`
	Slot  int    `json:"slot"`
}

// granted is the immutable part of a lock or lease.
type granted struct {
	mode   Mode
	grants []Grant
}

func newGranted(m *message, prefix string) granted {
	grants := m.All
	if len(grants) == 0 {
		grants = []Grant{m.Grant}
	}
	for i := range grants {
		grants[i].Name = strings.TrimPrefix(grants[i].Name, prefix)
	}
	return granted{mode: m.Mode, grants: grants}
}

// Name returns the locked name or, if there are several, the first in sorted order.
func (g *granted) Name() string { return g.grants[0].Name }

// Token returns the fencing token of Name, which is greater than that of every earlier conflicting grant.
func (g *granted) Token() int64 { return g.grants[0].Token }

// Slot returns the first acquired slot of a semaphore, counted from 0.
func (g *granted) Slot() int { return g.grants[0].Slot }

// Mode returns the granted mode.
func (g *granted) Mode() Mode { return g.mode }

// Grants returns every name or slot with its token.
func (g *granted) Grants() []Grant { return slices.Clone(g.grants) }

// lossKind decides whether a loss still matters after the holder has begun to release the lock.
type lossKind int

const (
	expired lossKind = iota // no: the holder had finished before its deadline
	revoked                 // yes: the lock may have ended while the holder was working
)

// Lock is a granted lock. It is safe for concurrent use. A lost lock is never reacquired.
type Lock struct {
	granted
	session     *session
	id          int64
	ctx         context.Context
	cancel      context.CancelCauseFunc
	ttl         time.Duration // forever if unset
	maxHold     time.Duration // forever if unset
	renewEvery  time.Duration
	isSemaphore bool
	grantedAt   time.Time // when the grant arrived

	// Guarded by session.mu.
	err      error         // nil while held, then ErrReleased or the loss
	isKept   bool          // whether err only reports Close, so that renewals continue until the release
	released chan struct{} // nil until the release is sent, and closed when it is complete
	deadline time.Time     // the local end of ttl or maxHold, or zero
	renewAt  time.Time     // zero while a renewal is in flight
	timer    *time.Timer   // calls tick
	users    int           // the running functions of Do, Once or Lead, and of nested calls that share the lock
	unused   chan struct{} // closed once they have all returned; nil for a lock from Acquire
}

func newLock(parent context.Context, s *session, o *options) *Lock {
	l := &Lock{session: s, ttl: lifetimeOf(o.TTL), maxHold: lifetimeOf(o.MaxHold), isSemaphore: o.Slots != nil}
	l.renewEvery = min(l.ttl/3, o.renewEvery)
	l.ctx, l.cancel = context.WithCancelCause(parent)
	return l
}

func lifetimeOf(ms millis) time.Duration {
	if ms == 0 {
		return forever
	}
	return max(ms.duration(), minLifetime)
}

// Context returns a context that is canceled when the lock is lost or released, with [Lock.Err] as its cause.
// For a lock that was passed to a function, it is that function's context.
func (l *Lock) Context() context.Context { return lockContext{l.ctx, l} }

// lockContext reads the clock in Err, because after a pause the holder may run before any timer does.
type lockContext struct {
	context.Context
	lock *Lock
}

func (c lockContext) Err() error {
	if c.Context.Err() == nil {
		_ = c.lock.Err() // cancels the context if the lock has expired
	}
	return c.Context.Err()
}

// Err returns nil while the lock is held, and afterwards [ErrReleased] or an error that matches [ErrLost].
// It does no I/O, but reads the clock, so it is correct right after the process was paused.
func (l *Lock) Err() error {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	l.checkDeadlineLocked()
	return l.err
}

// Release frees the lock, and waits until the server has confirmed that or the session has ended. It returns
// [ErrLost] if the lock had been lost, and may be called more than once.
//
// Release keeps waiting for 2 s after ctx has ended, so it is safe to defer Release with a context that may be
// canceled. It then returns [ErrUnavailable], and the release continues in the background.
func (l *Lock) Release(ctx context.Context) error {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	return l.release(ctx)
}

func (l *Lock) release(ctx context.Context) error {
	l.session.stopWork(l)
	released, err := l.startRelease()
	if err != ErrReleased {
		l.awaitKeptRelease(ctx, released)
		return err
	}
	select {
	case <-released:
	case <-ctx.Done():
		return contextError(ctx)
	}
	if err := l.Err(); err != ErrReleased {
		return err
	}
	return nil
}

// awaitKeptRelease waits briefly for the release of a lock that has outlasted the call of Close, because the
// program is likely to exit next.
func (l *Lock) awaitKeptRelease(ctx context.Context, released <-chan struct{}) {
	l.session.mu.Lock()
	isKept := l.isKept
	l.session.mu.Unlock()
	if !isKept {
		return
	}
	select {
	case <-released:
	case <-ctx.Done():
	case <-time.After(responseTimeout):
	}
}

// run calls fn and releases the lock. It adds a loss to the error of fn.
func (l *Lock) run(fn func(context.Context, *Lock) error) (err error) {
	defer func() {
		ctx, cancel := context.WithTimeout(context.Background(), responseTimeout)
		defer cancel()
		err = withLoss(err, l.release(ctx))
	}()
	if err := l.session.startWork(l); err != nil {
		return err
	}
	defer func() {
		l.leave()
		<-l.unused
	}()
	hasReturned := false // It stays false in a panic.
	defer func() {
		if !hasReturned || err != nil && !errors.Is(err, context.Canceled) {
			l.markFailed()
		}
	}()
	err = fn(l.Context(), l)
	hasReturned = true
	return err
}

// markFailed tells the history that the work under the lock has failed. It ignores the response, which is an
// error on an earlier server [P-217].
func (l *Lock) markFailed() {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	if l.err == nil {
		l.session.deliverLocked(request{Op: "markFailed", Lock: l.id}, func() {})
	}
}

// acquire makes one attempt to get the lock. After an error, the lock is free or about to be.
func (l *Lock) acquire(ctx context.Context, req request) error {
	s := l.session
	c := &call{request: req}
	c.onAbandon = func() { s.cancelLocked(c.ID) }
	c.onResponse = func(m *message, err error) {
		if err == nil { // Register the lock now, because the next message may report its loss.
			l.grantedAt = time.Now()
			l.id, l.granted = c.ID, newGranted(m, s.client.cfg.prefix)
			s.locks[l.id] = l
		}
	}
	if _, err := s.roundTrip(ctx, c); err != nil {
		l.cancel(err)
		return err
	}
	err := l.startExpiry(ctx, c.sent)
	if err == nil {
		err = l.Err()
	}
	if err != nil {
		l.startRelease()
	}
	return err
}

// startExpiry sets the deadline of a new lock that has a TTL or maximum hold.
func (l *Lock) startExpiry(ctx context.Context, sent time.Time) error {
	left := min(l.ttl, l.maxHold)
	if left == forever {
		return nil
	}
	// The lock was granted at some time since sent. If assuming the worst would waste much of its lifetime, a
	// renewal finds out what is left [P-43].
	if time.Since(sent) > min(l.renewEvery, l.maxHold/100) {
		c, err := l.roundTrip(ctx, request{Op: "renew"})
		if err != nil {
			return err
		}
		sent, left = c.sent, c.resp.ExpiresIn.duration()
	}
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	l.extendLocked(sent, left)
	return nil
}

// roundTrip sends an idempotent request about the lock, and repeats it through a store outage.
func (l *Lock) roundTrip(ctx context.Context, req request) (*call, error) {
	req.Lock = l.id
	start := time.Now()
	for attempt := 0; ; attempt++ {
		c := &call{request: req}
		_, err := l.session.roundTrip(ctx, c)
		if err == nil {
			return c, nil
		}
		if loss := l.Err(); loss != nil {
			return nil, loss
		}
		if codeOf(err) != codeStoreUnavailable || time.Since(start) > storeRetryTimeout {
			return nil, err
		}
		if err := sleep(ctx, backoff(attempt)); err != nil {
			return nil, err
		}
	}
}

// report sends an idempotent request about the lock, and leaves it to the background if the response is late.
func (l *Lock) report(req request) {
	req.Lock = l.id
	done := make(chan struct{})
	l.session.mu.Lock()
	l.session.deliverLocked(req, func() { close(done) })
	l.session.mu.Unlock()
	select {
	case <-done:
	case <-time.After(responseTimeout):
	}
}

func (l *Lock) extendLocked(sent time.Time, left time.Duration) {
	l.deadline = later(l.deadline, safeDeadline(sent, left, min(l.ttl, l.maxHold)))
	l.renewAt = sent.Add(l.renewEvery)
	l.scheduleLocked()
}

func (l *Lock) isRenewedLocked() bool {
	return l.err == nil || (l.isKept && l.released == nil && l.session.state != ended)
}

// scheduleLocked sets the timer of a held lock for its next renewal or its deadline.
func (l *Lock) scheduleLocked() {
	if !l.isRenewedLocked() {
		return
	}
	next := maxSleep
	if l.err == nil {
		next = min(next, remaining(l.deadline))
	}
	if !l.renewAt.IsZero() {
		next = min(next, remaining(l.renewAt))
	}
	l.stopTimerLocked()
	l.timer = time.AfterFunc(next, l.tick)
}

func (l *Lock) stopTimerLocked() {
	if l.timer != nil {
		l.timer.Stop()
	}
}

func (l *Lock) tick() {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	l.checkDeadlineLocked()
	if l.isRenewedLocked() && !l.renewAt.IsZero() && remaining(l.renewAt) <= 0 {
		l.renewLocked()
	}
	l.scheduleLocked()
}

func (l *Lock) renewLocked() {
	l.renewAt = time.Time{}
	c := &call{request: request{Op: "renew", Lock: l.id}}
	c.onResponse = func(m *message, err error) {
		switch {
		case err == nil:
			l.extendLocked(c.sent, m.ExpiresIn.duration())
		case errors.Is(err, ErrLost):
			l.loseLocked(expired, messageOf(err))
		default: // The deadline stands, so keep trying until then.
			l.renewAt = time.Now().Add(min(l.renewEvery/2, maxBackoff))
			l.scheduleLocked()
		}
	}
	l.session.sendLocked(c)
}

func (l *Lock) checkDeadlineLocked() {
	if l.err != nil {
		return
	}
	l.session.checkDeadlineLocked()
	if !l.deadline.IsZero() && remaining(l.deadline) <= 0 {
		l.loseLocked(expired, l.describeExpiry())
	}
}

// describeExpiry names the limit that has ended the lock, with its duration.
func (l *Lock) describeExpiry() string {
	// The client gives a lock up early, by less than a tenth of its limit. After a pause, both limits may have
	// passed, so this depends on the deadline and not on the current time.
	if l.maxHold <= l.ttl || l.deadline.Sub(l.grantedAt) > l.maxHold/10*9 {
		return fmt.Sprintf("its maximum hold of %v ended", l.maxHold)
	}
	return fmt.Sprintf("its TTL of %v ended", l.ttl)
}

// loseLocked notifies the holder. The server may still consider the lock held, so a release follows once the
// holder has had time to stop.
func (l *Lock) loseLocked(kind lossKind, why string) {
	// A revocation may have happened while the holder was still working, so it overrides a release.
	matters := l.err == nil || (l.err == ErrReleased && kind == revoked)
	if !matters {
		return
	}
	l.reportLossLocked(why)
	l.stopTimerLocked()
	if l.session.state != ended {
		l.timer = time.AfterFunc(stopDelay, func() { l.startRelease() })
	}
}

// keepLocked reports the lock as lost because the client is closing, and keeps the lock until its release.
func (l *Lock) keepLocked() {
	l.checkDeadlineLocked()
	if l.err == nil {
		l.isKept = true
		l.reportLossLocked(messageOf(ErrClosed))
	}
}

func (l *Lock) reportLossLocked(why string) {
	l.err = newError(codeNotHeld, "lock %q was lost: %s", l.Name(), why)
	l.cancel(l.err)
}

// startRelease sends the release, unless it has been sent. It returns ErrReleased, or the earlier loss.
func (l *Lock) startRelease() (released <-chan struct{}, err error) {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	return l.startReleaseLocked()
}

func (l *Lock) startReleaseLocked() (released <-chan struct{}, err error) {
	s := l.session
	l.checkDeadlineLocked()
	if l.err == nil {
		l.err = ErrReleased
		l.cancel(ErrReleased)
	}
	if l.released == nil {
		l.released = make(chan struct{})
		l.stopTimerLocked()
		hasExpired := l.err != ErrReleased && !l.isKept
		s.deliverLocked(request{Op: "release", Lock: l.id, Expired: hasExpired}, func() {
			delete(s.locks, l.id)
			close(l.released)
			if s.closing {
				notify(s.rearm)
			}
		})
	}
	return l.released, l.err
}
