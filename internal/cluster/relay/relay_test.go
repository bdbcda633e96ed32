package relay

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// testRelay is a relay that accepts every call.
type testRelay struct {
	workpb.UnimplementedRelayServiceServer
	*testing.T
	server Server
	conn   *grpc.ClientConn
}

func (r *testRelay) Relay(stream workpb.RelayService_RelayServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	return r.server.Serve(stream.Context(), first.GetProof(), stream)
}

// withTestRelay runs a test in virtual time, and checks that no call outlives its connection.
func withTestRelay(t *testing.T, test func(*testRelay)) {
	synctest.Test(t, func(t *testing.T) {
		const window = 64 << 10
		r, listener, server := &testRelay{T: t}, bufconn.Listen(window), grpc.NewServer(grpc.StaticStreamWindowSize(window))
		workpb.RegisterRelayServiceServer(server, r)
		go server.Serve(listener)
		var err error
		r.conn, err = grpc.NewClient("passthrough:///relay", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(window),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			time.Sleep(2 * closeGracePeriod)
			r.server.mu.Lock()
			if len(r.server.endpointsByJobID) > 0 {
				t.Errorf("%d jobs still have calls", len(r.server.endpointsByJobID))
			}
			r.server.mu.Unlock()
			r.conn.Close()
			server.Stop()
		})
		test(r)
	})
}

const driverLease, executorLease = pb.LeaseKind_LEASE_KIND_PROCESS, pb.LeaseKind_LEASE_KIND_EXECUTE

// connectAsync calls Connect in the background, with a timeout of one minute. The returned channel gets the connection,
// or nil if Connect fails.
func (r *testRelay) connectAsync(worker string, kind pb.LeaseKind, job uint64) <-chan io.ReadWriteCloser {
	connected := make(chan io.ReadWriteCloser, 1)
	go func() {
		ctx, cancel := context.WithTimeout(r.Context(), time.Minute)
		defer cancel()
		conn, err := Connect(ctx, r.conn, &workpb.LeaseProof{Worker: worker, Kind: kind, Range: &pb.Range{Job: job}})
		if err == nil {
			r.Cleanup(func() { conn.Close() })
		}
		connected <- conn
	}()
	synctest.Wait()
	return connected
}

func (r *testRelay) connectPair(driversWorker string) (driver, executor io.ReadWriteCloser) {
	k, e := r.connectAsync(driversWorker, driverLease, 1), r.connectAsync("other", executorLease, 1)
	return <-k, <-e
}

// assertDelivers checks that all bytes arrive, although the sender closes its connection at once.
func (r *testRelay) assertDelivers(from, to io.ReadWriteCloser) {
	r.Helper()
	sent := make([]byte, 10*maxMessageDataBytes+1)
	rand.Read(sent)
	go func() {
		from.Write(sent)
		from.Close()
	}()
	if got, err := io.ReadAll(to); err != nil || !bytes.Equal(got, sent) {
		r.Errorf("got %d of %d bytes: %v", len(got), len(sent), err)
	}
}

func TestRelay_DeliversInBothDirections(t *testing.T) {
	withTestRelay(t, func(r *testRelay) {
		k1, e1 := r.connectPair("w1")
		k2, e2 := r.connectPair("w1")
		r.assertDelivers(k1, e1)
		r.assertDelivers(e2, k2)
	})
}

func TestRelay_PairsOnlyDriverAndExecutorOfSameJob(t *testing.T) {
	withTestRelay(t, func(r *testRelay) {
		for i, call := range []<-chan io.ReadWriteCloser{r.connectAsync("a", executorLease, 1), r.connectAsync("b", executorLease, 1), r.connectAsync("c", driverLease, 2), r.connectAsync("c", driverLease, 2)} {
			if <-call != nil {
				r.Errorf("call %d got a partner", i)
			}
		}
		synctest.Wait()
		r.assertDelivers(r.connectPair("w1")) // calls that have ended must not be paired
	})
}

func TestRelay_NewDriverClosesOldDriverConnections(t *testing.T) {
	withTestRelay(t, func(r *testRelay) {
		_, executor := r.connectPair("frozen")
		waiting := r.connectAsync("frozen", driverLease, 1)
		r.assertDelivers(r.connectPair("w2"))
		if _, err := io.ReadAll(executor); err == nil || <-waiting != nil {
			r.Error("the old driver still has an executor")
		}
	})
}

func TestRelay_FrozenPeerBlocksOnlyItsOwnConnection(t *testing.T) {
	withTestRelay(t, func(r *testRelay) {
		driver, _ := r.connectPair("w1")
		ended := make(chan error)
		go func() { _, err := driver.Write(make([]byte, 1<<20)); ended <- err }()
		go func() { _, err := driver.Read(make([]byte, 1)); ended <- err }()
		r.assertDelivers(r.connectPair("w1"))
		driver.Close()
		for range 2 {
			if err := <-ended; !errors.Is(err, io.ErrClosedPipe) {
				r.Errorf("got %v from a closed connection", err)
			}
		}
	})
}

func TestRelay_OversizedMessageClosesConnection(t *testing.T) {
	withTestRelay(t, func(r *testRelay) {
		stream, err := workpb.NewRelayServiceClient(r.conn).Relay(r.Context())
		if err != nil {
			r.Fatal(err)
		}
		stream.Send(&workpb.RelayRequest{Proof: &workpb.LeaseProof{Kind: executorLease, Range: &pb.Range{Job: 1}}})
		driver := <-r.connectAsync("w1", driverLease, 1)
		stream.Send(&workpb.RelayRequest{Data: make([]byte, maxMessageDataBytes+1)})
		if got, err := io.ReadAll(driver); err == nil || len(got) > 0 {
			r.Errorf("got %d bytes and %v", len(got), err)
		}
	})
}
