// Package peer carries messages between a stream's driver and one executor. It limits their size, and detects when the
// other end has died or is frozen: both ends send pings, and an end that receives nothing for about five seconds
// closes the connection. Package stream decides what the messages mean.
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

	"github.com/millrace/millrace/internal/base/sleep"
)

const (
	// maxMessageBytes limits the size of a message. Each field counts as its length plus fieldOverheadBytes.
	maxMessageBytes, fieldOverheadBytes = 1 << 30, 256
	// bufferBytes is the size of the read and write buffers. It also limits how much memory is allocated for a
	// field before the field's bytes arrive.
	bufferBytes = 32 << 10
	// pingInterval is the time between pings.
	pingInterval = 500 * time.Millisecond
	// maxMissedPings is how many ping periods may pass without a byte from the other end before the connection fails.
	// Periods are counted instead of measuring time, so that a freeze of this process is not blamed on the other
	// end.
	maxMissedPings = 10
)

// Reasons why a connection has ended.
var (
	ErrUnresponsive = errors.New("the other worker doesn't answer")
	ErrTooLarge     = errors.New("a message between workers exceeds 1 GiB")
)

// Message is a list of fields. It is sent as the number of fields, followed by each field's length and bytes. A
// message without fields is a ping.
type Message [][]byte

// Conn is one end of a connection. One goroutine must keep calling Receive, and any may call Send. The
// first error ends the connection.
type Conn struct {
	ctx        context.Context
	cancel     context.CancelCauseFunc
	goroutines sync.WaitGroup

	reader      *bufio.Reader
	missedPings atomic.Int32 // the number of ping periods since a byte was last received

	sendLock sync.Mutex
	writer   *bufio.Writer
}

// New takes over a connection until ctx ends. Closing raw must interrupt its reads and writes.
func New(ctx context.Context, raw io.ReadWriteCloser) *Conn {
	c := &Conn{writer: bufio.NewWriterSize(raw, bufferBytes)}
	c.reader = bufio.NewReaderSize(livenessReader{raw, &c.missedPings}, bufferBytes)
	c.ctx, c.cancel = context.WithCancelCause(ctx)

	// Sending and monitoring need separate goroutines, because a ping can block if the other end is frozen.
	c.goroutines.Go(func() { c.runEveryPingInterval(c.ping) })
	c.goroutines.Go(func() {
		defer raw.Close()
		c.runEveryPingInterval(func() {
			if c.missedPings.Add(1) > maxMissedPings {
				c.cancel(ErrUnresponsive)
			}
		})
	})
	return c
}

func (c *Conn) runEveryPingInterval(do func()) {
	for sleep.For(c.ctx, pingInterval) == nil {
		do()
	}
}

// livenessReader wraps the connection's reader, and resets Conn.missedPings after each read.
type livenessReader struct {
	reader      io.Reader
	missedPings *atomic.Int32
}

// Read reads from the connection.
func (r livenessReader) Read(p []byte) (int, error) {
	defer r.missedPings.Store(0)
	return r.reader.Read(p)
}

// Context returns a context that is cancelled when the connection ends. The context's cause says why the
// connection ended.
func (c *Conn) Context() context.Context { return c.ctx }

// Close ends the connection with the given reason, which may be nil. Calling Close more than once is safe.
func (c *Conn) Close(reason error) {
	c.cancel(reason)
	c.goroutines.Wait()
}

// Send writes a message. If that fails, the connection ends.
func (c *Conn) Send(m Message) {
	c.sendLock.Lock()
	defer c.sendLock.Unlock()
	c.writeMessage(m)
}

// ping sends an empty message, unless another message is being sent.
func (c *Conn) ping() {
	if c.sendLock.TryLock() {
		defer c.sendLock.Unlock()
		c.writeMessage(nil)
	}
}

// writeMessage writes and flushes a message. The caller must hold sendLock.
func (c *Conn) writeMessage(m Message) {
	c.writeUvarint(len(m))
	for _, field := range m {
		c.writeUvarint(len(field))
		_, _ = c.writer.Write(field) // Flush reports the error
	}
	if err := c.writer.Flush(); err != nil {
		c.cancel(err)
	}
}

func (c *Conn) writeUvarint(n int) {
	_, _ = c.writer.Write(binary.AppendUvarint(c.writer.AvailableBuffer(), uint64(n)))
}

// Receive returns the next message, skipping pings. If the connection has ended, it returns the reason as an
// error.
func (c *Conn) Receive() (m Message, err error) {
	for len(m) == 0 {
		if m, err = readMessage(c.reader); err != nil {
			c.cancel(err)
			return nil, context.Cause(c.ctx)
		}
	}
	return m, nil
}

// readMessage reads one message, which may be a ping.
func readMessage(from *bufio.Reader) (m Message, err error) {
	fieldCount, err := binary.ReadUvarint(from)
	if err != nil {
		return nil, err
	}
	if fieldCount > maxMessageBytes/fieldOverheadBytes {
		return nil, ErrTooLarge
	}

	remainingBytes := maxMessageBytes - fieldCount*fieldOverheadBytes
	for range fieldCount {
		size, err := binary.ReadUvarint(from)
		if err != nil {
			return nil, err
		}
		if size > remainingBytes {
			return nil, ErrTooLarge
		}

		// Don't trust the announced size: allocate in steps that at most double the bytes that have really arrived.
		var field []byte
		for have := 0; have < int(size); have = len(field) {
			field = append(field, make([]byte, min(int(size)-have, max(have, bufferBytes)))...)
			if _, err := io.ReadFull(from, field[have:]); err != nil {
				return nil, err
			}
		}
		m = append(m, field)
		remainingBytes -= size
	}
	return m, nil
}
