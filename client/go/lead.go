package distrilock

import (
	"context"
	"errors"
	"time"
)

const (
	defaultFailover     = 15 * time.Second
	minFailover         = 1500 * time.Millisecond
	renewalsPerFailover = 15
	// minTerm prevents a busy loop if the leader's function returns at once.
	minTerm = time.Second
	// campaignWarningInterval limits the warnings during an outage.
	campaignWarningInterval = time.Minute
)

// Lead campaigns for name, and calls fn for each term as the leader. The context of fn is canceled when
// leadership is lost or ctx ends, and fn must then return. After a loss, or if fn returns nil, Lead campaigns
// again. It retries through outages, and logs them to [Config.Logger]. [WithReason] publishes a value to
// observers, such as the leader's address, and [WithFailover] sets how soon a failed leader is replaced.
//
// Lead never returns nil. It returns the error of ctx, an error that fn returned while it was the leader,
// [ErrClosed], or an error that retrying cannot fix. By then, fn has returned and the leader has resigned.
// If the deadline of ctx passes during a campaign, the error also says why the candidate was not elected.
func (c *Client) Lead(ctx context.Context, name string, fn func(context.Context, *Lock) error, opts ...Option) error {
	o, err := c.electionOptions(opts)
	if err != nil {
		return err
	}
	for {
		l, err := c.campaign(ctx, name, o)
		if err != nil {
			return err
		}
		start := time.Now()
		err = l.run(fn)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case c.ctx.Err() != nil:
			return ErrClosed
		case err != nil && !errors.Is(l.Err(), ErrLost):
			return err
		}
		if err := sleep(ctx, minTerm-time.Since(start)); err != nil {
			return err
		}
	}
}

// electionOptions turns the failover time into a TTL, a renewal interval and a grace period.
func (c *Client) electionOptions(opts []Option) (*options, error) {
	o := c.options(opts)
	failover := defaultFailover
	if o.failover != nil {
		failover, o.failover = *o.failover, nil
	}
	if failover < minFailover {
		return nil, newError(codeBadRequest, "invalid WithFailover(%v): expected at least %v", failover, minFailover)
	}
	if o.wait != nil || o.TTL != 0 || o.Mode != "" || o.Slots != nil {
		return nil, newError(codeBadRequest, "WithWait, WithTTL, WithMode and WithSlots do not apply to Lead")
	}
	o.isCampaign, o.Kind = true, "leader"
	o.renewEvery = failover / renewalsPerFailover
	o.TTL = toMillis(failover - o.renewEvery)
	if o.grace != 0 { // Leadership outlasts an outage only as long as its session does.
		o.grace = o.TTL.duration()
	}
	return o, nil
}

func (c *Client) campaign(ctx context.Context, name string, o *options) (*Lock, error) {
	var warned time.Time
	for attempt := 0; ; attempt++ {
		l, err := c.acquire(ctx, ctx, name, o)
		if err == nil || errors.Is(err, ErrClosed) || errors.Is(err, ctx.Err()) {
			return l, err
		}
		switch codeOf(err) {
		case codeBadRequest, codeDenied, codeUnsupported, codeDeadlock:
			return nil, err
		}
		// If the client has connected before, its key or the server's certificate may be in mid-rotation.
		if isMisconfigured(err) && c.lastServer.Load() == nil {
			return nil, err
		}
		if time.Since(warned) > campaignWarningInterval {
			warned = time.Now()
			c.cfg.warn("cannot campaign for leadership; retrying", "name", name, "error", messageOf(err))
		}
		if stop := sleep(ctx, backoff(attempt)); stop == context.DeadlineExceeded {
			return nil, withCause(stop, err)
		} else if stop != nil {
			return nil, stop
		}
	}
}
