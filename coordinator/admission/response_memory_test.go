package admission

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// largeResponseService is a service whose answers are large.
type largeResponseService struct {
	pb.UnimplementedJobServiceServer
	workpb.UnimplementedPlanServiceServer
}

const responseBytes = 1 << 20

func (largeResponseService) GetJob(context.Context, *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	return &pb.GetJobResponse{Job: &pb.Job{Name: strings.Repeat("x", responseBytes)}}, nil
}

// GetBatch reserves a large amount of memory, but returns a small answer.
func (largeResponseService) GetBatch(ctx context.Context, _ *workpb.GetBatchRequest) (*workpb.GetBatchResponse, error) {
	return &workpb.GetBatchResponse{}, ReserveResponseMemory(ctx, responseBytes)
}

// stallingConn is a connection that stops reading when its stall channel is closed.
type stallingConn struct {
	net.Conn
	stall, closed chan struct{}
	once          sync.Once
}

func (c *stallingConn) Read(b []byte) (int, error) {
	select {
	case <-c.stall:
		<-c.closed
		return 0, net.ErrClosed
	default:
		return c.Conn.Read(b)
	}
}

func (c *stallingConn) Close() error {
	c.once.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// An answer counts against the budget until it is read or its connection ends.
func TestResponseMemory_HeldUntilReadOrDisconnect(t *testing.T) {
	synctest.Test(t, testUnreadResponsesHoldMemory)
}

func testUnreadResponsesHoldMemory(t *testing.T) {
	gate := New(slog.New(slog.DiscardHandler), 8*responseBytes)
	server := grpc.NewServer(append(gate.ServerOptions(), grpc.Creds(gate.MeterCredentials(nil)))...)
	workpb.RegisterPlanServiceServer(gate.NewRegistrar(server), largeResponseService{})
	pb.RegisterJobServiceServer(gate.NewRegistrar(server), largeResponseService{})
	listener := bufconn.Listen(1 << 10)
	go server.Serve(listener) //nolint:errcheck // it ends with the test
	t.Cleanup(server.Stop)
	stall := make(chan struct{})
	conn, err := grpc.NewClient("passthrough:///x", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			to, err := listener.DialContext(ctx)
			return &stallingConn{Conn: to, stall: stall, closed: make(chan struct{})}, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	client := pb.NewJobServiceClient(conn)
	for range 20 {
		if _, err := client.GetJob(t.Context(), &pb.GetJobRequest{}); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := workpb.NewPlanServiceClient(conn).GetBatch(t.Context(), &workpb.GetBatchRequest{}); err != nil {
		t.Fatal(err)
	}
	if got := usageWhenIdle(gate.largeMessageMemory); got != 0 {
		t.Errorf("answers that were read hold %d bytes", got)
	}
	close(stall)
	for range 20 {
		go client.GetJob(t.Context(), &pb.GetJobRequest{}) //nolint:errcheck // it is never read
	}
	if got := usageWhenIdle(gate.largeMessageMemory); got <= 3*responseBytes || got > 5*responseBytes {
		t.Errorf("a client that reads nothing holds %d bytes, want over %d and at most %d", got, 3*responseBytes, 5*responseBytes)
	}
	conn.Close()
	if got := usageWhenIdle(gate.largeMessageMemory); got != 0 {
		t.Errorf("a connection that has ended holds %d bytes", got)
	}
}
