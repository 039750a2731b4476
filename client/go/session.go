package distrilock

import (
	"context"
	"runtime"
	"sync"
	"time"
)

const (
	// The pings of a session with a grace period. What is left of it after a ping is the outage that it survives.
	pingsPerGrace   = 10
	maxPingInterval = 3 * time.Second
	// missedHeartbeats is after how many silent intervals the server ends a session without a grace period [P-17].
	missedHeartbeats = 3
	// minValidityPingInterval limits the pings while a store outage shrinks validFor.
	minValidityPingInterval = 100 * time.Millisecond
	// timeoutRace is how long a call outlasts its context's deadline for a TIMEOUT that is due at the same time.
	timeoutRace = 100 * time.Millisecond
)

type sessionState int

const (
	opening  sessionState = iota // no server has accepted the session yet
	attached                     // requests are written at once
	detached                     // requests wait for a resume
	ended                        // all locks are lost, and all requests fail
)

// A session owns locks and pending requests across connections. It has four goroutines: run connects and
// reads, writeLoop writes, keepAlive watches the clock, and awaitClose the client. Nothing blocks while it holds
// mu, so a stuck network cannot delay the report of a loss. Methods whose names end in Locked require mu.
type session struct {
	client *Client
	grace  time.Duration   // as requested
	ctx    context.Context // done once the session has ended; the cause is the error for its requests
	cancel context.CancelCauseFunc
	opened chan struct{} // closed by the first successful hello
	flush  chan struct{} // wakes writeLoop
	rearm  chan struct{} // wakes keepAlive

	workStopped chan struct{} // closed when the last function of a closing session has returned

	mu       sync.Mutex
	state    sessionState
	draining bool
	closing  bool  // the client is closed, and the session only keeps the locks of running functions
	conn     *conn // nil while disconnected; outlives the session for the bye
	dialErr  error // why there is no connection
	output   []byte
	lastID   int64
	calls    map[int64]*call
	locks    map[int64]*Lock // what the server may consider held, including lost locks until their release
	working  map[int64]*Lock // the locks whose function is running, even if they are lost

	// From the latest hello.
	id           string
	enclosingMax int
	tracing      bool

	// unreachable is closed once every server has failed, and replaced when the session has a connection again.
	unreachable chan struct{}

	// deadline is when the session ends, unless a pong extends it. It always precedes the time at which the
	// server may give the locks away [P-17, P-18, P-95]. While opening, it is when the last caller gives up.
	deadline     time.Time
	pingInterval time.Duration
	pingDelay    time.Duration // how much longer a background ping can take, or 0 if there are none [P-201]
	pingSent     time.Time
	pingPending  bool
	received     time.Time
	probed       time.Time // when the first ping after received was sent
}

// A call is a request that awaits its response. The callbacks run with session.mu held.
type call struct {
	request
	// onResponse, if set, sees the outcome before the next message is read.
	onResponse func(*message, error)
	// onAbandon, if set, undoes the request when its caller gives up after it was written.
	onAbandon func()

	sent   time.Time // precedes every write, so it is safe to count the server's promises from here
	writes int
	done   chan struct{} // closed once resp and err are set; nil if nobody waits
	resp   *message
	err    error
}

func startSession(c *Client, grace time.Duration) *session {
	s := &session{
		client:      c,
		grace:       grace,
		opened:      make(chan struct{}),
		flush:       make(chan struct{}, 1),
		rearm:       make(chan struct{}, 1),
		workStopped: make(chan struct{}),
		dialErr:     errNoResponse,
		calls:       make(map[int64]*call),
		locks:       make(map[int64]*Lock),
		working:     make(map[int64]*Lock),
		unreachable: make(chan struct{}),
		deadline:    time.Now().Add(c.cfg.connectTimeout),
	}
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	disconnected, finished := make(chan struct{}), make(chan struct{})
	c.running.Add(1)
	c.awaited.Add(1)
	go func() {
		defer close(disconnected)
		s.run()
	}()
	go func() {
		defer close(finished)
		defer c.running.Done()
		s.keepAlive()
		<-disconnected
	}()
	go func() {
		defer c.awaited.Done()
		s.awaitClose(finished)
	}()
	return s
}

func notify(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// admit reports whether the session takes a new caller, and keeps connecting on that caller's behalf.
func (s *session) admit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state == opening {
		s.deadline = time.Now().Add(s.client.cfg.connectTimeout)
	}
	return s.state != ended && !s.draining
}

func (s *session) isAttached() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state == attached
}

// traceparent returns the caller's span if the server has a use for it [P-202], and otherwise "".
func (s *session) traceparent(ctx context.Context) string {
	if s.client.cfg.traceparent == nil {
		return ""
	}
	s.mu.Lock()
	tracing := s.tracing
	s.mu.Unlock()
	if !tracing {
		return ""
	}
	return s.client.cfg.traceparent(ctx)
}

// awaitOpen waits for the first hello, for up to the connect timeout. With failFast, it fails as soon as every
// server has failed, even if the session is open and trying to resume.
func (s *session) awaitOpen(ctx context.Context, failFast bool) error {
	var unreachable <-chan struct{}
	if failFast {
		s.mu.Lock()
		unreachable = s.unreachable
		s.mu.Unlock()
	}
	if isClosed(unreachable) {
		return s.lastDialError()
	}
	if isClosed(s.opened) {
		return nil
	}
	ctx, cancel := withResponseTimeout(ctx, s.client.cfg.connectTimeout)
	defer cancel()
	select {
	case <-s.opened:
		return nil
	case <-s.ctx.Done():
		return context.Cause(s.ctx)
	case <-unreachable:
		return s.lastDialError()
	case <-ctx.Done():
	}
	switch err := contextError(ctx); err {
	case errNoResponse:
		return s.lastDialError()
	case context.DeadlineExceeded: // Alone, this error would look like a busy lock.
		return withCause(err, s.lastDialError())
	default:
		return err
	}
}

// roundTrip sends a request and waits for its response, across reconnects.
func (s *session) roundTrip(ctx context.Context, c *call) (*message, error) {
	c.done = make(chan struct{})
	s.mu.Lock()
	if s.closing {
		s.finishLocked(c, nil, ErrClosed)
	} else {
		s.sendLocked(c)
	}
	s.mu.Unlock()
	select {
	case <-c.done:
		return c.resp, c.err
	case <-ctx.Done():
	}

	err := contextError(ctx)
	// If the context and WithWait end together, the server's TIMEOUT is on its way, and only it has RetryAfter.
	if err == context.DeadlineExceeded && !c.waitUntil.IsZero() && time.Until(c.waitUntil) < timeoutRace/2 {
		select {
		case <-c.done:
		case <-time.After(timeoutRace):
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls[c.ID] == nil { // The response has won the race.
		if err == context.DeadlineExceeded && codeOf(c.err) == codeTimeout {
			return nil, withCause(err, c.err)
		}
		return c.resp, c.err
	}
	delete(s.calls, c.ID)
	if c.writes > 0 && c.onAbandon != nil {
		c.onAbandon()
	}
	return nil, err
}

// sendLocked assigns an id and queues the request in one step, because ids must arrive in order [P-25].
func (s *session) sendLocked(c *call) {
	if s.state == ended {
		s.finishLocked(c, nil, context.Cause(s.ctx))
		return
	}
	s.lastID++
	c.ID, c.sent = s.lastID, time.Now()
	s.calls[c.ID] = c
	if s.state == attached {
		s.writeLocked(c)
	}
}

func (s *session) writeLocked(c *call) {
	frame, err := c.encode()
	if err != nil {
		s.finishLocked(c, nil, err)
		return
	}
	c.writes++
	s.output = append(s.output, frame...)
	notify(s.flush)
}

func (s *session) finishLocked(c *call, resp *message, err error) {
	delete(s.calls, c.ID)
	c.resp, c.err = resp, err
	if c.onResponse != nil {
		c.onResponse(resp, err)
	}
	if c.done != nil {
		close(c.done)
	}
}

// cancelLocked withdraws a request. If it is an acquire that was granted, the server releases the lock [P-31].
func (s *session) cancelLocked(id int64) {
	s.deliverLocked(request{Op: "cancel", Request: id}, func() {})
}

// deliverLocked sends an idempotent request in the background, and repeats it while its outcome is unknown
// [P-109]. Any other error means that its lock or wait has ended. It calls done with mu held.
func (s *session) deliverLocked(req request, done func()) {
	c := &call{request: req}
	c.onResponse = func(_ *message, err error) {
		if err == nil || codeOf(err) != codeStoreUnavailable {
			done()
			return
		}
		time.AfterFunc(maxBackoff, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.deliverLocked(c.request, done)
		})
	}
	s.sendLocked(c)
}

// serve exchanges messages until the connection fails.
func (s *session) serve(cn *conn) error {
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		s.writeLoop(cn, stop)
	}()
	defer func() {
		cn.close()
		close(stop)
		<-stopped
	}()
	for {
		m := new(message)
		if err := cn.read(m); err != nil {
			return err
		}
		if m.ID == 0 && m.Error != nil { // An error without an id concerns the whole connection.
			return m.Error.err()
		}
		s.dispatch(m)
	}
}

func (s *session) writeLoop(cn *conn, stop <-chan struct{}) {
	var batch []byte
	for {
		select {
		case <-stop:
			return
		case <-s.flush:
		}
		// Let the other runnable callers add their requests, so that they share one system call.
		runtime.Gosched()
		s.mu.Lock()
		batch, s.output = s.output, batch[:0]
		s.mu.Unlock()
		if len(batch) == 0 {
			continue
		}
		if _, err := cn.writer.Write(batch); err != nil {
			return // The reader fails too, after it has read the server's last messages.
		}
	}
}

func (s *session) dispatch(m *message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state == ended {
		return
	}
	// A server that is cut off from its store still sends these errors, but confirms no session [P-17].
	if m.Error == nil || m.Error.Code != codeStoreUnavailable {
		s.received = time.Now()
	}
	switch m.Push {
	case "":
		if m.Error != nil && m.Error.Code == codeDraining {
			s.draining = true
		}
		if c := s.calls[m.ID]; c != nil {
			s.finishLocked(c, m, m.Error.err())
		}
	case "lost":
		s.lostLocked(m)
	case "ping":
		s.pingLocked()
	case "draining":
		s.draining = true
	case "closing":
		s.endLocked(sessionEnded(m.Reason), revoked)
	}
}

// lostLocked applies a loss that the server has reported.
func (s *session) lostLocked(m *message) {
	l := s.locks[m.Lock]
	if l == nil {
		return
	}
	kind, why := revoked, m.Reason
	if m.Reason == "expired" || m.Reason == "max-hold" {
		kind, why = expired, l.describeExpiry()
	}
	if m.Why != "" {
		why += ": " + m.Why
	}
	l.loseLocked(kind, why)
}

// keepAlive sends heartbeats, and ends the session at its deadline or when it is no longer needed.
func (s *session) keepAlive() {
	for s.ctx.Err() == nil {
		select {
		case <-time.After(s.tick()):
		case <-s.rearm:
		case <-s.ctx.Done():
		}
	}
	s.closeEnded()
}

// tick does what is due, and returns the time until the next tick.
func (s *session) tick() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.checkDeadlineLocked()
	if s.draining && len(s.locks) == 0 && len(s.calls) == 0 {
		s.endLocked(sessionEnded("the server is shutting down"), expired)
	}
	if s.closing && len(s.locks) == 0 && len(s.working) == 0 {
		s.endLocked(ErrClosed, expired)
	}
	next := min(remaining(s.deadline), maxSleep)
	if s.state != attached {
		return next
	}
	if !s.pingPending {
		// A ping whose response may be delayed goes out sooner, to survive outages of the same length [P-201].
		if due := remaining(s.pingSent.Add(s.pingInterval - s.pingDelay)); due > 0 {
			next = min(next, due)
		} else {
			s.pingLocked()
		}
	}
	// Without a grace period the session cannot move, so leaving early gains nothing.
	if s.conn.hello.Grace == 0 || !(s.pingPending || s.received.Before(s.probed)) {
		return next
	}
	silence := time.Since(later(s.probed, s.received))
	if left := min(2*s.pingInterval, responseTimeout) + s.pingDelay - silence; left > 0 {
		return min(next, left)
	}
	s.conn.close()
	return next
}

func pingIntervalFor(grace time.Duration) time.Duration {
	return min(grace/pingsPerGrace, maxPingInterval)
}

// pingLocked sends a heartbeat, for which no caller waits.
func (s *session) pingLocked() {
	if s.pingPending {
		return
	}
	s.pingPending, s.pingSent = true, time.Now()
	if !s.received.Before(s.probed) {
		s.probed = s.pingSent
	}
	ping := request{Op: "ping", Background: s.pingDelay > 0}
	s.sendLocked(&call{request: ping, onResponse: func(m *message, err error) {
		s.pingPending = false
		// After a pause, the pong may be handled before the timer. It must not revive an expired session.
		s.checkDeadlineLocked()
		if err == nil {
			s.extendLocked(s.pingSent, m.ValidFor)
		}
		notify(s.rearm)
	}})
}

// extendLocked applies the response to a hello or ping that was sent at sent. The deadline counts from then
// rather than from the response, which may have been delayed while the server's own count was running.
func (s *session) extendLocked(sent time.Time, validFor millis) {
	hello := &s.conn.hello
	if grace := hello.Grace.duration(); grace > 0 {
		s.pingInterval = pingIntervalFor(grace)
		s.deadline = later(s.deadline, safeDeadline(sent, grace, grace))
		return
	}
	interval := forever
	if hello.Heartbeat > 0 {
		interval = hello.Heartbeat.duration()
	}
	lifetime := missedHeartbeats * interval
	if hello.ValidFor != nil {
		lifetime = min(lifetime, validFor.duration())
		interval = min(interval, max(lifetime/3, minValidityPingInterval))
	}
	s.pingInterval = interval
	s.deadline = later(s.deadline, safeDeadline(sent, lifetime, lifetime))
}

func (s *session) checkDeadlineLocked() {
	if remaining(s.deadline) > 0 {
		return
	}
	switch s.state {
	case opening:
		s.endLocked(s.dialErr, expired)
	case attached:
		s.endLocked(sessionEnded("the server did not confirm it in time, or this process was paused"), expired)
	case detached:
		s.endLocked(sessionEnded(messageOf(s.dialErr)), expired)
	}
}

func sessionEnded(why string) error {
	return newError(codeSessionGone, "the session ended: %s", why)
}

func (s *session) end(err error, kind lossKind) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLocked(err, kind)
}

func (s *session) endLocked(err error, kind lossKind) {
	if s.state == ended {
		return
	}
	s.state = ended
	s.cancel(err)
	for _, l := range s.locks {
		l.loseLocked(kind, messageOf(err))
	}
	for _, c := range s.calls {
		s.finishLocked(c, nil, err)
	}
}
