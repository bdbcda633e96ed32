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

// handshakePrefix begins the lines that the host sends during startup, each of which this machine replies to. Lines
// without the prefix come from the login shell's startup files.
//
//	missing       start.sh lacks the binary. The reply is an empty line, when it is this host's turn.
//	send gzip N   The host has the first N bytes. The reply is a line with a size, and the compressed rest.
//	send plain N  The same without compression, for a host without gzip.
//	worker        The worker runs. The reply is its token, which may be empty.
//
// From then on the streams carry a yamux session. The worker opens a stream for each connection.
const handshakePrefix = "millrace-ssh: "

const (
	// Each end pings the other every pingInterval, and ends the session if no byte arrives for readIdleTimeout.
	pingInterval, readIdleTimeout = 2 * time.Second, 15 * time.Second
	// pingAndWriteTimeout is yamux's timeout for a ping or a write. It is long, because both can be delayed on a
	// saturated link.
	pingAndWriteTimeout = 10 * time.Minute
)

func yamuxConfig() *yamux.Config {
	c := yamux.DefaultConfig()
	c.KeepAliveInterval = pingInterval
	c.MaxStreamWindowSize = maxWindowBytes
	c.ConnectionWriteTimeout = pingAndWriteTimeout
	c.StreamOpenTimeout = pingAndWriteTimeout
	c.LogOutput = io.Discard
	return c
}

// idleTimeoutPipes wraps pipes so that reads fail with os.ErrDeadlineExceeded when the other end is silent.
type idleTimeoutPipes struct{ pipePair }

func (w idleTimeoutPipes) Read(b []byte) (int, error) {
	// Ignore the error: if the pipe is closed, Read fails too.
	_ = w.reader.SetReadDeadline(time.Now().Add(readIdleTimeout))
	return w.pipePair.Read(b)
}

// pipePair combines two pipes into one connection.
type pipePair struct{ reader, writer *os.File }

func (p pipePair) Read(b []byte) (int, error)  { return p.reader.Read(b) }
func (p pipePair) Write(b []byte) (int, error) { return p.writer.Write(b) }
func (p pipePair) Close() error                { return errors.Join(p.writer.Close(), p.reader.Close()) }

// tunnelAddr is a net.Addr at the other end of ssh.
type tunnelAddr string

func (a tunnelAddr) Network() string { return "ssh" }
func (a tunnelAddr) String() string  { return string(a) }

// tunnelConn is a connection through ssh.
type tunnelConn struct {
	net.Conn
	remoteAddr tunnelAddr
}

func (c tunnelConn) RemoteAddr() net.Addr { return c.remoteAddr }

// Close closes the connection, and interrupts any blocked Read. With a plain yamux stream, Read would block until
// the other end closes too.
func (c tunnelConn) Close() error {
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
