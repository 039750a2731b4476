package distrilock

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"time"
)

// References such as [P-25] in this package are rules in docs/internals/protocol.md.

const (
	protocolVersion = 1
	maxRequestBytes = 1 << 20 // [P-3]
	// maxMessageBytes is generous, because the response to a resume lists all the locks of a session.
	maxMessageBytes = 64 << 20
)

// millis is a duration on the wire.
type millis int64

// toMillis rounds away from 0, which has a meaning of its own in most fields.
func toMillis(d time.Duration) millis {
	ms := millis(d / time.Millisecond)
	switch rest := d % time.Millisecond; {
	case rest > 0:
		ms++
	case rest < 0:
		ms--
	}
	return ms
}

func (ms millis) duration() time.Duration { return time.Duration(ms) * time.Millisecond }

// request has the fields of every operation. The server rejects those that an operation does not take.
type request struct {
	ID      int64    `json:"id"`
	Op      string   `json:"op"`
	Lock    int64    `json:"lock,omitempty"`
	Request int64    `json:"request,omitempty"`
	Name    string   `json:"name,omitempty"`
	Names   []string `json:"names,omitempty"`
	Wait    *millis  `json:"wait,omitempty"`
	Expired bool     `json:"expired,omitempty"`

	Background  bool            `json:"background,omitempty"`
	Enclosing   []enclosingLock `json:"enclosing,omitempty"`
	Traceparent string          `json:"traceparent,omitempty"`
	*lockFields
	*leaseFields
	*jobFields

	waitUntil time.Time // when Wait ends, or zero if Wait is constant
}

type lockFields struct {
	Mode     Mode              `json:"mode,omitempty"`
	Any      *int              `json:"any,omitempty"`
	Slots    *int              `json:"slots,omitempty"`
	Take     *int              `json:"take,omitempty"`
	Owner    string            `json:"owner,omitempty"`
	Reason   string            `json:"reason,omitempty"`
	Labels   map[string]string `json:"labels,omitempty"`
	TTL      millis            `json:"ttl,omitempty"`
	MaxHold  millis            `json:"maxHold,omitempty"`
	AtLeast  millis            `json:"atLeast,omitempty"`
	Priority int               `json:"priority,omitempty"`
	Kind     string            `json:"kind,omitempty"`
}

type leaseFields struct {
	Key            string `json:"key"`
	Token          int64  `json:"token,omitempty"`
	Version        int64  `json:"version,omitempty"`
	Attempt        *int   `json:"attempt,omitempty"`
	AttemptID      string `json:"attemptId,omitempty"`
	OnlyNew        bool   `json:"onlyNew,omitempty"`
	KeyGenerated   bool   `json:"keyGenerated,omitempty"`
	IdempotencyKey string `json:"idempotencyKey,omitempty"`
}

type jobFields struct {
	Schedule  string `json:"schedule,omitempty"`
	Every     millis `json:"every,omitempty"`
	TZ        string `json:"tz,omitempty"`
	CronTZ    string `json:"cronTz,omitempty"`
	LocalTZ   string `json:"localTz,omitempty"`
	Now       int64  `json:"now,omitempty"`
	Waited    int64  `json:"waited,omitempty"`
	Attempts  int    `json:"attempts,omitempty"`
	StartNext bool   `json:"startNext,omitempty"`
	Force     bool   `json:"force,omitempty"`
	Outcome   string `json:"outcome,omitempty"`
	ErrorType string `json:"errorType,omitempty"`
	Error     string `json:"error,omitempty"`
	Capture   bool   `json:"capture,omitempty"`

	invoked time.Time // the source of Now and Waited
}

// encode returns the frame for r. It updates the relative times first, because r may have been sent before.
func (r *request) encode() ([]byte, error) {
	if !r.waitUntil.IsZero() {
		wait := max(toMillis(time.Until(r.waitUntil)), 1) // 0 would turn TIMEOUT into BUSY
		r.Wait = &wait
	}
	if r.jobFields != nil && !r.invoked.IsZero() { // [P-107]
		r.Now = time.Now().UnixMilli()
		r.Waited = time.Since(r.invoked).Milliseconds()
	}
	return encodeFrame(r)
}

func encodeFrame(v any) ([]byte, error) {
	frame, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	// The server would close the connection, which other locks depend on.
	if len(frame) >= maxRequestBytes {
		return nil, newError(codeBadRequest, "the request has %d bytes, but the limit is 1 MiB", len(frame))
	}
	return append(frame, '\n'), nil
}

// message is a push, or the response to any request but a hello.
type message struct {
	ID    int64      `json:"id"`
	Error *wireError `json:"error"`
	Push  string     `json:"push"`

	Lock int64 `json:"lock"`
	Grant
	All       []Grant `json:"all"`
	Mode      Mode    `json:"mode"`
	TTL       millis  `json:"ttl"`
	ExpiresIn millis  `json:"expiresIn"`
	Version   int64   `json:"version"`
	New       bool    `json:"new"`
	ValidFor  millis  `json:"validFor"`
	Reason    string  `json:"reason"`
	Why       string  `json:"why"`
	Attempt   *int    `json:"attempt"` // of a lease or a job
	NameReport

	Wait        millis `json:"wait"`
	Early       millis `json:"early"`
	Run         bool   `json:"run"`
	Due         int64  `json:"due"`
	Skipped     string `json:"skipped"`
	Warning     string `json:"warning"`
	LastSuccess *struct {
		Due int64 `json:"due"`
	} `json:"lastSuccess"`
}

type wireError struct {
	Error
	Version      int64  `json:"version"`
	RetryAfterMs millis `json:"retryAfter"`
}

func (w *wireError) err() error {
	if w == nil {
		return nil
	}
	w.version, w.RetryAfter = w.Version, w.RetryAfterMs.duration()
	return &w.Error
}

type helloRequest struct {
	ID           int64          `json:"id"`
	Op           string         `json:"op"`
	Version      int            `json:"version"`
	AccessKey    string         `json:"accessKey,omitempty"`
	Client       *ClientProfile `json:"client,omitempty"`
	Grace        millis         `json:"grace,omitempty"`
	DefaultGrace bool           `json:"defaultGrace,omitempty"`
	EarlyRelease bool           `json:"earlyRelease,omitempty"`
	Resume       *resumeToken   `json:"resume,omitempty"`
	QueryOnly    bool           `json:"queryOnly,omitempty"`
}

type resumeToken struct {
	Session string `json:"session"`
	Secret  string `json:"secret"`
}

type helloResponse struct {
	Error *wireError `json:"error"`
	resumeToken
	Heartbeat        millis    `json:"heartbeat"`
	Grace            millis    `json:"grace"`
	PingDelay        millis    `json:"pingDelay"`
	ValidFor         *millis   `json:"validFor"`
	StoreUnavailable bool      `json:"storeUnavailable"`
	StoreID          string    `json:"storeId"`
	Tracing          bool      `json:"tracing"`
	Locks            []message `json:"locks"`
	Waiting          []int64   `json:"waiting"`
	Lost             []message `json:"lost"`
	Limits           struct {
		EnclosingMax int `json:"enclosingMax"`
	} `json:"limits"`
}

// conn is a connection that has completed its hello.
type conn struct {
	socket    net.Conn // unlike a TLS connection, closes without blocking
	writer    io.Writer
	lines     *bufio.Scanner
	server    server
	hello     helloResponse
	helloSent time.Time

	earlyRelease bool // as in the hello request, and repeated in a resume [P-200]
}

// dial connects to srv and sends hello. The context must have a deadline, and does not affect the returned
// connection.
func (c *Client) dial(ctx context.Context, srv server, hello helloRequest) (*conn, error) {
	socket, err := c.dns.dial(ctx, srv)
	if err != nil {
		return nil, err
	}
	stream := socket
	if srv.tls {
		stream = tls.Client(socket, c.cfg.tlsConfig(srv))
	}
	cn := &conn{socket: socket, writer: stream, lines: bufio.NewScanner(stream), server: srv}
	cn.lines.Buffer(make([]byte, 32<<10), maxMessageBytes)

	hello.Op, hello.Version, hello.AccessKey = "hello", protocolVersion, c.cfg.accessKey()
	cn.helloSent, cn.earlyRelease = time.Now(), hello.EarlyRelease
	err = cn.exchange(ctx, hello, &cn.hello)
	if err == nil {
		err = cn.hello.Error.err()
	}
	if err == nil && cn.hello.Session == "" {
		err = newError(codeUnsupported, "the peer is not a distrilock server")
	}
	if err != nil {
		cn.close()
		return nil, err
	}
	return cn, nil
}

// exchange writes one frame and reads the next, on a connection that no session is using.
func (c *conn) exchange(ctx context.Context, req, resp any) error {
	frame, err := encodeFrame(req)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, c.close)
	if _, err = c.writer.Write(frame); err == nil {
		err = c.read(resp)
	}
	if !stop() {
		return contextError(ctx)
	}
	return err
}

func (c *conn) read(v any) error {
	if c.lines.Scan() {
		if err := json.Unmarshal(c.lines.Bytes(), v); err != nil {
			return fmt.Errorf("malformed message from the server: %w", err)
		}
		return nil
	}
	if err := c.lines.Err(); err != nil {
		return err
	}
	return fmt.Errorf("the server closed the connection: %w", io.EOF)
}

// close is idempotent, and interrupts reads and writes.
func (c *conn) close() { _ = c.socket.Close() }
