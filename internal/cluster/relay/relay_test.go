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

// world is a relay that accepts every call.
type world struct {
	workpb.UnimplementedRelayServiceServer
	*testing.T
	pairs Pairs
	conn  *grpc.ClientConn
}

func (w *world) Relay(stream workpb.RelayService_RelayServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	return w.pairs.Serve(stream.Context(), first.GetProof(), stream)
}

// inWorld runs a test in virtual time, and checks that no call outlives its connection.
func inWorld(t *testing.T, test func(*world)) {
	synctest.Test(t, func(t *testing.T) {
		const window = 64 << 10
		w, listener, server := &world{T: t}, bufconn.Listen(window), grpc.NewServer(grpc.StaticStreamWindowSize(window))
		workpb.RegisterRelayServiceServer(server, w)
		go server.Serve(listener)
		var err error
		w.conn, err = grpc.NewClient("passthrough:///relay", grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(window),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			<-time.After(2 * linger)
			w.pairs.mu.Lock()
			if len(w.pairs.jobs) > 0 {
				t.Errorf("%d jobs still have calls", len(w.pairs.jobs))
			}
			w.pairs.mu.Unlock()
			w.conn.Close()
			server.Stop()
		})
		test(w)
	})
}

const drives, executes = pb.LeaseKind_LEASE_KIND_PROCESS, pb.LeaseKind_LEASE_KIND_EXECUTE

// call calls Connect in the background, with a timeout of one minute. The returned channel gets the connection, or
// nil if Connect fails.
func (w *world) call(worker string, kind pb.LeaseKind, job uint64) <-chan io.ReadWriteCloser {
	connected := make(chan io.ReadWriteCloser, 1)
	go func() {
		ctx, cancel := context.WithTimeout(w.Context(), time.Minute)
		defer cancel()
		conn, err := Connect(ctx, w.conn, &workpb.LeaseProof{Worker: worker, Kind: kind, Range: &pb.Range{Job: job}})
		if err == nil {
			w.Cleanup(func() { conn.Close() })
		}
		connected <- conn
	}()
	synctest.Wait()
	return connected
}

func (w *world) pair(driversWorker string) (driver, executor io.ReadWriteCloser) {
	k, e := w.call(driversWorker, drives, 1), w.call("other", executes, 1)
	return <-k, <-e
}

// delivers checks that all bytes arrive, although the sender closes its connection at once.
func (w *world) delivers(from, to io.ReadWriteCloser) {
	w.Helper()
	sent := make([]byte, 10*maxData+1)
	rand.Read(sent)
	go func() {
		from.Write(sent)
		from.Close()
	}()
	if got, err := io.ReadAll(to); err != nil || !bytes.Equal(got, sent) {
		w.Errorf("got %d of %d bytes: %v", len(got), len(sent), err)
	}
}

func TestBytesGoBothWays(t *testing.T) {
	inWorld(t, func(w *world) {
		k1, e1 := w.pair("w1")
		k2, e2 := w.pair("w1")
		w.delivers(k1, e1)
		w.delivers(e2, k2)
	})
}

func TestOnlyADriverAndItsExecutorArePaired(t *testing.T) {
	inWorld(t, func(w *world) {
		for i, call := range []<-chan io.ReadWriteCloser{w.call("a", executes, 1), w.call("b", executes, 1), w.call("c", drives, 2), w.call("c", drives, 2)} {
			if <-call != nil {
				w.Errorf("call %d got a partner", i)
			}
		}
		synctest.Wait()
		w.delivers(w.pair("w1")) // calls that have ended must not be paired
	})
}

func TestExecutorsFollowADriverThatMoves(t *testing.T) {
	inWorld(t, func(w *world) {
		_, executor := w.pair("frozen")
		waiting := w.call("frozen", drives, 1)
		w.delivers(w.pair("w2"))
		if _, err := io.ReadAll(executor); err == nil || <-waiting != nil {
			w.Error("the old driver still has an executor")
		}
	})
}

func TestAFrozenPartnerHoldsUpOnlyItsOwnWriter(t *testing.T) {
	inWorld(t, func(w *world) {
		driver, _ := w.pair("w1")
		ended := make(chan error)
		go func() { _, err := driver.Write(make([]byte, 1<<20)); ended <- err }()
		go func() { _, err := driver.Read(make([]byte, 1)); ended <- err }()
		w.delivers(w.pair("w1"))
		driver.Close()
		for range 2 {
			if err := <-ended; !errors.Is(err, io.ErrClosedPipe) {
				w.Errorf("got %v from a closed connection", err)
			}
		}
	})
}

func TestALargeMessageEndsTheConnection(t *testing.T) {
	inWorld(t, func(w *world) {
		stream, err := workpb.NewRelayServiceClient(w.conn).Relay(w.Context())
		if err != nil {
			w.Fatal(err)
		}
		stream.Send(&workpb.RelayRequest{Proof: &workpb.LeaseProof{Kind: executes, Range: &pb.Range{Job: 1}}})
		driver := <-w.call("w1", drives, 1)
		stream.Send(&workpb.RelayRequest{Data: make([]byte, maxData+1)})
		if got, err := io.ReadAll(driver); err == nil || len(got) > 0 {
			w.Errorf("got %d bytes and %v", len(got), err)
		}
	})
}
