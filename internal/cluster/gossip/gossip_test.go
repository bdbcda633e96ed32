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

// node is a member in a test.
type node struct {
	*Gossip
	t       *testing.T
	changes chan Member
	stop    func()
}

// start starts a member on a free loopback port, and stops it when the test ends. The callback `change` may edit
// the member's configuration.
func start(t *testing.T, name string, change func(*Config)) *node {
	t.Helper()
	c := Config{Name: name, Incarnation: 1, Role: Worker, Bind: "127.0.0.1:0", Version: "test", Logger: testLog(t, nil).With("at", name)}
	if change != nil {
		change(&c)
	}
	g, err := Start(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	n := &node{Gossip: g, t: t, changes: make(chan Member, 10000)}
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

func join(addresses ...string) func(*Config) {
	return func(c *Config) { c.Join = addresses }
}

// await waits for a matching change and returns it.
func (n *node) await(what string, want func(Member) bool) Member {
	n.t.Helper()
	deadline := time.NewTimer(eventTimeout)
	defer deadline.Stop()
	for {
		select {
		case m := <-n.changes:
			if want(m) {
				return m
			}
		case <-deadline.C:
			n.t.Fatalf("%s timed out waiting until %s; its members are %v", n.config.Name, what, n.Members())
		}
	}
}

func (n *node) awaitState(name string, o State) Member {
	n.t.Helper()
	return n.await(fmt.Sprintf("%s is %v", name, o), func(m Member) bool { return m.Name == name && m.State == o })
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
	wake(l.changed)
	return len(b), nil
}

func (l *logBuffer) await(t *testing.T, text string) {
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

func testLog(t *testing.T, buffer *logBuffer) *slog.Logger {
	if buffer != nil {
		return slog.New(slog.NewTextHandler(buffer, nil))
	}
	if testing.Verbose() {
		return slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelDebug})).With("test", t.Name())
	}
	return slog.New(slog.DiscardHandler)
}

func TestMembersFindEachOther(t *testing.T) {
	t.Parallel()
	c := start(t, "c", func(c *Config) {
		c.Role, c.Addresses, c.Zone, c.Version = Coordinator, []string{"127.0.0.1:7070", "[::1]:7070"}, "rack 1", "v9"
	})
	a := start(t, "a", func(cfg *Config) { cfg.Join, cfg.Slots, cfg.Incarnation = []string{c.Addr()}, 7, 42 })
	b := start(t, "b", join(c.Addr()))

	got := a.awaitState("c", Alive)
	want := Member{
		Name: "c", Incarnation: 1, Role: Coordinator, Addresses: []string{"127.0.0.1:7070", "[::1]:7070"},
		Gossip: c.Addr(), Zone: "rack 1", Version: "v9", State: Alive,
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("a knows c as %+v, want %+v", got, want)
	}
	b.await("a and c are known", func(Member) bool { return len(b.Members()) == 2 })
	members := b.Members()
	if m := members[0]; m.Name != "a" || m.Slots != 7 || m.Incarnation != 42 {
		t.Errorf("b learned of a through c as %+v, want 7 slots and incarnation 42", m)
	}
	if m := members[1]; m.Name != "c" {
		t.Errorf("b's second member is %+v, want c", m)
	}
	c.awaitState("b", Alive)
}

func TestLeaderIsAnnounced(t *testing.T) {
	a := start(t, "a", func(c *Config) { c.Role = Coordinator })
	b := start(t, "b", join(a.Addr()))
	b.awaitState("a", Alive)
	for _, term := range []uint64{7, 0} {
		log := LogName{byte(term)}
		a.Lead(term, log)
		b.await(fmt.Sprintf("a leads in term %d", term), func(m Member) bool { return m.Name == "a" && m.State == Alive && m.Term == term && m.Log == log })
	}
}

func TestLateWatcherGetsKnownMembers(t *testing.T) {
	t.Parallel()
	c := start(t, "c", nil)
	a := start(t, "a", join(c.Addr()))
	a.awaitState("c", Alive)
	reported := make(chan Member, 1000) // changes may follow at any time
	a.Watch(func(m Member) { reported <- m })
	if len(reported) == 0 || (<-reported).Name != "c" {
		t.Error("Watch didn't report c before it returned")
	}
}

// A crashed member becomes Dead, and one that leaves becomes Left. A restart on another port
// is not a name conflict.
func TestCrashAndLeave(t *testing.T) {
	t.Parallel()
	c := start(t, "c", nil)
	a := start(t, "a", join(c.Addr()))
	b := start(t, "b", join(c.Addr()))
	c.awaitState("a", Alive)
	b.awaitState("a", Alive)

	a.stop()
	c.awaitState("a", Dead)
	b.awaitState("a", Dead)

	again := start(t, "a", func(cfg *Config) { cfg.Join, cfg.Incarnation = []string{c.Addr()}, 2 })
	if m := c.await("a is back", func(m Member) bool { return m.Incarnation == 2 }); m.Gossip != again.Addr() {
		t.Errorf("the restarted member is %+v", m)
	}
	again.awaitState("b", Alive)
	b.await("a is back", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 })
	if err := again.Leave(eventTimeout); err != nil {
		t.Error(err)
	}
	m := c.await("a ends", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 && m.State > Suspect })
	if m.State != Left {
		t.Errorf("after Leave the member is %v, want left", m.State)
	}
	b.await("a left", func(m Member) bool { return m.Name == "a" && m.Incarnation == 2 && m.State == Left })
	if err := again.Leave(0); err != nil {
		t.Errorf("leaving twice: %v", err)
	}
}

// A member finds its coordinator by host name, even if the coordinator starts later, moves or restarts.
func TestSeedsAreResolvedAgain(t *testing.T) {
	t.Parallel()
	var mu sync.Mutex
	var resolved []netip.Addr
	asked := make(chan struct{}, 1)
	resolve := func(_ context.Context, host string) ([]netip.Addr, error) {
		mu.Lock()
		defer mu.Unlock()
		wake(asked)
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
	first := start(t, "c1", func(c *Config) { c.Bind = "127.0.0.1:0" })
	_, port, _ := net.SplitHostPort(first.Addr())
	second := start(t, "c2", func(c *Config) { c.Bind = "127.0.0.2:" + port })

	a := start(t, "a", func(c *Config) { c.Join, c.Resolve = []string{"fleet.example:" + port}, resolve })
	for range 3 { // wait for three lookups that fail
		<-asked
	}
	resolveTo("127.0.0.1", "127.0.0.2")
	a.await("both seeds are known", func(Member) bool { return len(a.Members()) == 2 })
	first.stop()
	second.stop()
	a.awaitState("c2", Dead)

	third := start(t, "c3", func(c *Config) { c.Bind = "127.0.0.3:" + port })
	resolveTo("127.0.0.3")
	a.awaitState("c3", Alive)
	third.awaitState("a", Alive)
}

// A seed is declared dead and then restarts. The other member joins it again.
func TestRestartedSeedIsRejoined(t *testing.T) {
	t.Parallel()
	c := start(t, "c", nil)
	a := start(t, "a", join(c.Addr()))
	c.awaitState("a", Alive)
	addr := c.Addr()
	c.stop()
	a.awaitState("c", Dead)
	again := start(t, "c", func(cfg *Config) { cfg.Bind, cfg.Incarnation = addr, 2 })
	a.await("c is back", func(m Member) bool { return m.Incarnation == 2 && m.State == Alive })
	again.awaitState("a", Alive)
}

// Each unreachable seed is logged once.
func TestUnreachableSeedIsLogged(t *testing.T) {
	t.Parallel()
	log := newLogBuffer()
	a := start(t, "a", func(c *Config) { c.Join, c.Logger = []string{"127.0.0.1:2", "127.0.0.1:1"}, testLog(t, log) })
	log.await(t, "cannot join")
	log.await(t, "127.0.0.1:1: dial tcp 127.0.0.1:1: connect: connection refused")
	a.stop()
	log.mu.Lock()
	defer log.mu.Unlock()
	if len(log.lines) != 2 {
		t.Errorf("got %d log lines, want 2: %q", len(log.lines), log.lines)
	}
}

// A member that changes all the time gets one log line for each state. Watchers get every change.
func TestRepeatedChangesAreLoggedOnce(t *testing.T) {
	log := newLogBuffer()
	var members table
	changes := 0
	members.watch(func(Member) { changes++ })
	for range 100 {
		for _, state := range []State{Alive, Suspect, Dead} {
			members.update(map[string]Member{"a/1": {Name: "a", Incarnation: 1, State: state}}, testLog(t, log))
		}
	}
	if len(log.lines) != 3 || changes != 300 {
		t.Errorf("got %d log lines and %d changes, want 3 and 300", len(log.lines), changes)
	}
}

// Joining a gRPC port logs advice about the right port.
func TestWrongPortIsLogged(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	t.Cleanup(server.Stop)
	go server.Serve(l) //nolint:errcheck // it ends with the test
	log := newLogBuffer()
	start(t, "a", func(c *Config) { c.Join, c.Logger = []string{l.Addr().String()}, testLog(t, log) })
	log.await(t, "use the coordinator's --gossip address")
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
func TestKeysRotate(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	files := []string{filepath.Join(dir, "a"), filepath.Join(dir, "b")}
	old, next := NewKey(), NewKey()
	logs := []*logBuffer{newLogBuffer(), newLogBuffer()}
	for _, f := range files {
		writeKeys(t, f, old)
	}
	// Use the "lan" profile, because "local" would declare a slow member dead.
	a := start(t, "a", func(c *Config) { c.Profile, c.KeyFile, c.Logger = "lan", files[0], testLog(t, logs[0]) })
	b := start(t, "b", func(c *Config) {
		c.Profile, c.KeyFile, c.Logger, c.Join = "lan", files[1], testLog(t, logs[1]), []string{a.Addr()}
	})
	b.awaitState("a", Alive)
	a.awaitState("b", Alive)
	rotate := func(step string, keys ...string) {
		t.Helper()
		for i, f := range files {
			logs[i].clear()
			writeKeys(t, f, keys...)
			logs[i].await(t, "gossip keys changed")
		}
	}
	rotate("both", old, next)
	rotate("new first", next, old)
	rotate("new only", next)

	fresh := filepath.Join(dir, "fresh")
	writeKeys(t, fresh, next)
	start(t, "fresh", func(c *Config) { c.Profile, c.KeyFile, c.Join = "lan", fresh, []string{a.Addr()} })
	a.await("fresh is alive", func(m Member) bool {
		if m.State > Suspect { // a slow member may be Suspect, but must not be declared dead
			t.Errorf("%s is %v", m.Name, m.State)
		}
		return m.Name == "fresh"
	})
	stale := filepath.Join(dir, "stale")
	writeKeys(t, stale, old)
	log := newLogBuffer()
	start(t, "stale", func(c *Config) { c.KeyFile, c.Join, c.Logger = stale, []string{b.Addr()}, testLog(t, log) })
	log.await(t, "give both the same file")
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
func TestWrongKeysAreLogged(t *testing.T) {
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
			c := start(t, "c", func(c *Config) { c.KeyFile, c.Logger = files[0], testLog(t, seedLog) })
			start(t, "a", func(cfg *Config) {
				cfg.KeyFile, cfg.Logger, cfg.Join = files[1], testLog(t, joinerLog), []string{c.Addr()}
			})
			seedLog.await(t, "gossip refused")
			joinerLog.await(t, "gossip refused")
			if m := c.Members(); len(m) != 0 {
				t.Errorf("a member joined despite the key mismatch: %v", m)
			}
		})
	}
}

func TestInvalidKeyFileKeepsTheOldKeys(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "keys")
	writeKeys(t, file, NewKey())
	log := newLogBuffer()
	a := start(t, "a", func(c *Config) { c.KeyFile, c.Logger = file, testLog(t, log) })
	writeKeys(t, file, "not a key!")
	log.await(t, "gossip keys not changed")
	start(t, "b", func(c *Config) { c.Join = []string{a.Addr()} })
	log.await(t, "gossip refused") // member a still uses its old key, so it refuses b
}

func TestIPv6(t *testing.T) {
	t.Parallel()
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skipf("no IPv6 on loopback: %v", err)
	} else {
		l.Close()
	}
	c := start(t, "c", func(c *Config) { c.Bind = "[::1]:0" })
	a := start(t, "a", func(cfg *Config) { cfg.Bind, cfg.Join = "[::]:0", []string{c.Addr()} })
	m := c.awaitState("a", Alive)
	if host, _, _ := net.SplitHostPort(m.Gossip); host != "::1" {
		t.Errorf("a advertises %s, want the host ::1", m.Gossip)
	}
	a.awaitState("c", Alive)
}

// Other members learn the advertised address, not the bound one.
func TestAdvertisedAddressIsGossiped(t *testing.T) {
	t.Parallel()
	c := start(t, "c", nil)
	a := start(t, "a", func(cfg *Config) {
		cfg.Bind, cfg.Advertise, cfg.Join = "0.0.0.0:0", "127.0.0.7", []string{c.Addr()}
	})
	_, port, _ := net.SplitHostPort(a.Addr())
	if m := c.awaitState("a", Alive); m.Gossip != "127.0.0.7:"+port || a.Addr() != m.Gossip {
		t.Errorf("c sees a at %s and a reports %s, want the host 127.0.0.7", m.Gossip, a.Addr())
	}
}

func TestStartReportsAllErrors(t *testing.T) {
	_, err := Start(t.Context(), Config{Role: "cook", Bind: "127.0.0.1:0", Slots: -1, Join: []string{"here", ":7", "a:0"}})
	if err == nil {
		t.Fatal("Start accepted an invalid configuration")
	}
	for _, want := range []string{"the name", `the role "cook"`, "-1 slots", `"here" is not HOST:PORT`, `":7"`, `"a:0"`} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
	for want, c := range map[string]Config{
		"not HOST:PORT":      {Bind: "nowhere"},
		"profile":            {Bind: "127.0.0.1:0", Profile: "moon"},
		"line 2: a key of 3": {Bind: "127.0.0.1:0", KeyFile: badKeys(t)},
		"no such file":       {Bind: "127.0.0.1:0", KeyFile: "/nowhere"},
		"512 bytes":          {Bind: "127.0.0.1:0", Zone: strings.Repeat("z", 600)},
		"no host":            {Bind: "127.0.0.1:0", Advertise: ":7"},
		"gossip on":          {Bind: "192.0.2.1:7"},
	} {
		c.Name, c.Role, c.Logger = "a", Worker, testLog(t, nil)
		if _, err := Start(t.Context(), c); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func badKeys(t *testing.T) string {
	file := filepath.Join(t.TempDir(), "keys")
	writeKeys(t, file, "YWJj")
	return file
}
