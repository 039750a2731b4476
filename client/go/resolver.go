package distrilock

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"
)

// slowLookup is how long to wait for a lookup if the host's previous addresses are known.
const slowLookup = 250 * time.Millisecond

// A resolver looks up host names so that slow DNS costs no lock. A silent name server delays each lookup by 5 s
// or more, which is longer than a connection attempt. Attempts therefore share a running lookup, and use the
// previous addresses while it is slow or failing.
type resolver struct {
	ctx        context.Context // ends the running lookups
	lookupHost func(ctx context.Context, host string) ([]string, error)

	mu      sync.Mutex
	known   map[string][]string
	running map[string]*lookup
}

type lookup struct {
	done chan struct{} // closed once err and the resolver's known addresses are set
	err  error
}

func newResolver(ctx context.Context) *resolver {
	return &resolver{
		ctx:        ctx,
		lookupHost: net.DefaultResolver.LookupHost,
		known:      make(map[string][]string),
		running:    make(map[string]*lookup),
	}
}

// resolve returns at least one IP address, or an error that names DNS.
func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	if _, err := netip.ParseAddr(host); err == nil {
		return []string{host}, nil
	}
	var slow <-chan time.Time
	if len(r.addresses(host)) > 0 {
		slow = time.After(slowLookup)
	}
	l := r.start(host)
	var err error = newError(codeUnreachable, "no response from DNS")
	select {
	case <-l.done:
		err = fmt.Errorf("the DNS lookup failed: %w", l.err)
	case <-slow:
	case <-ctx.Done():
	}
	if addresses := r.addresses(host); len(addresses) > 0 {
		return addresses, nil
	}
	return nil, err
}

func (r *resolver) addresses(host string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.known[host]
}

// start returns the running lookup of host, which may be new.
func (r *resolver) start(host string) *lookup {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.running[host] == nil {
		r.running[host] = &lookup{done: make(chan struct{})}
		go r.run(host, r.running[host])
	}
	return r.running[host]
}

func (r *resolver) run(host string, l *lookup) {
	addresses, err := r.lookupHost(r.ctx, host)
	r.mu.Lock()
	defer r.mu.Unlock()
	// If the name is gone, its previous address may now belong to another host.
	var dnsErr *net.DNSError
	if err == nil || (errors.As(err, &dnsErr) && dnsErr.IsNotFound) {
		r.known[host] = addresses
	}
	delete(r.running, host)
	l.err = err
	close(l.done)
}

// dial connects to the first address of srv that accepts. It divides the time until the deadline of ctx between
// the addresses.
func (r *resolver) dial(ctx context.Context, srv server) (net.Conn, error) {
	addresses, err := r.resolve(ctx, srv.host)
	if err != nil {
		return nil, err
	}
	deadline, _ := ctx.Deadline()
	var failure error
	for i, address := range addresses {
		dialer := net.Dialer{Timeout: time.Until(deadline) / time.Duration(len(addresses)-i)}
		socket, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, srv.port))
		var netErr net.Error
		switch {
		case err == nil:
			return socket, nil
		case ctx.Err() != nil:
			return nil, contextError(ctx)
		case errors.As(err, &netErr) && netErr.Timeout():
			failure = errNoResponse
		case failure == nil:
			failure = err
		}
	}
	return nil, failure
}
