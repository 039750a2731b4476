package distrilock

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// explainTimeout is how long a call may outlast its context's deadline to find out who has the lock.
	explainTimeout = 250 * time.Millisecond
	maxBlockers    = 8
)

// NameReport lists the holders and waiters of a name, in the order of their arrival.
type NameReport struct {
	// Held and Waiting may be truncated. HeldCount and WaitingCount are the totals.
	Held         []Party `json:"held"`
	Waiting      []Party `json:"waiting"`
	HeldCount    int     `json:"heldCount"`
	WaitingCount int     `json:"waitingCount"`
	// External is the mode in which another program holds the name's lock file, or "".
	External Mode `json:"external"`
}

// Who returns the holders and waiters of name. The report may be out of date when it arrives, so use it for
// logs and status pages, and [Client.TryAcquire] for decisions.
func (c *Client) Who(ctx context.Context, name string) (NameReport, error) {
	name, err := c.qualify(name)
	if err != nil {
		return NameReport{}, err
	}
	m, err := c.query(ctx, request{Op: "who", Name: name})
	if err != nil {
		return NameReport{}, err
	}
	return m.NameReport, nil
}

// explainDeadline adds the reason to err if a wait for names has reached its context's deadline.
func (s *session) explainDeadline(err error, names []string) error {
	if err != context.DeadlineExceeded {
		return err
	}
	if !s.isAttached() {
		return withCause(err, s.lastDialError())
	}
	ctx, cancel := context.WithTimeout(context.Background(), explainTimeout)
	defer cancel()
	for _, name := range names {
		m, whoErr := s.roundTrip(ctx, &call{request: request{Op: "who", Name: s.client.cfg.prefix + name}})
		switch {
		case errors.Is(whoErr, ErrDenied): // The server is responsive, but does not say who has the lock.
			return newError(codeTimeout, "%w: lock %q is busy", err, name)
		case whoErr != nil:
			return err
		case len(m.Held) > 0:
			busy := newError(codeTimeout, "%w: lock %q is held by %s", err, name, m.Held[0].Client.describe())
			blockers := slices.Concat(m.Held, m.Waiting)
			busy.BlockedBy = blockers[:min(len(blockers), maxBlockers)]
			return busy
		case m.External != "":
			return newError(codeTimeout, "%w: lock %q is held by another program", err, name)
		}
	}
	return err
}

func (id ClientProfile) describe() string {
	if id.Name == "" {
		return "an unnamed client"
	}
	if id.Host == "" || id.PID == 0 {
		return id.Name
	}
	return fmt.Sprintf("%s (pid %d on %s)", id.Name, id.PID, id.Host)
}
