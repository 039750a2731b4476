package distrilock

// These tests cover what is particular to Go. tests/clients has the scenarios that all clients pass.

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"runtime/pprof"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// testServer has a variable of its own, so that the tests never reach a developer's real server.
var testServer = os.Getenv("DISTRILOCK_TEST_SERVER")

const testTimeout = 20 * time.Second

func TestMain(m *testing.M) {
	os.Setenv("DISTRILOCK_SERVER", testServer)
	if testServer == "" {
		fmt.Println("skipping the examples: DISTRILOCK_TEST_SERVER is not set")
		flag.Set("test.skip", "^Example")
	}
	code := m.Run()
	if stacks := leakedGoroutines(); stacks != "" {
		fmt.Println("goroutines have outlived Close:", stacks)
		code = 1
	}
	os.Exit(code)
}

func leakedGoroutines() string {
	var stacks strings.Builder
	for range 100 {
		stacks.Reset()
		pprof.Lookup("goroutine").WriteTo(&stacks, 2)
		if !strings.Contains(stacks.String(), "created by distrilock.") {
			return ""
		}
		time.Sleep(10 * time.Millisecond)
	}
	return stacks.String()
}

func requireServer(t *testing.T) {
	t.Helper()
	if testServer == "" {
		t.Skip("DISTRILOCK_TEST_SERVER is not set")
	}
}

// newClient returns a client with a namespace of its own.
func newClient(t *testing.T, config Config) (context.Context, *Client) {
	t.Helper()
	if config.Servers == nil {
		requireServer(t)
	}
	config.Prefix = randomKey() + "/"
	c, err := New(config)
	wantErr(t, err, nil)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(func() {
		cancel()
		c.Close()
	})
	return ctx, c
}

func wantErr(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func untilCanceled(ctx context.Context, _ *Lock) error {
	<-ctx.Done()
	return nil
}

func TestDoReportsLoss(t *testing.T) {
	ctx, c := newClient(t, Config{})
	failure := errors.New("failure")
	for _, result := range []error{nil, failure} {
		err := c.Do(ctx, "a", func(ctx context.Context, _ *Lock) error {
			child, cancel := context.WithCancel(ctx)
			defer cancel()
			<-child.Done()
			wantErr(t, context.Cause(child), ErrLost)
			return result
		}, WithMaxHold(500*time.Millisecond))
		wantErr(t, err, ErrLost)
		if result != nil {
			wantErr(t, err, result)
		}
	}
}

func TestDoHoldsUntilItsFunctionEnds(t *testing.T) {
	ctx, c := newClient(t, Config{})
	outer, cancel := context.WithCancel(ctx)
	defer cancel()
	defer func() {
		if got := recover(); got != "boom" {
			t.Fatalf("recovered %v, want the function's panic", got)
		}
		_, err := c.TryAcquire(ctx, "a")
		wantErr(t, err, nil)
	}()
	c.Do(outer, "a", func(inner context.Context, _ *Lock) error {
		cancel()
		wantErr(t, inner.Err(), context.Canceled)
		_, err := c.TryAcquire(ctx, "a")
		wantErr(t, err, ErrBusy)
		panic("boom")
	})
}

func TestLockOutlivesTheContextOfAcquire(t *testing.T) {
	ctx, c := newClient(t, Config{})
	short, cancel := context.WithCancel(ctx)
	l, err := c.Acquire(short, "a")
	cancel()
	wantErr(t, err, nil)
	wantErr(t, l.Context().Err(), nil)

	wantErr(t, l.Release(short), nil)
	wantErr(t, context.Cause(l.Context()), ErrReleased)
	_, err = c.TryAcquire(ctx, "a")
	wantErr(t, err, nil)
	wantErr(t, l.Release(ctx), nil)
}

func TestInvalidRequestsSpareOtherLocks(t *testing.T) {
	ctx, c := newClient(t, Config{Grace: NoGrace})
	l, err := c.Acquire(ctx, "held")
	wantErr(t, err, nil)
	for _, opt := range []Option{
		WithNames(""), WithNames("\xff"), WithReason(strings.Repeat("x", maxRequestBytes)),
		WithWait(-1), WithTTL(-1), WithSlots(0), WithMode("x"), WithKey("k"), WithOnlyNew(), WithFailover(time.Minute),
		WithAttempt(0), WithToken(1),
	} {
		_, err := c.Acquire(ctx, "a", opt)
		wantErr(t, err, ErrInvalid)
	}
	wantErr(t, l.Release(ctx), nil)
}

func TestGrants(t *testing.T) {
	ctx, c := newClient(t, Config{})
	for _, tt := range []struct {
		name string
		opts []Option
		want string
	}{
		{"b", []Option{WithNames("a"), WithOwner("me"), WithPriority(1)}, "a/0 b/0 "},
		{"a", []Option{WithNames("c"), WithAny(1), WithLabels(map[string]string{"k": "v"})}, "c/0 "},
		{"s", []Option{WithSlots(3), WithTake(2)}, "s/0 s/1 "},
		{"s", []Option{WithSlots(3)}, "s/2 "},
	} {
		l, err := c.TryAcquire(ctx, tt.name, tt.opts...)
		wantErr(t, err, nil)
		got := ""
		for _, g := range l.Grants() {
			got += fmt.Sprintf("%s/%d ", g.Name, g.Slot)
		}
		if got != tt.want {
			t.Errorf("got grants %q, want %q", got, tt.want)
		}
	}
}

func TestCloseEndsEveryCall(t *testing.T) {
	ctx, c := newClient(t, Config{})
	l, err := c.Acquire(ctx, "a", WithTTL(time.Minute))
	wantErr(t, err, nil)
	results := make(chan error, 2)
	go func() { results <- c.Do(ctx, "a", untilCanceled) }()
	results <- c.Lead(ctx, "b", func(ctx context.Context, _ *Lock) error {
		go c.Close()
		<-ctx.Done()
		wantErr(t, context.Cause(ctx), ErrLost)
		return nil
	})
	wantErr(t, <-results, ErrClosed)
	wantErr(t, <-results, ErrClosed)
	wantErr(t, l.Release(ctx), ErrLost)
	wantErr(t, c.Ping(ctx), ErrClosed)
}

func TestLeadReturnsTheLeadersError(t *testing.T) {
	ctx, c := newClient(t, Config{})
	wantErr(t, c.Lead(ctx, "a", func(context.Context, *Lock) error { return io.EOF }), io.EOF)
}

func TestOnceRepeatsAfterPanic(t *testing.T) {
	ctx, c := newClient(t, Config{})
	job := JobSchedule{Schedule: "0 0 1 1 *"}
	func() {
		defer func() { _ = recover() }()
		c.Once(ctx, "job", job, func(context.Context, JobContext) error { panic("boom") })
	}()
	attempt := 0
	_, err := c.Once(ctx, "job", job, func(_ context.Context, run JobContext) error {
		attempt = run.Attempt
		return nil
	})
	if err != nil || attempt != 2 {
		t.Fatalf("got attempt %d and error %v, want attempt 2", attempt, err)
	}
}

func TestDeadlineWhileConnecting(t *testing.T) {
	ctx, c := newClient(t, Config{Servers: []string{"distrilock://127.0.0.1:1"}})
	ctx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	_, err := c.Acquire(ctx, "a")
	wantErr(t, err, context.DeadlineExceeded)
	wantErr(t, err, ErrUnavailable)
}

func TestLeaseIsReleasedInCanceledContext(t *testing.T) {
	ctx, c := newClient(t, Config{})
	short, cancel := context.WithCancel(ctx)
	lease, err := c.AcquireLease(short, "a", time.Minute)
	cancel()
	wantErr(t, err, nil)
	wantErr(t, lease.Release(short), nil)
	_, err = c.TryAcquire(ctx, "a")
	wantErr(t, err, nil)
}

func TestRestoredAttemptNeedsItsToken(t *testing.T) {
	ctx, c := newClient(t, Config{})
	lease, err := c.AcquireLease(ctx, "a", time.Minute, WithKey(randomKey()), WithAttempt(0))
	wantErr(t, err, nil)
	_, err = c.RestoreLease(ctx, "a", lease.Key())
	wantErr(t, err, ErrLost)
	restored, err := c.RestoreLease(ctx, "a", lease.Key(), WithToken(lease.Token()))
	wantErr(t, err, nil)
	if attempt, ok := restored.Attempt(); attempt != 0 || !ok {
		t.Errorf("got attempt %d, %v, want 0, true", attempt, ok)
	}
}

func TestRetryAfterSurvivesADeadlineThatEndsWithTheWait(t *testing.T) {
	ctx, c := newClient(t, Config{})
	lock, err := c.Acquire(ctx, "a", WithAtLeast(time.Minute))
	wantErr(t, err, nil)
	wantErr(t, lock.Release(ctx), nil)
	const wait = 100 * time.Millisecond
	// On a busy machine, the server's response can be too late for a single attempt.
	for range 10 {
		short, cancel := context.WithTimeout(ctx, wait)
		_, err = c.Acquire(short, "a", WithWait(wait+10*time.Millisecond))
		cancel()
		busy := new(Error)
		if errors.Is(err, context.DeadlineExceeded) && errors.As(err, &busy) && busy.RetryAfter > 30*time.Second {
			wantErr(t, err, ErrBusy)
			return
		}
	}
	t.Errorf("got error %#v, want a deadline with RetryAfter", err)
}

func TestDeadlineNamesTheHolder(t *testing.T) {
	ctx, c := newClient(t, Config{Name: "biller"})
	holder, err := c.Acquire(ctx, "b")
	wantErr(t, err, nil)
	if report, err := c.Who(ctx, "b"); err != nil || report.HeldCount != 1 || report.Held[0].Token != holder.Token() {
		t.Fatalf("got report %+v and error %v, want the holder", report, err)
	}
	for _, wait := range []func(context.Context) error{
		func(ctx context.Context) error { return c.Do(ctx, "a", untilCanceled, WithNames("b")) },
		func(ctx context.Context) error { return c.Lead(ctx, "b", untilCanceled) },
		func(ctx context.Context) error {
			_, err := c.AcquireLease(ctx, "b", time.Minute)
			return err
		},
		func(ctx context.Context) error {
			_, err := c.Once(ctx, "b", JobSchedule{Schedule: "0 0 1 1 *"}, nil)
			return err
		},
	} {
		ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		err := wait(ctx)
		cancel()
		wantErr(t, err, context.DeadlineExceeded)
		wantErr(t, err, ErrBusy)
		var busy *Error
		if !errors.As(err, &busy) || busy.BlockedBy[0].Token != holder.Token() || !strings.Contains(busy.Message, "biller") {
			t.Errorf("got error %#v, want the holder", err)
		}
	}
}

func TestLeadReportsWhyItCannotCampaign(t *testing.T) {
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, nil))
	ctx, c := newClient(t, Config{Servers: []string{"distrilock://127.0.0.1:1"}, Logger: logger})
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	err := c.Lead(ctx, "a", untilCanceled)
	wantErr(t, err, context.DeadlineExceeded)
	wantErr(t, err, ErrUnavailable)
	for _, text := range []string{err.Error(), log.String()} {
		if strings.Count(text, "connection refused") != 1 {
			t.Errorf("got %q, want the cause once", text)
		}
	}
}

func TestOuterDoWaitsForGoroutineThatSharesItsLock(t *testing.T) {
	ctx, c := newClient(t, Config{})
	entered := make(chan struct{})
	var inner <-chan error
	wantErr(t, c.Do(ctx, "a", func(outer context.Context, _ *Lock) error {
		inner = async(func() error {
			return c.Do(outer, "a", func(ctx context.Context, _ *Lock) error {
				close(entered)
				return sleep(ctx, 100*time.Millisecond)
			}, WithMode(Shared))
		})
		<-entered
		return nil
	}, WithMode(Shared)), nil)
	wantErr(t, <-inner, nil)
}

func TestEveryLockContextEncloses(t *testing.T) {
	ctx, c := newClient(t, Config{})
	l, err := c.Acquire(ctx, "a", WithMode(Shared))
	wantErr(t, err, nil)
	wantErr(t, c.Do(l.Context(), "b", func(ctx context.Context, _ *Lock) error {
		wantErr(t, c.Do(ctx, "a", untilCanceled, WithMode(Shared)), ErrDeadlock)
		wantErr(t, c.Lead(ctx, "b", untilCanceled), ErrDeadlock)
		_, err := c.AcquireLease(ctx, "b", time.Minute)
		wantErr(t, err, ErrDeadlock)
		return nil
	}), nil)
	wantErr(t, l.Release(ctx), nil)
	_, err = c.Acquire(context.WithoutCancel(l.Context()), "a")
	wantErr(t, err, nil)
}

func TestNewRejectsBadSettings(t *testing.T) {
	configs := []Config{{Grace: time.Millisecond}, {ConnectTimeout: -1}}
	for _, address := range []string{"", "fe80::1", "host:0", "ws://host", "distrilock://host:0", "distrilock://host/x"} {
		configs = append(configs, Config{Servers: []string{address}})
	}
	for _, config := range configs {
		_, err := New(config)
		wantErr(t, err, ErrInvalid)
	}
}

// flakyRelay forwards to the test server, and drops each connection after a random number of response bytes.
func flakyRelay(t *testing.T) string {
	requireServer(t)
	srv, err := parseServer(testServer)
	wantErr(t, err, nil)
	listener := listen(t)
	go func() {
		for {
			front, err := listener.Accept()
			if err != nil {
				return
			}
			if back, err := net.Dial("tcp", srv.address()); err == nil {
				go io.Copy(back, front)
				io.CopyN(front, back, rand.Int64N(20_000))
				back.Close()
			}
			front.Close()
		}
	}()
	return "distrilock://" + listener.Addr().String()
}

func TestExclusionThroughCancellationsAndDisconnects(t *testing.T) {
	ctx, c := newClient(t, Config{Servers: []string{flakyRelay(t)}})
	var holders, lastToken atomic.Int64
	work := func(_ context.Context, l *Lock) error {
		defer holders.Add(-1)
		if holders.Add(1) != 1 || lastToken.Swap(l.Token()) >= l.Token() {
			return errors.New("two holders, or a token out of order")
		}
		time.Sleep(100 * time.Microsecond)
		return nil
	}
	var wg sync.WaitGroup
	for worker := range 16 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for start := time.Now(); time.Since(start) < 2*time.Second; {
				timeout := testTimeout
				if worker%2 == 0 {
					timeout = rand.N(20 * time.Millisecond)
				}
				ctx, cancel := context.WithTimeout(ctx, timeout)
				if err := c.Do(ctx, "a", work, WithTTL(time.Minute)); err != nil && !errors.Is(err, ctx.Err()) {
					t.Error(err)
				}
				cancel()
			}
		}()
	}
	wg.Wait()
	_, err := c.TryAcquire(ctx, "a")
	wantErr(t, err, nil)
}

func TestAddressesNeedNoScheme(t *testing.T) {
	for address, want := range map[string]string{"host": "host:13123", " host:1": "host:1", "[::1]": "[::1]:13123"} {
		if srv, err := parseServer(address); err != nil || srv.tls || srv.address() != want {
			t.Errorf("parseServer(%q) = %v, %v; want %s without TLS", address, srv, err, want)
		}
	}
}

func TestMistakesAreLoud(t *testing.T) {
	ctx, c := newClient(t, Config{})
	_, err := c.TryAcquire(ctx, "a", WithWait(time.Second))
	wantErr(t, err, ErrInvalid)
}

func TestDurationWithoutUnit(t *testing.T) {
	ctx, c := newClient(t, Config{})
	lease, err := c.AcquireLease(ctx, "lease", time.Minute)
	wantErr(t, err, nil)
	errs := []error{lease.Renew(ctx, 30)}
	keep := func(_ any, err error) { errs = append(errs, err) }
	for i, opt := range []Option{WithTTL(30), WithMaxHold(30), WithAtLeast(30)} {
		keep(c.Acquire(ctx, fmt.Sprint(i), opt))
	}
	keep(c.AcquireLease(ctx, "a", 30))
	keep(c.StartAttempt(ctx, "lease", lease.Key(), 1, WithTTL(30)))
	keep(c.Once(ctx, "a", JobSchedule{Every: 30}, nil))
	keep(Config{ConnectTimeout: 30}.resolve())
	for i, err := range errs {
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "30*time.Second") {
			t.Errorf("call %d: got %v, want advice on the unit", i, err)
		}
	}
	if lease.Remaining() < time.Second {
		t.Error("the refused renewal has shortened the lease")
	}
	// A wait that is computed from a deadline can be arbitrarily short.
	_, err = c.Acquire(ctx, "b", WithAtLeast(time.Millisecond), WithWait(time.Microsecond))
	wantErr(t, err, nil)
}
