package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"testing/iotest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// fakeCoordinator is a coordinator with scripted responses.
type fakeCoordinator struct {
	pb.UnimplementedJobServiceServer
	submit  func(*pb.SubmitJobRequest) (*pb.SubmitJobResponse, error)
	watch   func(call int, stream grpc.ServerStreamingServer[pb.WatchJobResponse]) error
	result  []*pb.ReadResultResponse
	letters func(call int, stream grpc.ServerStreamingServer[pb.ReadDeadLettersResponse]) error
	err     error
	calls   int
}

func (f *fakeCoordinator) SubmitJob(_ context.Context, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	return f.submit(r)
}

func (f *fakeCoordinator) WatchJob(_ *pb.WatchJobRequest, s grpc.ServerStreamingServer[pb.WatchJobResponse]) error {
	f.calls++
	return f.watch(f.calls, s)
}

func (f *fakeCoordinator) ReadResult(_ *pb.ReadResultRequest, s grpc.ServerStreamingServer[pb.ReadResultResponse]) error {
	for _, part := range f.result {
		if err := s.Send(part); err != nil {
			return err
		}
	}
	return f.err
}

// client starts a server for the fake coordinator, and returns a client that is connected to it.
func (f *fakeCoordinator) client(t *testing.T) *Client {
	t.Helper()
	listener := bufconn.Listen(1 << 16)
	server := grpc.NewServer()
	pb.RegisterJobServiceServer(server, f)
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	dial := func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
	client, err := Dial("passthrough:///fake", WithGRPC(grpc.WithContextDialer(dial)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := client.Close(); err != nil {
			t.Error(err)
		}
		server.Stop()
		<-served
	})
	return client
}

// An error keeps its fields across gRPC, so no caller has to parse its text.
func TestError_KeepsFieldsAcrossGRPC(t *testing.T) {
	// A retry would go to the leader that the error names, and could end with a different error.
	ctx := WithRetryTimeout(t.Context(), 0)
	failure := &pb.Failure{Message: "exit status 3", ExitStatus: 3, Detail: "boom"}
	for code := range Code(len(codeInfos)) {
		if code == NotLeader {
			continue // the client follows the redirect instead of returning this error
		}
		sent := &Error{Code: code, Message: "why", Leader: "there:1", Failure: failure}
		f := &fakeCoordinator{submit: func(*pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
			return nil, fmt.Errorf("wrapped: %w", sent)
		}}
		_, err := f.client(t).Submit(ctx, &pb.JobSpec{}, "")
		var got *Error
		if !errors.As(err, &got) {
			t.Fatalf("%s: got %T, want *Error", code, err)
		}
		if got.Code != code || !got.Answered || got.Leader != sent.Leader || !proto.Equal(got.Failure, failure) || !strings.Contains(got.Message, "why") {
			t.Errorf("sent %+v, got %+v", sent, got)
		}
	}
}

func TestError_MapsGRPCAndContextErrorsToCodes(t *testing.T) {
	for c, want := range map[codes.Code]Code{
		codes.InvalidArgument: Invalid, codes.NotFound: NotFound, codes.Unavailable: Unavailable,
		codes.ResourceExhausted: Full, codes.Unknown: Internal, codes.Canceled: Cancelled,
	} {
		if got := CodeOf(status.Error(c, "x")); got != want {
			t.Errorf("%s is %s, want %s", c, got, want)
		}
	}
	if got := CodeOf(fmt.Errorf("call: %w", context.Canceled)); got != Cancelled {
		t.Errorf("a cancelled context is %s, want CANCELLED", got)
	}
	if AsError(nil) != nil {
		t.Error("AsError(nil) is not nil")
	}
}

func TestSubmit_SendsKeyOrRequestID(t *testing.T) {
	var got []*pb.SubmitJobRequest
	f := &fakeCoordinator{submit: func(r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
		got = append(got, r)
		return &pb.SubmitJobResponse{Job: &pb.Job{Id: "j1"}}, nil
	}}
	client := f.client(t)
	job, err := client.Submit(t.Context(), &pb.JobSpec{Name: "n"}, "key")
	if err != nil || job.GetId() != "j1" {
		t.Fatal(job, err)
	}
	if _, err := client.Plan(t.Context(), &pb.JobSpec{}); err != nil {
		t.Fatal(err)
	}
	if got[0].GetKey() != "key" || got[0].GetPlanOnly() || !got[1].GetPlanOnly() || len(got[1].GetRequestId()) < 20 {
		t.Errorf("got the requests %v, want one with the given key and a plan with a request ID", got)
	}
}

func watchResponse(state pb.JobState) *pb.WatchJobResponse {
	return &pb.WatchJobResponse{Job: &pb.Job{Id: "j", State: state}}
}

// Watch reconnects, and ends when the job ends.
func TestWatch_ReconnectsUntilJobEnds(t *testing.T) {
	f := &fakeCoordinator{watch: func(call int, s grpc.ServerStreamingServer[pb.WatchJobResponse]) error {
		if call == 1 {
			s.Send(watchResponse(pb.JobState_JOB_STATE_RUNNING))
			return status.Error(codes.Unavailable, "the leader steps down")
		}
		return s.Send(watchResponse(pb.JobState_JOB_STATE_DONE))
	}}
	var states []pb.JobState
	for job, err := range f.client(t).Watch(t.Context(), "j") {
		if err != nil {
			t.Fatal(err)
		}
		states = append(states, job.GetState())
	}
	if len(states) != 2 || states[1] != pb.JobState_JOB_STATE_DONE {
		t.Errorf("got the states %v, want running and done", states)
	}
}

// Watch doesn't retry if the coordinator has never answered, or if the error is permanent.
func TestWatch_DoesNotRetryInitialOrPermanentError(t *testing.T) {
	for _, c := range []codes.Code{codes.Unavailable, codes.NotFound} {
		f := &fakeCoordinator{watch: func(int, grpc.ServerStreamingServer[pb.WatchJobResponse]) error {
			return status.Error(c, "no")
		}}
		pairs := 0
		for job, err := range f.client(t).Watch(t.Context(), "j") {
			pairs++
			if err == nil || job != nil {
				t.Errorf("%s: got %v, %v; want only an error", c, job, err)
			}
		}
		if pairs != 1 || f.calls != 1 {
			t.Errorf("%s: got %d values from %d calls, want 1 from 1", c, pairs, f.calls)
		}
	}
}

func TestWatch_EndsWhenCallerStops(t *testing.T) {
	f := &fakeCoordinator{watch: func(_ int, s grpc.ServerStreamingServer[pb.WatchJobResponse]) error {
		for s.Context().Err() == nil {
			if err := s.Send(watchResponse(pb.JobState_JOB_STATE_RUNNING)); err != nil {
				return err
			}
		}
		return s.Context().Err()
	}}
	for range f.client(t).Watch(t.Context(), "j") {
		break
	}
}

func resultMessages() []*pb.ReadResultResponse {
	return []*pb.ReadResultResponse{
		{Header: &pb.ResultHeader{Format: pb.Format_FORMAT_LINES}, Data: []byte("a1")},
		{Data: []byte("a2")},
		{},
		{Data: []byte("b1")},
		{Data: []byte("c1")},
	}
}

func TestResult_ImplementsReadAndWriteTo(t *testing.T) {
	f := &fakeCoordinator{result: resultMessages()}
	client := f.client(t)
	for name, read := range map[string]func(r *Result) (string, error){
		"Read": func(r *Result) (string, error) { b, err := io.ReadAll(iotest.OneByteReader(r)); return string(b), err },
		"WriteTo": func(r *Result) (string, error) {
			var b strings.Builder
			_, err := io.Copy(&b, r)
			return b.String(), err
		},
	} {
		r, err := client.Result(t.Context(), "j")
		if err != nil {
			t.Fatal(err)
		}
		if r.Header().GetFormat() != pb.Format_FORMAT_LINES {
			t.Errorf("got the header %v, want the format lines", r.Header())
		}
		if got, err := read(r); err != nil || got != "a1a2b1c1" {
			t.Errorf("%s: got %q, %v; want a1a2b1c1", name, got, err)
		}
		if again, err := read(r); err != nil || again != "" {
			t.Errorf("%s: got %q, %v after the end of the result; want nothing", name, again, err)
		}
		r.Close()
	}
}

// The result of a failed job ends with the job's error, not with io.EOF.
func TestResult_EndsWithJobFailure(t *testing.T) {
	f := &fakeCoordinator{result: resultMessages()[:2], err: &Error{Code: Failed, Message: "a batch failed", Failure: &pb.Failure{Message: "x"}}}
	client := f.client(t)
	r, err := client.Result(t.Context(), "j")
	if err != nil {
		t.Fatal(err)
	}
	got, err := io.ReadAll(r)
	if string(got) != "a1a2" || err == nil || CodeOf(err) != Failed || AsError(err).Failure.GetMessage() != "x" {
		t.Errorf("got %q, %v; want a1a2 and the job's failure", got, err)
	}
	f.result = nil
	if _, err := client.Result(t.Context(), "j"); err == nil || CodeOf(err) != Failed {
		t.Errorf("a job that fails before its first byte: got %v, want FAILED", err)
	}
}

func TestResult_MayBeEmpty(t *testing.T) {
	r, err := (&fakeCoordinator{}).client(t).Result(t.Context(), "j")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(r); err != nil || len(got) != 0 {
		t.Errorf("got %q, %v; want an empty result", got, err)
	}
}
