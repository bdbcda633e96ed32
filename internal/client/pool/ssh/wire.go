package ssh

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"time"

	"github.com/hashicorp/yamux"
)

// During startup, the host sends lines that begin with marker, and this machine replies. Lines without the
// marker come from the login shell's startup files.
//
//	missing       start.sh lacks the binary. The reply is an empty line, when it is this host's turn.
//	send gzip N   The host has the first N bytes. The reply is a line with a size, and the compressed rest.
//	send plain N  The same without compression, for a host without gzip.
//	worker        The worker runs. The reply is its token, which may be empty.
//
// From then on the streams carry a yamux session. The worker opens a stream for each connection.
const marker = "millrace-ssh: "

const (
	// Each end pings the other every pingEvery, and ends the session if no byte arrives for silentAfter.
	pingEvery, silentAfter = 2 * time.Second, 15 * time.Second
	// stuckAfter is yamux's timeout for a ping or a write. It is long, because both can be delayed on a saturated
	// link.
	stuckAfter = 10 * time.Minute
)

func sessionConfig() *yamux.Config {
	c := yamux.DefaultConfig()
	c.KeepAliveInterval = pingEvery
	c.MaxStreamWindowSize = maxWindow
	c.ConnectionWriteTimeout = stuckAfter
	c.StreamOpenTimeout = stuckAfter
	c.LogOutput = io.Discard
	return c
}

// watched wraps pipes so that reads fail with os.ErrDeadlineExceeded when the other end is silent.
type watched struct{ pipes }

func (w watched) Read(b []byte) (int, error) {
	// Ignore the error: if the pipe is closed, Read fails too.
	_ = w.from.SetReadDeadline(time.Now().Add(silentAfter))
	return w.pipes.Read(b)
}

// pipes combines two pipes into one connection.
type pipes struct{ from, to *os.File }

func (p pipes) Read(b []byte) (int, error)  { return p.from.Read(b) }
func (p pipes) Write(b []byte) (int, error) { return p.to.Write(b) }
func (p pipes) Close() error                { return errors.Join(p.to.Close(), p.from.Close()) }

// address is a net.Addr at the other end of ssh.
type address string

func (a address) Network() string { return "ssh" }
func (a address) String() string  { return string(a) }

// conn is a connection through ssh.
type conn struct {
	net.Conn
	peer address
}

func (c conn) RemoteAddr() net.Addr { return c.peer }

// Close closes the connection, and interrupts any blocked Read. With a plain yamux stream, Read would block until
// the other end closes too.
func (c conn) Close() error {
	_ = c.SetReadDeadline(time.Now())
	return c.Conn.Close()
}

// splice copies between two connections until one ends, and closes both.
func splice(a, b net.Conn) {
	ended := make(chan struct{}, 2)
	pass := func(to, from net.Conn) {
		_, _ = io.Copy(to, from) // ignore the error, because both connections are closed either way
		ended <- struct{}{}
	}
	go pass(a, b)
	go pass(b, a)
	<-ended
	a.Close()
	b.Close()
	<-ended
}

// writeToken writes a token, prefixed with its length.
func writeToken(to io.Writer, token string) error {
	if len(token) > math.MaxUint16 {
		return fmt.Errorf("a token of %d bytes is too long", len(token))
	}
	_, err := to.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(token))), token...))
	return err
}

// readToken reads what writeToken has written, and nothing beyond it.
func readToken(from io.Reader) (string, error) {
	var length uint16
	if err := binary.Read(from, binary.BigEndian, &length); err != nil {
		return "", err
	}
	token := make([]byte, length)
	_, err := io.ReadFull(from, token)
	return string(token), err
}
