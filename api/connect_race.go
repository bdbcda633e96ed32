package api

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file chooses the coordinator that receives the next calls, by racing connections as in Happy Eyeballs (RFC
// 8305). The addresses are dialed in order of preference, each with a head start over the next, and the first
// connection that is established wins. Only connections race: a call is sent to one coordinator at a time.
//
// An attempt that loses a race continues until a coordinator has served a call, and takes part in the next race with
// whatever remains of its head start. This matters if the winner is a standby that redirects the client to the loser. A
// distant leader then finishes its handshake, although a nearby standby would win every fresh race. And an advertised
// address that the client cannot reach costs one head start, rather than one for each redirect.

// connectHeadStart is how long an attempt to connect may take before the next address is dialed as well.
const connectHeadStart = 250 * time.Millisecond

// connectAttempt is a connection that has been dialed, but has not won a race.
type connectAttempt struct {
	*grpc.ClientConn
	address  string
	dialedAt time.Time
}

// hasFailed reports whether the connection was refused, has timed out, or has been closed again.
func (a *connectAttempt) hasFailed() bool {
	state := a.GetState()
	return state != connectivity.Connecting && state != connectivity.Ready
}

// hasFailedHandshake reports whether a failed attempt has reached a server, but TLS has failed. gRPC reveals the cause
// only as the error of a call, which fails at once on such a connection.
func (a *connectAttempt) hasFailedHandshake() bool {
	ctx, cancel := context.WithTimeout(context.Background(), connectHeadStart) // in case gRPC is dialing again
	defer cancel()
	_, err := a.NewStream(ctx, &grpc.StreamDesc{}, pb.JobService_GetJob_FullMethodName)
	if err == nil || strings.Contains(err.Error(), context.DeadlineExceeded.Error()) {
		return false
	}
	return strings.Contains(err.Error(), failedHandshakeMarker) || strings.Contains(err.Error(), tlsAlertMarker)
}

// raceConnections connects conn to one of its candidates, unless the client is closed first. Only the current
// connection can be racing, so there is one race at a time.
func (l *leaderConn) raceConnections(conn *coordinatorConn) {
	defer close(conn.raceEnded)
	l.mu.Lock()
	defer l.mu.Unlock()

	l.closeAttempts((*connectAttempt).hasFailed) // so that their addresses are dialed again
	for l.currentConn == conn {
		winner, headStartEnded := l.advanceRace(conn.candidates)
		if winner != nil {
			conn.ClientConn = winner.ClientConn
			conn.address = winner.address
			delete(l.attempts, winner.address)
			l.closeAttempts((*connectAttempt).hasFailed)
			return
		}

		l.mu.Unlock()
		select {
		case <-l.attemptChanged:
		case <-headStartEnded:
		}
		l.mu.Lock()
	}
}

// advanceRace dials the candidates whose turn has come, and returns the winner. If all have failed, it returns one of
// them, so that a call on that connection reports the cause. It prefers a failed handshake, which says more than a
// refusal or a timeout, and otherwise the first candidate. While the race is undecided, it returns nil, and the end of
// the head start that is running, if any. The caller holds l.mu.
func (l *leaderConn) advanceRace(candidates []string) (winner *connectAttempt, headStartEnded <-chan time.Time) {
	isAnyConnecting := false
	for _, address := range candidates {
		if l.attempts[address] == nil {
			l.startAttempt(address)
		}

		switch attempt := l.attempts[address]; attempt.GetState() {
		case connectivity.Ready:
			return attempt, nil
		case connectivity.Connecting:
			if remaining := connectHeadStart - time.Since(attempt.dialedAt); remaining > 0 {
				return nil, time.After(remaining)
			}
			isAnyConnecting = true
		}
	}

	if isAnyConnecting {
		return nil, nil
	}
	for _, address := range candidates {
		if attempt := l.attempts[address]; len(candidates) > 1 && attempt.hasFailedHandshake() {
			return attempt, nil
		}
	}
	return l.attempts[candidates[0]], nil
}

// startAttempt dials an address that has passed checkAddress. The caller holds l.mu.
func (l *leaderConn) startAttempt(address string) {
	conn, err := grpc.NewClient(address, l.dialOptions...)
	if err != nil {
		panic(err)
	}
	conn.Connect()
	l.attempts[address] = &connectAttempt{ClientConn: conn, address: address, dialedAt: time.Now()}

	// Keep watching after a failure, because gRPC dials again, and may succeed while another address is still silent.
	go func() {
		for {
			state := conn.GetState()
			select {
			case l.attemptChanged <- struct{}{}:
			default:
			}
			if state == connectivity.Shutdown {
				return
			}
			conn.WaitForStateChange(context.Background(), state)
		}
	}()
}

// checkAddress returns an error if gRPC rejects an address, or the options. It doesn't connect.
func (l *leaderConn) checkAddress(address string) error {
	conn, err := grpc.NewClient(address, l.dialOptions...)
	if err != nil {
		return err
	}
	return conn.Close()
}

// closeAttempts closes the attempts that satisfy a condition, and records those that have failed. The caller holds l.mu.
func (l *leaderConn) closeAttempts(shouldClose func(*connectAttempt) bool) {
	for address, attempt := range l.attempts {
		if attempt.hasFailed() {
			l.recordAddressFailure(address)
		}
		if shouldClose(attempt) {
			attempt.Close()
			delete(l.attempts, address)
		}
	}
}

func anyAttempt(*connectAttempt) bool { return true }
