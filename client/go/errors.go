package distrilock

import (
	"cmp"
	"errors"
	"fmt"
	"time"
)

// The kinds of error, for use with [errors.Is]. Use [errors.As] with an [*Error] for the details.
var (
	// ErrBusy means that someone else has the lock, and the call did not wait, or reached the end of its
	// [WithWait] or its context's deadline.
	ErrBusy = errors.New("distrilock: lock is busy")
	// ErrUnavailable means that no server is reachable, that its store has failed, or that the servers do not
	// share a store.
	ErrUnavailable = errors.New("distrilock: service is unavailable")
	// ErrLost means that a lock or lease ended before it was released. Someone else may hold it now.
	ErrLost = errors.New("distrilock: lock was lost")
	// ErrInvalid means that a name, option or setting is invalid. Retrying cannot help.
	ErrInvalid = errors.New("distrilock: invalid argument")
	// ErrDenied means that the access key is missing or invalid, or lacks a permission.
	ErrDenied = errors.New("distrilock: access denied")
	// ErrDeadlock means that a request could wait for the lock from whose context it derives, or would complete
	// a cycle of owners (see [WithOwner]).
	ErrDeadlock = errors.New("distrilock: deadlock")
)

var (
	// ErrClosed is returned by calls on a closed [Client]. It also matches [ErrUnavailable].
	ErrClosed error = newError(codeSessionGone, "the client was closed")
	// ErrReleased is what [Lock.Err] returns after [Lock.Release].
	ErrReleased = errors.New("distrilock: lock was released")

	errNoResponse error = newError(codeUnreachable, "no response from the server")
)

const (
	codeBadRequest       = "BAD_REQUEST"
	codeBusy             = "BUSY"
	codeDeadlock         = "DEADLOCK"
	codeDenied           = "DENIED"
	codeDraining         = "DRAINING"
	codeNotHeld          = "NOT_HELD"
	codeSessionGone      = "SESSION_GONE"
	codeStaleToken       = "STALE_TOKEN"
	codeStaleVersion     = "STALE_VERSION"
	codeStoreMismatch    = "STORE_MISMATCH"
	codeStoreUnavailable = "STORE_UNAVAILABLE"
	codeTimeout          = "TIMEOUT"
	codeUnauthenticated  = "UNAUTHENTICATED"
	codeUnreachable      = "UNREACHABLE"
	codeUnsupported      = "UNSUPPORTED"
)

// Error is a failure that the server or the client has detected.
type Error struct {
	// Code is one of the codes in docs/reference/errors.md, such as "BUSY" or "DEADLOCK".
	Code string `json:"code"`
	// Message is for people, and may change between versions.
	Message string `json:"message"`
	// BlockedBy lists up to 8 conflicting holders and waiters of a busy lock, holders first.
	BlockedBy []Party `json:"blockedBy"`
	// RetryAfter is the time after which a retry can succeed, if minimum holds ([WithAtLeast]) are what blocks
	// the request, and otherwise 0. The server reports it when [WithWait] or [Client.TryAcquire] ends the wait.
	RetryAfter time.Duration `json:"-"`

	cause   error
	version int64 // for STALE_VERSION, the lease's current one [P-147]
}

// Party describes a holder or waiter.
type Party struct {
	Client ClientProfile     `json:"client"`
	Mode   Mode              `json:"mode"`
	Token  int64             `json:"token"` // 0 for a waiter
	Reason string            `json:"reason"`
	Labels map[string]string `json:"labels"`
}

// ClientProfile is how a client has described itself.
type ClientProfile struct {
	Name string `json:"name,omitempty"`
	Host string `json:"host,omitempty"`
	PID  int    `json:"pid,omitempty"`
}

func (e *Error) Error() string { return "distrilock: " + e.Message }

// Unwrap returns the underlying network, TLS, file or context error, if any.
func (e *Error) Unwrap() error { return e.cause }

// Is reports whether target is the kind of e.
func (e *Error) Is(target error) bool {
	switch e.Code {
	case codeBusy, codeTimeout:
		return target == ErrBusy
	case codeUnreachable, codeSessionGone, codeStoreUnavailable, codeStoreMismatch, codeDraining:
		return target == ErrUnavailable
	case codeNotHeld, codeStaleToken:
		return target == ErrLost
	case codeBadRequest:
		return target == ErrInvalid
	case codeUnauthenticated, codeDenied:
		return target == ErrDenied
	case codeDeadlock:
		return target == ErrDeadlock
	}
	return false
}

// newError formats like fmt.Errorf, with at most one %w.
func newError(code, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{Code: code, Message: err.Error(), cause: errors.Unwrap(err)}
}

// withCause returns an error that matches both a context's error and the failure that used up its time.
func withCause(ctxErr, cause error) error {
	e := &Error{
		Code:    cmp.Or(codeOf(cause), codeUnreachable),
		Message: ctxErr.Error() + ": " + messageOf(cause),
		cause:   errors.Join(ctxErr, errors.Unwrap(cause)),
	}
	if details := new(Error); errors.As(cause, &details) {
		e.BlockedBy, e.RetryAfter = details.BlockedBy, details.RetryAfter
	}
	return e
}

// codeOf returns the code of err, or "" if it has none.
func codeOf(err error) string {
	var e *Error
	if errors.As(err, &e) {
		return e.Code
	}
	return ""
}

// messageOf returns the text of err without the package prefix, for use inside another message.
func messageOf(err error) string {
	if e, ok := err.(*Error); ok {
		return e.Message
	}
	return err.Error()
}
