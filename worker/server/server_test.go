package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fakeCoordinator is a fake coordinator that the test controls. It serves sessions, and takes part in gossip.
type fakeCoordinator struct {
	workpb.UnimplementedWorkerServiceServer
	requests          chan *workpb.SessionRequest // the messages from all sessions
	responses         chan *workpb.SessionResponse
	refusalErr        error       // the error with which new sessions are refused
	ignoresHeartbeats atomic.Bool // if set, the coordinator doesn't answer heartbeats
	peerAddresses     chan string // the addresses that sessions come from

	listener   net.Listener
	server     *grpc.Server
	addr       string
	gossip     *gossip.Gossip
	gossipDone chan error
	stopGossip context.CancelFunc
}

// Session passes messages between a worker and the test.
func (b *fakeCoordinator) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	if b.refusalErr != nil {
		return b.refusalErr
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	from, _ := peer.FromContext(ctx)
	b.peerAddresses <- from.Addr.String()
	go func() {
		defer cancel()
		for {
			request, err := stream.Recv()
			if err != nil {
				return
			}
			if beat := request.GetHeartbeat(); beat != nil && !b.ignoresHeartbeats.Load() {
				stream.Send(&workpb.SessionResponse{AckedHeartbeat: beat.GetSequence()})
			}
			select {
			case b.requests <- request:
			case <-ctx.Done():
			}
		}
	}()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case response := <-b.responses:
			if err := stream.Send(response); err != nil {
				return err
			}
		}
	}
}

// startFakeCoordinator starts a fake coordinator. It binds gossip to the address bind, and joins the members at the
// addresses in join.
func startFakeCoordinator(t *testing.T, bind string, join ...string) *fakeCoordinator {
	t.Helper()
	return startFakeCoordinatorWith(t, bind, join)
}

func startFakeCoordinatorWith(t *testing.T, bind string, join []string, options ...grpc.ServerOption) *fakeCoordinator {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	b := &fakeCoordinator{requests: make(chan *workpb.SessionRequest, 1024), responses: make(chan *workpb.SessionResponse), gossipDone: make(chan error, 1), peerAddresses: make(chan string, 64), addr: listener.Addr().String()}
	b.listener = listener
	b.server = grpc.NewServer(append(options, grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}))...)
	workpb.RegisterWorkerServiceServer(b.server, b)
	ctx, cancel := context.WithCancel(context.Background())
	b.stopGossip = cancel
	b.gossip, err = gossip.Start(ctx, gossip.Config{
		Name: "boss", Incarnation: uint64(time.Now().UnixNano()), Role: gossip.Coordinator, BindAddress: bind, SeedAddresses: join,
		GRPCAddresses: []string{b.addr}, TimingProfile: "local", Logger: testLogger(),
	})
	if err != nil {
		t.Fatal(err)
	}
	go func() { b.gossipDone <- b.gossip.Run(ctx) }()
	go b.server.Serve(listener)
	t.Cleanup(b.crash)
	return b
}

// crash stops the fake coordinator without announcing this through gossip.
func (b *fakeCoordinator) crash() {
	b.stopGossip()
	<-b.gossipDone
	b.gossipDone <- nil
	b.server.Stop()
}

func testLogger() *slog.Logger {
	if testing.Verbose() {
		return slog.New(slog.NewTextHandler(os.Stderr, nil))
	}
	return slog.New(slog.DiscardHandler)
}

// testWorker is a running worker.
type testWorker struct {
	*Server
	cancel    context.CancelFunc
	runResult chan error
}

// startWorker runs a worker that joins the gossip member at an address.
func startWorker(t *testing.T, join string, change ...func(*Config)) *testWorker {
	t.Helper()
	config := Config{
		Name: "w1", Join: []string{join}, Slots: 2, MemoryBytes: 1 << 28, TempDir: t.TempDir(),
		AllowCommands: []string{"cat", "sleep"}, Zone: "here", Version: "v1", Logger: testLogger(),
	}
	config.Programs.Sandbox = "auto" // the machine may lack bubblewrap
	for _, c := range change {
		c(&config)
	}
	r, err := ReserveResources(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(r.Release)
	s, err := New(t.Context(), r.Config)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	h := &testWorker{Server: s, cancel: cancel, runResult: make(chan error, 1)}
	go func() { h.runResult <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		<-h.runResult
	})
	return h
}

// wait waits for Run to return, and returns its error.
func (h *testWorker) wait() error {
	err := <-h.runResult
	h.runResult <- nil
	return err
}

// awaitRequest waits for a message from the worker for which the function want returns true.
func awaitRequest[T any](t *testing.T, b *fakeCoordinator, want func(*workpb.SessionRequest) (T, bool)) T {
	t.Helper()
	deadline := time.After(time.Minute) // a lost gossip message is repaired within 30 s
	for {
		select {
		case request := <-b.requests:
			if found, ok := want(request); ok {
				return found
			}
		case <-deadline:
			t.Fatal("the worker never said it")
		}
	}
}

func matchAttach(r *workpb.SessionRequest) (*workpb.Attach, bool) {
	return r.GetAttach(), r.GetAttach() != nil
}

func matchOutcome(r *workpb.SessionRequest) (*workpb.Outcome, bool) {
	if len(r.GetOutcomes()) == 0 {
		return nil, false
	}
	return r.GetOutcomes()[0], true
}

func attachedResponse() *workpb.SessionResponse {
	return &workpb.SessionResponse{Attached: &workpb.Attached{
		Term: 1, ProtocolVersion: protocol.Version, LeaseDuration: durationpb.New(20 * time.Second), HeartbeatInterval: durationpb.New(time.Second),
	}}
}

// commandGrant returns a grant for a batch that runs a program over inline records.
func commandGrant(lease uint64, argv ...string) *workpb.SessionResponse {
	return &workpb.SessionResponse{
		JobContexts: []*workpb.JobContext{{
			Digest: strings.Join(argv, " "), Job: 1, JobId: "job",
			Spec: &pb.JobSpec{
				Source: &pb.Source{Records: []string{"a", "b"}},
				Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "'" + strings.Join(argv, "' '") + "'"}}},
			},
			Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES},
			Stage: &workpb.StagePlan{
				Name: "stage", Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
				Steps: []*workpb.Step{{JobStage: 1, Processor: &workpb.Step_Command{Command: &workpb.CommandStep{
					Argv: argv, Options: &pb.CommandOptions{InputFormat: pb.Format_FORMAT_LINES, OutputFormat: pb.Format_FORMAT_LINES},
				}}}},
			},
		}},
		Grants: []*workpb.Lease{{
			Fence: &workpb.Fence{LogId: 1, Term: 1, LeaseNumber: lease}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Slots: 1,
			Range:         &pb.Range{Job: 1, Stage: 1, From: int64(2 * lease), To: int64(2*lease + 2)},
			ContextDigest: strings.Join(argv, " "),
			Splits:        []*workpb.Split{{To: 2, Source: &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 2, Records: 2}}},
		}},
	}
}

// A worker finds its coordinator by gossip, identifies itself, and runs the programs that it allows.
func TestServer_AttachesAndRunsAllowedPrograms(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	h := startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.DataRoots = []string{t.TempDir()} })
	a := awaitRequest(t, b, matchAttach)
	if want := "v1+" + buildid.Current(); a.GetVersion() != want {
		t.Errorf("the worker announces the version %q, want %q", a.GetVersion(), want)
	}
	if a.GetWorker() != "w1" || a.GetProtocolVersion() != protocol.Version || a.GetZone() != "here" || a.GetIncarnation() == 0 ||
		a.GetSession() <= a.GetIncarnation() || len(a.GetDataRoots()) != 1 || !strings.HasPrefix(h.GossipAddr(), "127.0.0.1:") {
		t.Errorf("the attach is %v; gossip %s", a, h.GossipAddr())
	}
	b.responses <- attachedResponse()
	b.responses <- commandGrant(1, "cat")
	if done := awaitRequest(t, b, matchOutcome); done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		t.Errorf("the outcome is %v", done)
	}
	b.responses <- commandGrant(2, "rm", "-rf", "/")
	if refused := awaitRequest(t, b, matchOutcome); refused.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE || !strings.Contains(refused.GetFailure().GetMessage(), "cat, sleep") {
		t.Errorf("a program that is not allowed: %v", refused)
	}
	// Probe the worker's gossip port, as a coordinator does after it loses the session.
	probe, err := net.Dial("tcp", h.GossipAddr())
	if err != nil {
		t.Fatal(err)
	}
	probe.Close()
	h.cancel()
	h.wait()
	if _, err := net.Dial("tcp", h.GossipAddr()); err == nil {
		t.Error("a worker that has ended is still there")
	}
}

// If a coordinator crashes and restarts at another address, the worker finds it again, and reports all its leases
// and outcomes.
func TestFailover_FindsCoordinatorAtNewAddress(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	h := startWorker(t, b.gossip.AdvertisedAddress())
	first := awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- commandGrant(1, "cat")
	awaitRequest(t, b, matchOutcome)
	b.crash()
	again := startFakeCoordinator(t, "127.0.0.1:0", h.GossipAddr())
	a := awaitRequest(t, again, matchAttach)
	if a.GetIncarnation() != first.GetIncarnation() || a.GetSession() <= first.GetSession() || len(a.GetLeases()) != 1 || len(a.GetJobs()) != 1 {
		t.Errorf("the attach is %v", a)
	}
}

// With several coordinators, the worker tries the latest leader first, and dead coordinators last.
func TestFailover_DialsLatestLeaderFirst(t *testing.T) {
	c := newCoordinatorFinder(insecure.NewCredentials(), new(Server).tokenCoordinatorAddresses, testLogger())
	if _, err := c.dialAnyCoordinator(""); api.CodeOf(err) != api.Unavailable {
		t.Errorf("nobody is known: %v", err)
	}
	saw := func(name string, term uint64, state gossip.State, leads bool, want ...string) {
		t.Helper()
		m := gossip.Member{Name: name, Role: gossip.Coordinator, LeaderTerm: term, GRPCAddresses: []string{name + ":1"}, State: state}
		if got := c.recordGossipMember(m); got != leads {
			t.Errorf("%s is a new leader: %t", name, got)
		}
		if got := c.candidateAddresses(); !slices.Equal(got, want) {
			t.Errorf("they are asked in the order %q, want %q", got, want)
		}
	}
	saw("a", 0, gossip.Alive, false, "a:1")
	saw("b", 1, gossip.Alive, true, "b:1", "a:1")
	saw("c", 0, gossip.Alive, false, "b:1", "a:1", "c:1")
	saw("c", 2, gossip.Alive, true, "c:1", "b:1", "a:1")
	saw("b", 1, gossip.Suspect, false, "c:1", "b:1", "a:1")
	saw("c", 2, gossip.Dead, false, "b:1", "a:1", "c:1")
	saw("b", 0, gossip.Left, false, "a:1", "c:1")
}

// The worker leaves a frozen leader as soon as gossip reports the next leader.
func TestFailover_LeavesFrozenLeader(t *testing.T) {
	old := startFakeCoordinator(t, "127.0.0.1:0")
	old.gossip.AnnounceLeadership(1, gossip.LogName{})
	startWorker(t, old.gossip.AdvertisedAddress())
	first := awaitRequest(t, old, matchAttach)
	old.responses <- attachedResponse()
	// Wait until the worker has read the answer, because it ignores elections while it attaches.
	awaitRequest(t, old, func(r *workpb.SessionRequest) (any, bool) {
		return nil, r.GetHeartbeat() != nil && r.GetAttach() == nil
	})
	// A frozen leader completes no new connection. The worker would try it if the next leader is slow to answer.
	old.listener.Close()
	next := startFakeCoordinator(t, "127.0.0.1:0", old.gossip.AdvertisedAddress())
	next.gossip.AnnounceLeadership(2, gossip.LogName{})
	if second := awaitRequest(t, next, matchAttach); second.GetSession() <= first.GetSession() {
		t.Errorf("session %d follows %d", second.GetSession(), first.GetSession())
	}
}

// If a coordinator receives messages but doesn't answer, the worker drops the connection and opens a new one.
func TestFailover_ReconnectsIfCoordinatorIsSilent(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	startWorker(t, b.gossip.AdvertisedAddress())
	first := awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.ignoresHeartbeats.Store(true)
	second := awaitRequest(t, b, matchAttach)
	if from, again := <-b.peerAddresses, <-b.peerAddresses; from == again || second.GetSession() <= first.GetSession() {
		t.Errorf("session %d from %s, then %d from %s", first.GetSession(), from, second.GetSession(), again)
	}
}

func TestServer_LeavesGossipAfterDrain(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	left := make(chan gossip.State, 64)
	b.gossip.Watch(func(m gossip.Member) { left <- m.State })
	h := startWorker(t, b.gossip.AdvertisedAddress())
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	h.Drain(time.Minute)
	if err := h.wait(); err != nil {
		t.Errorf("Run = %v", err)
	}
	for state := range left {
		if state == gossip.Left {
			break
		}
	}
	if files, _ := os.ReadDir(h.config.TempDir); len(files) > 0 {
		t.Errorf("it leaves %v", files)
	}
}

func TestServer_ExitsOnPermanentRefusal(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	b.refusalErr = rpc.Errorf(api.Invalid, "worker w1 speaks protocol 1: upgrade it")
	log := newLogWatcher("level=WARN", "refuses the worker", "upgrade it")
	h := startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.Logger = log.logger() })
	<-log.seen
	if err := h.wait(); api.CodeOf(err) != api.Invalid || err.Error() != "worker w1 speaks protocol 1: upgrade it" {
		t.Errorf("Run = %v", err)
	}
}

func TestServer_StopsImmediatelyOnCancel(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	h := startWorker(t, b.gossip.AdvertisedAddress())
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	b.responses <- commandGrant(1, "sleep", "600")
	running := func(r *workpb.SessionRequest) (bool, bool) { return true, len(r.GetHeartbeat().GetProgress()) > 0 }
	awaitRequest(t, b, running)
	h.cancel()
	if err := h.wait(); !errors.Is(err, context.Canceled) {
		t.Errorf("Run = %v", err)
	}
}

func TestConfig_ReportsAllErrors(t *testing.T) {
	_, err := ReserveResources(t.Context(), Config{
		Name: "a b", Gossip: "nowhere", DataRoots: []string{"/no/such/folder"}, MemoryBytes: 1, TempBytes: 1,
		Slots: 1 << 20, Labels: map[string]string{strings.Repeat("x", 100): ""}, Zone: strings.Repeat("z", 64),
	})
	for _, want := range []string{`"a b"`, "--join", `"nowhere"`, "/no/such/folder", "--max-memory", "--temp-bytes", "slots", "xxx", "zzz"} {
		if err == nil || strings.Count(err.Error(), want) == 0 {
			t.Errorf("%s is missing in: %v", want, err)
		}
	}
	if api.CodeOf(err) != api.Invalid {
		t.Errorf("the code is %v", api.CodeOf(err))
	}
}

// A worker that can't start reports each problem once. If --join is wrong, the worker reports only that error, and
// not the further errors that it causes.
func TestConfig_ReportsEachAddressErrorOnce(t *testing.T) {
	unknown := func(context.Context, string) ([]netip.Addr, error) { return nil, errors.New("no such host") }
	for name, test := range map[string]struct {
		config    Config
		has, lack string
	}{
		"no host":             {Config{Join: []string{"foo"}}, `"foo"`, "--insecure"},
		"no port":             {Config{Join: []string{"foo:"}}, `"foo:"`, "--insecure"},
		"port 0":              {Config{Join: []string{"foo:0"}}, `"foo:0"`, "--insecure"},
		"one of two":          {Config{Join: []string{"127.0.0.1:1", ":7"}}, `":7"`, "127.0.0.1:1"},
		"a large port":        {Config{Join: []string{"127.0.0.1:1"}, Gossip: "127.0.0.1:65536"}, "--gossip", "--insecure"},
		"exposed":             {Config{Join: []string{"127.0.0.1:1"}, Gossip: ":0"}, "a worker on all addresses lets anyone who can reach it impersonate a coordinator", "submit"},
		"behind another":      {Config{Join: []string{"127.0.0.1:1"}, Advertise: "192.0.2.77:9"}, "all addresses", "submit"},
		"a name unknown":      {Config{Join: []string{"foo.invalid:7401"}, Resolver: unknown}, "foo.invalid:7401", "submit"},
		"unknown, but gossip": {Config{Join: []string{"foo.invalid:7401"}, Resolver: unknown, Gossip: "0.0.0.0:0"}, "a worker on 0.0.0.0", "foo.invalid"},
	} {
		t.Run(name, func(t *testing.T) {
			test.config.Name, test.config.MemoryBytes, test.config.TempDir = "w", 1<<28, t.TempDir()
			_, err := ReserveResources(t.Context(), test.config)
			if err == nil || !strings.Contains(err.Error(), test.has) || strings.Contains(err.Error(), test.lack) || strings.Count(err.Error(), "--insecure") > 1 {
				t.Errorf("want %q, and no %q, in: %v", test.has, test.lack, err)
			}
			if api.CodeOf(err) != api.Invalid {
				t.Errorf("the code is %v", api.CodeOf(err))
			}
		})
	}
}

// If a worker's advertised address belongs to its own machine, the worker binds gossip to that address.
func TestConfig_BindsGossipToLocalAdvertisedAddress(t *testing.T) {
	c, err := Config{Join: []string{"127.0.0.1:1"}, Advertise: "127.0.0.1:9"}.withGossipAddress(t.Context())
	if err != nil || c.Gossip != "127.0.0.1:9" {
		t.Errorf("it gossips on %q, %v", c.Gossip, err)
	}
}

// A worker that is deliberately left unprotected logs a warning.
func TestServer_WarnsIfInsecure(t *testing.T) {
	b := startFakeCoordinator(t, "127.0.0.1:0")
	log := newLogWatcher("level=WARN", "anyone", "as --insecure says")
	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.Logger, c.Gossip, c.Insecure = log.logger(), "0.0.0.0:0", true })
	<-log.seen
}

func TestConfig_RandomNamesAreValidAndDistinct(t *testing.T) {
	a, b := randomWorkerName(), randomWorkerName()
	if a == b || len(a) > maxZoneBytes || strings.ContainsFunc(a, isForbiddenInName) {
		t.Errorf("names are %q and %q", a, b)
	}
}

// A standby takes over from a cut-off leader only if workers keep calling it. A silent leader must therefore not use up
// an attempt: the same dial goes on to the standby, although the leader's address comes first.
func TestFailover_DialReachesStandbyWhileLeaderIsSilent(t *testing.T) {
	leader, err := net.Listen("tcp", "127.0.0.1:0") // never accepts
	if err != nil {
		t.Fatal(err)
	}
	defer leader.Close()
	standby := startFakeCoordinator(t, "127.0.0.1:0")

	finder := newCoordinatorFinder(insecure.NewCredentials(), func() []string { return []string{standby.addr} }, testLogger())
	// With this timeout, the dial can't reach the standby merely by giving up on the leader.
	finder.dialOptions = append(finder.dialOptions, grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: time.Hour}))
	conn, err := finder.dialAnyCoordinator(leader.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := workpb.NewWorkerServiceClient(conn).Session(ctx); err != nil {
		t.Fatalf("the dial didn't reach the standby: %v", err)
	}
}

// The garbage collector lets garbage grow in proportion to the live heap, so whatever an idle worker holds costs it
// several times as much memory, even if it never touches those bytes.
func TestServer_KeepsLittleLiveHeapWhenIdle(t *testing.T) {
	const maxGrowthBytes = 16 << 20
	liveHeapBytes := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	b := startFakeCoordinator(t, "127.0.0.1:0")
	before := liveHeapBytes()

	startWorker(t, b.gossip.AdvertisedAddress(), func(c *Config) { c.MemoryBytes = 1 << 30 })
	awaitRequest(t, b, matchAttach)
	if growth := liveHeapBytes() - before; growth > maxGrowthBytes {
		t.Errorf("an idle worker holds %d bytes, want at most %d", growth, maxGrowthBytes)
	}
}
