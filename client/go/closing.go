package distrilock

import (
	"maps"
	"slices"
	"time"
)

// startWork records that a function is about to run under l. It fails if l is lost, because Close may already
// have freed the lock.
func (s *session) startWork(l *Lock) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l.err == nil {
		s.working[l.id] = l
		l.users, l.unused = 1, make(chan struct{})
	}
	return l.err
}

// stopWork records that the holder has finished with l.
func (s *session) stopWork(l *Lock) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.working[l.id] == nil {
		return
	}
	delete(s.working, l.id)
	if s.state == ended {
		s.postLocked(request{Op: "cancel", Request: l.id})
	}
	if s.closing && len(s.working) == 0 {
		close(s.workStopped)
		notify(s.rearm)
	}
}

func (s *session) runningWork() []*Lock {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.working))
}

// awaitClose returns when Close need not wait for the session any longer. The session continues in the
// background if a function is still running, or if its release has to wait for a server.
func (s *session) awaitClose(finished <-chan struct{}) {
	select {
	case <-finished:
		return
	case <-s.client.ctx.Done():
	}
	if !s.startClosing() {
		<-finished
		return
	}
	select {
	case <-s.workStopped:
	case <-time.After(stopWorkTimeout):
		for _, l := range s.runningWork() {
			s.client.cfg.warn("the client was closed while a lock was in use, so the lock stays held until its "+
				"function returns; make the function return when its context is canceled", "name", l.Name())
		}
		return
	}
	select {
	case <-finished:
	case <-time.After(responseTimeout):
	}
}

// startClosing ends the waits and idle locks, and cancels the running functions. It reports whether there
// are any, in which case the session keeps their locks and tick ends it after their release.
func (s *session) startClosing() (hasWork bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.working) == 0 {
		s.endLocked(ErrClosed, expired)
		return false
	}
	s.closing = true
	// Notify all holders first, because a release lets other clients acquire their locks.
	for _, l := range s.locks {
		l.keepLocked()
	}
	for _, l := range s.locks {
		if s.working[l.id] == nil {
			l.startReleaseLocked()
		}
	}
	for id, c := range s.calls {
		if c.done == nil { // Heartbeats, renewals and releases continue.
			continue
		}
		s.finishLocked(c, nil, ErrClosed)
		if c.Op == "acquire" || c.Op == "lease" {
			s.cancelLocked(id)
		}
	}
	return true
}

// closeEnded disconnects a session that has ended locally, after giving its holders time to stop. The server
// may have heard from the session since, and would keep its locks for another grace period.
func (s *session) closeEnded() {
	s.mu.Lock()
	hasHolders := s.conn != nil && len(s.locks) > 0
	s.mu.Unlock()
	if hasHolders {
		_ = sleep(s.client.ctx, stopDelay) // Close skips the delay.
	}
	s.disconnect()
}

// disconnect ends the session on the server. If a function is still running, it leaves the session to expire.
func (s *session) disconnect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.conn == nil:
	case len(s.working) > 0:
		s.conn.close()
	default:
		s.postLocked(request{Op: "bye"})
		// The server responds by closing the connection, which ends run. An error means that it is already closed.
		_ = s.conn.socket.SetDeadline(time.Now().Add(responseTimeout))
	}
}

// postLocked writes a request for a session that has ended, and therefore reads no response.
func (s *session) postLocked(req request) {
	if s.conn != nil {
		s.lastID++
		req.ID = s.lastID
		s.writeLocked(&call{request: req})
	}
}
