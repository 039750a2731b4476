// Package distrilock is a client for the distrilock lock manager.
//
// Create one [Client] per process, and run your work with [Client.Do]:
//
//	err := client.Do(ctx, "invoice/42", func(ctx context.Context, lock *distrilock.Lock) error {
//		return rebill(ctx, lock.Token())
//	})
//
// The client keeps its locks through reconnects, server restarts and failovers. If it cannot, it cancels the
// holder's context before the server can grant the lock to someone else. That cannot stop a paused process
// from acting late, so send [Lock.Token] with every write, and make the resource reject lower tokens than it
// has seen. docs/guarantees.md has the exact guarantees.
//
// Like a [sync.Mutex], a lock is not reentrant, and goroutines that share a client exclude each other. A request
// that could wait for the lock from whose context it derives fails with [ErrDeadlock].
package distrilock

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// Client acquires locks. It is safe for concurrent use, and multiplexes calls over a shared connection.
type Client struct {
	cfg    *settings
	dns    *resolver
	ctx    context.Context // done once Close was called
	cancel context.CancelFunc

	running     sync.WaitGroup // the sessions that have goroutines, which can outlast Close
	awaited     sync.WaitGroup // the sessions that Close has to wait for
	stopLookups context.CancelFunc

	lastServer atomic.Pointer[server] // the last server that accepted a hello, if any
	stores     knownStores

	mu sync.Mutex // taken before session.mu
	// sessions has the session for new requests, by grace period, since elections need their own.
	// A session that was replaced because its server is draining lives on while it has locks.
	sessions map[time.Duration]*session
}

// New returns a client, or [ErrInvalid] for a bad setting. The client connects on first use, and recovers
// from outages by itself. Call [Client.Close] before the program exits, or its locks stay held for the grace
// period.
func New(config Config) (*Client, error) {
	cfg, err := config.resolve()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	lookups, stopLookups := context.WithCancel(context.Background())
	return &Client{
		stopLookups: stopLookups,
		cfg:         cfg,
		dns:         newResolver(lookups),
		ctx:         ctx,
		cancel:      cancel,
		stores:      knownStores{sightings: make(map[server]sighting)},
		sessions:    make(map[time.Duration]*session),
	}, nil
}

// Ping checks that a server responds and accepts the access key, for programs that want to fail early.
func (c *Client) Ping(ctx context.Context) error {
	_, err := c.query(ctx, request{Op: "ping"})
	return err
}

// Close reports all locks as lost to their holders, frees them, and stops the client's goroutines. Pending
// and later calls return [ErrClosed]. Leases are not affected.
//
// The lock of a running [Client.Do], [Client.Once] or [Client.Lead] stays held until its function has returned.
// If that takes more than 10 s, Close logs a warning and returns, and the client keeps the lock in the
// background. To close the client from inside such a function, use another goroutine.
//
// Close then waits up to 2 s for the server, after which the locks end with the grace period. It always
// returns nil, and may be called more than once.
func (c *Client) Close() error {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	go func() { // A session that still keeps a lock may have to find another server.
		c.running.Wait()
		c.stopLookups()
	}()
	c.awaited.Wait()
	return nil
}

// session returns the session for new requests, which may still be connecting.
func (c *Client) session(grace time.Duration) (*session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, ErrClosed
	}
	s := c.sessions[grace]
	if s == nil || !s.admit() {
		s = startSession(c, grace)
		c.sessions[grace] = s
	}
	return s, nil
}

// maxLostGrants limits how often a call's grant may end on its way. The TTL may be below the round trip time.
const maxLostGrants = 3

// withSession calls try with an open session. It calls try again if the session ends, the server drains, or
// a grant ends before the caller has received it.
func (c *Client) withSession(ctx context.Context, o *options, try func(*session) error) error {
	lostGrants := 0
	for attempt := 0; ; attempt++ {
		if err := contextError(ctx); err != nil {
			return err
		}
		s, err := c.session(o.grace)
		if err != nil {
			return err
		}
		if err := s.awaitOpen(ctx, o.isTry() || o.isCampaign); err != nil {
			return err
		}
		if err = try(s); err == nil {
			return nil
		}
		switch code := codeOf(err); {
		case c.ctx.Err() != nil:
			return ErrClosed
		case code == codeSessionGone, code == codeDraining:
		case code == codeStoreUnavailable && attempt > 0: // The outage that ended the last session continues.
		case code == codeStaleToken && o.attempt != nil: // A later attempt has started.
			return err
		case errors.Is(err, ErrLost) && lostGrants < maxLostGrants:
			lostGrants++
		default:
			return err
		}
		if err := sleep(ctx, backoff(attempt)); err != nil {
			return err
		}
	}
}

// query sends a request that has no effects.
func (c *Client) query(ctx context.Context, req request) (*message, error) {
	ctx, cancel := withResponseTimeout(ctx, c.cfg.connectTimeout+responseTimeout)
	defer cancel()
	return c.awaitResponse(ctx, req)
}

// awaitResponse is like query, but waits through an outage as long as a request for a lock does.
func (c *Client) awaitResponse(ctx context.Context, req request) (resp *message, err error) {
	err = c.withSession(ctx, c.options(nil), func(s *session) error {
		resp, err = s.roundTrip(ctx, &call{request: req})
		return err
	})
	return resp, err
}
