package distrilock

import (
	"context"
	"maps"
	"time"
	"unicode/utf8"
)

// Mode determines which locks can be held on a name at the same time.
type Mode string

// The modes, from the strongest to the weakest.
const (
	Exclusive       Mode = "EX" // admits only Null; the default
	Update          Mode = "PW" // admits ConcurrentRead
	Shared          Mode = "PR" // admits Shared and ConcurrentRead
	ConcurrentWrite Mode = "CW" // admits ConcurrentWrite and ConcurrentRead
	ConcurrentRead  Mode = "CR" // admits all but Exclusive
	Null            Mode = "NL" // admits all, and is admitted by all
)

// An Option modifies a request. A value that is out of range makes the call return [ErrInvalid].
type Option func(*options)

type options struct {
	lockFields
	moreNames  []string
	wait       *time.Duration
	key        *string
	attempt    *int
	onlyNew    bool
	token      int64
	failover   *time.Duration
	isCampaign bool          // the caller reports an outage and retries, so the call need not wait for a server
	grace      time.Duration // selects the session
	renewEvery time.Duration // an upper bound
	unitErr    error         // see checkUnit
}

// WithWait limits the time in the queue, after which the call returns [ErrBusy] with the blockers. With 0,
// the call does not queue, and returns [ErrUnavailable] as soon as every server has failed. If the server is
// silent, the call returns that error 2 s after the wait. By default, only the context limits the wait.
func WithWait(d time.Duration) Option { return func(o *options) { o.wait = &d } }

// WithMode selects another mode than [Exclusive].
func WithMode(mode Mode) Option { return func(o *options) { o.Mode = mode } }

// WithNames adds names to the request, up to 256 in total. The call acquires all of them or none, and such
// calls never deadlock with each other.
func WithNames(more ...string) Option {
	return func(o *options) { o.moreNames = append(o.moreNames, more...) }
}

// WithAny acquires only the first n names to become free. See [WithNames] and [Lock.Grants].
func WithAny(n int) Option { return func(o *options) { o.Any = &n } }

// WithSlots makes the name a semaphore with 1 to 10,000 slots. The request is granted only if at most n slots
// are then in use. Each slot has its own token sequence.
func WithSlots(n int) Option { return func(o *options) { o.Slots = &n } }

// WithTake acquires n slots of a semaphore atomically, instead of one.
func WithTake(n int) Option { return func(o *options) { o.Take = &n } }

// WithTTL makes the lock expire d after its last renewal, which bounds how long a frozen process blocks
// others. The client renews the lock automatically, so the lock survives only outages well below d.
func WithTTL(d time.Duration) Option {
	return withDuration("TTL", d, func(o *options) { o.TTL = toMillis(d) })
}

// WithMaxHold ends the lock d after its grant, which bounds how long a hung goroutine blocks others.
func WithMaxHold(d time.Duration) Option {
	return withDuration("WithMaxHold", d, func(o *options) { o.MaxHold = toMillis(d) })
}

// WithAtLeast keeps the name locked for d after the grant, even if the lock is released sooner.
func WithAtLeast(d time.Duration) Option {
	return withDuration("WithAtLeast", d, func(o *options) { o.AtLeast = toMillis(d) })
}

// WithPriority queues the request ahead of waiters with a lower priority (-1,000 to 1,000, default 0).
func WithPriority(priority int) Option { return func(o *options) { o.Priority = priority } }

// WithOwner names the task that makes the request, in up to 64 bytes. A request that would complete a cycle
// of waiting owners fails with the code "DEADLOCK".
func WithOwner(owner string) Option { return func(o *options) { o.Owner = owner } }

// WithReason tells other clients and operators why you need the lock, in up to 256 bytes.
func WithReason(reason string) Option { return func(o *options) { o.Reason = reason } }

// WithLabels attaches up to 8 metadata labels.
func WithLabels(labels map[string]string) Option {
	return func(o *options) { o.Labels = maps.Clone(labels) }
}

// WithKey, for [Client.AcquireLease] only, replaces the random key. If the key already holds the name, the
// call extends that lease to at least the given TTL, and returns it.
func WithKey(key string) Option { return func(o *options) { o.key = &key } }

// WithOnlyNew, for [Client.AcquireLease] with [WithKey], never extends a lease. If the key already holds or
// awaits one of the names, the call returns [ErrBusy] at once and changes nothing.
func WithOnlyNew() Option { return func(o *options) { o.onlyNew = true } }

// WithAttempt, for [Client.AcquireLease] with [WithKey], also starts an attempt as [Client.StartAttempt] does.
func WithAttempt(attempt int) Option { return func(o *options) { o.attempt = &attempt } }

// WithToken, for [Client.RestoreLease] and [Client.StartAttempt] only, identifies the lease, so that a late
// caller cannot take over a later lease of the same key.
func WithToken(token int64) Option { return func(o *options) { o.token = token } }

// WithFailover, for [Client.Lead] only, sets the longest time until another candidate replaces a leader that
// has crashed, frozen or been cut off. A leader outlasts a server outage of about half that time. The minimum
// is 1.5 s, and the default 15 s.
func WithFailover(d time.Duration) Option { return func(o *options) { o.failover = &d } }

func (c *Client) options(opts []Option) *options {
	o := &options{grace: c.cfg.grace, renewEvery: forever}
	for _, opt := range opts {
		opt(o)
	}
	return o
}

func (o *options) isTry() bool { return o.wait != nil && *o.wait == 0 }

func (o *options) hasLeaseOption() bool { return o.key != nil || o.attempt != nil || o.onlyNew }

func (o *options) names(first string) []string { return append([]string{first}, o.moreNames...) }

// limit bounds a call that has a wait, in case the server is silent [I-17].
func (o *options) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if o.wait == nil {
		return ctx, func() {}
	}
	return withResponseTimeout(ctx, min(*o.wait, forever)+responseTimeout)
}

// newRequest returns an acquire or lease request. It checks only what the server cannot.
func (c *Client) newRequest(op, name string, o *options) (request, error) {
	req := request{Op: op, lockFields: &o.lockFields}
	if o.hasLeaseOption() && op != "lease" {
		return req, newError(codeBadRequest, "WithKey, WithOnlyNew and WithAttempt apply only to AcquireLease")
	}
	if o.token != 0 {
		return req, newError(codeBadRequest, "WithToken applies only to RestoreLease and StartAttempt")
	}
	if o.failover != nil {
		return req, newError(codeBadRequest, "WithFailover applies only to Lead")
	}
	if o.unitErr != nil {
		return req, o.unitErr
	}
	switch {
	case o.wait == nil:
	case *o.wait < 0:
		return req, newError(codeBadRequest, "invalid WithWait(%v): must not be negative", *o.wait)
	case *o.wait == 0:
		req.Wait = new(millis)
	default:
		req.waitUntil = time.Now().Add(*o.wait)
	}

	names := o.names(name)
	for i := range names {
		var err error
		if names[i], err = c.qualify(names[i]); err != nil {
			return req, err
		}
	}
	if len(names) == 1 && o.Any == nil {
		req.Name = names[0]
	} else {
		req.Names = names
	}
	return req, nil
}

// checkUnit refuses a constant such as WithTTL(30), which means 30 nanoseconds.
func checkUnit(name string, d time.Duration) error {
	if d <= 0 || d >= time.Millisecond {
		return nil
	}
	return newError(codeBadRequest, "invalid %s %v: expected at least 1ms; add a unit, as in %d*time.Second", name, d, int64(d))
}

// withDuration returns set, unless d lacks a unit. The option then makes the call fail.
func withDuration(name string, d time.Duration, set Option) Option {
	if err := checkUnit(name, d); err != nil {
		return func(o *options) { o.unitErr = err }
	}
	return set
}

// qualify adds the prefix. It rejects invalid UTF-8, which encoding/json would turn into another name.
func (c *Client) qualify(name string) (string, error) {
	full := c.cfg.prefix + name
	if name == "" || !utf8.ValidString(full) {
		return "", newError(codeBadRequest, "invalid lock name %q: expected non-empty UTF-8", name)
	}
	return full, nil
}
