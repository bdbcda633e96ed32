package coordinator

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
)

const (
	// firstAnswerWithin is how long another coordinator may take to answer on a new connection. It
	// includes the name lookup and the TLS handshake. A refused connection fails at once.
	firstAnswerWithin = 5 * time.Second
	// askEvery is how long a standby pauses before it asks the leader about its health again.
	askEvery = 50 * time.Millisecond
)

// dialPeer makes a connection to another coordinator. It ignores https_proxy, which is meant for traffic that
// leaves the cluster.
func dialPeer(address string, options []grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient(address, append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableServiceConfig(), grpc.WithNoProxy(),
		// Send keepalive pings to detect a frozen peer.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveAnswer, Timeout: keepaliveMin}),
	}, options...)...)
}

// CheckAddressFree returns an error if a coordinator answers at an address.
func CheckAddressFree(ctx context.Context, address string, options []grpc.DialOption) error {
	conn, err := dialPeer(address, options)
	if err != nil {
		return fmt.Errorf("--advertise %s: %w", address, err)
	}
	defer conn.Close()
	if answers(ctx, conn, firstAnswerWithin) {
		return errAddressTaken(address)
	}
	return nil
}

func errAddressTaken(address string) error {
	return fmt.Errorf("another running coordinator has the address %s: give each coordinator its own with --advertise", address)
}

// answers reports whether a coordinator, leader or standby, answers in time.
func answers(ctx context.Context, conn *grpc.ClientConn, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	_, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{Service: leadership})
	return err == nil
}

// waitForLeaderLoss watches the leader on behalf of a standby. It returns true when the leader is lost, and false
// when the context ends.
func (c *Coordinator) waitForLeaderLoss(ctx context.Context, s standby) bool {
	conn, err := dialPeer(s.leader, c.config.Peers)
	if err != nil {
		c.config.Logger.Error("the leader's address is invalid", "leader", s.leader, "error", err)
		return true
	}
	defer conn.Close()
	wait := max(firstAnswerWithin, s.takeoverDelay)
	// The leader has no real address to dial, because the log comes from "millrace run" or from a backup.
	if _, _, err := net.SplitHostPort(s.leader); err != nil {
		wait = s.takeoverDelay
	}
	pause := time.NewTicker(askEvery)
	defer pause.Stop()
	for heard := time.Now(); ; {
		switch confirmed, frozen := followLeader(ctx, conn, wait, s.suspected); {
		case frozen, !confirmed && time.Since(heard) >= s.takeoverDelay:
			return ctx.Err() == nil
		case confirmed:
			heard = time.Now()
			wait = s.takeoverDelay
		}
		select {
		case <-pause.C:
		case <-s.suspected:
			return true
		case <-ctx.Done():
			return false
		}
	}
}

// followLeader waits until the peer confirms that it leads, and then blocks until the peer stops leading. The
// result named frozen is true if gossip reported the peer dead and the peer then failed to answer.
func followLeader(ctx context.Context, conn *grpc.ClientConn, wait time.Duration, suspected <-chan struct{}) (confirmed, frozen bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(wait, cancel)
	stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{Service: leadership})
	if err == nil {
		// Ignore the error: the answer is then nil, which counts as not serving.
		answer, _ := stream.Recv()
		confirmed = answer.GetStatus() == healthpb.HealthCheckResponse_SERVING
	}
	silence.Stop()
	if !confirmed {
		return false, false
	}
	go func() {
		defer cancel()
		_, _ = stream.Recv() // blocks until the health status changes
	}()
	for {
		select {
		case <-ctx.Done():
			return true, false
		case <-suspected:
			if !answers(ctx, conn, takeoverDelay) {
				return true, true
			}
		}
	}
}
