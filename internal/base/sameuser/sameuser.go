// Package sameuser decides whether the other end of a TCP connection belongs to this process's Unix user.
// It asks the kernel about the connection itself, so a port that another user takes over can't mislead it.
// Its callers decide which connections need the check.
//
// The check works only on Linux. On other systems, every connection within the machine passes.
package sameuser

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
)

// ErrOtherUser means that the peer is known to belong to another user or machine. After any other error, the peer's
// user is unknown.
var ErrOtherUser = errors.New("belongs to another user or machine")

var (
	errNotAccepted = errors.New("no process has accepted the connection")
	errClosed      = errors.New("the connection is closed")
)

// The shortest and longest pause while waiting for a server to accept a connection.
const minAcceptPollInterval, maxAcceptPollInterval = 50 * time.Microsecond, 50 * time.Millisecond

// Check returns an error unless the peer of an accepted connection belongs to this user. It never waits.
func Check(c net.Conn) error { return checkPeer(c, os.Geteuid()) }

// CheckServer is like Check, for a dialed connection. It waits until the server has accepted the connection,
// because the server's socket has no owner before that.
func CheckServer(ctx context.Context, c net.Conn) error { return checkServer(ctx, c, os.Geteuid()) }

// CheckLoopbackServer is the more lenient check for clients. It rejects only a server on a loopback address that the
// kernel shows to belong to neither this user nor root. Root passes because it can read this user's data anyway, and
// because it owns the ports that Docker publishes. A server also passes if the kernel has no answer, as for a port that
// a firewall rule forwards to a container.
func CheckLoopbackServer(ctx context.Context, c net.Conn) error {
	if peer, isTCP := c.RemoteAddr().(*net.TCPAddr); !isTCP || !peer.IP.IsLoopback() {
		return nil
	}
	err := checkServer(ctx, c, os.Geteuid(), 0)
	if errors.Is(err, ErrOtherUser) || errors.Is(err, errNotAccepted) || errors.Is(err, errClosed) {
		return err
	}
	return nil
}

func checkPeer(c net.Conn, allowedUsers ...int) error {
	local, _ := c.LocalAddr().(*net.TCPAddr)
	peer, isTCP := c.RemoteAddr().(*net.TCPAddr)
	isOnThisMachine := isTCP && (peer.IP.IsLoopback() || peer.IP.Equal(local.IP))
	if !isOnThisMachine {
		return fmt.Errorf("%s %w", c.RemoteAddr(), ErrOtherUser)
	}

	// Look up the peer's socket, for which the two addresses are swapped.
	switch user, err := socketUserID(peer, local); {
	case err != nil:
		return fmt.Errorf("the user of %s is unknown: %w", peer, err)
	case !slices.Contains(allowedUsers, user):
		return fmt.Errorf("%s %w (user ID %d)", peer, ErrOtherUser, user)
	}
	return nil
}

func checkServer(ctx context.Context, c net.Conn, allowedUsers ...int) (err error) {
	_ = sleep.Until(ctx, minAcceptPollInterval, maxAcceptPollInterval, func() bool {
		err = checkPeer(c, allowedUsers...)
		return !errors.Is(err, errNotAccepted)
	})
	return err
}
