package distrilock

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// maxPriority passes every waiter that has a lower one.
const maxPriority = 1_000

// sharedModes lists the modes that each mode both covers and admits. A nested Do in such a mode can use the
// enclosing lock, because that lets nothing run that two separate locks would have excluded.
var sharedModes = map[Mode][]Mode{
	Exclusive:       {Null},
	Update:          {Null, ConcurrentRead},
	Shared:          {Null, ConcurrentRead, Shared},
	ConcurrentWrite: {Null, ConcurrentRead, ConcurrentWrite},
	ConcurrentRead:  {Null, ConcurrentRead},
}

// enclosingKey finds the innermost lockContext of a context.
type enclosingKey struct{}

func (c lockContext) Value(key any) any {
	if key == (enclosingKey{}) {
		return c
	}
	return c.Context.Value(key)
}

// enclosingLocks returns the client's locks from whose contexts ctx derives, innermost first.
func (c *Client) enclosingLocks(ctx context.Context) (locks []*Lock) {
	for {
		outer, ok := ctx.Value(enclosingKey{}).(lockContext)
		if !ok {
			return locks
		}
		if outer.lock.session.client == c {
			locks = append(locks, outer.lock)
		}
		ctx = outer.Context
	}
}

// enclosingLock names a lock around a request. A goroutine can outlive the function whose context it has, so the
// lock is never proven, and the server only uses it to report a lasting cycle [P-196].
type enclosingLock struct {
	Session string `json:"session"`
	Lock    int64  `json:"lock"`
}

// describeEnclosing lists the locks of ctx for a request in s, innermost first.
func (s *session) describeEnclosing(ctx context.Context) (described []enclosingLock) {
	for _, outer := range s.client.enclosingLocks(ctx) {
		id, _ := outer.session.identity()
		_, limit := s.identity()
		if len(described) < limit && outer.isEnclosing() {
			described = append(described, enclosingLock{id, outer.id})
		}
	}
	return described
}

func (s *session) identity() (id string, enclosingMax int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.id, s.enclosingMax
}

// checkNesting refuses a request that could wait for an enclosing lock. It does so even without contention, so
// that the application's tests find the mistake.
func (c *Client) checkNesting(ctx context.Context, name string, o *options) error {
	if o.isTry() {
		return nil
	}
	for _, outer := range c.enclosingLocks(ctx) {
		if outer.canBlock(name, o) && outer.isEnclosing() {
			return newError(codeDeadlock, "deadlock: this request could wait for the enclosing lock on %q; "+
				"acquire all the names or slots in the outer call, in the strongest mode needed", outer.Name())
		}
	}
	return nil
}

// canBlock reports whether a request could wait until l is released. The two need not conflict: the request
// would queue behind a third one that waits for l, such as a writer between two readers.
func (l *Lock) canBlock(name string, o *options) bool {
	_, others, needed := l.overlap(name, o)
	return l.mode != Null && o.Mode != Null && others < needed
}

// canServe reports whether l provides everything that a request asks for, and could be held beside it.
func (l *Lock) canServe(name string, o *options) bool {
	held, _, needed := l.overlap(name, o)
	return needed > 0 && held >= needed && !l.isSemaphore && o.Slots == nil &&
		slices.Contains(sharedModes[l.mode], cmp.Or(o.Mode, Exclusive))
}

// overlap counts the names of a request that l holds, those that it does not, and how many the request needs.
func (l *Lock) overlap(name string, o *options) (held, others, needed int) {
	for _, name := range o.names(name) {
		if slices.ContainsFunc(l.grants, func(g Grant) bool { return g.Name == name }) {
			held++
		} else {
			others++
		}
	}
	if o.Any != nil {
		return held, others, *o.Any
	}
	return held, others, held + others
}

// isEnclosing reports whether l is held, and its function, if it has one, has not returned.
func (l *Lock) isEnclosing() bool {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	l.checkDeadlineLocked()
	return l.err == nil && (l.unused == nil || l.users > 0)
}

// joinEnclosing returns an enclosing lock that serves the request, or nil. The caller must call runNested.
func (c *Client) joinEnclosing(ctx context.Context, name string, o *options) *Lock {
	for _, outer := range c.enclosingLocks(ctx) {
		if outer.canServe(name, o) && outer.join() {
			return outer
		}
	}
	return nil
}

// join fails for a lock from Acquire, whose holder would not wait for the nested function.
func (l *Lock) join() bool {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	l.checkDeadlineLocked()
	if l.err != nil || l.users == 0 {
		return false
	}
	l.users++
	return true
}

func (l *Lock) leave() {
	l.session.mu.Lock()
	defer l.session.mu.Unlock()
	if l.users--; l.users == 0 {
		close(l.unused)
	}
}

// runNested calls fn inside a lock that the caller has joined. Time limits belong to a grant, so a request that
// has one tries to get its own. It must pass the waiters, because they wait for the outer lock.
func (c *Client) runNested(
	ctx context.Context, outer *Lock, name string, o *options, fn func(context.Context, *Lock) error,
) error {
	leave := sync.OnceFunc(outer.leave)
	defer leave()
	if o.TTL == 0 && o.MaxHold == 0 {
		return outer.runShared(ctx, fn)
	}
	o.wait, o.Priority = new(time.Duration), maxPriority
	own, err := c.acquire(ctx, ctx, name, o)
	if errors.Is(err, ErrBusy) || errors.Is(err, ErrUnavailable) {
		return outer.runShared(ctx, fn)
	}
	if err != nil {
		return err
	}
	// A function that outlasts its maximum hold must not keep the outer lock either.
	defer context.AfterFunc(own.ctx, func() {
		if errors.Is(own.Err(), ErrLost) {
			leave()
		}
	})()
	return own.run(fn)
}

// runShared calls fn under l. It adds a loss to the error of fn.
func (l *Lock) runShared(ctx context.Context, fn func(context.Context, *Lock) error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	// The caller may have detached ctx from the lock with context.WithoutCancel.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(l.ctx, func() { cancel(context.Cause(l.ctx)) })()
	err := fn(lockContext{ctx, l}, l)
	return withLoss(err, l.Err())
}

// withLoss adds lockErr to the error of a function if the function's lock was lost.
func withLoss(err, lockErr error) error {
	if errors.Is(lockErr, ErrLost) && !errors.Is(err, lockErr) {
		return errors.Join(lockErr, err)
	}
	return err
}
