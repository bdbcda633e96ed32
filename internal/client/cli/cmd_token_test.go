package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// startTLSCluster starts a coordinator with TLS that can sign certificates.
func startTLSCluster(t *testing.T) *testCluster {
	t.Helper()
	w := newWorkspace(t, bookFiles)
	if got := w.run("", "admin", "certs", "pki"); got.exitStatus != 0 {
		t.Fatalf("%+v", got)
	}
	return w.startCluster("--pki", "pki", "--share-store")
}

// writeTokenFile creates a token and writes it to a file.
func (c *testCluster) writeTokenFile(file string, args ...string) {
	c.Helper()
	got := c.runClient(append([]string{"admin", "token", "create", "--pki", "pki"}, args...)...)
	if got.exitStatus != 0 || !strings.HasPrefix(got.stdout, identity.TokenPrefix) || strings.Count(got.stdout, "\n") != 1 {
		c.Fatalf("%v: %+v", args, got)
	}
	c.writePrivateFile(file, got.stdout)
}

func (c *testCluster) writePrivateFile(file, text string) {
	c.Helper()
	if err := os.WriteFile(filepath.Join(c.dir, file), []byte(text), 0o600); err != nil {
		c.Fatal(err)
	}
}

// A worker and a user join with tokens and run a job. The worker can restart after its token has
// expired. Finally both are banned.
func TestToken_AdmitsWorkerAndUserUntilBanned(t *testing.T) {
	longtest.Skip(t)
	c := startTLSCluster(t)
	c.writeTokenFile("worker.token", "--role", "worker")
	c.writeTokenFile("anna.token", "--role", "client", "--name", "anna", "--group", "data")
	start := func(args ...string) *serverProcess {
		return c.startServer(append([]string{"worker", "--token", "worker.token", "--data-root", ".", "--allow-command", "wc", "--sandbox", "auto"}, args...)...)
	}
	listen := c.coordinator.startupInfo["listen"]
	c.want(c.run("", "login", "anna.token"), 0, "Logged in at "+listen+","+must.Get(os.Hostname())+":"+portOf(listen)+" as anna\n")
	submit := []string{"submit", "--wait", "-q", "--command", "wc -w", "books/a.txt"}
	c.want(c.runClient("login", "worker.token"), 2, "", "is for a worker, but a client or operator token is needed")
	first := start()
	c.want(c.run("", submit...), 0, "3\n") // the client finds the coordinator through the saved login
	first.Signal(syscall.SIGTERM)
	if got := first.waitForExit(); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}

	expired, err := identity.NewToken(identity.CAFilesIn(filepath.Join(c.dir, "pki")), identity.TokenSpec{Name: "old", Roles: []identity.Role{identity.Worker}, Validity: 1})
	if err != nil {
		t.Fatal(err)
	}
	c.writePrivateFile("worker.token", expired)
	second, name := start("--join", c.coordinator.startupInfo["gossip"]), first.startupInfo["name"]
	if second.startupInfo["name"] != name {
		t.Errorf("it was %s, and is %s", name, second.startupInfo["name"])
	}
	children, err := longtest.ChildPIDs(second.Cmd.Process.Pid)
	if err != nil || len(children) != 1 || syscall.Kill(children[0], syscall.SIGKILL) != nil {
		t.Fatalf("the worker's child can't be killed: %v, %v", children, err)
	}
	c.want(c.run("", submit...), 0, "3\n") // the worker's restarted child process still has the certificate
	c.want(c.run("", "worker", "--token", "worker.token", "--name", "another"), 2, "", "the token old expired at")

	ready := func(w *pb.Worker) bool { return w.Name == name && w.State == pb.WorkerState_WORKER_STATE_READY }
	if got := c.runClient("admin", "ban", "--pki", "pki", name); got.exitStatus != 0 {
		t.Fatalf("%+v", got)
	}
	for slices.ContainsFunc(c.listWorkers(), ready) && !t.Failed() {
		continue // keep polling the coordinator
	}
	if got := second.waitForExit(); got.exitStatus != 1 || !strings.Contains(got.stderr, "banned") {
		t.Errorf("a worker that was banned: %+v", got)
	}
	if got := c.runClient("admin", "ban", "--pki", "pki", "anna"); got.exitStatus != 0 {
		t.Fatalf("%+v", got)
	}
	c.want(c.run("", "list"), 1, "", "banned")
	c.want(c.run("", "logout"), 0, "")
	c.want(c.runClient("list"), 1, "", "this server wants TLS")
}

func TestToken_WarnsIfAllIPAddressesAreLoopback(t *testing.T) {
	c := startTLSCluster(t)
	for _, flags := range [][]string{{}, {"--json"}} {
		got := c.runClient(append([]string{"admin", "token", "create", "--pki", "pki", "--role", "worker"}, flags...)...)
		if got.exitStatus != 0 || !strings.Contains(got.stderr, "loopback") || strings.Contains(got.stdout, "loopback") {
			t.Errorf("with %v: got %+v, want a warning on standard error", flags, got)
		}
	}

	for servers, want := range map[string]bool{
		"127.0.1.1:7400 head:7400": true, "[::1]:7400": true, "localhost:7400": true,
		"127.0.0.1:7400 10.1.0.2:7400 head:7400": false, "head:7400": false, "": false,
	} {
		if got := hasOnlyLoopbackIPs(strings.Fields(servers)); got != want {
			t.Errorf("%q: got %v, want %v", servers, got, want)
		}
	}
}

func TestToken_RejectsInvalidTokensAndFlags(t *testing.T) {
	w := newWorkspace(t, map[string]string{"text": "hello"})
	w.want(w.run("", "admin", "token", "create"), 2, "", "--role is missing")
	w.want(w.run("", "admin", "token", "create", "--role", "client"), 2, "", "--name is missing")
	w.want(w.run("", "admin", "token", "create", "--role", "worker", "--ca", "pki"), 1, "", "pki", "no such file")
	w.want(w.run("", "login", "nowhere"), 2, "", "begins with mr1-")
	w.want(w.run("", "login", "text"), 2, "", "begin with mr1-")
	w.want(w.run("", "login", "mr1-AAAA"), 2, "", "was all of it copied")
	w.want(w.run("", "worker", "--token", "mr1-AAAA"), 2, "", "was all of it copied")
	w.want(w.run("", "admin", "token", "create", "--role", "worker", "--pki", "pki"), 2, "", "millrace admin certs pki")
	cmd := w.newCommand("config", "worker")
	cmd.Env = append(cmd.Env, "MILLRACE_TOKEN=mr1-secret")
	if got := w.runToExit(cmd); got.exitStatus != 0 || strings.Contains(got.stdout, "secret") || !strings.Contains(got.stdout, "***") {
		t.Errorf("%+v", got)
	}
}

func TestToken_IsNotPrintedWhenMistyped(t *testing.T) {
	if _, err := readToken("r1-secret"); err == nil || strings.Contains(err.Error(), "secret") {
		t.Errorf("got %v, want an error without the token", err)
	}
	if token, err := readToken(" mr1-secret\n"); token != "mr1-secret" || err != nil {
		t.Errorf("got %q, %v; want the token without its spaces", token, err)
	}
	if _, err := readToken("/dev/zero"); err == nil {
		t.Error("an endless file was accepted")
	}
}

func TestToken_RedirectedFileBecomesPrivate(t *testing.T) {
	w := newWorkspace(t, nil)
	w.run("", "admin", "certs", "pki")
	file, err := os.Create(filepath.Join(w.dir, "token"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	cmd := w.newCommand("admin", "token", "create", "--ca", "pki", "--role", "worker")
	cmd.Stdout = file
	w.want(w.runToExit(cmd), 0, "")
	if info, _ := file.Stat(); info.Mode() != 0o600 {
		t.Errorf("the file has mode %v", info.Mode())
	}
}
