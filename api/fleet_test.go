package api

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/millrace/millrace/api/millracev1"
)

// fakeFleet is a coordinator that serves the calls about workers, and records their requests.
type fakeFleet struct {
	pb.UnimplementedFleetServiceServer
	pb.UnimplementedJobServiceServer
	drained  *pb.DrainWorkersRequest
	cordoned *pb.WorkerSelector
	removed  string
	skipped  uint64
	ends     error
}

var someWorkers = []*pb.Worker{{Name: "a"}, {Name: "b"}}

func (o *fakeFleet) ListWorkers(context.Context, *pb.ListWorkersRequest) (*pb.ListWorkersResponse, error) {
	return &pb.ListWorkersResponse{Workers: someWorkers}, o.ends
}

func (o *fakeFleet) DrainWorkers(_ context.Context, r *pb.DrainWorkersRequest) (*pb.DrainWorkersResponse, error) {
	o.drained = r
	return &pb.DrainWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (o *fakeFleet) CordonWorkers(_ context.Context, r *pb.CordonWorkersRequest) (*pb.CordonWorkersResponse, error) {
	o.cordoned = r.GetWorkers()
	return &pb.CordonWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (o *fakeFleet) UncordonWorkers(_ context.Context, r *pb.UncordonWorkersRequest) (*pb.UncordonWorkersResponse, error) {
	o.cordoned = nil
	return &pb.UncordonWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (o *fakeFleet) RemoveJob(_ context.Context, r *pb.RemoveJobRequest) (*pb.RemoveJobResponse, error) {
	o.removed = r.GetId()
	return &pb.RemoveJobResponse{}, nil
}

func (o *fakeFleet) ReadResult(r *pb.ReadResultRequest, s grpc.ServerStreamingServer[pb.ReadResultResponse]) error {
	o.skipped = r.GetSkipOutputs()
	return s.Send(&pb.ReadResultResponse{Data: []byte("rest")})
}

func (o *fakeFleet) client(t *testing.T) *Client {
	t.Helper()
	listener := bufconn.Listen(1 << 16)
	server := grpc.NewServer()
	pb.RegisterFleetServiceServer(server, o)
	pb.RegisterJobServiceServer(server, o)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client, err := Dial("passthrough:///fake", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func TestWorkers(t *testing.T) {
	o := &fakeFleet{}
	client, ctx := o.client(t), t.Context()
	if all, err := client.Workers(ctx); err != nil || len(all) != 2 || all[1].GetName() != "b" {
		t.Errorf("%v, %v", all, err)
	}
	selector := &pb.WorkerSelector{Names: []string{"a"}}
	for within, want := range map[time.Duration]bool{-1: false, 0: true, time.Minute: true} {
		meant, err := client.Drain(ctx, selector, within)
		if err != nil || len(meant) != 1 || (o.drained.Within != nil) != want || want && o.drained.Within.AsDuration() != within {
			t.Errorf("within %v: %v, %v, %v", within, o.drained, meant, err)
		}
	}
	if _, err := client.Cordon(ctx, selector); err != nil || o.cordoned.GetNames()[0] != "a" {
		t.Errorf("%v, %v", o.cordoned, err)
	}
	if _, err := client.Uncordon(ctx, selector); err != nil || o.cordoned != nil {
		t.Errorf("%v, %v", o.cordoned, err)
	}
	if err := client.Remove(ctx, "j"); err != nil || o.removed != "j" {
		t.Errorf("%q, %v", o.removed, err)
	}
}

func TestForbiddenErrors(t *testing.T) {
	for _, ends := range []error{
		status.Error(codes.PermissionDenied, "no"), status.Error(codes.Unauthenticated, "who?"),
		&Error{Code: Forbidden, Message: "no"},
	} {
		_, err := (&fakeFleet{ends: ends}).client(t).Workers(t.Context())
		if err == nil || CodeOf(err) != Forbidden {
			t.Errorf("%v came as %v", ends, err)
		}
	}
	if got := (&Error{Code: Forbidden}).GRPCStatus().Code(); got != codes.PermissionDenied {
		t.Errorf("sent as %v", got)
	}
}

func TestResultFrom(t *testing.T) {
	o := &fakeFleet{}
	result, err := o.client(t).ResultFrom(t.Context(), "j", 7)
	if err != nil {
		t.Fatal(err)
	}
	defer result.Close()
	if got, err := io.ReadAll(result); err != nil || string(got) != "rest" || o.skipped != 7 {
		t.Errorf("%q, %v, %d skipped", got, err, o.skipped)
	}
}

func TestSubmitOptions(t *testing.T) {
	var got *pb.SubmitJobRequest
	f := &fake{submit: func(r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
		got = r
		return &pb.SubmitJobResponse{Job: &pb.Job{Id: "j"}}, nil
	}}
	client := f.client(t)
	for _, test := range []struct {
		options []SubmitOption
		kept    bool
		keep    time.Duration
		user    string
	}{
		{nil, false, 0, ""}, {[]SubmitOption{ReadOnce(), As("anna")}, true, 0, "anna"}, {[]SubmitOption{KeepFor(time.Hour)}, true, time.Hour, ""},
	} {
		if _, err := client.Submit(t.Context(), &pb.JobSpec{}, "k", test.options...); err != nil {
			t.Fatal(err)
		}
		if (got.KeepFor != nil) != test.kept || got.GetKeepFor().AsDuration() != test.keep || got.GetUser() != test.user {
			t.Errorf("sent %v", got)
		}
	}
}
