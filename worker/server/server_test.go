package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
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

// boss is a fake coordinator that the test controls. It serves sessions, and takes part in gossip.
type boss struct {
	workpb.UnimplementedWorkerServiceServer
	heard  chan *workpb.SessionRequest // the messages from all sessions
	says   chan *workpb.SessionResponse
	refuse error       // the error with which new sessions are refused
	mute   atomic.Bool // if set, the boss doesn't answer heartbeats
	peers  chan string // the addresses that sessions come from

	listener net.Listener
	server   *grpc.Server
	addr     string
	gossip   *gossip.Gossip
	ended    chan error
	end      context.CancelFunc
}

// Session passes messages between a worker and the test.
func (b *boss) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	if b.refuse != nil {
		return b.refuse
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	from, _ := peer.FromContext(ctx)
	b.peers <- from.Addr.String()
	go func() {
		defer cancel()
		for {
			request, err := stream.Recv()
			if err != nil {
				return
			}
			if beat := request.GetHeartbeat(); beat != nil && !b.mute.Load() {
				stream.Send(&workpb.SessionResponse{Heartbeat: beat.GetSequence()})
			}
			select {
			case b.heard <- request:
			case <-ctx.Done():
			}
		}
	}()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case response := <-b.says:
			if err := stream.Send(response); err != nil {
				return err
			}
		}
	}
}

// open starts a fake coordinator. It binds gossip to the address bind, and joins the members at the addresses in
// join.
func open(t *testing.T, bind string, join ...string) *boss {
	t.Helper()
	return openWith(t, bind, join)
}

func openWith(t *testing.T, bind string, join []string, options ...grpc.ServerOption) *boss {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	b := &boss{heard: make(chan *workpb.SessionRequest, 1024), says: make(chan *workpb.SessionResponse), ended: make(chan error, 1), peers: make(chan string, 64), addr: listener.Addr().String()}
	b.listener = listener
	b.server = grpc.NewServer(append(options, grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}))...)
	workpb.RegisterWorkerServiceServer(b.server, b)
	ctx, cancel := context.WithCancel(context.Background())
	b.end = cancel
	b.gossip, err = gossip.Start(ctx, gossip.Config{
		Name: "boss", Incarnation: uint64(time.Now().UnixNano()), Role: gossip.Coordinator, Bind: bind, Join: join,
		Addresses: []string{b.addr}, Profile: "local", Logger: quiet(),
	})
	if err != nil {
		t.Fatal(err)
	}
	go func() { b.ended <- b.gossip.Run(ctx) }()
	go b.server.Serve(listener)
	t.Cleanup(b.crash)
	return b
}

// crash stops the fake coordinator without announcing this through gossip.
func (b *boss) crash() {
	b.end()
	<-b.ended
	b.ended <- nil
	b.server.Stop()
}

func quiet() *slog.Logger {
	if testing.Verbose() {
		return slog.New(slog.NewTextHandler(os.Stderr, nil))
	}
	return slog.New(slog.DiscardHandler)
}

// hand is a running worker.
type hand struct {
	*Server
	cancel context.CancelFunc
	ended  chan error
}

// start runs a worker that joins the gossip member at an address.
func start(t *testing.T, join string, change ...func(*Config)) *hand {
	t.Helper()
	config := Config{
		Name: "w1", Join: []string{join}, Slots: 2, MemoryBytes: 1 << 28, TempDir: t.TempDir(),
		AllowCommands: []string{"cat", "sleep"}, Zone: "here", Version: "v1", Logger: quiet(),
	}
	config.Programs.Sandbox = "auto" // the machine may lack bubblewrap
	for _, c := range change {
		c(&config)
	}
	r, err := Reserve(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(r.Release)
	s, err := New(t.Context(), r.Config)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	h := &hand{Server: s, cancel: cancel, ended: make(chan error, 1)}
	go func() { h.ended <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		<-h.ended
	})
	return h
}

// wait waits for Run to return, and returns its error.
func (h *hand) wait() error {
	err := <-h.ended
	h.ended <- nil
	return err
}

// hear waits for a message from the worker for which the function want returns true.
func hear[T any](t *testing.T, b *boss, want func(*workpb.SessionRequest) (T, bool)) T {
	t.Helper()
	deadline := time.After(time.Minute) // a lost gossip message is repaired within 30 s
	for {
		select {
		case request := <-b.heard:
			if found, ok := want(request); ok {
				return found
			}
		case <-deadline:
			t.Fatal("the worker never said it")
		}
	}
}

func attach(r *workpb.SessionRequest) (*workpb.Attach, bool) {
	return r.GetAttach(), r.GetAttach() != nil
}

func outcome(r *workpb.SessionRequest) (*workpb.Outcome, bool) {
	if len(r.GetOutcomes()) == 0 {
		return nil, false
	}
	return r.GetOutcomes()[0], true
}

func answer() *workpb.SessionResponse {
	return &workpb.SessionResponse{Attached: &workpb.Attached{
		Term: 1, Protocol: protocol.Version, Lease: durationpb.New(20 * time.Second), Heartbeat: durationpb.New(time.Second),
	}}
}

// work returns a grant for a batch that runs a program over inline records.
func work(lease uint64, argv ...string) *workpb.SessionResponse {
	return &workpb.SessionResponse{
		Jobs: []*workpb.JobContext{{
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
			Fence: &workpb.Fence{Log: 1, Term: 1, Lease: lease}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Slots: 1,
			Range:   &pb.Range{Job: 1, Stage: 1, From: int64(2 * lease), To: int64(2*lease + 2)},
			Context: strings.Join(argv, " "),
			Splits:  []*workpb.Split{{To: 2, Source: &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 2, Records: 2}}},
		}},
	}
}

// A worker finds its coordinator by gossip, identifies itself, and runs the programs that it allows.
func TestAWorkerTakesPart(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	h := start(t, b.gossip.Addr(), func(c *Config) { c.DataRoots = []string{t.TempDir()} })
	a := hear(t, b, attach)
	if want := "v1+" + buildid.Own(); a.GetVersion() != want {
		t.Errorf("the worker announces the version %q, want %q", a.GetVersion(), want)
	}
	if a.GetWorker() != "w1" || a.GetProtocol() != protocol.Version || a.GetZone() != "here" || a.GetIncarnation() == 0 ||
		a.GetSession() <= a.GetIncarnation() || len(a.GetDataRoots()) != 1 || !strings.HasPrefix(h.GossipAddr(), "127.0.0.1:") {
		t.Errorf("the attach is %v; gossip %s", a, h.GossipAddr())
	}
	b.says <- answer()
	b.says <- work(1, "cat")
	if done := hear(t, b, outcome); done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		t.Errorf("the outcome is %v", done)
	}
	b.says <- work(2, "rm", "-rf", "/")
	if refused := hear(t, b, outcome); refused.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE || !strings.Contains(refused.GetFailure().GetMessage(), "cat, sleep") {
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
func TestACoordinatorThatMoves(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	h := start(t, b.gossip.Addr())
	first := hear(t, b, attach)
	b.says <- answer()
	b.says <- work(1, "cat")
	hear(t, b, outcome)
	b.crash()
	again := open(t, "127.0.0.1:0", h.GossipAddr())
	a := hear(t, again, attach)
	if a.GetIncarnation() != first.GetIncarnation() || a.GetSession() <= first.GetSession() || len(a.GetLeases()) != 1 || len(a.GetJobs()) != 1 {
		t.Errorf("the attach is %v", a)
	}
}

// With several coordinators, the worker tries the latest leader first, and dead coordinators last.
func TestTheLeaderIsAskedFirst(t *testing.T) {
	c := newCoordinators(insecure.NewCredentials(), new(Server).tokenServers, quiet())
	if _, err := c.dial(""); api.CodeOf(err) != api.Unavailable {
		t.Errorf("nobody is known: %v", err)
	}
	saw := func(name string, term uint64, state gossip.State, leads bool, want ...string) {
		t.Helper()
		m := gossip.Member{Name: name, Role: gossip.Coordinator, Term: term, Addresses: []string{name + ":1"}, State: state}
		if got := c.observe(m); got != leads {
			t.Errorf("%s is a new leader: %t", name, got)
		}
		if got := c.known(); !slices.Equal(got, want) {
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
func TestAStillLeaderIsLeft(t *testing.T) {
	old := open(t, "127.0.0.1:0")
	old.gossip.Lead(1, gossip.LogName{})
	start(t, old.gossip.Addr())
	first := hear(t, old, attach)
	old.says <- answer()
	// Wait until the worker has read the answer, because it ignores elections while it attaches.
	hear(t, old, func(r *workpb.SessionRequest) (any, bool) {
		return nil, r.GetHeartbeat() != nil && r.GetAttach() == nil
	})
	// A frozen leader completes no new connection. The worker would try it if the next leader is slow to answer.
	old.listener.Close()
	next := open(t, "127.0.0.1:0", old.gossip.Addr())
	next.gossip.Lead(2, gossip.LogName{})
	if second := hear(t, next, attach); second.GetSession() <= first.GetSession() {
		t.Errorf("session %d follows %d", second.GetSession(), first.GetSession())
	}
}

// If a coordinator receives messages but doesn't answer, the worker drops the connection and opens a new one.
func TestASilentCoordinatorIsLeft(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	start(t, b.gossip.Addr())
	first := hear(t, b, attach)
	b.says <- answer()
	b.mute.Store(true)
	second := hear(t, b, attach)
	if from, again := <-b.peers, <-b.peers; from == again || second.GetSession() <= first.GetSession() {
		t.Errorf("session %d from %s, then %d from %s", first.GetSession(), from, second.GetSession(), again)
	}
}

func TestADrainedWorkerLeaves(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	left := make(chan gossip.State, 64)
	b.gossip.Watch(func(m gossip.Member) { left <- m.State })
	h := start(t, b.gossip.Addr())
	hear(t, b, attach)
	b.says <- answer()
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

func TestARefusedWorkerEnds(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	b.refuse = rpc.Errorf(api.Invalid, "worker w1 speaks protocol 1: upgrade it")
	log := newWatched("level=WARN", "refuses the worker", "upgrade it")
	h := start(t, b.gossip.Addr(), func(c *Config) { c.Logger = log.logger() })
	<-log.seen
	if err := h.wait(); api.CodeOf(err) != api.Invalid || err.Error() != "worker w1 speaks protocol 1: upgrade it" {
		t.Errorf("Run = %v", err)
	}
}

func TestAStoppedWorkerEndsAtOnce(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	h := start(t, b.gossip.Addr())
	hear(t, b, attach)
	b.says <- answer()
	b.says <- work(1, "sleep", "600")
	running := func(r *workpb.SessionRequest) (bool, bool) { return true, len(r.GetHeartbeat().GetProgress()) > 0 }
	hear(t, b, running)
	h.cancel()
	if err := h.wait(); !errors.Is(err, context.Canceled) {
		t.Errorf("Run = %v", err)
	}
}

func TestAWrongConfigurationSaysAll(t *testing.T) {
	_, err := Reserve(t.Context(), Config{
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
func TestWhereAWorkerIs(t *testing.T) {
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
		"a name unknown":      {Config{Join: []string{"foo.invalid:7401"}, Resolve: unknown}, "foo.invalid:7401", "submit"},
		"unknown, but gossip": {Config{Join: []string{"foo.invalid:7401"}, Resolve: unknown, Gossip: "0.0.0.0:0"}, "a worker on 0.0.0.0", "foo.invalid"},
	} {
		t.Run(name, func(t *testing.T) {
			test.config.Name, test.config.MemoryBytes, test.config.TempDir = "w", 1<<28, t.TempDir()
			_, err := Reserve(t.Context(), test.config)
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
func TestAdvertiseAlone(t *testing.T) {
	c, err := Config{Join: []string{"127.0.0.1:1"}, Advertise: "127.0.0.1:9"}.place(t.Context())
	if err != nil || c.Gossip != "127.0.0.1:9" {
		t.Errorf("it gossips on %q, %v", c.Gossip, err)
	}
}

// A worker that is deliberately left unprotected logs a warning.
func TestAnOpenWorkerSaysSo(t *testing.T) {
	b := open(t, "127.0.0.1:0")
	log := newWatched("level=WARN", "anyone", "as --insecure says")
	start(t, b.gossip.Addr(), func(c *Config) { c.Logger, c.Gossip, c.Insecure = log.logger(), "0.0.0.0:0", true })
	<-log.seen
}

func TestNamesAreInvented(t *testing.T) {
	a, b := randomName(), randomName()
	if a == b || len(a) > maxZone || strings.ContainsFunc(a, forbiddenInName) {
		t.Errorf("names are %q and %q", a, b)
	}
}
