package coordinator

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// Addresses of coordinators in the in-memory network.
const firstAddress, secondAddress = "10.0.0.1:7400", "10.0.0.2:7400"

// fakeNetwork maps each coordinator's address to its *bufconn.Listener. It is safe for concurrent use.
type fakeNetwork struct{ listeners sync.Map }

func (n *fakeNetwork) dial(ctx context.Context, address string) (net.Conn, error) {
	listener, ok := n.listeners.Load(address)
	if !ok {
		return nil, fmt.Errorf("no listener at %s", address)
	}
	return listener.(*bufconn.Listener).DialContext(ctx)
}

func (n *fakeNetwork) options() []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(n.dial),
		grpc.WithResolvers(noDNS{resolver.Get("passthrough")}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20), grpc.MaxCallSendMsgSize(64<<20)),
	}
}

// noDNS passes host names to the dialer unresolved, because a real lookup cannot run in a synctest bubble.
type noDNS struct{ resolver.Builder }

func (noDNS) Scheme() string { return "dns" }

// testCoordinator is a coordinator that serves over an in-memory connection. In a synctest bubble, its time is
// fake, and a leaked goroutine fails the test.
type testCoordinator struct {
	testing.TB
	ctx    context.Context
	c      *Coordinator
	store  store.Store
	conn   *grpc.ClientConn
	client *api.Client
	stop   func() // ends Run, and waits for it
	kill   func() // breaks all connections, and then stops the coordinator
	close  func()
}

// testCoordinatorTimeout limits how long a testCoordinator may exist.
const testCoordinatorTimeout = 100 * time.Minute

func withCoordinator(t *testing.T, config Config, test func(w *testCoordinator)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := newTestCoordinator(t, &fakeNetwork{}, config)
		defer w.close()
		test(w)
	})
}

func newTestCoordinator(t testing.TB, net *fakeNetwork, config Config) *testCoordinator {
	t.Helper()
	if config.Store == nil {
		config.Store = store.NewMemory()
	}
	if config.Address == "" {
		config.Address = firstAddress
	}
	config.PeerDialOptions = append(net.options(), config.PeerDialOptions...)
	c, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	w := &testCoordinator{c: c, store: config.Store}
	w.TB = t
	ctx, cancel := context.WithTimeout(context.Background(), testCoordinatorTimeout)
	w.ctx = ctx
	running, ended := make(chan error, 1), false
	runCtx, stop := context.WithCancel(ctx)
	go func() { running <- c.Run(runCtx) }()
	w.stop = func() {
		stop()
		if !ended {
			ended = true
			if err := <-running; err != nil {
				t.Errorf("Run: %v", err)
			}
		}
	}
	server := grpc.NewServer(append(c.ServerOptions(), c.CredentialsOption(nil))...)
	c.Register(server)
	listener := bufconn.Listen(1 << 20)
	net.listeners.Store(config.Address, listener)
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	w.conn, err = grpc.NewClient("passthrough:///"+config.Address, net.options()...)
	if err != nil {
		t.Fatal(err)
	}
	w.client = api.NewClient(w.conn)
	w.kill = func() {
		net.listeners.CompareAndDelete(config.Address, listener)
		server.Stop()
		w.stop()
	}
	w.close = func() {
		w.stop()
		w.conn.Close()
		server.Stop()
		<-served
		cancel()
	}
	return w
}

// submitReadOnce submits the default spec, after applying the given changes to it. The job's result can be read only
// once.
func (w *testCoordinator) submitReadOnce(key string, change ...func(*pb.JobSpec)) *pb.Job {
	w.Helper()
	job, err := w.client.Submit(w.ctx, newSpec(change...), key, api.ReadOnce())
	must.OK(w, err)
	return job
}

func newSpec(change ...func(*pb.JobSpec)) *pb.JobSpec {
	s := &pb.JobSpec{
		Name:   "test",
		Source: &pb.Source{Range: &pb.IntegerRange{From: 0, To: 100}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	for _, c := range change {
		c(s)
	}
	return s
}

// newPlan returns a one-stage plan with one position in each batch.
func newPlan(batches int64) *workpb.Plan {
	return &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: batches, Records: batches}},
		Stages: []*workpb.StagePlan{{
			Name:   "cat",
			Input:  workpb.StageInput_STAGE_INPUT_SOURCE,
			Cut:    &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: batches},
			Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		}},
		ResultFormat:  pb.Format_FORMAT_LINES,
		ResultColumns: []*workpb.Column{{Name: "line", Type: "VARCHAR"}},
		Notes:         []*pb.Note{{Text: "planned by a test"}},
	}
}

// wantError fails the test unless err has the code.
func (w *testCoordinator) wantError(what string, err error, code api.Code) *api.Error {
	w.Helper()
	if err == nil {
		w.Fatalf("%s: got no error, want %s", what, code)
	}
	if got := api.CodeOf(err); got != code {
		w.Fatalf("%s: got %s (%v), want %s", what, got, err, code)
	}
	return api.AsError(err)
}

// waitForState watches a job until it has a state.
func (w *testCoordinator) waitForState(id string, state pb.JobState) *pb.Job {
	w.Helper()
	for job, err := range w.client.Watch(w.ctx, id) {
		must.OK(w, err)
		if job.GetState() == state {
			return proto.CloneOf(job)
		}
		if api.Ended(job.GetState()) {
			w.Fatalf("the job ended as %s: %v", job.GetState(), job.GetFailure())
		}
	}
	w.Fatalf("the job never reached %s", state)
	return nil
}

// listJobObjects returns the names of all jobs' objects in the store.
func (w *testCoordinator) listJobObjects() (names []string) {
	w.Helper()
	for o, err := range w.store.List(w.ctx, "jobs/", "") {
		must.OK(w, err)
		names = append(names, o.Name)
	}
	return names
}
