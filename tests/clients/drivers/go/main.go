// Command driver runs the client scenarios on the Go client. ../../README.md specifies its protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"sync"
	"time"

	distrilock "example.invalid/owner/distrilock/client/go"
)

type request struct {
	ID, Target, Slots, TTLMs, FailoverMs int
	MaxHoldMs, AtLeastMs, Priority       int
	WaitMs, Attempt                      *int
	Token                                int64
	Op, Name, Reason, Mode, Via          string
	Key, URL, Schedule, Value            string
	Names                                []string
	Count                                int
	Fail, OnlyNew, Capture               bool
	Inner                                *request
}

type response struct {
	ID      int    `json:"id"`
	AtMs    int64  `json:"atMs"`
	Event   string `json:"event,omitempty"`
	Error   string `json:"error,omitempty"`
	Message string `json:"message,omitempty"`
	Token   int64  `json:"token,omitempty"`
	Key     string `json:"key,omitempty"`
	IsNew   bool   `json:"isNew,omitempty"`
	Ran     *bool  `json:"ran,omitempty"`
	Skipped string `json:"skipped,omitempty"`
	Held    *bool  `json:"held,omitempty"`

	RetryAfterMs int64 `json:"retryAfterMs,omitempty"`
}

type driver struct {
	client *distrilock.Client
	held   sync.Map // locks and leases by request id
	gates  sync.Map // what each block waits for, by request id
}

func main() {
	client, err := distrilock.New(distrilock.Config{})
	emit(response{}, err)
	if err != nil {
		return
	}
	defer client.Close()
	d := &driver{client: client}
	cancels := make(map[int]context.CancelFunc)
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var req request
		if err := input.Decode(&req); err != nil {
			log.Fatal(err)
		}
		if req.Op == "cancel" {
			cancels[req.Target]()
			emit(response{ID: req.ID}, nil)
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		cancels[req.ID] = cancel
		go func() {
			resp, err := d.execute(ctx, req)
			resp.ID = req.ID
			emit(resp, err)
		}()
	}
}

func (d *driver) execute(ctx context.Context, req request) (response, error) {
	target, _ := d.held.Load(req.Target)
	keep := func(lease *distrilock.Lease, err error) (response, error) {
		if err != nil {
			return response{}, err
		}
		d.held.Store(req.ID, lease)
		return response{Token: lease.Token(), Key: lease.Key(), IsNew: lease.IsNew()}, nil
	}
	switch req.Op {
	case "acquire":
		return d.acquire(ctx, req)
	case "release":
		return response{}, target.(interface{ Release(context.Context) error }).Release(ctx)
	case "check":
		held := target.(*distrilock.Lock).Err() == nil
		return response{Held: &held}, nil
	case "increment":
		return response{}, d.client.Do(ctx, req.Name, req.increment)
	case "repeat":
		empty := func(context.Context, *distrilock.Lock) error { return nil }
		for range req.Count {
			if err := d.client.Do(ctx, req.Name, empty); err != nil {
				return response{}, err
			}
		}
		return response{}, nil
	case "block":
		return d.block(ctx, req)
	case "proceed":
		gate, _ := d.gates.Load(req.Target)
		close(gate.(chan struct{}))
		return response{}, nil
	case "close":
		return response{}, d.client.Close()
	case "lease":
		return keep(d.client.AcquireLease(ctx, req.Name, millis(req.TTLMs), req.options()...))
	case "attempt":
		ttl, token := distrilock.WithTTL(millis(req.TTLMs)), distrilock.WithToken(req.Token)
		return keep(d.client.StartAttempt(ctx, req.Name, req.Key, *req.Attempt, ttl, token))
	case "consume":
		return response{}, d.consume(ctx, req)
	case "restore":
		return keep(d.client.RestoreLease(ctx, req.Name, req.Key))
	case "renew":
		return response{}, target.(*distrilock.Lease).Renew(ctx, millis(req.TTLMs))
	case "once":
		result, err := d.client.Once(ctx, req.Name, distrilock.JobSchedule{Schedule: req.Schedule, Capture: req.Capture}, req.job)
		return response{Ran: &result.Ran, Skipped: result.Skipped}, err
	case "lead":
		failover := distrilock.WithFailover(millis(req.FailoverMs))
		value, priority := distrilock.WithReason(req.Value), distrilock.WithPriority(req.Priority)
		return response{}, d.client.Lead(ctx, req.Name, req.term, failover, value, priority)
	}
	return response{}, fmt.Errorf("unknown op %q", req.Op)
}

func (d *driver) acquire(ctx context.Context, req request) (response, error) {
	opts := append(req.options(), distrilock.WithNames(req.Names[1:]...), distrilock.WithTTL(millis(req.TTLMs)))
	lock, err := d.client.Acquire(ctx, req.Names[0], opts...)
	if err != nil {
		return response{}, err
	}
	d.held.Store(req.ID, lock)
	req.reportLoss(lock.Context())
	return response{Token: lock.Token()}, nil
}

func (d *driver) block(ctx context.Context, req request) (resp response, err error) {
	gate := make(chan struct{})
	d.gates.Store(req.ID, gate)
	work := func(ctx context.Context, lock *distrilock.Lock) error {
		req.reportLoss(ctx)
		emit(response{ID: req.ID, Event: "entered", Token: lock.Token()}, nil)
		<-gate
		if req.Inner == nil {
			return nil
		}
		return d.client.Do(ctx, req.Inner.Name, func(_ context.Context, nested *distrilock.Lock) error {
			resp.Token = nested.Token()
			return nil
		}, req.Inner.options()...)
	}
	switch req.Via {
	case "once":
		job := func(ctx context.Context, run distrilock.JobContext) error { return work(ctx, run.Lock) }
		_, err = d.client.Once(ctx, req.Name, distrilock.JobSchedule{Schedule: "@yearly"}, job)
	case "lead":
		var opts []distrilock.Option
		if req.FailoverMs != 0 {
			opts = append(opts, distrilock.WithFailover(millis(req.FailoverMs)))
		}
		err = d.client.Lead(ctx, req.Name, work, opts...)
	default:
		err = d.client.Do(ctx, req.Name, work, append(req.options(), distrilock.WithTTL(millis(req.TTLMs)))...)
	}
	return resp, err
}

func (d *driver) consume(ctx context.Context, req request) error {
	lease, err := d.client.StartAttempt(ctx, req.Name, req.Key, *req.Attempt)
	if err != nil {
		return err
	}
	if err := req.job(ctx, distrilock.JobContext{}); err != nil {
		return err
	}
	return lease.Release(ctx)
}

func (r request) reportLoss(ctx context.Context) {
	context.AfterFunc(ctx, func() {
		if errors.Is(context.Cause(ctx), distrilock.ErrLost) {
			emit(response{ID: r.ID, Event: "lost"}, nil)
		}
	})
}

func (r request) options() []distrilock.Option {
	opts := []distrilock.Option{distrilock.WithReason(r.Reason), distrilock.WithMaxHold(millis(r.MaxHoldMs))}
	if r.AtLeastMs != 0 {
		opts = append(opts, distrilock.WithAtLeast(millis(r.AtLeastMs)))
	}
	if r.WaitMs != nil {
		opts = append(opts, distrilock.WithWait(millis(*r.WaitMs)))
	}
	if r.Mode == "shared" {
		opts = append(opts, distrilock.WithMode(distrilock.Shared))
	}
	if r.Slots != 0 {
		opts = append(opts, distrilock.WithSlots(r.Slots))
	}
	if r.Key != "" {
		opts = append(opts, distrilock.WithKey(r.Key))
	}
	if r.OnlyNew {
		opts = append(opts, distrilock.WithOnlyNew())
	}
	if r.Attempt != nil {
		opts = append(opts, distrilock.WithAttempt(*r.Attempt))
	}
	return opts
}

func (r request) job(context.Context, distrilock.JobContext) error {
	if r.Fail {
		return fmt.Errorf("error: %w", errors.New("cause: The job failed. "+r.Reason))
	}
	return nil
}

func (r request) term(ctx context.Context, lock *distrilock.Lock) error {
	emit(response{ID: r.ID, Event: "elected", Token: lock.Token()}, nil)
	<-ctx.Done()
	emit(response{ID: r.ID, Event: "lost"}, nil)
	return nil
}

func (r request) increment(ctx context.Context, lock *distrilock.Lock) error {
	url := fmt.Sprintf("%s?token=%d", r.URL, lock.Token())
	body, err := fetch(ctx, http.MethodGet, url)
	if err != nil {
		return err
	}
	value, err := strconv.Atoi(body)
	if err != nil {
		return err
	}
	_, err = fetch(ctx, http.MethodPost, fmt.Sprintf("%s&value=%d", url, value+1))
	return err
}

func fetch(ctx context.Context, method, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s %s: %s", method, url, resp.Status)
	}
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

func millis(ms int) time.Duration { return time.Duration(ms) * time.Millisecond }

func emit(resp response, err error) {
	resp.AtMs = time.Now().UnixMilli()
	if err != nil {
		resp.Error, resp.Message = kindOf(err), err.Error()
	}
	if details := new(distrilock.Error); errors.As(err, &details) {
		resp.RetryAfterMs = details.RetryAfter.Milliseconds()
	}
	if err := json.NewEncoder(os.Stdout).Encode(resp); err != nil {
		log.Fatal(err)
	}
}

func kindOf(err error) string {
	switch {
	case errors.Is(err, distrilock.ErrLost):
		return "lost"
	case errors.Is(err, distrilock.ErrBusy):
		return "busy"
	case errors.Is(err, distrilock.ErrUnavailable):
		return "unavailable"
	case errors.Is(err, distrilock.ErrInvalid):
		return "invalid"
	case errors.Is(err, distrilock.ErrDenied):
		return "denied"
	case errors.Is(err, distrilock.ErrDeadlock):
		return "deadlock"
	case errors.Is(err, context.Canceled):
		return "cancelled"
	}
	return "other"
}
