package server

import (
	"context"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/identity"
	"github.com/millrace/millrace/store"
)

// patience is how long anything may take that must happen at all.
const patience = 30 * time.Second

// loopback is a config of a coordinator of this machine alone. The gossip profile for loopback
// would call members dead on a busy machine.
func loopback() Config {
	return Config{Listen: "127.0.0.1:0", Version: "4.5.6", GossipProfile: "lan", Logger: slog.New(slog.DiscardHandler)}
}

// start runs a server until the test ends; stop ends it before.
func start(t *testing.T, c Config) (s *Server, stop func()) {
	t.Helper()
	if c.TLS.Set() && c.LeaseKeyFile == "" {
		c.LeaseKeyFile = keyFile(t, gossip.NewKey())
	}
	s, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		select {
		case err := <-ended:
			if err != nil {
				t.Errorf("Run: %v", err)
			}
		case <-time.After(patience):
			t.Error("Run does not end")
		}
	}
	t.Cleanup(stop)
	return s, stop
}

// dial connects to a server.
func dial(t *testing.T, address string, creds credentials.TransportCredentials) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(creds))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func within(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}

// attach opens a session, and says how that went.
func attach(ctx context.Context, conn *grpc.ClientConn, name string) (grpc.BidiStreamingClient[pb.SessionRequest, pb.SessionResponse], *pb.Attached, error) {
	stream, err := pb.NewWorkerServiceClient(conn).Session(ctx)
	if err != nil {
		return nil, nil, err
	}
	_ = stream.Send(&pb.SessionRequest{Attach: &pb.Attach{ // the answer says what was wrong
		Worker: name, Session: 1, Slots: 1, Protocol: api.Protocol, ProvesLeases: true,
	}})
	answer, err := stream.Recv()
	return stream, answer.GetAttached(), err
}

func TestWhatIsServedOnLoopback(t *testing.T) {
	s, stop := start(t, loopback())
	ctx := within(t)
	conn := dial(t, s.Addr(), insecure.NewCredentials())
	health, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true))
	if err != nil || health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health is %v, %v", health, err)
	}
	session, attached, err := attach(ctx, conn, "w")
	if err != nil {
		t.Fatal(err)
	}
	seen, err := store.OpenFolder(attached.GetStore())
	if err != nil {
		t.Fatal(err)
	}
	probe, err := seen.Read(ctx, attached.GetStoreProbe(), 0, -1)
	if err != nil {
		t.Errorf("a worker does not find the store at %s: %v", attached.GetStore(), err)
	} else if content, err := io.ReadAll(probe); err != nil || string(content) != attached.GetStoreProbe() {
		t.Errorf("the probe holds %q, %v", content, err)
	}
	workers, err := api.NewClient(conn).Workers(ctx)
	if err != nil || len(workers) != 1 {
		t.Errorf("the workers are %v, %v", workers, err)
	}
	stop()
	for err == nil {
		_, err = session.Recv()
	}
	if api.CodeOf(err) != api.Unavailable {
		t.Errorf("the session ended with %v", err)
	}
}

// A worker finds its coordinator by gossip, and is seen before it attaches.
func TestGossipTellsOfBoth(t *testing.T) {
	s, stop := start(t, loopback())
	ctx := within(t)
	member, err := gossip.Start(ctx, gossip.Config{
		Name: "w1", Incarnation: 7, Role: gossip.Worker, Bind: "127.0.0.1:0", Join: []string{s.GossipAddr()},
		Slots: 3, Version: "1.2.3", Profile: "lan", Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	found := make(chan gossip.Member, 100)
	member.Watch(func(m gossip.Member) { found <- m })
	running := make(chan error, 1)
	gossipCtx, leave := context.WithCancel(ctx)
	go func() { running <- member.Run(gossipCtx) }()
	defer func() { leave(); <-running }()
	until(t, found, func(m gossip.Member) bool {
		return m.Role == gossip.Coordinator && m.Opinion == gossip.Alive && m.Addresses[0] == s.Addr() && m.Version == "4.5.6"
	})
	client := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials()))
	for {
		workers, err := client.Workers(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if len(workers) == 0 {
			continue // each question is a round trip; it will be told soon
		}
		w := workers[0]
		if w.GetName() != "w1" || w.GetState() != pb.WorkerState_WORKER_STATE_UNATTACHED || w.GetIncarnation() != 7 || w.GetSlots() != 3 ||
			w.GetVersion() != "1.2.3" || w.GetGossipOpinion() != pb.GossipOpinion_GOSSIP_OPINION_ALIVE {
			t.Errorf("the worker is %v", w)
		}
		break
	}
	stop()
	until(t, found, func(m gossip.Member) bool { return m.Role == gossip.Coordinator && m.Opinion == gossip.Left })
}

// logged are the lines of a log that have a word.
type logged struct {
	word  string
	lines chan string
}

func (l logged) Write(line []byte) (int, error) {
	if strings.Contains(string(line), l.word) {
		l.lines <- string(line)
	}
	return len(line), nil
}

// Two coordinators with one store: one leads, and the other one names it, and takes
// over when it stops.
func TestTwoCoordinatorsWithOneStore(t *testing.T) {
	ctx, folder := within(t), t.TempDir()
	c := loopback()
	c.Store = folder
	first, stop := start(t, c)
	client := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials()))
	job, err := client.Submit(ctx, &pb.JobSpec{
		Source: &pb.Source{Range: &pb.IntegerRange{To: 1}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}, "key")
	if err != nil {
		t.Fatal(err)
	}
	c.Join = []string{first.GossipAddr()}
	second, _ := start(t, c)
	stands := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	if _, err := stands.Get(ctx, job.GetId()); api.CodeOf(err) != api.NotLeader || api.AsError(err).Leader != first.Addr() {
		t.Errorf("the stand-by says %v", err)
	}
	both, err := api.Dial(second.Addr() + "," + first.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer both.Close()
	if _, err := both.Get(ctx, job.GetId()); err != nil {
		t.Errorf("a client that knows both: %v", err)
	}
	stop()
	if again, err := both.Get(ctx, job.GetId()); err != nil || again.GetId() != job.GetId() {
		t.Errorf("after the first has stopped: %v, %v", again, err)
	}
}

// hesitant is a store that tells who writes an entry of the log, and writes it a moment later.
type hesitant struct {
	store.Store
	entries chan string
}

func (h hesitant) Create(ctx context.Context, name string, content io.Reader) error {
	if strings.HasPrefix(name, "log/") {
		select {
		case h.entries <- name:
			<-time.After(400 * time.Millisecond)
		default:
		}
	}
	return h.Store.Create(ctx, name, content)
}

// A leader that stops writes down what it knows before another one takes over.
func TestALeaderLeavesNothingUnwritten(t *testing.T) {
	ctx, folder := within(t), t.TempDir()
	c, slow := loopback(), loopback()
	c.Store, slow.Store = folder, folder
	entries := make(chan string, 1)
	entries <- "" // while the channel is full, the store is fast
	slow.OpenStore = func(_ context.Context, folder string) (store.Store, error) {
		opened, err := store.OpenFolder(folder)
		return hesitant{opened, entries}, err
	}
	first, stop := start(t, slow)
	client := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials()))
	if _, err := client.List(ctx, 0); err != nil {
		t.Fatal(err)
	}
	c.Join = []string{first.GossipAddr()}
	second, _ := start(t, c)
	heir := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	for api.AsError(func() error { _, err := heir.List(ctx, 0); return err }()).Leader != first.Addr() {
		<-time.After(10 * time.Millisecond)
	}
	<-entries
	go client.Submit(ctx, waits(), "key") // its answer may be lost, and the job is not
	<-entries
	stop()
	for {
		jobs, err := heir.List(ctx, 0)
		if err == nil && len(jobs) != 1 {
			t.Errorf("the heir knows of %d jobs", len(jobs))
		}
		if err == nil {
			return
		}
		if code := api.CodeOf(err); code != api.NotLeader && code != api.Unavailable {
			t.Fatal(err)
		}
	}
}

// A coordinator that is drained ends, if another one can take over: with all jobs.
func TestCoordinatorIsDrained(t *testing.T) {
	ctx := within(t)
	c := loopback()
	c.Store = t.TempDir()
	first, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- first.Run(ctx) }()
	both, err := api.Dial(first.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer both.Close()
	job, err := both.Submit(ctx, waits(), "key")
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := both.DrainCoordinator(ctx); err == nil || api.CodeOf(err) != api.Conflict {
		t.Errorf("the only coordinator is drained: %v", err)
	}
	c.Join = []string{first.GossipAddr()}
	second, _ := start(t, c)
	for {
		_, next, err := both.DrainCoordinator(ctx)
		if err == nil && next != second.Addr() {
			t.Errorf("%s is to take over", next)
		}
		if err == nil {
			break
		}
		if api.CodeOf(err) != api.Conflict {
			t.Fatal(err)
		}
		<-time.After(50 * time.Millisecond) // gossip takes a moment
	}
	if err := <-ended; err != nil {
		t.Errorf("it ended with %v", err)
	}
	heir := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	for {
		again, err := heir.Get(ctx, job.GetId())
		if err == nil && again.GetId() == job.GetId() {
			return
		}
		if code := api.CodeOf(err); code != api.NotLeader && code != api.Unavailable {
			t.Fatal(err)
		}
	}
}

func until(t *testing.T, found <-chan gossip.Member, good func(gossip.Member) bool) {
	t.Helper()
	deadline := time.After(patience)
	for {
		select {
		case m := <-found:
			if good(m) {
				return
			}
		case <-deadline:
			t.Fatal("gossip never tells it")
		}
	}
}

func TestIPv6(t *testing.T) {
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skipf("there is no IPv6 here: %v", err)
	} else {
		l.Close()
	}
	c := loopback()
	c.Listen = "[::1]:0"
	s, _ := start(t, c)
	if !strings.HasPrefix(s.Addr(), "[::1]:") || !strings.HasPrefix(s.GossipAddr(), "[::1]:") {
		t.Errorf("it listens at %s and %s", s.Addr(), s.GossipAddr())
	}
	if _, err := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials())).List(within(t), 1); err != nil {
		t.Error(err)
	}
}

func TestWhatIsRefusedAtTheStart(t *testing.T) {
	of := certificates(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for what, c := range map[string]struct {
		change func(*Config)
		want   string
	}{
		"no port":          {func(c *Config) { c.Listen = "127.0.0.1" }, "HOST:PORT"},
		"open to all":      {func(c *Config) { c.Listen = "0.0.0.0:0" }, "insecure"},
		"a port in use":    {func(c *Config) { c.Listen = taken.Addr().String() }, "in use"},
		"a worker's":       {func(c *Config) { c.TLS = of(identity.Worker) }, "has the role worker"},
		"no certificate":   {func(c *Config) { c.TLS.Cert = "/nowhere.crt" }, "tls"},
		"no gossip key":    {func(c *Config) { c.GossipKeyFile = "/nowhere.key" }, "nowhere"},
		"a wrong setting":  {func(c *Config) { c.Coordinator.MaxJobs = -1 }, "MaxJobs"},
		"a wrong profile":  {func(c *Config) { c.GossipProfile = "moon" }, "moon"},
		"a strange gossip": {func(c *Config) { c.Gossip = "x" }, "Gossip"},
	} {
		config := loopback()
		c.change(&config)
		if _, err := New(config); err == nil || !strings.Contains(strings.ToLower(err.Error()), strings.ToLower(c.want)) {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// What --insecure leaves open is said in the log, in the same words.
func TestWhatIsOpenIsLogged(t *testing.T) {
	for listen, want := range map[string]int{"127.0.0.1:0": 0, "0.0.0.0:0": 1} {
		c, log := loopback(), logged{"lets anyone who can reach it", make(chan string, 100)}
		c.Listen, c.Gossip, c.Insecure, c.Logger = listen, listen, true, slog.New(slog.NewTextHandler(log, nil))
		_, stop := start(t, c)
		stop()
		if len(log.lines) != want {
			t.Errorf("on %s it is said %d times", listen, len(log.lines))
		}
	}
}

// certificates are those of a small cluster, one for each role.
func certificates(t *testing.T) (of func(identity.Role) identity.Files) {
	t.Helper()
	dir := t.TempDir()
	if err := identity.MakeCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	files := make(map[identity.Role]identity.Files)
	for _, role := range identity.Roles() {
		f, err := identity.Issue(dir, "some-"+string(role), []identity.Role{role}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		files[role] = f
	}
	return func(r identity.Role) identity.Files {
		f := files[r]
		if f.CA == "" {
			f.CA = filepath.Join(dir, "ca.crt")
		}
		return f
	}
}

// Each role may do what is its own, and nothing else.
func TestRoles(t *testing.T) {
	of := certificates(t)
	c := loopback()
	c.TLS = of(identity.Coordinator)
	s, _ := start(t, c)
	ctx := within(t)
	who := &pb.WorkerSelector{Labels: map[string]string{"no": "such"}}
	spec := &pb.JobSpec{
		Source: &pb.Source{Range: &pb.IntegerRange{To: 1}}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	for role, may := range map[identity.Role]struct{ submit, drain, lease bool }{
		identity.Client:      {submit: true},
		identity.Operator:    {submit: true, drain: true},
		identity.Worker:      {lease: true},
		identity.Coordinator: {},
		identity.Monitor:     {},
	} {
		keeper, err := identity.Open(of(role))
		if err != nil {
			t.Fatal(err)
		}
		conn := dial(t, s.Addr(), keeper.ClientCredentials(identity.Coordinator))
		client := api.NewClient(conn)
		job, err := client.Submit(ctx, spec, "", api.As("somebody-else"))
		permitted(t, role, "submit a job", err, may.submit)
		if err == nil && job.GetUser() != "some-"+string(role) {
			t.Errorf("the %s's job is that of %q", role, job.GetUser())
		}
		_, err = client.List(ctx, 1)
		permitted(t, role, "list jobs", err, may.submit)
		_, err = client.Workers(ctx)
		permitted(t, role, "look at the workers", err, may.submit)
		_, err = client.Drain(ctx, who, time.Second)
		permitted(t, role, "drain workers", err, may.drain)
		_, err = client.Cordon(ctx, who)
		permitted(t, role, "cordon workers", err, may.drain)
		_, err = client.Uncordon(ctx, who)
		permitted(t, role, "uncordon workers", err, may.drain)
		_, _, err = attach(ctx, conn, "w-"+string(role))
		permitted(t, role, "lease", err, may.lease)
		_, err = pb.NewStoreServiceClient(conn).DeleteObject(ctx, &pb.DeleteObjectRequest{Name: "jobs/1/x"})
		permitted(t, role, "delete an output without a lease", err, false)
		object, err := pb.NewStoreServiceClient(conn).ReadObject(ctx, &pb.ReadObjectRequest{Name: "jobs/9/x"})
		if err == nil {
			_, err = object.Recv()
		}
		if status.Code(err) == codes.NotFound { // it was looked for
			err = nil
		}
		permitted(t, role, "read an output without a lease", err, may.submit)
		_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
		permitted(t, role, "ask for the health", err, role != identity.Monitor)
	}
	plain := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials()))
	if _, err := plain.List(ctx, 1); err == nil {
		t.Error("a client without TLS was served")
	}
}

func permitted(t *testing.T, role identity.Role, what string, err error, may bool) {
	t.Helper()
	switch {
	case may && err != nil:
		t.Errorf("a %s can't %s: %v", role, what, err)
	case !may && err == nil:
		t.Errorf("a %s may %s", role, what)
	case !may && api.CodeOf(err) != api.Forbidden:
		t.Errorf("a %s that wants to %s gets %s: %v", role, what, api.CodeOf(err), err)
	}
}
