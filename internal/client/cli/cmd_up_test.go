package cli

import (
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// upLocal runs `up` with the example launcher.
func (w *world) upLocal(args ...string) *process {
	w.Helper()
	if _, err := exec.LookPath("ps"); err != nil {
		w.Skip("SKIPPED: the example launcher needs ps")
	}
	launcher, err := filepath.Abs("../../../examples/launcher/local")
	if err != nil {
		w.Fatal(err)
	}
	return w.serve(append([]string{"up", "script", launcher, "--max=1", "--idle-exit=5m", "--drain-within=5m"}, args...)...)
}

// asGuest returns a world for another user of w's cluster. That world has its own state folder, and is already
// logged in.
func (w *world) asGuest(name, role string) *world {
	w.Helper()
	guest := *w
	guest.env = []string{"XDG_STATE_HOME=" + w.TempDir()}
	token := w.output(w.run("", "admin", "token", "create", "--role", role, "--name", name))
	w.output(guest.run(token, "login", "/dev/stdin"))
	return &guest
}

const anyLoopbackPort = "--listen=127.0.0.1:0"

func TestUpRunsOnlyItsOwnersPrograms(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, map[string]string{"data/a": "a\n"})
	job := []string{"submit", "--wait", "--quiet", "--command=cat", "data/a"}
	up := w.upLocal(anyLoopbackPort, "--data-root=data", "--log=debug")
	w.want(w.run("", job...), 0, "a\n")
	guest := w.asGuest("a-guest", "client")
	w.want(guest.run("", job...), 1, "", "belongs to a-guest", "--allow-command")
	w.want(guest.run("", "submit", "--wait", "--quiet", "--function=upper", "data/a"), 0, "A\n")

	server := "--server=" + up.facts["server"]
	w.want(w.run("", "up", "script", "true", "--name", "script", "--keep-for=1h"), 2, "", "already up", "millrace up script true --name script-2 --server ")
	w.want(w.run("", "up", "script", "true", server), 2, "", "already has a pool")
	w.want(guest.run("", "up", "script", "true", server), 2, "", "only an operator")
	second := w.upLocal(server, "--name=second", "--data-root=data")
	w.want(w.run("", append(job, "--label=pool=second")...), 0, "a\n")
	w.want(guest.run("", append(job, "--label=pool=second")...), 1, "", "belongs to a-guest")

	token, err := os.ReadFile(filepath.Join(up.facts["folder"], "token"))
	if err != nil || strings.Contains(w.commandLines(), strings.TrimSpace(string(token))) {
		t.Errorf("the token is missing, or on a command line: %v", err)
	}
	w.checkTokensArePrivate()
	for _, p := range []*process{second, up} {
		p.Signal(syscall.SIGINT)
		if got := p.wait(); got.status != 0 || strings.Contains(got.stderr, identity.TokenPrefix) || strings.Contains(got.stderr, "failed to start") {
			t.Errorf("%+v", got)
		}
		if strings.Contains(w.commandLines(), "--token="+p.facts["folder"]) {
			t.Errorf("a worker of %s is left", p.facts["id"])
		}
	}
}

// clusterFolder returns the state folder of the process that upLocal has started.
func (p *process) clusterFolder() clusterFolder {
	return clusterFolder(filepath.Join(p.facts["folder"], "..", "..", upName, "script"))
}

func TestUpKeepsAnAuditLogAndItsLimits(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, map[string]string{"data/a": "a\n"})
	up := w.upLocal(anyLoopbackPort, "--data-root=data", "--allow-command=sleep", "--max-batch-time=1s")
	w.want(w.asGuest("a-guest", "client").run("", "submit", "--wait", "--quiet", "--retries=0", "--command=sleep 1000", "data/a"), 1, "", "--max-batch-time")
	up.Signal(syscall.SIGINT)
	if got := up.wait(); strings.Contains(got.stderr, "audit") {
		t.Errorf("the terminal has audit lines: %s", got.stderr)
	}
	log, err := os.ReadFile(up.clusterFolder().path(clusterLogFile))
	for _, want := range []string{"msg=audit who=a-guest call=SubmitJob", "user=a-guest state=failed slot_time="} {
		if err != nil || !strings.Contains(string(log), want) {
			t.Errorf("the log lacks %q: %v\n%s", want, err, log)
		}
	}
}

func (w *world) commandLines() string {
	return w.output(w.finish(exec.Command("ps", "-A", "-ww", "-o", "args=")))
}

// checkTokensArePrivate checks that the pools' logs hold no token, and that only the user can read their tokens.
func (w *world) checkTokensArePrivate() {
	pools := os.DirFS(filepath.Join(w.dir, "state/millrace/pools"))
	paths, _ := fs.Glob(pools, "*/*")
	for _, path := range paths {
		text, _ := fs.ReadFile(pools, path)
		info, err := fs.Stat(pools, path)
		isPrivate := err == nil && info.Name() == "token" && info.Mode().Perm() == 0o600
		if strings.Contains(string(text), identity.TokenPrefix) && !isPrivate {
			w.Errorf("%s exposes a token", path)
		}
	}
}

func TestUpContinuesJobsOnAnotherPort(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, map[string]string{"a": "a\n"})
	first := w.serve("up", "script", "true", anyLoopbackPort) // this launcher starts nothing
	id := strings.TrimSpace(w.output(w.run("", "submit", "--command=cat", "a")))
	first.Signal(syscall.SIGKILL)
	first.wait()
	taken, err := net.Listen("tcp", first.facts["server"])
	if err == nil {
		defer taken.Close()
	}
	second := w.upLocal(anyLoopbackPort, "--data-root=.")
	w.want(w.run("", "result", "--quiet", id), 0, "a\n")
	if first.facts["id"] != second.facts["id"] {
		t.Errorf("the pool was %v, and is %v", first.facts, second.facts)
	}
	// A guest's job is refused, because the pool's data root holds the keys.
	w.want(w.asGuest("a-guest", "client").run("", "submit", "--wait", "--quiet", "--function=upper", "a"), 1, "", "--only-for")
}

func TestUpKeepsTheSavedLogin(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, nil)
	theirs := w.serve("up", "script", "true", anyLoopbackPort)
	guest := w.asGuest("ben", "operator")
	own := guest.serve("up", "script", "true", anyLoopbackPort)
	if own.facts["id"] == theirs.facts["id"] {
		t.Errorf("two clusters have the pool %s", own.facts["id"])
	}
	reaches := func(p *process, args ...string) {
		t.Helper()
		if got := guest.run("", append(args, "admin", "coordinators")...); !strings.Contains(got.stdout, p.facts["server"]) {
			t.Errorf("%+v, want %s", got, p.facts["server"])
		}
	}
	reaches(own)
	reaches(theirs, "--server="+theirs.facts["server"])
	own.Signal(syscall.SIGKILL)
	own.wait()
	w.want(guest.run("", "workers"), 1, "", "your cluster script is down")
	reaches(theirs, "--server="+theirs.facts["server"])
	own = guest.serve("up", "script", "true", anyLoopbackPort)
	own.Signal(syscall.SIGINT)
	own.wait()
	reaches(theirs)
}

func TestCommandsReportACrashedCluster(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, map[string]string{"a": "a\n"})
	up := w.serve("up", "script", "true", anyLoopbackPort)
	up.Signal(syscall.SIGKILL)
	up.wait()
	const down, lock = "your cluster script is down", "state/millrace/up/script/lock"
	named := "--server=" + up.facts["server"]
	for _, args := range [][]string{{"submit", "--command=cat", "a"}, {"admin", "coordinators"}, {"list", named}, {"worker"}} {
		w.want(w.run("", args...), 1, "", down, lock)
	}

	failToStart := func() { w.want(w.run("", "up", "script", "true", anyLoopbackPort, "--store=a"), 2, "") }
	failToStart()
	w.want(w.run("", "workers"), 1, "", down)

	if err := os.Remove(filepath.Join(w.dir, lock)); err != nil {
		t.Fatal(err)
	}
	failToStart()
	if got := w.run("", "list", named); strings.Contains(got.stderr, down) {
		t.Errorf("%+v", got)
	}
}

func TestUpFlags(t *testing.T) {
	here, _ := os.Getwd()
	for _, test := range []struct{ flags, owner, args, fault string }{
		{"", "anna", "--owner=anna", ""},
		{"--server=other", "", "", ""},
		{"--allow-command=wc", "anna", "--allow-command=wc", ""},
		{"--slots=2 --data-root=.:ro --data-root=s3://b/c --label=a=b", "", "--data-root=HERE:ro,s3://b/c --label=a=b --slots=2", ""},
		{"--data-root=s3://b?region=eu:ro --allow-connect=h:1=PASS", "", "--data-root=s3://b?region=eu:ro --allow-connect=h:1=PASS", ""},
		{flags: "--store=s3://a:key@b", fault: "--store"},
		{flags: "--data-root=s3://b?secret=key", fault: "--data-root"},
		{flags: "--allow-connect=postgres://a:key@h", fault: "--allow-connect"},
		{flags: "--allow-connect=h:1?cert=/c.pem&tls=false", owner: "anna", args: "--owner=anna --allow-connect=h:1?cert=/c.pem&tls=false"},
		{flags: "--allow-connect=h:1?cert=c.pem", fault: "absolute"},
		{flags: "--name=../x", fault: "--name"},
		{flags: "--min=3 --max=2", fault: "--min"},
		{flags: "--max=10001", fault: "at most"},
		{flags: "--label=pool=x", fault: "--name"},
		{flags: "--server=other --store=x", fault: "--store has no effect"},
		{flags: "--pki=x", fault: "--pki has no effect"},
	} {
		o := addUpFlags(&cobra.Command{Use: "test"})
		if err := o.cmd.ParseFlags(strings.Fields(test.flags)); err != nil {
			t.Fatal(err)
		}
		if err := o.finish(); err != nil {
			if test.fault == "" || !strings.Contains(err.Error(), test.fault) {
				t.Errorf("%s: %v", test.flags, err)
			}
			continue
		}
		o.trust(test.owner)
		got := strings.Fields(strings.ReplaceAll(strings.Join(o.poolConfig("id").Args, " "), here, "HERE"))
		if test.fault != "" || !slices.Equal(got, strings.Fields(test.args+" --config=/dev/null --label=pool=test")) {
			t.Errorf("%s: %v", test.flags, got)
		}
	}
}

func TestUpFindsPrivateFilesThatJobsCanReach(t *testing.T) {
	for flags, want := range map[string]string{
		"--data-root=/d,s3://b --store=s3://b/s": "",
		"--data-root=/h:ro":                      "/h/key",
		"--data-root=/d --store=/d/s":            "/d/s",
		"--data-root=/d --temp-dir=/d":           "/d",
		"--data-root=/b":                         "/b/launcher",
		"--data-root=/b:ro --allow-read=/h":      "",
		"--allow-read=/h --allow-command=wc":     "/h/key",
	} {
		o := addUpFlags(&cobra.Command{Use: "test"})
		if err := o.cmd.ParseFlags(strings.Fields(flags)); err != nil {
			t.Fatal(err)
		}
		o.script = "/b/launcher"
		if _, got, _ := strings.Cut(o.exposure("/h/key"), " holds "); got != want {
			t.Errorf("%s exposes %q, want %q", flags, got, want)
		}
	}
}
