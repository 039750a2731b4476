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

// stopWork records that the holder has finished with l. If Close is waiting for that, it frees the lock.
func (s *session) stopWork(l *Lock) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.working[l.id] == nil {
		return
	}
	delete(s.working, l.id)
	if s.state == ended {
		s.postLocked(request{Op: "cancel", Request: l.id})
		notify(s.rearm)
	}
}

func (s *session) runningWork() []*Lock {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.working))
}

// close ends the session because the client is closing. Waits and idle locks end at once, and the other locks
// when their functions return.
func (s *session) close() {
	s.mu.Lock()
	ids := slices.Collect(maps.Keys(s.locks))
	for id, c := range s.calls {
		if c.Op == "acquire" || c.Op == "lease" {
			ids = append(ids, id)
		}
	}
	// Notify the holders first, because a cancel lets other clients acquire their locks.
	s.endLocked(ErrClosed, expired)
	for _, id := range ids {
		if len(s.working) > 0 && s.working[id] == nil {
			s.postLocked(request{Op: "cancel", Request: id})
		}
	}
	s.mu.Unlock()
	s.awaitWork()
	s.disconnect()
}

func (s *session) awaitWork() {
	timeout := time.After(stopWorkTimeout)
	for len(s.runningWork()) > 0 {
		select {
		case <-s.rearm:
		case <-timeout:
			for _, l := range s.runningWork() {
				s.client.cfg.warn("the client was closed while a lock was in use, so the lock is left to expire; "+
					"make the function return when its context is canceled", "name", l.Name())
			}
			return
		}
	}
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
