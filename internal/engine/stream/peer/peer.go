// Package peer carries messages between a stream's keeper and one executor. It bounds their size, and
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
	// bufferBytes is the size of the buffers. It also limits the memory that is allocated for a part before its
	// bytes arrive.
	bufferBytes = 32 << 10
	// pingEvery is the time between signs of life.
	pingEvery = 500 * time.Millisecond
	// silentPings is how many ping periods may pass without a byte from the other end. Counting periods, rather
	// than measuring time, excludes the time in which this process itself was frozen.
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
	quiet atomic.Int32 // periods since the last byte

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

// listener resets a counter at each read.
type listener struct {
	from  io.Reader
	quiet *atomic.Int32
}

// Read reads from the connection.
func (l listener) Read(p []byte) (int, error) {
	defer l.quiet.Store(0)
	return l.from.Read(p)
}

// Context ends with the connection, and has the reason as its cause.
func (c *Conn) Context() context.Context { return c.ctx }

// Close ends the connection for a reason, which may be nil. It may be called several times.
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

// ping sends a sign of life, unless a message is being sent.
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

// Receive returns the next message that has parts, or the reason why the connection has ended.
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
		m, left = append(m, part), left-size
	}
	return m, nil
}
