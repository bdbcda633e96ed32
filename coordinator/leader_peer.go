package coordinator

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/base/sleep"
)

// Coordinators share their state only through the log in the store. They call each other directly just to check on a
// peer: a standby polls the leader's health, and a starting coordinator checks that its address is not in use.

const (
	// peerFirstResponseTimeout is how long another coordinator may take to answer on a new connection. It
	// includes the name lookup and the TLS handshake. A refused connection fails at once.
	peerFirstResponseTimeout = 5 * time.Second
	// peerPollInterval is how long a standby pauses before it asks the leader about its health again.
	peerPollInterval = 200 * time.Millisecond
)

// dialPeer makes a connection to another coordinator. It ignores https_proxy, which is meant for traffic that
// leaves the cluster.
func dialPeer(address string, options []grpc.DialOption) (*grpc.ClientConn, error) {
	// By default, gRPC would wait for up to two minutes to reconnect after a long partition.
	reconnect := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: peerPollInterval, Multiplier: 1, MaxDelay: peerPollInterval},
		MinConnectTimeout: peerFirstResponseTimeout,
	}
	defaults := []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(),
		grpc.WithConnectParams(reconnect),
		// Send keepalive pings to detect a frozen peer.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTimeout, Timeout: minPeerPingInterval}),
	}
	return grpc.NewClient(address, append(defaults, options...)...)
}

// CheckAddressFree returns an error if a coordinator answers at an address.
func CheckAddressFree(ctx context.Context, address string, options []grpc.DialOption) error {
	conn, err := dialPeer(address, options)
	if err != nil {
		return fmt.Errorf("--advertise %s: %w", address, err)
	}
	defer conn.Close()

	if _, err := queryLeadership(ctx, conn, peerFirstResponseTimeout); err == nil {
		return addressTakenError(address)
	}
	return nil
}

func addressTakenError(address string) error {
	return fmt.Errorf("another running coordinator has the address %s: give each coordinator its own with --advertise", address)
}

// queryLeadership asks a coordinator whether it serves as the leader. It returns an error if none answers in time.
func queryLeadership(ctx context.Context, conn *grpc.ClientConn, timeout time.Duration, opts ...grpc.CallOption) (leads bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{Service: leaderHealthService}, opts...)
	return response.GetStatus() == healthpb.HealthCheckResponse_SERVING, err
}

// pollLeaderHealth keeps asking the coordinator at an address whether it leads, until the context ends. It calls
// report with each result, and with the number of the leader's last entry, or 0.
func (c *Coordinator) pollLeaderHealth(ctx context.Context, address string, report func(passed bool, lastEntry consensus.EntryNumber)) {
	// The leader has no real address to dial if the log comes from "millrace run" or from a backup.
	if _, _, err := net.SplitHostPort(address); err != nil {
		report(false, 0)
		return
	}
	conn, err := dialPeer(address, c.config.PeerDialOptions)
	if err != nil {
		c.config.Logger.Error("the leader's address is invalid", "leader", address, "error", err)
		report(false, 0)
		return
	}
	defer conn.Close()

	checkInCtx := metadata.AppendToOutgoingContext(ctx, standbyAddressHeader, c.config.Address)
	leads := false
	for timeout := peerFirstResponseTimeout; ; timeout = election.LeaderSilenceTimeout {
		// Check in only while answers arrive. If they are lost, the leader must write heartbeats although it hears us.
		callCtx := ctx
		if leads {
			callCtx = checkInCtx
		}
		var header metadata.MD
		leads, _ = queryLeadership(callCtx, conn, timeout, grpc.Header(&header)) // an error counts as a failed check
		report(leads, parseLastEntry(header))
		if err := sleep.For(ctx, peerPollInterval); err != nil {
			return
		}
	}
}
