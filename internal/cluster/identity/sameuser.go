package identity

import (
	"context"
	"errors"
	"fmt"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/internal/base/sameuser"
)

// SameUserCredentials returns gRPC credentials without TLS, for a client or a server. They accept only a peer that runs
// as the same Unix user as this process.
func SameUserCredentials() credentials.TransportCredentials {
	return sameUserCredentials{insecure.NewCredentials()}
}

type sameUserCredentials struct {
	credentials.TransportCredentials
}

// ClientHandshake checks the server before the client sends anything.
func (s sameUserCredentials) ClientHandshake(ctx context.Context, authority string, c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if err := sameuser.CheckServer(ctx, c); err != nil {
		return nil, nil, err
	}
	return s.TransportCredentials.ClientHandshake(ctx, authority, c)
}

// ServerHandshake checks that the client runs as the same Unix user. A rejected client is told the reason.
func (s sameUserCredentials) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	err := sameuser.Check(c)
	if err == nil {
		return s.TransportCredentials.ServerHandshake(c)
	}

	// The check itself may have failed, for example for lack of file descriptors, so the client may retry.
	code := codes.Unavailable
	if errors.Is(err, sameuser.ErrOtherUser) {
		code = codes.Unauthenticated
	}
	if tcp, ok := c.(*net.TCPConn); ok {
		message := fmt.Sprintf("without TLS, this coordinator serves only its own user, and %v; "+
			"to share it, start it with --pki or --insecure", err)
		rejectPlaintext(tcp, code, message)
		drainAndClose(tcp)
	}
	return nil, nil, err
}

// Clone returns a copy.
func (s sameUserCredentials) Clone() credentials.TransportCredentials { return s }
