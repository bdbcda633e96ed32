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

// This file wraps gRPC's TLS handshake, so that a rejected client learns the reason instead of seeing a broken
// connection. The server peeks at the first bytes of each connection:
//
//   - A client without TLS receives a minimal plaintext gRPC error that explains how to use TLS.
//   - Any other client goes through the TLS handshake, and its connection is tracked, so that a ban can close it.
//
// After a rejection, the server drains the connection before closing it, so that the error or TLS alert arrives.

// ServerCredentials wraps ServerTLSConfig as gRPC credentials. Rejected connections are logged with the reason.
func (r *CertReloader) ServerCredentials() credentials.TransportCredentials {
	return &serverCredentials{TransportCredentials: credentials.NewTLS(r.ServerTLSConfig()), certReloader: r}
}

// ClientCredentials wraps ClientTLSConfig as gRPC credentials.
func (r *CertReloader) ClientCredentials(serverRoles ...Role) credentials.TransportCredentials {
	return mtls.ClientCredentials(r.ClientTLSConfig(serverRoles...))
}

type serverCredentials struct {
	credentials.TransportCredentials
	certReloader *CertReloader
}

// ServerHandshake authenticates a client, or logs why it was rejected.
func (s *serverCredentials) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return s.TransportCredentials.ServerHandshake(c)
	}

	secured, info, err := s.authenticate(tcp)
	if err != nil && !errors.Is(err, io.EOF) { // EOF comes from a port scan or a health check, so don't log it
		s.certReloader.logRejectedHandshake(c.RemoteAddr(), err)
		drainAndClose(tcp)
	}
	return secured, info, err
}

// authenticate performs the TLS handshake, and registers the connection with the bans. It rejects a plaintext client,
// and returns io.EOF for a client that sends nothing.
func (s *serverCredentials) authenticate(tcp *net.TCPConn) (net.Conn, credentials.AuthInfo, error) {
	prefix := make([]byte, len(plaintextPrefix))
	if _, err := io.ReadFull(tcp, prefix); err != nil {
		tcp.Close()
		return nil, nil, io.EOF
	}
	conn := &peekedConn{TCPConn: tcp, peekedBytes: prefix, inHandshake: true}
	if string(prefix) == plaintextPrefix {
		rejectPlaintext(conn, codes.Unauthenticated, tlsRequiredMessage)
		return nil, nil, errors.New("it does not use TLS")
	}

	secured, info, err := s.TransportCredentials.ServerHandshake(conn)
	conn.inHandshake = false
	if err != nil {
		return secured, info, err
	}

	client := mtls.PeerFromCertificate(info.(credentials.TLSInfo).State.PeerCertificates[0])
	tracked, err := s.certReloader.bans.registerBannableConn(secured, client)
	return tracked, info, err
}

// Clone returns a copy.
func (s *serverCredentials) Clone() credentials.TransportCredentials {
	return &serverCredentials{TransportCredentials: s.TransportCredentials.Clone(), certReloader: s.certReloader}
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
	defer c.Close()
	if err := c.CloseWrite(); err != nil {
		return
	}
	if err := c.SetReadDeadline(time.Now().Add(lingerTimeout)); err != nil {
		return
	}
	io.CopyN(io.Discard, c, maxLingerBytes) //nolint:errcheck // the connection is closed either way
}

const (
	// plaintextPrefix is the start of an HTTP/2 connection without TLS.
	plaintextPrefix = "PRI *"
	// tlsRequiredMessage is the error message for a client without TLS.
	tlsRequiredMessage = "this server wants TLS: use a token (millrace login, millrace worker --token), " +
		"or --pki, or --tls-cert, --tls-key and --tls-ca"
	// maxPlaintextFrames is how many HTTP/2 frames are read while waiting for a plaintext client's first request.
	maxPlaintextFrames = 20
	// maxPlaintextFrameBytes limits the size of a plaintext client's frames. It is the lowest limit that HTTP/2
	// allows.
	maxPlaintextFrameBytes = 16 << 10
)

// rejectPlaintext answers a plaintext client's first request with a gRPC error, so that the
// user sees the message instead of a broken connection.
func rejectPlaintext(c net.Conn, code codes.Code, message string) {
	if err := c.SetDeadline(time.Now().Add(lingerTimeout)); err != nil {
		return
	}

	preface := make([]byte, len(http2.ClientPreface))
	if _, err := io.ReadFull(c, preface); err != nil {
		return
	}
	framer := http2.NewFramer(c, c)
	framer.SetMaxReadFrameSize(maxPlaintextFrameBytes)
	if err := framer.WriteSettings(); err != nil {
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
