package server

import (
	"context"
	"io"
	"log/slog"
	"net"
	"slices"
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
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// testTimeout limits every wait in a test.
const testTimeout = 30 * time.Second

// loopbackConfig returns a config that listens only on the loopback interface. It uses the gossip profile "lan",
// because the profile "local" wrongly declares members dead on a busy machine.
func loopbackConfig() Config {
	return Config{ListenAddr: "127.0.0.1:0", Version: "4.5.6", GossipProfile: "lan", Logger: slog.New(slog.DiscardHandler)}
}

// startServer runs a server until the test ends or stop is called.
func startServer(t *testing.T, c Config) (s *Server, stop func()) {
	t.Helper()
	if c.TLS.IsSet() && !c.TLS.IsSelfIssued() && c.LeaseKeyFile == "" {
		c.LeaseKeyFile = writeKeyFile(t, gossip.NewKey())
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
		case <-time.After(testTimeout):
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

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

// attach opens a session, and returns the coordinator's first answer.
func attach(ctx context.Context, conn *grpc.ClientConn, name string) (grpc.BidiStreamingClient[workpb.SessionRequest, workpb.SessionResponse], *workpb.Attached, error) {
	stream, err := workpb.NewWorkerServiceClient(conn).Session(ctx)
	if err != nil {
		return nil, nil, err
	}
	_ = stream.Send(&workpb.SessionRequest{Attach: &workpb.Attach{ // Recv returns the error
		Worker: name, Session: 1, Slots: 1, ProtocolVersion: protocol.Version,
	}})
	answer, err := stream.Recv()
	return stream, answer.GetAttached(), err
}

func TestServer_ServesHealthSessionsAndClients(t *testing.T) {
	s, stop := startServer(t, loopbackConfig())
	ctx := testContext(t)
	conn := dial(t, s.Addr(), insecure.NewCredentials())
	health, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.WaitForReady(true))
	if err != nil || health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health is %v, %v", health, err)
	}
	session, attached, err := attach(ctx, conn, "w")
	if err != nil {
		t.Fatal(err)
	}
	seen, err := store.OpenFolder(attached.GetStoreAddress())
	if err != nil {
		t.Fatal(err)
	}
	probe, err := seen.Read(ctx, attached.GetStoreProbe(), 0, -1)
	if err != nil {
		t.Errorf("a worker does not find the store at %s: %v", attached.GetStoreAddress(), err)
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
		t.Errorf("the session ended with %v, want Unavailable", err)
	}
}

// A worker finds its coordinator by gossip, and the coordinator lists the worker even before it attaches.
func TestServer_DiscoversWorkerThroughGossip(t *testing.T) {
	s, stop := startServer(t, loopbackConfig())
	ctx := testContext(t)
	member, err := gossip.Start(ctx, gossip.Config{
		Name: "w1", Incarnation: 7, Role: gossip.Worker, BindAddress: "127.0.0.1:0", SeedAddresses: []string{s.GossipAddr()},
		Slots: 3, Version: "1.2.3", TimingProfile: "lan", Logger: slog.New(slog.DiscardHandler),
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
	awaitMember(t, found, func(m gossip.Member) bool {
		return m.Role == gossip.Coordinator && m.State == gossip.Alive && m.GRPCAddresses[0] == s.Addr() && m.Version == "4.5.6"
	})
	client := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials()))
	for {
		workers, err := client.Workers(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if len(workers) == 0 {
			// Gossip has not arrived yet. The loop needs no sleep, because each call takes a round trip.
			continue
		}
		w := workers[0]
		if w.GetName() != "w1" || w.GetState() != pb.WorkerState_WORKER_STATE_UNATTACHED || w.GetIncarnation() != 7 || w.GetSlots() != 3 ||
			w.GetVersion() != "1.2.3" || w.GetGossipState() != pb.GossipState_GOSSIP_STATE_ALIVE {
			t.Errorf("the worker is %v", w)
		}
		break
	}
	stop()
	awaitMember(t, found, func(m gossip.Member) bool { return m.Role == gossip.Coordinator && m.State == gossip.Left })
}

// logFilter collects the log lines that contain a text.
type logFilter struct {
	text  string
	lines chan string
}

func (l logFilter) Write(line []byte) (int, error) {
	if strings.Contains(string(line), l.text) {
		l.lines <- string(line)
	}
	return len(line), nil
}

// The standby names the leader, and takes over when the leader stops.
func TestFailover_StandbyRedirectsThenTakesOver(t *testing.T) {
	ctx, folder := testContext(t), t.TempDir()
	c := loopbackConfig()
	c.StoreURL = folder
	first, stop := startServer(t, c)
	client := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials()))
	job, err := client.Submit(ctx, catJob(), "key")
	if err != nil {
		t.Fatal(err)
	}
	c.JoinAddrs = []string{first.GossipAddr()}
	second, _ := startServer(t, c)
	standby := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	if _, err := standby.Get(ctx, job.GetId()); api.CodeOf(err) != api.NotLeader || api.AsError(err).Leader != first.Addr() {
		t.Errorf("the standby: got %v, want NotLeader with the leader's address", err)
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

// slowKey is the key of the job whose submission a slowLogStore delays.
const slowKey = "the slow job's key"

// slowLogStore is a store that announces each log entry with slowKey on a channel, and then delays its write.
type slowLogStore struct {
	store.Store
	entries chan string
}

func (h slowLogStore) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	if strings.HasPrefix(name, "log/") && strings.Contains(string(data), slowKey) {
		select {
		case h.entries <- name:
			time.Sleep(400 * time.Millisecond)
		default:
		}
	}
	return h.Store.Create(ctx, name, strings.NewReader(string(data)))
}

func TestFailover_StoppingLeaderFlushesLog(t *testing.T) {
	ctx, folder := testContext(t), t.TempDir()
	c, slow := loopbackConfig(), loopbackConfig()
	c.StoreURL, slow.StoreURL = folder, folder
	entries := make(chan string, 1)
	slow.OpenStore = func(_ context.Context, folder string) (store.Store, error) {
		opened, err := store.OpenFolder(folder)
		return slowLogStore{opened, entries}, err
	}
	first, stop := startServer(t, slow)
	client := api.NewClient(dial(t, first.Addr(), insecure.NewCredentials()))
	if _, err := client.List(ctx, 0); err != nil {
		t.Fatal(err)
	}
	c.JoinAddrs = []string{first.GossipAddr()}
	second, _ := startServer(t, c)
	successor := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	// The call needs no retry, because the standby holds it until the leader is known.
	if _, err := successor.List(ctx, 0); err == nil || api.AsError(err).Leader != first.Addr() {
		t.Fatalf("the standby: got %v, want NotLeader with the leader's address", err)
	}
	go client.Submit(ctx, catJob(), slowKey) // the client may get no answer, but the job must survive
	<-entries
	stop()
	for {
		jobs, err := successor.List(ctx, 0)
		if err == nil && len(jobs) != 1 {
			t.Errorf("the new leader has %d jobs, want 1", len(jobs))
		}
		if err == nil {
			return
		}
		if code := api.CodeOf(err); code != api.NotLeader && code != api.Unavailable {
			t.Fatal(err)
		}
	}
}

// A drained coordinator exits only if another one can take over its jobs.
func TestFailover_DrainRequiresStandbyAndHandsOver(t *testing.T) {
	ctx := testContext(t)
	c := loopbackConfig()
	c.StoreURL = t.TempDir()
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
	job, err := both.Submit(ctx, catJob(), "key")
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := both.DrainCoordinator(ctx); err == nil || api.CodeOf(err) != api.Conflict {
		t.Errorf("draining the only coordinator: got %v, want Conflict", err)
	}
	c.JoinAddrs = []string{first.GossipAddr()}
	found := make(chan gossip.Member, 100)
	first.gossip.Watch(func(m gossip.Member) { found <- m })
	second, _ := startServer(t, c)
	awaitMember(t, found, func(m gossip.Member) bool { return slices.Contains(m.GRPCAddresses, second.Addr()) })
	// Retry, because the leader may not have processed the gossip about the second coordinator yet.
	for {
		_, next, err := both.DrainCoordinator(ctx)
		if err == nil && next != second.Addr() {
			t.Errorf("got successor %s, want %s", next, second.Addr())
		}
		if err == nil {
			break
		}
		if api.CodeOf(err) != api.Conflict {
			t.Fatal(err)
		}
	}
	if err := <-ended; err != nil {
		t.Errorf("Run: %v", err)
	}
	successor := api.NewClient(dial(t, second.Addr(), insecure.NewCredentials()))
	for {
		again, err := successor.Get(ctx, job.GetId())
		if err == nil && again.GetId() == job.GetId() {
			return
		}
		if code := api.CodeOf(err); code != api.NotLeader && code != api.Unavailable {
			t.Fatal(err)
		}
	}
}

func awaitMember(t *testing.T, found <-chan gossip.Member, match func(gossip.Member) bool) {
	t.Helper()
	deadline := time.After(testTimeout)
	for {
		select {
		case m := <-found:
			if match(m) {
				return
			}
		case <-deadline:
			t.Fatal("gossip never reported the expected member")
		}
	}
}

func TestServer_ListensOnIPv6(t *testing.T) {
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skipf("there is no IPv6 here: %v", err)
	} else {
		l.Close()
	}
	c := loopbackConfig()
	c.ListenAddr = "[::1]:0"
	s, _ := startServer(t, c)
	if !strings.HasPrefix(s.Addr(), "[::1]:") || !strings.HasPrefix(s.GossipAddr(), "[::1]:") {
		t.Errorf("got addresses %s and %s, want both on [::1]", s.Addr(), s.GossipAddr())
	}
	if _, err := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials())).List(testContext(t), 1); err != nil {
		t.Error(err)
	}
}

func TestStartup_RejectsInvalidConfig(t *testing.T) {
	certFor := issueRoleCertificates(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for name, c := range map[string]struct {
		change func(*Config)
		want   string
	}{
		"no port":                {func(c *Config) { c.ListenAddr = "127.0.0.1" }, "HOST:PORT"},
		"open to all":            {func(c *Config) { c.ListenAddr = "0.0.0.0:0" }, "insecure"},
		"a port in use":          {func(c *Config) { c.ListenAddr = taken.Addr().String() }, "in use"},
		"a worker's certificate": {func(c *Config) { c.TLS = certFor(identity.Worker) }, "has the role worker"},
		"no certificate":         {func(c *Config) { c.TLS.Cert = "/nowhere.crt" }, "tls"},
		"no gossip key":          {func(c *Config) { c.GossipKeyFile = "/nowhere.key" }, "nowhere"},
		"a wrong setting":        {func(c *Config) { c.Coordinator.MaxJobs = -1 }, "MaxJobs"},
		"a wrong profile":        {func(c *Config) { c.GossipProfile = "moon" }, "moon"},
		"a bad gossip address":   {func(c *Config) { c.GossipAddr = "x" }, "Gossip"},
	} {
		config := loopbackConfig()
		c.change(&config)
		if _, err := New(config); err == nil || !strings.Contains(strings.ToLower(err.Error()), strings.ToLower(c.want)) {
			t.Errorf("%s: got %v, want an error with %q", name, err, c.want)
		}
	}
}

func TestStartup_WarnsAboutExposedAddress(t *testing.T) {
	for listen, want := range map[string]int{"127.0.0.1:0": 0, "0.0.0.0:0": 1} {
		c, log := loopbackConfig(), logFilter{"lets anyone who can reach it", make(chan string, 100)}
		c.ListenAddr, c.GossipAddr, c.Insecure, c.Logger = listen, listen, true, slog.New(slog.NewTextHandler(log, nil))
		_, stop := startServer(t, c)
		stop()
		if len(log.lines) != want {
			t.Errorf("%s: got %d warnings, want %d", listen, len(log.lines), want)
		}
	}
}

// issueRoleCertificates issues one certificate for each role, from one CA.
func issueRoleCertificates(t *testing.T) (certFor func(identity.Role) identity.Files) {
	t.Helper()
	dir := t.TempDir()
	if err := identity.CreateCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	files := make(map[identity.Role]identity.Files)
	for _, role := range mtls.RegularRoles() {
		f, err := identity.IssueCertificate(dir, "some-"+string(role), []identity.Role{role}, nil, time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		files[role] = f
	}
	return func(r identity.Role) identity.Files { return files[r] }
}

func TestRoles_EachMayCallOnlyItsMethods(t *testing.T) {
	certFor := issueRoleCertificates(t)
	c := loopbackConfig()
	c.TLS = certFor(identity.Coordinator)
	s, _ := startServer(t, c)
	ctx := testContext(t)
	selector := &pb.WorkerSelector{Labels: map[string]string{"no": "such"}}
	spec := catJob()
	for role, may := range map[identity.Role]struct{ submit, drain, lease bool }{
		identity.Client:      {submit: true},
		identity.Operator:    {submit: true, drain: true},
		identity.Worker:      {lease: true},
		identity.Coordinator: {},
		identity.Monitor:     {},
	} {
		reloader, err := identity.OpenCertReloader(certFor(role))
		if err != nil {
			t.Fatal(err)
		}
		conn := dial(t, s.Addr(), reloader.ClientCredentials(identity.Coordinator))
		client := api.NewClient(conn)
		job, err := client.Submit(ctx, spec, "", api.As("another-user"))
		checkPermission(t, role, "submit a job", err, may.submit)
		if err == nil && job.GetUser() != "some-"+string(role) {
			t.Errorf("the %s's job belongs to %q", role, job.GetUser())
		}
		_, err = client.List(ctx, 1)
		checkPermission(t, role, "list jobs", err, may.submit)
		_, err = client.Workers(ctx)
		checkPermission(t, role, "list workers", err, may.submit)
		_, err = client.Drain(ctx, selector, time.Second)
		checkPermission(t, role, "drain workers", err, may.drain)
		_, err = client.Cordon(ctx, selector)
		checkPermission(t, role, "cordon workers", err, may.drain)
		_, err = client.Uncordon(ctx, selector)
		checkPermission(t, role, "uncordon workers", err, may.drain)
		_, _, err = attach(ctx, conn, "w-"+string(role))
		checkPermission(t, role, "lease", err, may.lease)
		_, err = workpb.NewStoreServiceClient(conn).DeleteObject(ctx, &workpb.DeleteObjectRequest{Name: "jobs/1/x"})
		checkPermission(t, role, "delete an output without a lease", err, false)
		object, err := workpb.NewStoreServiceClient(conn).ReadObject(ctx, &workpb.ReadObjectRequest{Name: "jobs/9/x"})
		if err == nil {
			_, err = object.Recv()
		}
		if status.Code(err) == codes.NotFound { // NotFound means that the permission check has passed
			err = nil
		}
		checkPermission(t, role, "read an output without a lease", err, may.submit)
		_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
		checkPermission(t, role, "check health", err, role != identity.Monitor)
	}
	plain := api.NewClient(dial(t, s.Addr(), insecure.NewCredentials()))
	if _, err := plain.List(ctx, 1); err == nil {
		t.Error("a client without TLS was served")
	}
}

func checkPermission(t *testing.T, role identity.Role, action string, err error, may bool) {
	t.Helper()
	switch {
	case may && err != nil:
		t.Errorf("a %s can't %s: %v", role, action, err)
	case !may && err == nil:
		t.Errorf("a %s may %s", role, action)
	case !may && api.CodeOf(err) != api.Forbidden:
		t.Errorf("a %s tries to %s: got %s (%v), want Forbidden", role, action, api.CodeOf(err), err)
	}
}
