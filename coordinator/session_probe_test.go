package coordinator

import (
	"context"
	"errors"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func connRefusedError() error {
	return &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}
}

func TestPortProbe_CountsOnlyRefusedConnections(t *testing.T) {
	answers := map[string]error{"refuses": connRefusedError(), "silent": context.DeadlineExceeded, "unreachable": errors.New("no route"), "lives": nil}
	dial := func(_ context.Context, _, address string) (net.Conn, error) {
		ours, _ := net.Pipe()
		return ours, answers[address]
	}
	for address := range answers {
		if got := isConnectionRefused(t.Context(), dial, address); got != (address == "refuses") {
			t.Errorf("%s: isConnectionRefused returned %v", address, got)
		}
	}
}

func TestPortProbe_DetectsClosedPort(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := l.Addr().String()
	dial := (&net.Dialer{}).DialContext
	if isConnectionRefused(t.Context(), dial, address) {
		t.Error("isConnectionRefused returned true for an open port")
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if !isConnectionRefused(t.Context(), dial, address) {
		t.Error("isConnectionRefused returned false for a closed port")
	}
}

// disconnectWithLease attaches a worker, gives it a lease, and breaks its session.
func (w *testCoordinator) disconnectWithLease(name string) {
	f := w.openSession()
	f.handshake(newAttach(func(a *workpb.Attach) { a.Worker, a.Processors = name, []string{"command:*"} }))
	w.c.ObserveMember(gossip.Member{Name: name, Incarnation: 1, Role: gossip.Worker, State: gossip.Alive, GossipAddress: "10.0.0.1:7071"})
	w.submitReadOnce("")
	f.sendCredit(1)
	f.nextGrant()
	f.hangUp()
}

// A killed worker's port refuses connections, so its leases are reassigned long before they expire.
func TestPortProbe_RefusalReassignsLeasesEarly(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		var tries atomic.Int32
		w.c.dialWorker = func(context.Context, string, string) (net.Conn, error) {
			// The first attempts are not refused, as if the dying worker were still closing its sockets.
			if tries.Add(1) < 3 {
				ours, _ := net.Pipe()
				return ours, nil
			}
			return nil, connRefusedError()
		}
		w.disconnectWithLease("killed")
		began := time.Now()
		other := w.attach("other", 1)
		other.sendCredit(1)
		other.nextGrant()
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("the lease was reassigned after %v, want at most 2s", took)
		}
	})
}

// A probe that times out proves nothing, so the lease runs until it expires.
func TestPortProbe_TimeoutKeepsLeasesUntilExpiry(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.c.dialWorker = func(ctx context.Context, _, _ string) (net.Conn, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		w.disconnectWithLease("cut-off")
		began := time.Now()
		other := w.attach("other", 1)
		other.sendCredit(1)
		other.nextGrant()
		if took := time.Since(began); took < 9*time.Second {
			t.Errorf("the lease was reassigned after %v, want at least 9s", took)
		}
	})
}
