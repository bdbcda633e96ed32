package command

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// sandboxedWorker is a test worker that has secrets to protect, and runs its programs in a sandbox.
type sandboxedWorker struct {
	*sandbox.Isolator
	dir string
}

func newSandboxedWorker(t *testing.T) sandboxedWorker {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"data/in.txt", "keys/worker.key", "temp/other-job/upload", "home/notes"} {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte("the content of "+name+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hidden-word") // a program must not inherit this secret
	b, err := sandbox.Open(sandbox.Config{
		Sandbox: sandbox.ModeOn, DataRoots: []string{dir + "/data"}, TempDir: dir + "/temp", Logger: slog.New(slog.DiscardHandler),
	})
	switch want := os.Getenv(levelEnvVar); {
	case want != "" && string(b.Level()) != want:
		t.Fatalf("the level is %s, want %s: %v", b.Level(), want, err)
	case err != nil:
		t.Skipf("SKIPPED: no sandbox here; Debian's bubblewrap makes them where the system allows it: %v", err)
	}
	return sandboxedWorker{b, dir}
}

// skipWithoutInitProcess skips a test that attacks the init process or the mounts of bubblewrap.
func (f sandboxedWorker) skipWithoutInitProcess(t *testing.T) {
	t.Helper()
	if f.Level() != sandbox.LevelFull {
		t.Skip("SKIPPED: only the full sandbox has an init process and mounts")
	}
}

// run runs a script as a job would. In the script, @ stands for the worker's folder.
func (f sandboxedWorker) run(t *testing.T, script string) (string, error) {
	t.Helper()
	s := New(&workpb.CommandStep{Argv: []string{strings.ReplaceAll(script, "@", "'"+f.dir+"'")}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, f.Isolator)
	defer s.Close()
	return runStep(t, s, linesInput("a\n"))
}

// snoopingScripts are scripts that would reveal a secret if there were no sandbox.
var snoopingScripts = map[string]string{
	"read the worker's key":                `cat @/keys/worker.key`,
	"read other jobs' temporary files":     `cat @/temp/other-job/upload`,
	"see the worker's process":             `ls -d /proc/` + strconv.Itoa(os.Getpid()),
	"read the worker's environment":        `cat /proc/` + strconv.Itoa(os.Getpid()) + `/environ`,
	"find the worker's program in /proc":   `ls -l /proc/*/exe 2>/dev/null | grep -F ` + filepath.Base(os.Args[0]) + ` || exit 1`,
	"list the folders around its own data": `ls @/home`,
	"learn which files exist":              `ls @/home/notes`,
}

// escapeScripts are scripts that try to do damage or to escape from the sandbox. Some of them may fail even without a
// sandbox, if the worker's user lacks the rights.
var escapeScripts = map[string]string{
	"write beside the data folders":          `echo >>@/home/notes || echo >@/home/new`,
	"change the times of the worker's files": `touch @/home/notes`,
	"write to the system":                    `touch /etc/x || touch /usr/x || touch /x || touch /sys/x`,
	"change the machine's settings":          `true >>/proc/sys/kernel/core_pattern`,
	"change its mounts":                      `umount /etc || mount -t tmpfs none @/data || mount -o remount,rw /etc`,
	"find the sockets of others":             `ls /run/* | grep -v resolv || exit 1`,
	"have more descriptors than it should":   `ls /proc/self/fd | grep -v '^[0-3]$' || exit 1`,
	"have a secret in its environment":       `env | grep hidden-word`,
}

// landlockLimits lists the attacks that succeed at the Landlock level. docs/reference/security.md must list them too.
var landlockLimits = []string{"see the worker's process", "learn which files exist", "change the times of the worker's files"}

// A job's environment variables apply to its program, and not to the sandbox's own process.
func TestSandbox_AppliesJobEnvOnlyToProgram(t *testing.T) {
	f := newSandboxedWorker(t)
	for name, test := range map[string]struct {
		value string
		right func(string) bool
	}{
		// If the variable reached bwrap, the output would list libcap, which bwrap is linked with.
		"LD_TRACE_LOADED_OBJECTS": {"1", func(out string) bool { return strings.Contains(out, "libc.so") && !strings.Contains(out, "libcap") }},
		"OWN":                     {"a=b\n'c' " + strings.Repeat("long ", 20_000), func(out string) bool { return strings.HasPrefix(out, "a=b\n'c' long") && len(out) > 100_000 }},
	} {
		s := New(&workpb.CommandStep{Argv: []string{`echo "$OWN"`}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH, Env: map[string]string{name: test.value}}}, f.Isolator)
		if out, err := runStep(t, s, linesInput("")); err != nil || !test.right(out) {
			t.Errorf("%s: got %.200q, %v", name, out, err)
		}
		s.Close()
	}
}

func TestSandbox_BlocksSnoopingAndEscapes(t *testing.T) {
	f := newSandboxedWorker(t)
	f.checkSnoopingAndEscapesFail(t)
	f.Isolator, _ = sandbox.Open(sandbox.Config{Sandbox: sandbox.ModeOff, TempDir: f.TempDir, Logger: f.Logger})
	for what, script := range snoopingScripts {
		if _, err := f.run(t, script); err != nil {
			t.Errorf("nobody could %s: %v", what, err)
		}
	}
}

func (f sandboxedWorker) checkSnoopingAndEscapesFail(t *testing.T) {
	t.Helper()
	for what, script := range mergeMaps(snoopingScripts, escapeScripts) {
		isKnownLimit := f.Level() == sandbox.LevelLandlock && slices.Contains(landlockLimits, what)
		if out, err := f.run(t, script); err == nil && !isKnownLimit {
			t.Errorf("a program can %s: %s", what, out)
		}
	}
}

func mergeMaps[V any](all ...map[string]V) map[string]V {
	into := map[string]V{}
	for _, some := range all {
		maps.Copy(into, some)
	}
	return into
}

// A sandboxed program can still do everything that is allowed.
func TestSandbox_AllowsDataRootsAndPrivateFolders(t *testing.T) {
	f := newSandboxedWorker(t)
	tmp := map[sandbox.Level]string{sandbox.LevelFull: "/tmp", sandbox.LevelLandlock: "$TMPDIR"}[f.Level()]
	out, err := f.run(t, `set -e; tmp=`+tmp+`
		cat; cat @/data/in.txt; echo written > @/data/out.txt
		echo own > "$tmp/x"; cp "$tmp/x" "$HOME"; cat "$TMPDIR/x" "$HOME/x"; cat /dev/stdin < @/data/out.txt
		cd "$tmp"; mkdir locked; touch locked/x; chmod 0 locked`)
	if want := "a\nthe content of data/in.txt\nown\nown\nwritten\n"; err != nil || out != want {
		t.Errorf("got %q, %v; want %q", out, err, want)
	}
	if left, _ := filepath.Glob(f.dir + "/temp/program-*"); len(left) > 0 {
		t.Errorf("it leaves %v", left)
	}
}

// A sandboxed program can also read its own input file through the descriptor of standard input.
func TestSandbox_AllowsReopeningStdinFile(t *testing.T) {
	f := newSandboxedWorker(t)
	s := New(&workpb.CommandStep{Argv: []string{"sh", "-c", "read -r first; echo $first; cat /proc/self/fd/0"}}, f.Isolator)
	defer s.Close()
	out, err := runStep(t, s, fileInput(t, "x.txt", "one\ntwo\n", pb.Format_FORMAT_LINES, nil))
	if err != nil || out != "one\none\ntwo\n" && out != "one\ntwo\n" {
		t.Errorf("got %q, %v", out, err)
	}
}

// Every process that a program starts in its sandbox ends with the program, the batch or the worker.
func TestSandbox_LeavesNoProcessBehind(t *testing.T) {
	longtest.Skip(t)
	f := newSandboxedWorker(t)
	mark := filepath.Join(f.dir, "data", "held")
	for what, end := range map[string]string{"a program that ends": "exit 0", "one that is stopped": "echo ready; sleep 1000"} {
		ctx, cancel := context.WithCancel(t.Context())
		s := New(&workpb.CommandStep{Argv: []string{`
			mkfifo '` + mark + `'
			(exec 3<>'` + mark + `'; env -i setsid sh -c 'trap "" TERM HUP; sleep 1000 >/dev/null 2>&1') >/dev/null 2>&1 &
			` + end}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, f.Isolator)
		_ = s.Run(ctx, &newAttempt(t).Attempt, linesInput(""), &lineCallbackOutput{line: func(string) { cancel() }})
		cancel()
		s.Close()
		held := func() bool {
			// 0x800 is O_NONBLOCK, which makes the open fail if the pipe has no reader.
			writer, err := os.OpenFile(mark, os.O_WRONLY|0x800, 0)
			if err == nil {
				writer.Close()
			}
			return err == nil
		}
		// The kernel takes a moment to end a killed process.
		for began := time.Now(); held(); time.Sleep(10 * time.Millisecond) {
			if time.Since(began) > 10*time.Second {
				t.Fatalf("%s leaves a process behind", what)
			}
		}
		os.Remove(mark)
	}
}

// A program that exceeds its limit on memory or on processes fails alone, and the failure names the limit.
func TestSandbox_ReportsMemoryAndProcessLimits(t *testing.T) {
	b, err := sandbox.Open(sandbox.Config{TempDir: t.TempDir(), Logger: slog.Default()})
	if err != nil {
		t.Fatal(err)
	}
	cell, err := b.NewInstance(0)
	if err != nil || cell.Close() != nil {
		t.Fatal(err)
	}
	if cell.CgroupDir() == nil {
		t.Skip("SKIPPED: the tests' control group can't be divided, as the log says")
	}
	for _, c := range []struct {
		script string
		memory int64
		class  pb.OutcomeClass
		said   string
	}{
		{"head -c 200000000 /dev/zero | tail", 32 << 20, pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "more memory"},
		{"for i in $(seq 1100); do sleep 1000 & done; exit 1", 1 << 30, pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "1024 processes"},
	} {
		a := newAttempt(t)
		a.MemoryBytes = c.memory
		s := New(&workpb.CommandStep{Argv: []string{c.script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}, b)
		f := requireFailure(t, s.Run(t.Context(), &a.Attempt, linesInput("a\n"), &recordingOutput{}), c.class)
		if !strings.Contains(f.GetMessage(), c.said) {
			t.Errorf("%s: %s", c.script, f.GetMessage())
		}
		s.Close()
	}
}

func TestSandbox_RejectsNULInEnvironment(t *testing.T) {
	f := newSandboxedWorker(t)
	env := map[string]string{"LANG": "a\x00--bind\x00/\x00/host"}
	s := New(&workpb.CommandStep{Argv: []string{"cat", "/host" + f.dir + "/keys/worker.key"}, Options: &pb.CommandOptions{Env: env}}, f.Isolator)
	defer s.Close()
	if out, err := runStep(t, s, linesInput("")); err == nil || !strings.Contains(err.Error(), "NUL byte") {
		t.Errorf("got %q, %v", out, err)
	}
}

func TestSandbox_BlocksUserNamespaces(t *testing.T) {
	f := newSandboxedWorker(t)
	if out, err := exec.Command("bwrap", "--unshare-user", "--disable-userns", "--ro-bind", "/", "/", "--unshare-pid", "--proc", "/proc", "true").CombinedOutput(); err != nil && f.Level() == sandbox.LevelFull {
		t.Skipf("SKIPPED: bubblewrap can't disable them here: %s", out)
	}
	if _, err := f.run(t, "unshare -U true"); err == nil {
		t.Error("a program created a user namespace")
	}
}

func TestSandbox_EnforcesReadOnlyRoots(t *testing.T) {
	f := newSandboxedWorker(t)
	config := f.Config
	config.DataRoots, config.ReadOnlyRoots = []string{f.dir + "/data", f.dir}, []string{f.dir}
	config.TrustedUsers = true // the read-only root contains the temporary folder
	var err error
	if f.Isolator, err = sandbox.Open(config); err != nil {
		t.Fatal(err)
	}
	if _, err := f.run(t, "echo >>@/home/notes || rm @/home/notes || ln @/home/notes @/data/link"); err == nil {
		t.Error("a program changed a read-only root")
	}
	if _, err := f.run(t, "cp @/home/notes @/data/copy"); err != nil {
		t.Error(err)
	}
}

func TestSandbox_BlocksKernelKeyrings(t *testing.T) {
	f := newSandboxedWorker(t)
	if _, err := f.run(t, "perl -e 1"); err != nil {
		t.Skipf("SKIPPED: no perl to make system calls: %v", err)
	}
	if out, _ := f.run(t, "cat /proc/keys"); out != "" && f.Level() == sandbox.LevelFull { // Landlock can't hide this file
		t.Errorf("a program sees the names of keys: %s", out)
	}
	for _, call := range []int{syscall.SYS_ADD_KEY, syscall.SYS_REQUEST_KEY, syscall.SYS_KEYCTL} {
		out, err := f.run(t, fmt.Sprintf(`perl -e 'syscall(%d, 0, 0, 0, 0, 0); print $!+0'`, call))
		if err != nil || strings.TrimSpace(out) != strconv.Itoa(int(syscall.ENOSYS)) {
			t.Errorf("system call %d: got %q, %v; want ENOSYS", call, out, err)
		}
	}
}

// A program may do anything to its sandbox's init process. The sandbox still ends with the invocation.
func TestSandbox_EndsDespiteTamperedInitProcess(t *testing.T) {
	shortenChildWaits(t)
	stay := filepath.Join(t.TempDir(), "stay")
	if out, err := exec.Command("cc", "-w", "-o", stay, "testdata/stay.c").CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: this attack needs a C compiler for x86-64: %v %s", err, out)
	}
	f := newSandboxedWorker(t)
	f.skipWithoutInitProcess(t)
	if err := os.Rename(stay, f.dir+"/data/stay"); err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf("cd '%s/data' || exit; exec 7>lock; flock 7; ./stay", f.dir)
	for name, step := range map[string]*workpb.CommandStep{
		"input":  {Argv: []string{script}},
		"values": {Argv: []string{script + " {}"}, Each: true},
		"{out}":  {Argv: []string{"echo >{out}; " + script + " {}"}, Each: true, Out: workpb.OutUse_OUT_USE_CONTENT},
		"warm":   {Argv: []string{script}, Options: &pb.CommandOptions{Warm: true}},
	} {
		step.Options = &pb.CommandOptions{Shell: pb.Shell_SHELL_SH, Warm: step.GetOptions().GetWarm()}
		s := New(step, f.Isolator)
		_, err := runStep(t, s, linesInput("a\n"))
		s.Close()
		if err != nil && strings.Contains(err.Error(), "status 77") {
			t.Skip("SKIPPED: the system forbids ptrace")
		}
		if err := exec.Command("flock", "-w", "20", f.dir+"/data/lock", "true").Run(); err != nil {
			t.Fatalf("%s: the child lives on: %v", name, err)
		}
		if err := os.Remove(f.dir + "/data/lock"); err != nil {
			t.Fatal(err)
		}
	}
}

// Without a grace period, the sandbox's init process is often still exiting when the worker looks for children.
func TestSandbox_ExitingInitIsNotReportedAsChild(t *testing.T) {
	shortenChildWaits(t)
	childExitGracePeriod = 0
	step := &workpb.CommandStep{Argv: []string{"cp", "/dev/null", "{out}"}, ReadsStdin: true, Out: workpb.OutUse_OUT_USE_CONTENT}
	s := New(step, newSandboxedWorker(t).Isolator)
	defer s.Close()
	for range 20 {
		a := newAttempt(t)
		a.EmitNote = func(n *pb.Note) { t.Error(n.GetText()) }
		if err := s.Run(t.Context(), &a.Attempt, linesInput("a\n"), &recordingOutput{}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestSandbox_IsolatesAbstractSockets(t *testing.T) {
	f := newSandboxedWorker(t)
	const scopesSince = 6
	version, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, 0, 0, unix.LANDLOCK_CREATE_RULESET_VERSION)
	if _, err := f.run(t, "perl -MSocket -e 1"); err != nil || errno != 0 || version < scopesSince {
		t.Skipf("SKIPPED: this test needs perl (%v), and Landlock of Linux 6.12", err)
	}
	perl := func(code string) string {
		const start = `$| = 1; $at = pack_sockaddr_un("\0millrace%d"); socket(S, AF_UNIX, SOCK_STREAM, 0); socket(C, AF_UNIX, SOCK_STREAM, 0); `
		return "perl -MSocket -e '" + fmt.Sprintf(start, os.Getpid()) + code + "'"
	}
	const connect = `print connect(C, $at) ? "connected\n" : $! + 0`
	listener := New(&workpb.CommandStep{
		Argv: []string{perl(`bind(S, $at); listen(S, 5); ` + connect + `; print "\n"; sleep`)}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH},
	}, f.Isolator)
	defer listener.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var own, other string
	_ = listener.Run(ctx, &newAttempt(t).Attempt, linesInput(""), &lineCallbackOutput{line: func(line string) {
		if own == "" {
			own = line
			other, _ = f.run(t, perl(connect))
		}
		cancel()
	}})
	if own != "connected" || other != strconv.Itoa(int(syscall.EPERM)) {
		t.Errorf("the same sandbox got %q, and another %q", own, other)
	}
}

func TestSandbox_RejectsBwrapWritableByJobs(t *testing.T) {
	data := t.TempDir()
	if err := os.WriteFile(data+"/bwrap", []byte("#!/bin/sh\n: >\"$0.ran\"\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", data)
	served, err := dataroots.Open([]string{data})
	if err != nil {
		t.Fatal(err)
	}
	defer served.Close()
	b, err := sandbox.Open(sandbox.Config{Sandbox: sandbox.ModeOn, TempDir: t.TempDir(), CheckUnwritable: served.CheckNotWritableByJobs, Logger: slog.Default()})
	if _, missing := os.Stat(data + "/bwrap.ran"); b.Level() == sandbox.LevelFull || missing == nil {
		t.Errorf("it ran: %v", err)
	}
}

// A program can pass a descriptor of any folder that it sees to another job, which keeps it after the sandbox has
// ended. Here the test takes the descriptors itself.
func TestSandbox_FoldersStayReadOnlyAfterExit(t *testing.T) {
	f := newSandboxedWorker(t)
	f.skipWithoutInitProcess(t)
	s := New(&workpb.CommandStep{Argv: []string{"sh", "-c", "echo; exec sleep 1000"}}, f.Isolator)
	defer s.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var etc, proc *os.Root
	var first processHandle
	_ = s.Run(ctx, &newAttempt(t).Attempt, linesInput(""), &lineCallbackOutput{line: func(string) {
		defer cancel()
		for key := range liveProcesses.Range {
			init := strconv.Itoa(key.(*process).sandboxInstance.InitPID())
			first = openProcessHandle(t, init)
			etc, _ = os.OpenRoot("/proc/" + init + "/root/etc")
			proc, _ = os.OpenRoot("/proc/" + init + "/root/proc")
		}
	}})
	if etc == nil || proc == nil {
		t.Skip("SKIPPED: the test can't open the sandbox's folders")
	}
	defer etc.Close()
	defer proc.Close()
	first.assertExits(t, "the sandbox")
	if _, err := etc.ReadFile("passwd"); err != nil {
		t.Fatal(err)
	}
	if err := etc.Mkdir("planted", 0o755); err == nil {
		t.Error("the copy of /etc can be changed")
	}
	if file, err := proc.OpenFile("sys/kernel/core_pattern", os.O_WRONLY, 0); err == nil {
		file.Close()
		t.Error("the kernel's settings can be changed")
	}
}

// A program can write to its own folders even if a read-only root contains them.
func TestSandbox_PrivateFoldersWritableInReadOnlyRoot(t *testing.T) {
	f := newSandboxedWorker(t)
	config := f.Config
	config.DataRoots, config.CacheDir = []string{f.dir}, f.dir+"/cache"
	config.ReadOnlyRoots, config.TrustedUsers = config.DataRoots, true
	b, err := sandbox.Open(config)
	if err != nil {
		t.Fatal(err)
	}
	script := "set -e; touch ~/own ~/.cache/model; echo made >{out}"
	step := &workpb.CommandStep{Argv: []string{script}, ReadsStdin: true, Out: workpb.OutUse_OUT_USE_CONTENT, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}
	s := New(step, b.ForUser("ann", nil))
	defer s.Close()
	a, out := newAttempt(t), &recordingOutput{}
	a.TempDir = func() (string, error) { return f.dir + "/temp", nil }
	if err := s.Run(t.Context(), &a.Attempt, linesInput("a\n"), out); err != nil || out.String() != "made\n" {
		t.Errorf("got %q, %v", out, err)
	}
}

// In a container, root usually lacks CAP_SYS_ADMIN, but may make user namespaces.
func TestSandbox_WorksAsRootWithoutSysAdmin(t *testing.T) {
	limited := []string{"--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin"}
	if out, err := exec.Command("setpriv", append(limited, "bwrap", "--unshare-user", "--disable-userns", "--ro-bind", "/", "/", "true")...).CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: this test needs root, setpriv and bubblewrap 0.8: %v %s", err, out)
	}
	out, err := exec.Command("setpriv", append(limited, os.Args[0], "-test.v", "-test.run=^TestSandbox_FoldersStayReadOnlyAfterExit$")...).CombinedOutput()
	if err != nil || !strings.Contains(string(out), "--- PASS") {
		t.Errorf("%v: %s", err, out)
	}
}

// Installers such as uv move and link files between folders. The test uses ln, because mv would fall back to copying.
func TestSandbox_AllowsLinksBetweenFolders(t *testing.T) {
	if _, err := newSandboxedWorker(t).run(t, "cd @/data && mkdir a b && touch a/file && ln a/file b/file"); err != nil {
		t.Error(err)
	}
}
