package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// remoteLeader is a fake leader behind a network that the test controls.
type remoteLeader struct {
	pb.UnimplementedJobServiceServer
	pb.UnimplementedFleetServiceServer
	handle           func(context.Context) error // decides how each watch and each upload ends
	isDown           atomic.Bool                 // new connections are refused
	failure          *pb.Failure                 // if it is set, every job has failed
	dropsLargeWrites bool
	outageReports    atomic.Int32 // the calls of OnWait's function
}

var errBroken = status.Error(codes.Unavailable, "broken")

func (f *remoteLeader) WatchJob(_ *pb.WatchJobRequest, s pb.JobService_WatchJobServer) error {
	if err := s.Send(&pb.WatchJobResponse{}); err != nil {
		return err
	}
	if err := f.handle(s.Context()); err != nil {
		return err
	}
	return s.Send(&pb.WatchJobResponse{Job: &pb.Job{State: pb.JobState_JOB_STATE_DONE}})
}

func (f *remoteLeader) UploadFile(s pb.JobService_UploadFileServer) error {
	if err := f.handle(s.Context()); err != nil {
		return err
	}
	return s.SendAndClose(&pb.UploadFileResponse{})
}

func (*remoteLeader) StartJob(context.Context, *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	return &pb.StartJobResponse{}, nil
}

func (f *remoteLeader) ReadResult(*pb.ReadResultRequest, pb.JobService_ReadResultServer) error {
	return &Error{Code: Failed, Message: f.failure.GetMessage(), Failure: f.failure}
}

func (f *remoteLeader) GetJob(_ context.Context, r *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	if f.failure != nil {
		return &pb.GetJobResponse{Job: &pb.Job{State: pb.JobState_JOB_STATE_FAILED, Failure: f.failure}}, nil
	}
	if r.GetId() == "" {
		return nil, errorf(NotFound, "no such job")
	}
	return nil, errBroken
}

func (f *remoteLeader) DescribeCoordinator(context.Context, *pb.DescribeCoordinatorRequest) (*pb.DescribeCoordinatorResponse, error) {
	return &pb.DescribeCoordinatorResponse{}, nil
}

func (f *remoteLeader) serve(t *testing.T, listener net.Listener) *grpc.Server {
	server := grpc.NewServer(grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second}))
	pb.RegisterJobServiceServer(server, f)
	pb.RegisterFleetServiceServer(server, f)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return server
}

// client returns a client that has reached the leader once, and a function that starts an outage.
func (f *remoteLeader) client(t *testing.T) (_ *Client, cut func()) {
	listener := bufconn.Listen(1 << 16)
	f.serve(t, listener)
	var latest atomic.Pointer[net.Conn]
	client := dialThrough(t, "passthrough:///head", func(ctx context.Context, _ string) (net.Conn, error) {
		if f.isDown.Load() {
			return nil, errors.New("refused")
		}
		conn, err := listener.DialContext(ctx)
		latest.Store(&conn)
		if f.dropsLargeWrites {
			return &smallMTUConn{Conn: conn}, err
		}
		return conn, err
	}, OnWait(func(error) { f.outageReports.Add(1) }))
	must.Get(client.DescribeCoordinator(t.Context()))
	return client, func() {
		f.isDown.Store(true)
		(*latest.Load()).Close()
	}
}

func dialThrough(t *testing.T, address string, dial func(context.Context, string) (net.Conn, error), more ...DialOption) *Client {
	client := must.Get(Dial(address, append(more, WithGRPC(grpc.WithContextDialer(dial)))...))
	t.Cleanup(func() { client.Close() })
	return client
}

// smallMTUConn loses the first large write and, as TCP would, everything behind it.
type smallMTUConn struct {
	net.Conn
	stuck bool
}

func (c *smallMTUConn) Write(p []byte) (int, error) {
	c.stuck = c.stuck || len(p) > 1400
	if c.stuck {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func succeed(context.Context) error { return nil }

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// breakEvery returns a handler whose calls last for d each. The first n fail.
func breakEvery(d time.Duration, n int32) func(context.Context) error {
	var calls atomic.Int32
	return func(context.Context) error {
		time.Sleep(d)
		if calls.Add(1) <= n {
			return errBroken
		}
		return nil
	}
}

func watchToEnd(t *testing.T, client *Client) (err error) {
	for _, err = range client.Watch(t.Context(), "j") {
	}
	return err
}

func uploadOne(t *testing.T, client *Client) error {
	path := filepath.Join(t.TempDir(), "input")
	must.Do(os.WriteFile(path, make([]byte, 1<<20), 0o600))
	file := &pb.Upload{Path: path, SizeBytes: 1 << 20, ModifiedUnixNanos: must.Get(os.Stat(path)).ModTime().UnixNano()}
	ctx, cancel := context.WithTimeout(t.Context(), 7*time.Hour)
	defer cancel()
	return client.Upload(ctx, "j", []*pb.Upload{file}, nil)
}

func TestOutage_ReportedOnceAndCallsResumePromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &remoteLeader{handle: succeed}
		client, cut := f.client(t)
		for outage := range int32(2) {
			cut()
			ended := make(chan error, 2)
			go func() { ended <- watchToEnd(t, client) }()
			go func() { ended <- uploadOne(t, client) }()
			time.Sleep(5 * time.Minute)
			f.isDown.Store(false)
			time.Sleep(3 * time.Second)
			if len(ended) != 2 {
				t.Error("calls are still waiting although the coordinator is back")
			}
			if err := errors.Join(<-ended, <-ended); err != nil || f.outageReports.Load() != outage+1 {
				t.Errorf("outage %d: got %v and %d reports in total", outage+1, err, f.outageReports.Load())
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestOutage_RareDisconnectsAreNotReported(t *testing.T) {
	for interval, want := range map[time.Duration]int32{15 * time.Second: 1, time.Minute: 0} {
		synctest.Test(t, func(t *testing.T) {
			f := &remoteLeader{handle: breakEvery(interval, 5)}
			client, _ := f.client(t)
			if err := watchToEnd(t, client); err != nil || f.outageReports.Load() != want {
				t.Errorf("a break every %v: got %v and %d reports, want %d", interval, err, f.outageReports.Load(), want)
			}
		})
	}
}

func TestUpload_FailsIfNetworkDropsLargePackets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := (&remoteLeader{handle: hang, dropsLargeWrites: true}).client(t)
		if err := uploadOne(t, client); CodeOf(err) != Unavailable || !strings.Contains(err.Error(), "input to the coordinator at bufconn") {
			t.Errorf("got %v, want an error that names the file and the link", err)
		}
	})
}

func TestUpload_SurvivesTwoDisconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &remoteLeader{handle: breakEvery(time.Hour, 2)}
		client, _ := f.client(t)
		if err := uploadOne(t, client); err != nil {
			t.Error(err)
		}
	})
}

func TestLeaderConn_ClosesReplacedConnectionAfterLastCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &remoteLeader{handle: func(context.Context) error { time.Sleep(time.Minute); return nil }}
		client, _ := f.client(t)
		watch := must.Get(client.jobService.WatchJob(t.Context(), &pb.WatchJobRequest{}))
		if _, err := client.Get(t.Context(), "j"); CodeOf(err) != Unavailable {
			t.Errorf("got %v, want UNAVAILABLE", err)
		}
		var err error
		for err == nil {
			_, err = watch.Recv()
		}
		synctest.Wait()
		if err != io.EOF || len(client.leaderConn.openCallsByConn) != 1 {
			t.Errorf("the stream ended with %v, and %d connections are open", err, len(client.leaderConn.openCallsByConn))
		}
	})
}

// The standby names an address that the client can't reach, so the client must return to those that it was given.
func TestLeaderConn_FindsLeaderBehindBalancerOrNAT(t *testing.T) {
	for _, addresses := range []string{"passthrough:///balancer", "passthrough:///public-a,passthrough:///public-b"} {
		synctest.Test(t, func(t *testing.T) {
			s := &fakeCluster{leader: "b"}
			s.client(t, twoAddresses)
			var dials atomic.Int32
			client := dialThrough(t, addresses, func(ctx context.Context, address string) (net.Conn, error) {
				if address == "balancer" {
					address = []string{"public-b", "public-a"}[dials.Add(1)%2]
				}
				if name, isPublic := strings.CutPrefix(address, "public-"); isPublic {
					return s.listeners[name].DialContext(ctx)
				}
				return nil, errors.New("no route")
			})
			if _, err := client.Submit(t.Context(), &pb.JobSpec{}, "k"); err != nil {
				t.Errorf("%s: %v", addresses, err)
			}
		})
	}
}

func TestLeaderConn_ErrorsNameTheProxy(t *testing.T) {
	for name, value := range map[string]string{"https_proxy": "http://ann:secret@gateway:3128", "no_proxy": "near"} {
		t.Setenv(name, value)
		t.Setenv(strings.ToUpper(name), value)
	}
	for host, want := range map[string]bool{"far:7400": true, "near:7400": false} {
		client := (&fakeCluster{}).client(t, "passthrough:///"+host)
		_, err := client.Get(t.Context(), "j")
		for _, err := range []error{err, watchToEnd(t, client)} {
			if text := err.Error(); strings.Contains(text, "proxy gateway:3128") != want || strings.Contains(text, "secret") {
				t.Errorf("%s: got %v", host, err)
			}
		}
	}
}

const nginxConfig = `daemon off; master_process off; pid pid; events {}
http {
	access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
	client_max_body_size 0;
	server { listen unix:%s/front http2; location / { grpc_pass unix:%[1]s/back; } }
}`

// startNginx starts a proxy from the socket "front" to the socket "back" in a new folder. The context ends if it exits.
func startNginx(t *testing.T) (running context.Context, dir string) {
	longtest.Skip(t)
	if _, err := exec.LookPath("nginx"); err != nil {
		t.Skip("nginx is not installed")
	}
	dir = t.TempDir()
	must.Do(os.WriteFile(dir+"/conf", fmt.Appendf(nil, nginxConfig, dir), 0o600))
	nginx := exec.CommandContext(t.Context(), "nginx", "-p", dir, "-c", "conf", "-e", "stderr")
	nginx.Stderr = t.Output()
	must.Do(nginx.Start())
	running, exited := context.WithCancel(context.Background())
	go func() { nginx.Wait(); exited() }()
	t.Cleanup(func() { <-running.Done() })
	return running, dir
}

func TestWatch_SurvivesRestartBehindNginx(t *testing.T) {
	running, dir := startNginx(t)
	first := (&remoteLeader{handle: hang}).serve(t, must.Get(net.Listen("unix", dir+"/back")))
	restart := func(error) { (&remoteLeader{handle: succeed}).serve(t, must.Get(net.Listen("unix", dir+"/back"))) }
	client := must.Get(Dial("unix://"+dir+"/front", OnWait(restart)))
	defer client.Close()
	must.Get(client.fleetService.DescribeCoordinator(running, &pb.DescribeCoordinatorRequest{}, grpc.WaitForReady(true)))
	for _, err := range client.Watch(running, "j") {
		if err != nil {
			t.Fatal(err)
		}
		first.Stop()
	}
}

func TestResult_ReportsWholeFailure(t *testing.T) {
	f := &remoteLeader{failure: errorWithEveryDetail(strings.Repeat("x", 8_000), 2).Failure}
	client, _ := f.client(t)
	if _, err := client.Result(t.Context(), "j"); CodeOf(err) != Failed || !proto.Equal(AsError(err).Failure, f.failure) {
		t.Errorf("got %.100v, want the job's whole failure", err)
	}
}

func TestResult_ReportsLongFailureBehindNginx(t *testing.T) {
	// These characters differ in how well HTTP/2 compresses them, and in whether gRPC escapes them.
	for _, unit := range []string{"x", "{", "\n"} {
		running, dir := startNginx(t)
		f := &remoteLeader{failure: errorWithEveryDetail(strings.Repeat(unit, 8_000), 2).Failure}
		f.serve(t, must.Get(net.Listen("unix", dir+"/back")))
		ctx, giveUp := context.WithCancel(running)
		client := must.Get(Dial("unix://"+dir+"/front", OnWait(func(error) { giveUp() })))
		defer client.Close()
		must.Get(client.fleetService.DescribeCoordinator(ctx, &pb.DescribeCoordinatorRequest{}, grpc.WaitForReady(true)))
		if _, err := client.Result(ctx, "j"); CodeOf(err) != Failed || !proto.Equal(AsError(err).Failure, f.failure) {
			t.Errorf("%q: got %.100v, want the job's whole failure", unit, err)
		}
	}
}
