package distrilock

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"sync"
	"time"
)

// Lease is a lock that belongs to a secret key instead of a client, so it can outlive the process or pass to
// another. Nothing renews or monitors a lease. It is safe for concurrent use.
type Lease struct {
	granted
	client  *Client
	key     string
	isNew   bool
	attempt *int

	// busy admits one request at a time, so that an old response cannot undo a shorter TTL or a release.
	busy     chan struct{}
	released bool  // guarded by busy
	version  int64 // the latest that the server has reported [P-147]; guarded by busy

	mu       sync.Mutex
	deadline time.Time
}

// AcquireLease waits for a lease that lasts for ttl, unless it is renewed or released. It waits and fails like
// [Client.Acquire], except that a waiter queues again after a reconnect.
func (c *Client) AcquireLease(ctx context.Context, name string, ttl time.Duration, opts ...Option) (*Lease, error) {
	o := c.options(opts)
	WithTTL(ttl)(o)
	req, err := c.newRequest("lease", name, o)
	if err != nil {
		return nil, err
	}
	if err := c.checkNesting(ctx, name, o); err != nil {
		return nil, err
	}
	keys := leaseFields{Key: randomKey(), KeyGenerated: o.key == nil, Attempt: o.attempt}
	if o.attempt != nil {
		keys.AttemptID = randomKey()
	}
	if o.key != nil {
		keys.Key, keys.OnlyNew = *o.key, o.onlyNew
	}
	// The idempotency key tells this call's retries from other users of a key that the caller has chosen. Without
	// a grace period it also stops a late copy of the request, because no resume closes the old connection.
	if o.key != nil || o.grace == 0 {
		keys.IdempotencyKey = randomKey()
	}
	ctx, cancel := o.limit(ctx)
	defer cancel()
	var l *Lease
	err = c.withSession(ctx, o, func(s *session) error {
		l, err = s.acquireLease(ctx, req, &keys)
		if errors.Is(err, ErrLost) && keys.IdempotencyKey != "" { // The next request is for another grant.
			keys.IdempotencyKey = randomKey()
		}
		return s.explainDeadline(err, o.names(name))
	})
	return l, err
}

// acquireLease sends one request. It releases a lease that the caller will not receive, but only if the key
// was generated or the lease must be new: others may be relying on a key that the caller has chosen.
func (s *session) acquireLease(ctx context.Context, req request, keys *leaseFields) (*Lease, error) {
	requestKeys := *keys
	req.leaseFields = &requestKeys
	req.Traceparent = s.traceparent(ctx)
	discardLocked := func(m *message, err error) {
		if err == nil && (req.KeyGenerated || req.OnlyNew) {
			// Without a version, which a cancelled renewal may have raised.
			fields := &leaseFields{Key: req.Key, Token: m.Token}
			s.deliverLocked(request{Op: "releaseLease", Name: m.Name, leaseFields: fields}, func() {})
		}
	}
	c := &call{request: req}
	c.onAbandon = func() { // A cancel does not undo the grant of a lease [P-112], so await the response.
		c.onResponse = discardLocked
		s.calls[c.ID] = c
		s.cancelLocked(c.ID)
	}
	m, err := s.roundTrip(ctx, c)
	if err != nil {
		return nil, err
	}
	l := s.client.newLease(req.Key, m, c.sent)
	l.isNew = l.isNew || req.KeyGenerated // Only a retry of this call can have found the lease.

	// After a wait, the time of the grant is unknown, and the server may require a renewal [P-113].
	if l.Remaining() < m.TTL.duration()/100*85 {
		op := "getLease"
		if l.isNew {
			op = "renewLease"
		}
		if err := l.refresh(ctx, l.request(op)); err != nil {
			s.mu.Lock()
			defer s.mu.Unlock()
			discardLocked(m, nil)
			if keys.KeyGenerated { // The next request must not find the lease that is about to be released.
				keys.Key = randomKey()
			}
			if keys.IdempotencyKey != "" && (keys.KeyGenerated || keys.OnlyNew) {
				keys.IdempotencyKey = randomKey()
			}
			return nil, err
		}
	}
	return l, nil
}

// RestoreLease returns the lease that key holds on name, or [ErrLost]. It does not renew the lease. Pass
// [WithToken] if you reuse keys. A lease that has an attempt requires that attempt's token.
func (c *Client) RestoreLease(ctx context.Context, name, key string, opts ...Option) (*Lease, error) {
	return c.findLease(ctx, "getLease", name, leaseFields{Key: key}, c.options(opts))
}

// StartAttempt takes over the lease that key holds on name, for one delivery of a queued job. The attempt has a
// higher fencing token, and earlier attempts can no longer renew or release the lease. No waiter gets in
// between. Release the lease only if the job has succeeded, because a retry needs it.
//
// attempt is your queue's number for the delivery, from 0. Repeating the current number also starts a new attempt.
// StartAttempt returns [ErrLost] if a later attempt has started or the lease has ended. It extends the lease
// to at least [WithTTL], or else its current TTL. [WithToken] accepts the token of the grant or any attempt.
func (c *Client) StartAttempt(ctx context.Context, name, key string, attempt int, opts ...Option) (*Lease, error) {
	fields := leaseFields{Key: key, Attempt: &attempt, AttemptID: randomKey()}
	return c.findLease(ctx, "startAttempt", name, fields, c.options(opts))
}

func (c *Client) findLease(ctx context.Context, op, name string, fields leaseFields, o *options) (*Lease, error) {
	if o.unitErr != nil {
		return nil, o.unitErr
	}
	// The server rejects the other options that do not apply.
	if o.wait != nil || o.hasLeaseOption() || o.failover != nil || o.moreNames != nil {
		return nil, newError(codeBadRequest, "only WithToken, and WithTTL for an attempt, apply to an existing lease")
	}
	name, err := c.qualify(name)
	if err != nil {
		return nil, err
	}
	fields.Token = o.token
	find := &leaseCall{request: request{Op: op, Name: name, lockFields: &o.lockFields, leaseFields: &fields}}
	m, err := find.do(ctx, c)
	if err != nil {
		return nil, err
	}
	return c.newLease(fields.Key, m, find.sent), nil
}

func (c *Client) newLease(key string, m *message, sent time.Time) *Lease {
	left := m.ExpiresIn.duration()
	return &Lease{
		granted:  newGranted(m, c.cfg.prefix),
		client:   c,
		key:      key,
		isNew:    m.New,
		attempt:  m.Attempt,
		version:  m.Version,
		busy:     make(chan struct{}, 1),
		deadline: safeDeadline(sent, left, left),
	}
}

func randomKey() string {
	var key [16]byte
	if _, err := rand.Read(key[:]); err != nil {
		panic(err) // as rand.Read itself does since Go 1.24
	}
	return hex.EncodeToString(key[:])
}

// Key returns the secret for [Client.RestoreLease] and [Client.StartAttempt].
func (l *Lease) Key() string { return l.key }

// IsNew reports whether the call that returned l has created the lease. See [WithKey].
func (l *Lease) IsNew() bool { return l.isNew }

// Attempt returns the number of the attempt that l belongs to, and whether there is one.
func (l *Lease) Attempt() (attempt int, ok bool) {
	if l.attempt == nil {
		return 0, false
	}
	return *l.attempt, true
}

// String keeps the key out of logs.
func (l *Lease) String() string { return "lease on " + l.Name() }

// Remaining returns how much longer you may rely on the lease, with a safety margin. It does no I/O, so it
// does not reflect what other processes or an operator have done to the lease.
func (l *Lease) Remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(remaining(l.deadline), 0)
}

// Renew makes the lease last for ttl from now or, if ttl is 0, for its previous TTL. If the lease has changed
// since l last heard from the server, Renew only extends it, because another process may rely on that change.
// It returns [ErrLost] if the lease has ended, and [ErrUnavailable] after retrying for the connect timeout.
func (l *Lease) Renew(ctx context.Context, ttl time.Duration) error {
	if err := checkUnit("TTL", ttl); err != nil {
		return err
	}
	return l.exclusively(ctx, func() error {
		// A shorter TTL may take effect although its response never arrives [P-43].
		if limit := safeDeadline(time.Now(), ttl, ttl); ttl > 0 && remaining(limit) < l.Remaining() {
			l.setDeadline(limit)
		}
		req := l.request("renewLease")
		req.lockFields = &lockFields{TTL: toMillis(ttl)}
		return l.refresh(ctx, req)
	})
}

// Release ends the lease, and fails like [Lease.Renew]. It may be called more than once. It keeps trying for
// 2 s after ctx has ended, so it is safe to defer Release with a context that may be canceled.
func (l *Lease) Release(ctx context.Context) error {
	ctx, cancel := forCleanup(ctx)
	defer cancel()
	return l.exclusively(ctx, func() error {
		if l.released {
			return nil
		}
		l.setDeadline(time.Time{})
		release := &leaseCall{request: l.request("releaseLease")}
		_, err := release.do(ctx, l.client)
		for stale := new(Error); errors.As(err, &stale) && stale.Code == codeStaleVersion; {
			l.version = stale.version
			release = &leaseCall{request: l.request("releaseLease")}
			_, err = release.do(ctx, l.client)
		}
		if errors.Is(err, ErrLost) && release.uncertain {
			err = nil
		}
		l.released = err == nil
		return err
	})
}

func (l *Lease) exclusively(ctx context.Context, fn func() error) error {
	select {
	case l.busy <- struct{}{}:
		defer func() { <-l.busy }()
		return fn()
	case <-ctx.Done():
		return contextError(ctx)
	}
}

func (l *Lease) request(op string) request {
	fields := &leaseFields{Key: l.key, Token: l.Token()}
	if op != "getLease" {
		fields.Version = l.version
	}
	return request{Op: op, Name: l.client.cfg.prefix + l.Name(), leaseFields: fields}
}

func (l *Lease) refresh(ctx context.Context, req request) error {
	c := &leaseCall{request: req}
	m, err := c.do(ctx, l.client)
	if codeOf(err) == codeStaleVersion {
		// Without a version, the renewal cannot shorten what the later change has promised.
		c.leaseFields = &leaseFields{Key: req.Key, Token: req.Token}
		m, err = c.do(ctx, l.client)
	}
	if err == nil {
		l.version = m.Version
		left := m.ExpiresIn.duration()
		l.setDeadline(safeDeadline(c.sent, left, left))
	} else if errors.Is(err, ErrLost) {
		l.setDeadline(time.Time{})
	}
	return err
}

func (l *Lease) setDeadline(deadline time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.deadline = deadline
}

// A leaseCall is a request about an existing lease, which any connection can carry.
type leaseCall struct {
	request
	sent      time.Time // of the latest copy
	uncertain bool      // an earlier copy may have taken effect
}

// do repeats the request through an outage, for up to the connect timeout.
func (lc *leaseCall) do(ctx context.Context, c *Client) (*message, error) {
	ctx, cancel := withResponseTimeout(ctx, max(c.cfg.connectTimeout, responseTimeout))
	defer cancel()
	for round := 0; ; round++ {
		s, err := c.session(c.cfg.grace)
		if err != nil {
			return nil, err
		}
		m, err := lc.send(ctx, s)
		if !errors.Is(err, ErrUnavailable) {
			return m, err
		}
		if stop := sleep(ctx, backoff(round)); stop == errNoResponse {
			return nil, err
		} else if stop != nil {
			return nil, stop
		}
	}
}

// send uses the session if it can, and otherwise dials the servers in turn, because a draining daemon accepts
// only queryOnly sessions [P-51].
func (lc *leaseCall) send(ctx context.Context, s *session) (*message, error) {
	if s.isAttached() {
		c := &call{request: lc.request}
		m, err := s.roundTrip(ctx, c)
		lc.sent = c.sent
		lc.uncertain = lc.uncertain || c.writes > 1 || errors.Is(err, ErrUnavailable)
		return m, err
	}
	targets := s.client.targets(s.client.lastServer.Load(), false)
	for _, t := range targets {
		m, err := lc.sendDirect(ctx, s.client, t.server)
		if err == nil {
			return m, nil
		}
		if codeOf(err) != "" && !errors.Is(err, ErrUnavailable) {
			return nil, err
		}
		t.err = err
	}
	return nil, connectError(targets)
}

// sendDirect sends the request over a connection of its own.
func (lc *leaseCall) sendDirect(ctx context.Context, c *Client, srv server) (*message, error) {
	ctx, cancel := withResponseTimeout(ctx, responseTimeout)
	defer cancel()
	cn, err := c.dial(ctx, srv, helloRequest{ID: 1, Client: &c.cfg.identity, QueryOnly: true})
	if err != nil {
		return nil, err
	}
	defer cn.close()
	lc.ID, lc.sent = 2, time.Now()
	m := new(message)
	if err = cn.exchange(ctx, &lc.request, m); err == nil {
		err = m.Error.err()
	}
	if err == nil && m.Push != "" { // A heartbeat has overtaken the response, so the server is slow.
		err = errNoResponse
	}
	if err != nil && !errors.Is(err, ErrLost) {
		lc.uncertain = true
	}
	return m, err
}
