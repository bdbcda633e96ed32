// Package peer carries messages between a stream's driver and one executor. It bounds their size, and
// notices when the other end has died or is frozen. Package stream decides what the messages mean.
package peer

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxBytes limits the size of a message. Each part counts as its length plus partBytes.
	maxBytes, partBytes = 1 << 30, 256
	// bufferBytes is the size of the read and write buffers. It also limits how much memory is allocated for a
	// message part before the part's bytes arrive.
	bufferBytes = 32 << 10
	// pingEvery is the time between pings.
	pingEvery = 500 * time.Millisecond
	// silentPings is how many ping periods may pass without a byte from the other end before the connection fails.
	// Periods are counted instead of measuring time, so that a freeze of this process is not blamed on the other
	// end.
	silentPings = 10
)

// Reasons why a connection has ended.
var (
	ErrSilent   = errors.New("the other worker doesn't answer")
	ErrTooLarge = errors.New("a message between workers exceeds 1 GiB")
)

// Message is a list of parts. It is sent as the number of parts, followed by each part's length and bytes. A
// message without parts is a ping.
type Message [][]byte

// Conn is one end of a connection. One goroutine must keep calling Receive, and any may call Send. The
// first error ends the connection.
type Conn struct {
	ctx   context.Context
	fail  context.CancelCauseFunc
	tasks sync.WaitGroup

	from  *bufio.Reader
	quiet atomic.Int32 // the number of ping periods since a byte was last received

	sending sync.Mutex
	to      *bufio.Writer
}

// New takes over a connection until ctx ends. Closing raw must interrupt its reads and writes.
func New(ctx context.Context, raw io.ReadWriteCloser) *Conn {
	c := &Conn{to: bufio.NewWriterSize(raw, bufferBytes)}
	c.from = bufio.NewReaderSize(listener{raw, &c.quiet}, bufferBytes)
	c.ctx, c.fail = context.WithCancelCause(ctx)
	c.tasks.Go(func() { c.periodically(c.ping) })
	c.tasks.Go(func() {
		defer raw.Close()
		c.periodically(func() {
			if c.quiet.Add(1) > silentPings {
				c.fail(ErrSilent)
			}
		})
	})
	return c
}

func (c *Conn) periodically(do func()) {
	for {
		select {
		case <-time.After(pingEvery):
			do()
		case <-c.ctx.Done():
			return
		}
	}
}

// listener wraps the connection's reader, and resets Conn.quiet after each read.
type listener struct {
	from  io.Reader
	quiet *atomic.Int32
}

// Read reads from the connection.
func (l listener) Read(p []byte) (int, error) {
	defer l.quiet.Store(0)
	return l.from.Read(p)
}

// Context returns a context that is cancelled when the connection ends. The context's cause says why the
// connection ended.
func (c *Conn) Context() context.Context { return c.ctx }

// Close ends the connection with the given reason, which may be nil. Calling Close more than once is safe.
func (c *Conn) Close(reason error) {
	c.fail(reason)
	c.tasks.Wait()
}

// Send writes a message. If that fails, the connection ends.
func (c *Conn) Send(m Message) {
	c.sending.Lock()
	defer c.sending.Unlock()
	c.write(m)
}

// ping sends an empty message, unless another message is being sent.
func (c *Conn) ping() {
	if c.sending.TryLock() {
		defer c.sending.Unlock()
		c.write(nil)
	}
}

func (c *Conn) write(m Message) {
	c.writeNumber(len(m))
	for _, part := range m {
		c.writeNumber(len(part))
		_, _ = c.to.Write(part) // Flush reports the error
	}
	if err := c.to.Flush(); err != nil {
		c.fail(err)
	}
}

func (c *Conn) writeNumber(n int) {
	_, _ = c.to.Write(binary.AppendUvarint(c.to.AvailableBuffer(), uint64(n)))
}

// Receive returns the next message, skipping pings. If the connection has ended, it returns the reason as an
// error.
func (c *Conn) Receive() (m Message, err error) {
	for len(m) == 0 {
		if m, err = read(c.from); err != nil {
			c.fail(err)
			return nil, context.Cause(c.ctx)
		}
	}
	return m, nil
}

func read(from *bufio.Reader) (m Message, err error) {
	parts, err := binary.ReadUvarint(from)
	if err != nil {
		return nil, err
	}
	if parts > maxBytes/partBytes {
		return nil, ErrTooLarge
	}
	left := maxBytes - parts*partBytes
	for range parts {
		size, err := binary.ReadUvarint(from)
		if err != nil {
			return nil, err
		}
		if size > left {
			return nil, ErrTooLarge
		}
		var part []byte
		for have := 0; have < int(size); have = len(part) {
			part = append(part, make([]byte, min(int(size)-have, max(have, bufferBytes)))...)
			if _, err := io.ReadFull(from, part[have:]); err != nil {
				return nil, err
			}
		}
		m = append(m, part)
		left -= size
	}
	return m, nil
}
