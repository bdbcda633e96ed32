package api

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// fakeCluster is a set of fake coordinators, one of which is the leader.
type fakeCluster struct {
	pb.UnimplementedJobServiceServer
	listeners           map[string]*bufconn.Listener
	leader              string
	nextLeader          string    // the coordinator that takes over next
	takeoverAt          time.Time // when the next leader takes over
	keys                []string
	lostResponses       int // how many submissions lose their response
	result              []*pb.ReadResultResponse
	messagesBeforeBreak int // how many result messages are sent before the connection breaks
}

// fakeClusterMember is the coordinator at one address.
type fakeClusterMember struct {
	*fakeCluster
	address string
}

func (o *fakeClusterMember) checkLeader() error {
	if o.nextLeader != "" && time.Now().After(o.takeoverAt) {
		o.leader, o.nextLeader = o.nextLeader, ""
	}
	if o.leader == "" {
		return status.Error(codes.Unavailable, "there is no leader")
	}
	if o.leader != o.address {
		return &Error{Code: NotLeader, Message: "this is a standby", Leader: "passthrough:///" + o.leader}
	}
	return nil
}

func (o *fakeClusterMember) SubmitJob(_ context.Context, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	if err := o.checkLeader(); err != nil {
		return nil, err
	}
	o.keys = append(o.keys, cmp.Or(r.GetKey(), r.GetRequestId()))
	if o.lostResponses > 0 {
		o.lostResponses--
		o.leader, o.nextLeader, o.takeoverAt = "", "b", time.Now().Add(time.Second)
		return nil, status.Error(codes.Unavailable, "killed")
	}
	return &pb.SubmitJobResponse{Job: &pb.Job{Id: o.address}}, nil
}

func (o *fakeClusterMember) SubmitLargeJob(stream pb.JobService_SubmitLargeJobServer) error {
	var joined []byte
	for piece, err := stream.Recv(); err == nil; piece, err = stream.Recv() {
		joined = append(joined, piece.GetData()...)
	}
	r := &pb.SubmitJobRequest{}
	if err := proto.Unmarshal(joined, r); err != nil {
		return err
	}
	response, err := o.SubmitJob(stream.Context(), r)
	if err != nil {
		return err
	}
	return stream.SendAndClose(&pb.SubmitLargeJobResponse{Job: response.GetJob()})
}

func (o *fakeClusterMember) ReadResult(r *pb.ReadResultRequest, s grpc.ServerStreamingServer[pb.ReadResultResponse]) error {
	if err := o.checkLeader(); err != nil {
		return err
	}
	if err := s.Send(&pb.ReadResultResponse{Header: &pb.ResultHeader{Format: pb.Format_FORMAT_LINES}, ResumeToken: r.GetResumeToken()}); err != nil {
		return err
	}
	for sent, m := range o.result[len(r.GetResumeToken()):] {
		if sent == o.messagesBeforeBreak {
			// Let the next stream send more messages before it breaks.
			o.messagesBeforeBreak += 2
			return status.Error(codes.Unavailable, "killed")
		}
		if err := s.Send(m); err != nil {
			return err
		}
	}
	return nil
}

// client starts servers for all coordinators, and returns a client for the given addresses.
func (s *fakeCluster) client(t *testing.T, addresses string) *Client {
	t.Helper()
	s.listeners = make(map[string]*bufconn.Listener)
	for _, address := range []string{"a", "b", "c"} {
		listener, server := bufconn.Listen(1<<16), grpc.NewServer()
		s.listeners[address] = listener
		pb.RegisterJobServiceServer(server, &fakeClusterMember{s, address})
		served := make(chan error, 1)
		go func() { served <- server.Serve(listener) }()
		t.Cleanup(func() { server.Stop(); <-served })
	}
	client, err := Dial(addresses, WithGRPC(grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if listener := s.listeners[address]; listener != nil {
			return listener.DialContext(ctx)
		}
		return nil, errors.New("refused")
	})))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

const twoAddresses = "passthrough:///a, passthrough:///b"

func TestLeaderConn_FollowsRedirectToLeader(t *testing.T) {
	for _, addresses := range []string{twoAddresses, "passthrough:///a", "passthrough:///gone,passthrough:///a"} {
		s := &fakeCluster{leader: "c"}
		job, err := s.client(t, addresses).Submit(t.Context(), &pb.JobSpec{}, "k")
		if err != nil || job.GetId() != "c" {
			t.Errorf("dialing %s: got %v, %v; want a job from c", addresses, job, err)
		}
	}
	began := time.Now()
	if _, err := (&fakeCluster{}).client(t, "passthrough:///gone").Submit(t.Context(), &pb.JobSpec{}, "k"); CodeOf(err) != Unavailable || time.Since(began) > 20*time.Second {
		t.Errorf("an unreachable coordinator: got %v after %v, want UNAVAILABLE without retries", err, time.Since(began))
	}
	if _, err := Dial("a,\x00:1"); CodeOf(err) != Invalid {
		t.Errorf("a malformed address: got %v, want INVALID", err)
	}
}

// The leader is gone, and the standby hasn't noticed yet. A call waits until the standby takes over.
func TestFailover_CallsWaitForNewLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &fakeCluster{leader: "gone", nextLeader: "b", takeoverAt: time.Now().Add(time.Second)}
		job, err := s.client(t, "passthrough:///gone,passthrough:///b").Submit(t.Context(), &pb.JobSpec{}, "k")
		if err != nil || job.GetId() != "b" {
			t.Errorf("got %v, %v; want a job from b", job, err)
		}
	})
}

// If the leader dies before it responds, the submission is retried with the same key.
func TestFailover_RetriesSubmissionWithSameKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &fakeCluster{leader: "a"}
		client := s.client(t, twoAddresses)
		if _, err := client.Submit(t.Context(), &pb.JobSpec{}, ""); err != nil {
			t.Fatal(err)
		}
		s.lostResponses = 1
		job, err := client.Submit(t.Context(), &pb.JobSpec{}, "")
		if err != nil || job.GetId() != "b" {
			t.Errorf("got %v, %v; want a job from b", job, err)
		}
		if k := s.keys; len(k) != 3 || k[0] == k[1] || k[1] != k[2] || k[1] == "" {
			t.Errorf("got the keys %q, want one per submission, and the second twice", k)
		}
	})
}

// The reader gets each byte once, wherever the stream breaks.
func TestResult_ResumesAfterDisconnect(t *testing.T) {
	var messages []*pb.ReadResultResponse
	for i, data := range []string{"aa", "b", "", "c", "", "", "dd"} {
		messages = append(messages, &pb.ReadResultResponse{Data: []byte(data), ResumeToken: make([]byte, i+1)})
	}
	for cut := range len(messages) {
		synctest.Test(t, func(t *testing.T) {
			s := &fakeCluster{leader: "a", result: messages, messagesBeforeBreak: cut}
			r, err := s.client(t, twoAddresses).Result(t.Context(), "j")
			if err != nil {
				t.Fatal(err)
			}
			defer r.Close()
			if got, err := io.ReadAll(r); err != nil || string(got) != "aabcdd" {
				t.Errorf("a break after %d messages: got %q, %v", cut, got, err)
			}
		})
	}
}

func TestFailover_RetriesLargeSubmissionWithSameKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &fakeCluster{leader: "c", lostResponses: 1}
		job, err := s.client(t, twoAddresses).Submit(t.Context(), &pb.JobSpec{Name: string(make([]byte, 5<<20))}, "")
		if err != nil || job.GetId() != "b" || len(s.keys) != 2 || s.keys[0] != s.keys[1] {
			t.Errorf("got %v, %v after the keys %q, want b's job after the same key twice", job, err, s.keys)
		}
	})
}
