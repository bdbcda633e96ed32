//go:build unix

package admission

import (
	"io"
	"net"
	"syscall"

	"google.golang.org/grpc/mem"
)

// withPooledReads lets gRPC read a connection without TLS as it reads a plain socket: it takes a read buffer only when
// data has arrived. Otherwise, each idle connection would keep a buffer of 32 KiB.
func withPooledReads(c *meteredConn) net.Conn {
	socket, ok := c.Conn.(*net.TCPConn)
	if !ok {
		return c
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return c
	}
	return &meteredSocket{meteredConn: c, raw: raw}
}

type meteredSocket struct {
	*meteredConn
	raw syscall.RawConn
}

// ReadOnReady waits for data, and returns it in a buffer from the pool. gRPC calls it in place of Read.
func (s *meteredSocket) ReadOnReady(size int, pool mem.BufferPool) (buffer *[]byte, n int, err error) {
	var readErr error
	err = s.raw.Read(func(fd uintptr) (isDone bool) {
		buffer = pool.Get(size)
		for readErr = syscall.EINTR; readErr == syscall.EINTR; {
			n, readErr = syscall.Read(int(fd), *buffer)
		}
		if n <= 0 {
			pool.Put(buffer)
		}
		return readErr != syscall.EAGAIN
	})

	switch {
	case err != nil:
		return nil, 0, err
	case readErr != nil:
		return nil, 0, readErr
	case n == 0:
		return nil, 0, io.EOF
	}
	s.meter.recordReceived(n)
	return buffer, n, nil
}
