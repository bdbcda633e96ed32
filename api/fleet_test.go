package api

import (
	"context"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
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
	err      error
}

var someWorkers = []*pb.Worker{{Name: "a"}, {Name: "b"}}

func (f *fakeFleet) ListWorkers(context.Context, *pb.ListWorkersRequest) (*pb.ListWorkersResponse, error) {
	return &pb.ListWorkersResponse{Workers: someWorkers}, f.err
}

func (f *fakeFleet) DrainWorkers(_ context.Context, r *pb.DrainWorkersRequest) (*pb.DrainWorkersResponse, error) {
	f.drained = r
	return &pb.DrainWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (f *fakeFleet) CordonWorkers(_ context.Context, r *pb.CordonWorkersRequest) (*pb.CordonWorkersResponse, error) {
	f.cordoned = r.GetWorkers()
	return &pb.CordonWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (f *fakeFleet) UncordonWorkers(_ context.Context, r *pb.UncordonWorkersRequest) (*pb.UncordonWorkersResponse, error) {
	f.cordoned = nil
	return &pb.UncordonWorkersResponse{Workers: someWorkers[:1]}, nil
}

func (f *fakeFleet) RemoveJob(_ context.Context, r *pb.RemoveJobRequest) (*pb.RemoveJobResponse, error) {
	f.removed = r.GetId()
	return &pb.RemoveJobResponse{}, nil
}

func (f *fakeFleet) client(t *testing.T) *Client {
	t.Helper()
	listener := bufconn.Listen(1 << 16)
	server := grpc.NewServer()
	pb.RegisterFleetServiceServer(server, f)
	pb.RegisterJobServiceServer(server, f)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
	client, err := Dial("passthrough:///fake", WithGRPC(grpc.WithContextDialer(dial)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func TestFleetCalls_SendTheirArguments(t *testing.T) {
	f := &fakeFleet{}
	client, ctx := f.client(t), t.Context()
	if all, err := client.Workers(ctx); err != nil || len(all) != 2 || all[1].GetName() != "b" {
		t.Errorf("Workers: got %v, %v; want a and b", all, err)
	}
	selector := &pb.WorkerSelector{Names: []string{"a"}}
	for within, want := range map[time.Duration]bool{-1: false, 0: true, time.Minute: true} {
		selected, err := client.Drain(ctx, selector, within)
		if err != nil || len(selected) != 1 || (f.drained.Within != nil) != want || want && f.drained.Within.AsDuration() != within {
			t.Errorf("Drain within %v: sent %v, got %v, %v", within, f.drained, selected, err)
		}
	}
	if _, err := client.Cordon(ctx, selector); err != nil || f.cordoned.GetNames()[0] != "a" {
		t.Errorf("Cordon: sent %v, got %v", f.cordoned, err)
	}
	if _, err := client.Uncordon(ctx, selector); err != nil || f.cordoned != nil {
		t.Errorf("Uncordon: %v is still cordoned, %v", f.cordoned, err)
	}
	if err := client.Remove(ctx, "j"); err != nil || f.removed != "j" {
		t.Errorf("Remove: sent %q, got %v", f.removed, err)
	}
}

func TestError_MapsAuthFailuresToForbidden(t *testing.T) {
	for _, sent := range []error{
		status.Error(codes.PermissionDenied, "no"), status.Error(codes.Unauthenticated, "no certificate"),
		&Error{Code: Forbidden, Message: "no"},
	} {
		_, err := (&fakeFleet{err: sent}).client(t).Workers(t.Context())
		if err == nil || CodeOf(err) != Forbidden {
			t.Errorf("sent %v, got %v, want FORBIDDEN", sent, err)
		}
	}
	if got := (&Error{Code: Forbidden}).GRPCStatus().Code(); got != codes.PermissionDenied {
		t.Errorf("got the gRPC code %v, want PermissionDenied", got)
	}
}

func TestSubmit_AppliesOptions(t *testing.T) {
	var got *pb.SubmitJobRequest
	f := &fakeCoordinator{submit: func(r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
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
			t.Errorf("got the request %v, want %+v", got, test)
		}
	}
}
