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

// startUpWithLocalLauncher runs `up` with the example launcher.
func (w *workspace) startUpWithLocalLauncher(args ...string) *serverProcess {
	w.Helper()
	if _, err := exec.LookPath("ps"); err != nil {
		w.Skip("SKIPPED: the example launcher needs ps")
	}
	launcher, err := filepath.Abs("../../../examples/launcher/local")
	if err != nil {
		w.Fatal(err)
	}
	return w.startServer(append([]string{"up", "script", launcher, "--max=1", "--idle-exit=5m", "--drain-within=5m"}, args...)...)
}

// logInAsGuest returns a workspace for another user of w's cluster. That workspace has its own state folder, and is
// already logged in.
func (w *workspace) logInAsGuest(name, role string) *workspace {
	w.Helper()
	guest := *w
	guest.extraEnv = []string{"XDG_STATE_HOME=" + w.TempDir()}
	token := w.mustStdout(w.run("", "admin", "token", "create", "--role", role, "--name", name))
	w.mustStdout(guest.run(token, "login", "/dev/stdin"))
	return &guest
}

const listenOnAnyPortFlag = "--listen=127.0.0.1:0"

func TestUp_RunsOnlyOwnersPrograms(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, map[string]string{"data/a": "a\n"})
	job := []string{"submit", "--wait", "--quiet", "--command=cat", "data/a"}
	up := w.startUpWithLocalLauncher(listenOnAnyPortFlag, "--data-root=data", "--log=debug")
	w.want(w.run("", job...), 0, "a\n")
	guest := w.logInAsGuest("a-guest", "client")
	w.want(guest.run("", job...), 1, "", "belongs to a-guest", "--allow-command")
	w.want(guest.run("", "submit", "--wait", "--quiet", "--function=upper", "data/a"), 0, "A\n")

	server := "--server=" + up.startupInfo["server"]
	w.want(w.run("", "up", "script", "true", "--name", "script", "--keep-for=1h"), 2, "", "already up", "millrace up script true --name script-2 --server ")
	w.want(w.run("", "up", "script", "true", server), 2, "", "already has a pool")
	w.want(guest.run("", "up", "script", "true", server), 2, "", "only an operator")
	second := w.startUpWithLocalLauncher(server, "--name=second", "--data-root=data")
	w.want(w.run("", append(job, "--label=pool=second")...), 0, "a\n")
	w.want(guest.run("", append(job, "--label=pool=second")...), 1, "", "belongs to a-guest")

	token, err := os.ReadFile(filepath.Join(up.startupInfo["folder"], "token"))
	if err != nil || strings.Contains(w.allProcessCommandLines(), strings.TrimSpace(string(token))) {
		t.Errorf("the token is missing, or on a command line: %v", err)
	}
	w.checkTokensArePrivate()
	for _, p := range []*serverProcess{second, up} {
		p.Signal(syscall.SIGINT)
		if got := p.waitForExit(); got.exitStatus != 0 || strings.Contains(got.stderr, identity.TokenPrefix) || strings.Contains(got.stderr, "failed to start") {
			t.Errorf("%+v", got)
		}
		if strings.Contains(w.allProcessCommandLines(), "--token="+p.startupInfo["folder"]) {
			t.Errorf("a worker of %s is left", p.startupInfo["id"])
		}
	}
}

// clusterFolder returns the state folder of the process that startUpWithLocalLauncher has started.
func (p *serverProcess) clusterFolder() clusterFolder {
	return clusterFolder(filepath.Join(p.startupInfo["folder"], "..", "..", upCommandName, "script"))
}

func TestUp_WritesAuditLogAndLimitsBatchTime(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, map[string]string{"data/a": "a\n"})
	up := w.startUpWithLocalLauncher(listenOnAnyPortFlag, "--data-root=data", "--allow-command=sleep", "--max-batch-time=1s")
	w.want(w.logInAsGuest("a-guest", "client").run("", "submit", "--wait", "--quiet", "--retries=0", "--command=sleep 1000", "data/a"), 1, "", "--max-batch-time")
	up.Signal(syscall.SIGINT)
	if got := up.waitForExit(); strings.Contains(got.stderr, "audit") {
		t.Errorf("the terminal has audit lines: %s", got.stderr)
	}
	log, err := os.ReadFile(up.clusterFolder().path(clusterLogFile))
	for _, want := range []string{"msg=audit who=a-guest call=SubmitJob", "user=a-guest state=failed slot_time="} {
		if err != nil || !strings.Contains(string(log), want) {
			t.Errorf("the log lacks %q: %v\n%s", want, err, log)
		}
	}
}

func (w *workspace) allProcessCommandLines() string {
	return w.mustStdout(w.runToExit(exec.Command("ps", "-A", "-ww", "-o", "args=")))
}

// checkTokensArePrivate checks that the pools' logs hold no token, and that only the user can read their tokens.
func (w *workspace) checkTokensArePrivate() {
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

func TestUp_ContinuesJobsOnAnotherPort(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, map[string]string{"a": "a\n"})
	first := w.startServer("up", "script", "true", listenOnAnyPortFlag) // this launcher starts nothing
	id := strings.TrimSpace(w.mustStdout(w.run("", "submit", "--command=cat", "a")))
	first.Signal(syscall.SIGKILL)
	first.waitForExit()
	taken, err := net.Listen("tcp", first.startupInfo["server"])
	if err == nil {
		defer taken.Close()
	}
	second := w.startUpWithLocalLauncher(listenOnAnyPortFlag, "--data-root=.")
	w.want(w.run("", "result", "--quiet", id), 0, "a\n")
	if first.startupInfo["id"] != second.startupInfo["id"] {
		t.Errorf("the pool was %v, and is %v", first.startupInfo, second.startupInfo)
	}
	// A guest's job is refused, because the pool's data root holds the keys.
	w.want(w.logInAsGuest("a-guest", "client").run("", "submit", "--wait", "--quiet", "--function=upper", "a"), 1, "", "--only-for")
}

func TestUp_KeepsSavedLogin(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, nil)
	theirs := w.startServer("up", "script", "true", listenOnAnyPortFlag)
	guest := w.logInAsGuest("ben", "operator")
	own := guest.startServer("up", "script", "true", listenOnAnyPortFlag)
	if own.startupInfo["id"] == theirs.startupInfo["id"] {
		t.Errorf("two clusters have the pool %s", own.startupInfo["id"])
	}
	reaches := func(p *serverProcess, args ...string) {
		t.Helper()
		if got := guest.run("", append(args, "admin", "coordinators")...); !strings.Contains(got.stdout, p.startupInfo["server"]) {
			t.Errorf("%+v, want %s", got, p.startupInfo["server"])
		}
	}
	reaches(own)
	reaches(theirs, "--server="+theirs.startupInfo["server"])
	own.Signal(syscall.SIGKILL)
	own.waitForExit()
	w.want(guest.run("", "workers"), 1, "", "your cluster script is down")
	reaches(theirs, "--server="+theirs.startupInfo["server"])
	own = guest.startServer("up", "script", "true", listenOnAnyPortFlag)
	own.Signal(syscall.SIGINT)
	own.waitForExit()
	reaches(theirs)
}

func TestUp_CrashIsReportedByOtherCommands(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, map[string]string{"a": "a\n"})
	up := w.startServer("up", "script", "true", listenOnAnyPortFlag)
	up.Signal(syscall.SIGKILL)
	up.waitForExit()
	const down, lock = "your cluster script is down", "state/millrace/up/script/lock"
	named := "--server=" + up.startupInfo["server"]
	for _, args := range [][]string{{"submit", "--command=cat", "a"}, {"admin", "coordinators"}, {"list", named}, {"worker"}} {
		w.want(w.run("", args...), 1, "", down, lock)
	}

	failToStart := func() { w.want(w.run("", "up", "script", "true", listenOnAnyPortFlag, "--store=a"), 2, "") }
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

func TestUp_ValidatesAndForwardsFlags(t *testing.T) {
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
		if err := o.validateAndSetDefaults(); err != nil {
			if test.fault == "" || !strings.Contains(err.Error(), test.fault) {
				t.Errorf("%s: %v", test.flags, err)
			}
			continue
		}
		o.letOwnerRunAnyProgram(test.owner)
		got := strings.Fields(strings.ReplaceAll(strings.Join(o.poolConfig("id").WorkerArgs, " "), here, "HERE"))
		if test.fault != "" || !slices.Equal(got, strings.Fields(test.args+" --config=/dev/null --label=pool=test")) {
			t.Errorf("%s: %v", test.flags, got)
		}
	}
}

func TestUp_DetectsPrivateFilesExposedToJobs(t *testing.T) {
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
		o.launcherScriptPath = "/b/launcher"
		if _, got, _ := strings.Cut(o.describeExposedPath("/h/key"), " holds "); got != want {
			t.Errorf("%s exposes %q, want %q", flags, got, want)
		}
	}
}
