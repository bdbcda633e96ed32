package admission

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/reflection"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// gatedServer is a test server with admission control. It accepts every submission. A submission with the key "hold"
// blocks until its call ends.
type gatedServer struct {
	pb.UnimplementedJobServiceServer
	t      *testing.T
	gate   *Gate
	server *grpc.Server
}

func withGatedServer(t *testing.T, memory int64, test func(t *testing.T, g *gatedServer)) {
	synctest.Test(t, func(t *testing.T) {
		g := &gatedServer{t: t, gate: New(slog.New(slog.DiscardHandler), memory)}
		g.server = grpc.NewServer(append(g.gate.ServerOptions(), grpc.Creds(g.gate.MeterCredentials(nil)))...)
		pb.RegisterJobServiceServer(g.gate.NewRegistrar(g.server), g)
		reflection.Register(g.gate.NewRegistrar(g.server))
		defer g.server.Stop()
		test(t, g)
	})
}

func (g *gatedServer) SubmitJob(ctx context.Context, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	if r.GetKey() == "hold" {
		<-ctx.Done()
	}
	return &pb.SubmitJobResponse{}, nil
}

func (g *gatedServer) SubmitLargeJob(stream pb.JobService_SubmitLargeJobServer) error {
	return g.gate.ReceiveLargeSubmission(stream, func(r *pb.SubmitJobRequest) error {
		_, _ = g.SubmitJob(stream.Context(), r)
		return stream.SendAndClose(&pb.SubmitLargeJobResponse{})
	})
}

func (g *gatedServer) UploadFile(stream pb.JobService_UploadFileServer) error {
	if _, err := stream.Recv(); err != nil {
		return err
	}
	return stream.SendAndClose(&pb.UploadFileResponse{})
}

// fakeHostListener is a listener whose connections all appear to come from one host.
type fakeHostListener struct {
	net.Listener
	host byte
}

type fakeHostConn struct {
	net.Conn
	host byte
}

func (l fakeHostListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return fakeHostConn{conn, l.host}, err
}

func (c fakeHostConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.host)} }

// dial returns a connection that appears to come from the host with the given number. Each host counts as a
// separate caller.
func (g *gatedServer) dial(host byte) *grpc.ClientConn {
	listener := bufconn.Listen(1 << 20)
	go g.server.Serve(fakeHostListener{listener, host}) //nolint:errcheck // it ends with the test
	conn, err := grpc.NewClient("passthrough:///x", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		g.t.Fatal(err)
	}
	g.t.Cleanup(func() { conn.Close() })
	return conn
}

// usageWhenIdle waits until all calls are blocked, and returns how much of a budget is taken.
func usageWhenIdle(b *Budget) int64 {
	synctest.Wait()
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.totalUsed
}

func wantError(t *testing.T, what string, err error, code api.Code, text string) {
	t.Helper()
	if err == nil || api.CodeOf(err) != code || !strings.Contains(err.Error(), text) {
		t.Errorf("%s: got %v, want %v with %q", what, err, code, text)
	}
}

func mustMarshal(t *testing.T, m proto.Message) []byte {
	data, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func TestRequestReader_RejectsInvalidRequestsWithAdvice(t *testing.T) {
	named := func(bytes int) []byte {
		return mustMarshal(t, &pb.SubmitJobRequest{Spec: &pb.JobSpec{Name: strings.Repeat("x", bytes)}})
	}
	withGatedServer(t, 64<<20, func(t *testing.T, g *gatedServer) {
		conn := g.dial(1)
		submit := func(encoded []byte, options ...grpc.CallOption) error {
			request := &rawproto.MessageWithCallback{Data: encoded, OnWritten: func() {}}
			return conn.Invoke(t.Context(), pb.JobService_SubmitJob_FullMethodName, request, new(rawproto.Message), append(options, grpc.ForceCodecV2(rawproto.Codec()))...)
		}
		if err := submit(named(protocol.MaxRequestChunkBytes)); err != nil {
			t.Errorf("a request of 1 MiB: %v", err)
		}
		wantError(t, "2 MiB", submit(named(2<<20)), api.Invalid, "SubmitLargeJob")
		wantError(t, "more than a permit", submit(named(readPermitBytes)), api.Full, "larger than max")
		wantError(t, "empty messages", submit(mustMarshal(t, &pb.SubmitJobRequest{Uploads: slices.Repeat([]*pb.Upload{{}}, 10_000)})), api.Invalid, "too many entries")
		wantError(t, "joined messages", submit(slices.Repeat(named(1), 2)), api.Invalid, "spec is encoded more than once")
		wantError(t, "compression", submit(named(1), grpc.UseCompressor(gzip.Name)), api.Invalid, "turn off")
		wantError(t, "no message", submit([]byte{0xff}), api.Invalid, "can't be decoded")
		if n := usageWhenIdle(g.gate.requestReadPermits); n != 0 {
			t.Errorf("ended calls hold %d permits", n)
		}
	})
}

// Callers take all the permits that they can get. A new caller is still served.
func TestReadPermits_LimitedPerCaller(t *testing.T) {
	large := &pb.SubmitJobRequest{Key: "hold", Spec: &pb.JobSpec{Name: strings.Repeat("x", maxSmallMessageBytes)}}
	for name, call := range map[string]func(context.Context, *grpc.ClientConn){
		"calls that send nothing": func(ctx context.Context, conn *grpc.ClientConn) {
			_, _ = conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, pb.JobService_SubmitJob_FullMethodName)
		},
		"large requests that wait": func(ctx context.Context, conn *grpc.ClientConn) {
			_, _ = pb.NewJobServiceClient(conn).SubmitJob(ctx, large)
		},
	} {
		const permits = 16
		withGatedServer(t, 2*permits*readPermitBytes, func(t *testing.T, g *gatedServer) {
			ctx, cancel := context.WithCancel(t.Context())
			// Each caller gets half of the remaining permits, and at least guaranteedReadPermits.
			for host, want := range []int64{8, 12, 14, 16, 18} {
				conn := g.dial(byte(host))
				for range permits {
					go call(ctx, conn)
				}
				if got := usageWhenIdle(g.gate.requestReadPermits); got != want {
					t.Errorf("%s: %d callers hold %d permits, want %d", name, host+1, got, want)
				}
			}
			if _, err := api.NewClient(g.dial(99)).Submit(ctx, &pb.JobSpec{}, ""); err != nil {
				t.Errorf("%s: a new caller: %v", name, err)
			}
			cancel()
			if n := usageWhenIdle(g.gate.requestReadPermits); n != 0 {
				t.Errorf("%s: ended calls hold %d permits", name, n)
			}
		})
	}
}

// Without TLS, or with a shared certificate, many processes count as one caller. Some of these processes open
// streams and send nothing, as grpcurl does with reflection while it watches a job. Such idle streams must not
// block the caller's other calls.
func TestReadPermits_IdleStreamsDoNotBlockOtherCalls(t *testing.T) {
	for _, idle := range []string{
		pb.JobService_SubmitJob_FullMethodName, pb.JobService_SubmitLargeJob_FullMethodName,
		pb.JobService_UploadFile_FullMethodName, reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName,
	} {
		withGatedServer(t, 16<<20, func(t *testing.T, g *gatedServer) {
			conn := g.dial(1)
			var streams []grpc.ClientStream
			for range guaranteedReadPermits {
				stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, idle)
				if err != nil {
					t.Fatal(err)
				}
				streams = append(streams, stream)
			}
			synctest.Wait()
			began := time.Now()
			for _, size := range []int{1, 3 << 20} {
				if _, err := api.NewClient(conn).Submit(t.Context(), &pb.JobSpec{Name: strings.Repeat("x", size)}, ""); err != nil {
					t.Errorf("a job of %d bytes, beside idle streams of %s: %v", size, idle, err)
				}
			}
			if took := time.Since(began); took > 0 && readPermitGroupForMethod(idle) != defaultMethodGroup {
				t.Errorf("the jobs waited %v for idle streams of %s", took, idle)
			}
			if err := conn.Invoke(t.Context(), pb.JobService_UploadFile_FullMethodName, &pb.UploadFileRequest{}, &pb.UploadFileResponse{}); err != nil {
				t.Errorf("an upload, beside idle streams of %s: %v", idle, err)
			}
			time.Sleep(time.Hour) // advances the fake clock of synctest
			if n := usageWhenIdle(g.gate.requestReadPermits); n != 0 {
				t.Fatalf("after an hour, idle streams of %s hold %d permits", idle, n)
			}
			for _, stream := range streams {
				wantError(t, idle, stream.RecvMsg(&pb.SubmitJobResponse{}), api.Unavailable, "did not arrive")
			}
		})
	}
}

// An ordinary submission is charged for the memory that it actually uses, not for the worst case of a request of
// that size.
func TestLargeSubmission_ChargedForActualMemory(t *testing.T) {
	spec := &pb.JobSpec{Source: &pb.Source{Files: slices.Repeat([]string{strings.Repeat("x", 60)}, 10_000)}}
	withGatedServer(t, 64<<20, func(t *testing.T, g *gatedServer) {
		client := api.NewClient(g.dial(1))
		for range 8 {
			go client.Submit(t.Context(), spec, "hold") //nolint:errcheck // it ends with the test
		}
		synctest.Wait()
		if _, err := client.Submit(t.Context(), spec, ""); err != nil {
			t.Error(err)
		}
	})
}

// The memory reserved for a submission is released if its pieces don't arrive, or don't match the announced size.
func TestLargeSubmission_FailsOnLateOrMismatchedChunks(t *testing.T) {
	const size = 4 << 20
	withGatedServer(t, 64<<20, func(t *testing.T, g *gatedServer) {
		client := pb.NewJobServiceClient(g.dial(1))
		pause := &pb.SubmitLargeJobRequest{}
		send := func(closes bool, pieces ...*pb.SubmitLargeJobRequest) error {
			stream, err := client.SubmitLargeJob(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			for _, piece := range pieces {
				if piece == pause {
					time.Sleep(receiveGracePeriod) // advances the fake clock of synctest
				}
				// Ignore the error, because RecvMsg returns it too.
				_ = stream.Send(piece)
			}
			if closes {
				_ = stream.CloseSend()
			}
			return stream.RecvMsg(&pb.SubmitLargeJobResponse{})
		}
		head, data := &pb.SubmitLargeJobRequest{SizeBytes: size}, &pb.SubmitLargeJobRequest{Data: make([]byte, 1<<20)}
		wantError(t, "a client that stalls", send(false, head, data), api.Unavailable, "did not arrive")
		began := time.Now()
		wantError(t, "a slow client", send(false, head, pause, data), api.Timeout, "did not arrive")
		if took, want := time.Since(began), receiveGracePeriod+4*time.Second; took != want {
			t.Errorf("the timeout came after %v, want %v", took, want)
		}
		wantError(t, "too few pieces", send(true, head, data), api.Invalid, "don't add up")
		wantError(t, "too many pieces", send(false, head, data, data, data, data, data), api.Invalid, "don't add up")
		wantError(t, "no size", send(true, data), api.Invalid, "size_bytes")
		wantError(t, "no message", send(true), api.Invalid, "size_bytes")
		wantError(t, "too large", send(true, &pb.SubmitLargeJobRequest{SizeBytes: protocol.MaxMessageBytes + 1}), api.Invalid, oversizedJobAdvice)
		if bytes, permits := usageWhenIdle(g.gate.largeMessageMemory), usageWhenIdle(g.gate.requestReadPermits); bytes+permits != 0 {
			t.Errorf("ended calls hold %d bytes and %d permits", bytes, permits)
		}
	})
}

func TestLargeSubmission_LimitsListMemoryBeforeDecoding(t *testing.T) {
	withGatedServer(t, 100<<20, func(t *testing.T, g *gatedServer) {
		ben, anna := api.NewClient(g.dial(1)), api.NewClient(g.dial(2))
		submit := func(c *api.Client, key string, spec *pb.JobSpec, uploads int) error {
			_, err := c.Submit(t.Context(), spec, key, func(r *pb.SubmitJobRequest) {
				r.Uploads = slices.Repeat([]*pb.Upload{{SameAs: 1, Sha256: []byte{1}}}, uploads)
			})
			return err
		}
		for name, spec := range map[string]*pb.JobSpec{
			"messages": {Stages: slices.Repeat([]*pb.Stage{{}}, 300_000)},
			"numbers":  {Stages: []*pb.Stage{{CommandOptions: &pb.CommandOptions{OkExit: make([]uint32, maxSubmissionListBytes/8)}}}},
		} {
			wantError(t, "too many "+name, submit(ben, "", spec, 0), api.Invalid, "too many entries")
		}
		longest := &pb.JobSpec{Source: &pb.Source{Records: make([]string, jobspec.MaxInlineBytes)}}
		if err := submit(ben, "", longest, jobspec.MaxFiles); err != nil {
			t.Fatalf("the longest valid lists: %v", err)
		}
		go submit(ben, "hold", longest, jobspec.MaxFiles) //nolint:errcheck // it ends with the test
		synctest.Wait()
		wantError(t, "a small submission beyond the caller's share", submit(ben, "", nil, 30_000), api.Full, "--max-memory")
		if err := submit(anna, "", nil, 30_000); err != nil {
			t.Errorf("another caller: %v", err)
		}
		g.server.Stop()
		if n := usageWhenIdle(g.gate.largeMessageMemory); n != 0 {
			t.Errorf("ended calls hold %d bytes", n)
		}
	})
}

// One large submission may take all of a small budget. Other callers still get their answers.
func TestResponseMemory_GuaranteedDespiteLargeSubmission(t *testing.T) {
	gate := New(slog.New(slog.DiscardHandler), 16<<20)
	if !gate.largeMessageMemory.TryAcquire("mallory", 64<<20) || !gate.largeMessageMemory.TryAcquire("anna", 1<<20) {
		t.Error("there is no memory for an answer of 1 MiB")
	}
}
