package admission

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/raw"
)

// generous is a service whose answers are large.
type generous struct {
	pb.UnimplementedJobServiceServer
}

const answerBytes = 1 << 20

func (generous) GetJob(context.Context, *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	return &pb.GetJobResponse{Job: &pb.Job{Name: strings.Repeat("x", answerBytes)}}, nil
}

// GetBatch reserves much memory for a small answer.
func (generous) GetBatch(ctx context.Context, _ *pb.GetBatchRequest) (*pb.GetBatchResponse, error) {
	return &pb.GetBatchResponse{}, Reserve(ctx, answerBytes)
}

// deaf is a connection that is not read from any more once deaf is closed.
type deaf struct {
	net.Conn
	is, over chan struct{}
	once     sync.Once
}

func (d *deaf) Read(b []byte) (int, error) {
	select {
	case <-d.is:
		<-d.over
		return 0, net.ErrClosed
	default:
		return d.Conn.Read(b)
	}
}

func (d *deaf) Close() error {
	d.once.Do(func() { close(d.over) })
	return d.Conn.Close()
}

// Answers that nobody reads take from the budget until their connection ends, so that nobody
// piles them up; those that are read take nothing.
func TestAnswersThatNobodyReads(t *testing.T) {
	d := New(slog.New(slog.DiscardHandler), 8*answerBytes)
	server := grpc.NewServer(append(d.Options(), grpc.ForceServerCodecV2(raw.Codec()))...)
	pb.RegisterJobServiceServer(d.Guard(server), generous{})
	listener := bufconn.Listen(1 << 10)
	go server.Serve(listener) //nolint:errcheck // it ends with the test
	t.Cleanup(server.Stop)
	stops := make(chan struct{})
	conn, err := grpc.NewClient("passthrough:///x", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			to, err := listener.DialContext(ctx)
			return &deaf{Conn: to, is: stops, over: make(chan struct{})}, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	client := pb.NewJobServiceClient(conn)
	taken := func() int64 {
		d.messages.mu.Lock()
		defer d.messages.mu.Unlock()
		return d.messages.all
	}
	until := func(what string, is func() bool) {
		t.Helper()
		for began := time.Now(); !is(); <-time.After(time.Millisecond) {
			if time.Since(began) > time.Minute {
				t.Fatalf("%s: %d bytes are taken", what, taken())
			}
		}
	}
	for range 20 {
		if _, err := client.GetJob(t.Context(), &pb.GetJobRequest{}); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := client.GetBatch(t.Context(), &pb.GetBatchRequest{}); err != nil {
		t.Fatal(err)
	}
	until("all is read", func() bool { return taken() == 0 })
	close(stops)
	for range 20 {
		go client.GetJob(t.Context(), &pb.GetJobRequest{}) //nolint:errcheck // it is never read
	}
	until("the budget is used up", func() bool { return taken() > 3*answerBytes })
	if taken() > 5*answerBytes {
		t.Errorf("one who reads nothing has %d bytes", taken())
	}
	conn.Close()
	until("the connection has ended", func() bool { return taken() == 0 })
}
