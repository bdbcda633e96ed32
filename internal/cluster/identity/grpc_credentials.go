package identity

import (
	"bytes"
	"errors"
	"io"
	"net"
	"strconv"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/internal/base/mtls"
)

// ServerCredentials wraps the TLS configuration from k.Server as gRPC credentials. Rejected connections are logged
// with the reason. A plaintext client gets an error that explains how to use TLS.
func (r *Reloader) ServerCredentials() credentials.TransportCredentials {
	return &serverCredentials{credentials.NewTLS(r.ServerTLSConfig()), r}
}

// ClientCredentials wraps the TLS configuration from k.Client as gRPC credentials.
func (r *Reloader) ClientCredentials(serverRoles ...Role) credentials.TransportCredentials {
	return mtls.ClientCredentials(r.ClientTLSConfig(serverRoles...))
}

type serverCredentials struct {
	credentials.TransportCredentials
	reloader *Reloader
}

// ServerHandshake authenticates a client, or logs why it was rejected.
func (s *serverCredentials) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return s.TransportCredentials.ServerHandshake(c)
	}
	peeked := &peekedConn{TCPConn: tcp, inHandshake: true}
	secured, info, err := s.handshakeOrRejectPlaintext(peeked)
	peeked.inHandshake = false
	if err == nil {
		secured, err = s.reloader.bans.trackConn(secured, mtls.PeerOf(info.(credentials.TLSInfo).State.PeerCertificates[0]))
	}
	if err != nil && !errors.Is(err, io.EOF) { // EOF comes from a port scan or a health check, so don't log it
		s.reloader.logRejection(c.RemoteAddr(), err)
		drainAndClose(tcp)
	}
	return secured, info, err
}

func (s *serverCredentials) handshakeOrRejectPlaintext(p *peekedConn) (net.Conn, credentials.AuthInfo, error) {
	peeked := make([]byte, len(plaintextPrefix))
	n, err := io.ReadFull(p.TCPConn, peeked)
	if err != nil {
		p.TCPConn.Close()
		return nil, nil, io.EOF
	}
	p.peekedBytes = peeked[:n]
	if string(peeked) == plaintextPrefix {
		rejectPlaintext(p, codes.Unauthenticated, tlsRequiredMessage)
		return nil, nil, errors.New("it does not use TLS")
	}
	return s.TransportCredentials.ServerHandshake(p)
}

// Clone returns a copy.
func (s *serverCredentials) Clone() credentials.TransportCredentials {
	return &serverCredentials{s.TransportCredentials.Clone(), s.reloader}
}

// peekedConn is a connection whose first bytes have been read already. It ignores Close during
// the handshake, so that the client can still receive the reason for a failure.
type peekedConn struct {
	*net.TCPConn
	peekedBytes []byte
	inHandshake bool // only the handshake's goroutine sets it
}

// Read returns the peeked bytes first.
func (p *peekedConn) Read(b []byte) (int, error) {
	if len(p.peekedBytes) > 0 {
		n := copy(b, p.peekedBytes)
		p.peekedBytes = p.peekedBytes[n:]
		return n, nil
	}
	return p.TCPConn.Read(b)
}

// Close closes the connection, except during the handshake.
func (p *peekedConn) Close() error {
	if p.inHandshake {
		return nil
	}
	return p.TCPConn.Close()
}

// The limits on draining a rejected connection.
const (
	lingerTimeout  = time.Second
	maxLingerBytes = 64 << 10
)

// drainAndClose drains a connection before it closes it. Closing with unread bytes sends a TCP
// reset, which can discard our last message.
func drainAndClose(c *net.TCPConn) {
	if c.CloseWrite() == nil && c.SetReadDeadline(time.Now().Add(lingerTimeout)) == nil {
		io.CopyN(io.Discard, c, maxLingerBytes) //nolint:errcheck // the connection is closed either way
	}
	c.Close()
}

const (
	// plaintextPrefix is the start of an HTTP/2 connection without TLS.
	plaintextPrefix = "PRI *"
	// tlsRequiredMessage is the error message for a client without TLS.
	tlsRequiredMessage = "this server wants TLS: use a token (millrace login, millrace worker --token), or --pki, or --tls-cert, --tls-key and --tls-ca"
	// maxPlaintextFrames is how many HTTP/2 frames are read while waiting for a plaintext client's first request.
	maxPlaintextFrames = 20
	// maxPlaintextFrameBytes limits the size of a plaintext client's frames. It is the lowest limit that HTTP/2
	// allows.
	maxPlaintextFrameBytes = 16 << 10
)

// rejectPlaintext answers a plaintext client's first request with a gRPC error, so that the
// user sees the message instead of a broken connection.
func rejectPlaintext(c net.Conn, code codes.Code, message string) {
	if c.SetDeadline(time.Now().Add(lingerTimeout)) != nil {
		return
	}
	preface := make([]byte, len(http2.ClientPreface))
	if _, err := io.ReadFull(c, preface); err != nil {
		return
	}
	framer := http2.NewFramer(c, c)
	framer.SetMaxReadFrameSize(maxPlaintextFrameBytes)
	if framer.WriteSettings() != nil {
		return
	}
	for range maxPlaintextFrames {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		if call, ok := frame.(*http2.HeadersFrame); ok {
			framer.WriteHeaders(http2.HeadersFrameParam{ //nolint:errcheck // the client is rejected either way
				StreamID: call.StreamID, BlockFragment: encodeErrorHeaders(code, message), EndStream: true, EndHeaders: true,
			})
			return
		}
	}
}

// encodeErrorHeaders returns the header block of a trailers-only gRPC response.
func encodeErrorHeaders(code codes.Code, message string) []byte {
	var text bytes.Buffer
	e := hpack.NewEncoder(&text)
	for _, h := range []hpack.HeaderField{
		{Name: ":status", Value: "200"},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "grpc-status", Value: strconv.Itoa(int(code))},
		{Name: "grpc-message", Value: message},
	} {
		e.WriteField(h) //nolint:errcheck // writing to a buffer never fails
	}
	return text.Bytes()
}
