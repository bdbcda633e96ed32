package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
)

// eventTimeout limits the wait for an event that must happen eventually.
const eventTimeout = 30 * time.Second

// testMember is a member in a test.
type testMember struct {
	*Gossip
	t       *testing.T
	changes chan Member
	stop    func()
}

// startMember starts a member on a free loopback port, and stops it when the test ends. The configure callback may edit
// the member's configuration. The default role is Coordinator, which follows all other members.
func startMember(t *testing.T, name string, configure func(*Config)) *testMember {
	t.Helper()
	c := Config{Name: name, Incarnation: 1, Role: Coordinator, BindAddress: "127.0.0.1:0", Version: "test"}
	c.Logger = newTestLogger(t, nil).With("at", name)
	if configure != nil {
		configure(&c)
	}
	g, err := Start(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	n := &testMember{Gossip: g, t: t, changes: make(chan Member, 10000)}
	n.Watch(func(m Member) { n.changes <- m })
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- g.Run(ctx) }()
	n.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("%s: %v", name, err)
		}
	})
	t.Cleanup(n.stop)
	return n
}

func withSeeds(addresses ...string) func(*Config) {
	return func(c *Config) { c.SeedAddresses = addresses }
}

// awaitChange waits for a matching change and returns it.
func (tm *testMember) awaitChange(what string, want func(Member) bool) Member {
	tm.t.Helper()
	deadline := time.NewTimer(eventTimeout)
	defer deadline.Stop()
	for {
		select {
		case m := <-tm.changes:
			if want(m) {
				return m
			}
		case <-deadline.C:
			tm.t.Fatalf("%s timed out waiting until %s; its members are %v", tm.config.Name, what, tm.Members())
		}
	}
}

func (tm *testMember) awaitState(name string, o State) Member {
	tm.t.Helper()
	return tm.awaitChange(fmt.Sprintf("%s is %v", name, o), func(m Member) bool { return m.Name == name && m.State == o })
}

// logBuffer collects log lines.
type logBuffer struct {
	mu      sync.Mutex
	lines   []string
	changed chan struct{}
}

func newLogBuffer() *logBuffer { return &logBuffer{changed: make(chan struct{}, 1)} }

// Write records a line.
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, string(b))
	signalWithoutBlocking(l.changed)
	return len(b), nil
}

func (l *logBuffer) awaitText(t *testing.T, text string) {
	t.Helper()
	deadline := time.After(eventTimeout)
	for {
		l.mu.Lock()
		found := slices.ContainsFunc(l.lines, func(line string) bool { return strings.Contains(line, text) })
		l.mu.Unlock()
		if found {
			return
		}
		select {
		case <-l.changed:
		case <-deadline:
			t.Fatalf("%q is not in the log:\n%s", text, strings.Join(l.lines, ""))
		}
	}
}

func newTestLogger(t *testing.T, buffer *logBuffer) *slog.Logger {
	if buffer != nil {
		return slog.New(slog.NewTextHandler(buffer, nil))
	}
	if testing.Verbose() { // t.Output would panic, because memberlist logs an unanswered probe after its shutdown
		return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug})).With("test", t.Name())
	}
	return slog.New(slog.DiscardHandler)
}

func TestMembership_MembersDiscoverEachOtherThroughSeed(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", func(c *Config) {
		c.Role, c.GRPCAddresses, c.Zone, c.Version = Coordinator, []string{"127.0.0.1:7070", "[::1]:7070"}, "rack 1", "v9"
	})
	a := startMember(t, "a", func(cfg *Config) {
		cfg.SeedAddresses, cfg.Slots, cfg.Incarnation = []string{c.AdvertisedAddress()}, 7, 42
	})
	b := startMember(t, "b", withSeeds(c.AdvertisedAddress()))

	got := a.awaitState("c", Alive)
	want := Member{
		Name: "c", Incarnation: 1, Role: Coordinator, GRPCAddresses: []string{"127.0.0.1:7070", "[::1]:7070"},
		GossipAddress: c.AdvertisedAddress(), Zone: "rack 1", Version: "v9", State: Alive,
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("a knows c as %+v, want %+v", got, want)
	}
	b.awaitChange("a and c are known", func(Member) bool { return len(b.Members()) == 2 })
	members := b.Members()
	if m := members[0]; m.Name != "a" || m.Slots != 7 || m.Incarnation != 42 {
		t.Errorf("b learned of a through c as %+v, want 7 slots and incarnation 42", m)
	}
	if m := members[1]; m.Name != "c" {
		t.Errorf("b's second member is %+v, want c", m)
	}
	c.awaitState("b", Alive)
}

func TestMembership_PropagatesLeaderTerm(t *testing.T) {
	a := startMember(t, "a", func(c *Config) { c.Role = Coordinator })
	b := startMember(t, "b", func(c *Config) { c.Role, c.SeedAddresses = Worker, []string{a.AdvertisedAddress()} })
	b.awaitState("a", Alive)
	for _, term := range []uint64{7, 0} {
		log := LogName{byte(term)}
		a.AnnounceLeadership(term, log)
		b.awaitChange(fmt.Sprintf("a leads in term %d", term), func(m Member) bool {
			return m.Name == "a" && m.State == Alive && m.LeaderTerm == term && m.LeaderLogName == log
		})
	}
}

func TestMembership_NewWatcherReceivesKnownMembers(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", nil)
	a := startMember(t, "a", withSeeds(c.AdvertisedAddress()))
	a.awaitState("c", Alive)
	reported := make(chan Member, 1000) // changes may follow at any time
	a.Watch(func(m Member) { reported <- m })
	if len(reported) == 0 || (<-reported).Name != "c" {
		t.Error("Watch didn't report c before it returned")
	}
}

// A crashed member becomes Dead, and one that leaves becomes Left. A restart on another port
// is not a name conflict.
func TestMembership_DistinguishesCrashFromLeave(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", nil)
	a := startMember(t, "a", withSeeds(c.AdvertisedAddress()))
	b := startMember(t, "b", withSeeds(c.AdvertisedAddress()))
	c.awaitState("a", Alive)
	b.awaitState("a", Alive)

	a.stop()
	c.awaitState("a", Dead)
	b.awaitState("a", Dead)

	again := startMember(t, "a", func(cfg *Config) { cfg.SeedAddresses, cfg.Incarnation = []string{c.AdvertisedAddress()}, 2 })
	if m := c.awaitChange("a is back", func(m Member) bool { return m.Incarnation == 2 }); m.GossipAddress != again.AdvertisedAddress() {
		t.Errorf("the restarted member is %+v", m)
	}
	again.awaitState("b", Alive)
	b.awaitChange("a is back", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 })
	if err := again.Leave(eventTimeout); err != nil {
		t.Error(err)
	}
	m := c.awaitChange("a ends", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 && m.State > Suspect })
	if m.State != Left {
		t.Errorf("after Leave the member is %v, want left", m.State)
	}
	b.awaitChange("a left", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 && m.State == Left })
	if err := again.Leave(0); err != nil {
		t.Errorf("leaving twice: %v", err)
	}
}

// A member finds its coordinator by host name, even if the coordinator starts later, moves or restarts.
func TestJoin_ResolvesSeedNamesRepeatedly(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	var resolved []netip.Addr
	asked := make(chan struct{}, 1)
	resolve := func(_ context.Context, host string) ([]netip.Addr, error) {
		mu.Lock()
		defer mu.Unlock()
		signalWithoutBlocking(asked)
		if host != "fleet.example" || len(resolved) == 0 {
			return nil, errors.New("no such host")
		}
		return slices.Clone(resolved), nil
	}
	resolveTo := func(addresses ...string) {
		mu.Lock()
		defer mu.Unlock()
		resolved = nil
		for _, a := range addresses {
			resolved = append(resolved, netip.MustParseAddr(a))
		}
	}
	first := startMember(t, "c1", func(c *Config) { c.BindAddress = "127.0.0.1:0" })
	_, port, _ := net.SplitHostPort(first.AdvertisedAddress())
	second := startMember(t, "c2", func(c *Config) { c.BindAddress = "127.0.0.2:" + port })

	a := startMember(t, "a", func(c *Config) {
		c.Role, c.SeedAddresses, c.Resolver = Worker, []string{"fleet.example:" + port}, resolve
	})
	for range 3 { // wait for three lookups that fail
		<-asked
	}
	resolveTo("127.0.0.1", "127.0.0.2")
	a.awaitChange("both seeds are known", func(Member) bool { return len(a.Members()) == 2 })
	first.stop()
	second.stop()
	a.awaitState("c2", Dead)

	third := startMember(t, "c3", func(c *Config) { c.BindAddress = "127.0.0.3:" + port })
	resolveTo("127.0.0.3")
	a.awaitState("c3", Alive)
	third.awaitState("a", Alive)
}

// A seed is declared dead and then restarts. The other member joins it again.
func TestJoin_RejoinsRestartedSeed(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", nil)
	a := startMember(t, "a", func(cfg *Config) { cfg.Role, cfg.SeedAddresses = Worker, []string{c.AdvertisedAddress()} })
	c.awaitState("a", Alive)
	a.awaitState("c", Alive)
	addr := c.AdvertisedAddress()
	c.stop()
	a.awaitState("c", Dead)
	again := startMember(t, "c", func(cfg *Config) { cfg.BindAddress, cfg.Incarnation = addr, 2 })
	a.awaitChange("c is back", func(m Member) bool { return m.Incarnation == 2 && m.State == Alive })
	again.awaitState("a", Alive)
}

// Each unreachable seed is logged once.
func TestJoin_LogsEachUnreachableSeedOnce(t *testing.T) {
	t.Parallel()
	log := newLogBuffer()
	a := startMember(t, "a", func(c *Config) {
		c.SeedAddresses, c.Logger = []string{"127.0.0.1:2", "127.0.0.1:1"}, newTestLogger(t, log)
	})
	log.awaitText(t, "cannot join")
	log.awaitText(t, "127.0.0.1:1: dial tcp 127.0.0.1:1: connect: connection refused")
	a.stop()
	log.mu.Lock()
	defer log.mu.Unlock()
	if len(log.lines) != 2 {
		t.Errorf("got %d log lines, want 2: %q", len(log.lines), log.lines)
	}
}

// A member that changes all the time gets one log line for each state. Watchers get every change.
func TestMembership_LogsRepeatedStateChangesOnce(t *testing.T) {
	log := newLogBuffer()
	var members memberTable
	changes := 0
	members.addWatcher(func(Member) { changes++ })
	for range 100 {
		for _, state := range []State{Alive, Suspect, Dead} {
			members.update(map[string]Member{"a/1": {Name: "a", Incarnation: 1, State: state}}, newTestLogger(t, log))
		}
	}
	if len(log.lines) != 3 || changes != 300 {
		t.Errorf("got %d log lines and %d changes, want 3 and 300", len(log.lines), changes)
	}
}

// Joining a gRPC port logs advice about the right port.
func TestJoin_LogsAdviceWhenSeedIsGRPCPort(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	t.Cleanup(server.Stop)
	go server.Serve(l) //nolint:errcheck // it ends with the test
	log := newLogBuffer()
	startMember(t, "a", func(c *Config) { c.SeedAddresses, c.Logger = []string{l.Addr().String()}, newTestLogger(t, log) })
	log.awaitText(t, "use the coordinator's --gossip address")
}

func writeKeys(t *testing.T, file string, keys ...string) {
	t.Helper()
	temp := file + ".new"
	if err := os.WriteFile(temp, []byte("# keys\n"+strings.Join(keys, "\n")+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(temp, file); err != nil {
		t.Fatal(err)
	}
}

// Two members rotate their keys, one after the other, and neither is declared dead. Afterwards
// the new key admits a member, and the old key doesn't.
func TestKeys_RotateWithoutLosingMembers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	files := []string{filepath.Join(dir, "a"), filepath.Join(dir, "b")}
	old, next := NewKey(), NewKey()
	logs := []*logBuffer{newLogBuffer(), newLogBuffer()}
	for _, f := range files {
		writeKeys(t, f, old)
	}
	// Use the "lan" profile, because "local" would declare a slow member dead.
	a := startMember(t, "a", func(c *Config) { c.TimingProfile, c.KeyFile, c.Logger = "lan", files[0], newTestLogger(t, logs[0]) })
	b := startMember(t, "b", func(c *Config) {
		c.TimingProfile, c.KeyFile, c.Logger, c.SeedAddresses = "lan", files[1], newTestLogger(t, logs[1]), []string{a.AdvertisedAddress()}
	})
	b.awaitState("a", Alive)
	a.awaitState("b", Alive)
	rotate := func(step string, keys ...string) {
		t.Helper()
		for i, f := range files {
			logs[i].clear()
			writeKeys(t, f, keys...)
			logs[i].awaitText(t, "gossip keys changed")
		}
	}
	rotate("both", old, next)
	rotate("new first", next, old)
	rotate("new only", next)

	fresh := filepath.Join(dir, "fresh")
	writeKeys(t, fresh, next)
	startMember(t, "fresh", func(c *Config) {
		c.TimingProfile, c.KeyFile, c.SeedAddresses = "lan", fresh, []string{a.AdvertisedAddress()}
	})
	a.awaitChange("fresh is alive", func(m Member) bool {
		if m.State > Suspect { // a slow member may be Suspect, but must not be declared dead
			t.Errorf("%s is %v", m.Name, m.State)
		}
		return m.Name == "fresh"
	})
	stale := filepath.Join(dir, "stale")
	writeKeys(t, stale, old)
	log := newLogBuffer()
	startMember(t, "stale", func(c *Config) {
		c.KeyFile, c.SeedAddresses, c.Logger = stale, []string{b.AdvertisedAddress()}, newTestLogger(t, log)
	})
	log.awaitText(t, "give both the same file")
	if len(a.Members()) != 2 {
		t.Errorf("a knows %v, want b and fresh", a.Members())
	}
}

func (l *logBuffer) clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = nil
}

// Both sides log a key mismatch, even if only one side has a key.
func TestKeys_MismatchIsLoggedOnBothSides(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	right, wrong := filepath.Join(dir, "right"), filepath.Join(dir, "wrong")
	writeKeys(t, right, NewKey())
	writeKeys(t, wrong, NewKey())
	for name, files := range map[string][2]string{
		"two keys":                {right, wrong},
		"only the joiner has one": {"", right},
		"only the seed has one":   {right, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			seedLog, joinerLog := newLogBuffer(), newLogBuffer()
			c := startMember(t, "c", func(c *Config) { c.KeyFile, c.Logger = files[0], newTestLogger(t, seedLog) })
			startMember(t, "a", func(cfg *Config) {
				cfg.KeyFile, cfg.Logger, cfg.SeedAddresses = files[1], newTestLogger(t, joinerLog), []string{c.AdvertisedAddress()}
			})
			seedLog.awaitText(t, "gossip refused")
			joinerLog.awaitText(t, "gossip refused")
			if m := c.Members(); len(m) != 0 {
				t.Errorf("a member joined despite the key mismatch: %v", m)
			}
		})
	}
}

func TestKeys_InvalidFileKeepsOldKeys(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "keys")
	writeKeys(t, file, NewKey())
	log := newLogBuffer()
	a := startMember(t, "a", func(c *Config) { c.KeyFile, c.Logger = file, newTestLogger(t, log) })
	writeKeys(t, file, "not a key!")
	log.awaitText(t, "gossip keys not changed")
	startMember(t, "b", func(c *Config) { c.SeedAddresses = []string{a.AdvertisedAddress()} })
	log.awaitText(t, "gossip refused") // member a still uses its old key, so it refuses b
}

func TestMembership_WorksOverIPv6(t *testing.T) {
	t.Parallel()
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skipf("no IPv6 on loopback: %v", err)
	} else {
		l.Close()
	}
	c := startMember(t, "c", func(c *Config) { c.BindAddress = "[::1]:0" })
	a := startMember(t, "a", func(cfg *Config) { cfg.BindAddress, cfg.SeedAddresses = "[::]:0", []string{c.AdvertisedAddress()} })
	m := c.awaitState("a", Alive)
	if host, _, _ := net.SplitHostPort(m.GossipAddress); host != "::1" {
		t.Errorf("a advertises %s, want the host ::1", m.GossipAddress)
	}
	a.awaitState("c", Alive)
}

// Other members learn the advertised address, not the bound one.
func TestMembership_PropagatesAdvertisedAddress(t *testing.T) {
	t.Parallel()
	c := startMember(t, "c", nil)
	a := startMember(t, "a", func(cfg *Config) {
		cfg.BindAddress, cfg.AdvertiseAddress, cfg.SeedAddresses = "0.0.0.0:0", "127.0.0.7", []string{c.AdvertisedAddress()}
	})
	_, port, _ := net.SplitHostPort(a.AdvertisedAddress())
	if m := c.awaitState("a", Alive); m.GossipAddress != "127.0.0.7:"+port || a.AdvertisedAddress() != m.GossipAddress {
		t.Errorf("c sees a at %s and a reports %s, want the host 127.0.0.7", m.GossipAddress, a.AdvertisedAddress())
	}
}

func TestStart_ReportsAllConfigErrors(t *testing.T) {
	_, err := Start(t.Context(), Config{Role: "cook", BindAddress: "127.0.0.1:0", Slots: -1, SeedAddresses: []string{"here", ":7", "a:0"}})
	if err == nil {
		t.Fatal("Start accepted an invalid configuration")
	}
	for _, want := range []string{"the name", `the role "cook"`, "-1 slots", `"here" is not HOST:PORT`, `":7"`, `"a:0"`} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
	for want, c := range map[string]Config{
		"not HOST:PORT":      {BindAddress: "nowhere"},
		"profile":            {BindAddress: "127.0.0.1:0", TimingProfile: "moon"},
		"line 2: a key of 3": {BindAddress: "127.0.0.1:0", KeyFile: writeInvalidKeyFile(t)},
		"no such file":       {BindAddress: "127.0.0.1:0", KeyFile: "/nowhere"},
		"512 bytes":          {BindAddress: "127.0.0.1:0", Zone: strings.Repeat("z", 600)},
		"no host":            {BindAddress: "127.0.0.1:0", AdvertiseAddress: ":7"},
		"gossip on":          {BindAddress: "192.0.2.1:7"},
	} {
		c.Name, c.Role, c.Logger = "a", Worker, newTestLogger(t, nil)
		if _, err := Start(t.Context(), c); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func writeInvalidKeyFile(t *testing.T) string {
	file := filepath.Join(t.TempDir(), "keys")
	writeKeys(t, file, "YWJj")
	return file
}

// A token lists the coordinator's IP address and its host name. The member joins while the name's lookup hangs, and
// follows the name once it resolves.
func TestJoin_OptionalSeedNameDoesNotDelayOtherSeeds(t *testing.T) {
	first := startMember(t, "c1", nil)
	_, port, _ := net.SplitHostPort(first.AdvertisedAddress())
	dnsAnswers := make(chan struct{})
	answer := sync.OnceFunc(func() { close(dnsAnswers) })
	defer answer()

	a := startMember(t, "a", func(c *Config) {
		c.SeedAddresses = []string{first.AdvertisedAddress(), "head:" + port}
		c.IsGossipOptional = true
		c.Resolver = func(context.Context, string) ([]netip.Addr, error) {
			<-dnsAnswers
			return []netip.Addr{netip.MustParseAddr("127.0.0.2")}, nil
		}
	})
	a.awaitState("c1", Alive)

	first.stop()
	startMember(t, "c2", func(c *Config) { c.BindAddress = "127.0.0.2:" + port })
	answer()
	a.awaitState("c2", Alive)
}
