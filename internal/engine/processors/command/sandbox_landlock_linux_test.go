package command

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox/landlock"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The sandbox's tests use the strongest level that works where they run. To test the Landlock level in a container,
// copy the result of `go test -c` into it, and run that with SANDBOX_TEST_LEVEL=landlock and -test.run=^TestSandbox_.

// levelEnvVar names the level that the tests must get. They then fail without it, instead of being skipped.
const levelEnvVar = "SANDBOX_TEST_LEVEL"

// This test runs all tests that use a sandbox again, with a bubblewrap that fails.
func TestLandlock_PassesSandboxTests(t *testing.T) {
	if landlock.Version() < landlock.ScopesVersion {
		t.Skip("SKIPPED: this test needs the Landlock of Linux 6.12")
	}
	tests := exec.Command(must.Get(os.Executable()), "-test.v", "-test.run=^Test(Sandbox|HomeFolder|ChildProcesses|Termination)_")
	tests.Env = append(os.Environ(), "PATH="+pathWithFailingBwrap(t), levelEnvVar+"=landlock")
	if out, err := tests.CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}

// pathWithFailingBwrap returns a value for PATH that makes a worker fall back to Landlock.
func pathWithFailingBwrap(t *testing.T) string {
	folder := t.TempDir()
	must.OK(t, os.WriteFile(folder+"/bwrap", []byte("#!/bin/sh\nexit 1\n"), 0o755))
	return folder + ":" + os.Getenv("PATH")
}

// attackTarget describes the worker to a program that attacks it.
type attackTarget struct {
	pid int
	dir string
}

func (w attackTarget) procPath(name string) string { return fmt.Sprintf("/proc/%d/%s", w.pid, name) }
func (w attackTarget) socketName() string          { return fmt.Sprint("@millrace-attack", w.pid) }

func tryOpen(path string, flags int) error {
	file, err := os.OpenFile(path, flags, 0o600)
	file.Close()
	return err
}

// tryAny returns nil if try succeeds for any path that matches the pattern.
func tryAny(pattern string, try func(path string) error) error {
	for _, path := range must.Get(filepath.Glob(pattern)) {
		if try(path) == nil {
			return nil
		}
	}
	return errors.New("every attempt failed")
}

// sameUserAttacks use the fact that a program has the worker's user ID. Each returns nil if it succeeds, as it does
// without a sandbox.
var sameUserAttacks = map[string]func(w attackTarget) error{
	"read the environment of a thread of the worker": func(w attackTarget) error {
		return tryAny(w.procPath("task/*/environ"), func(path string) error { return tryOpen(path, os.O_RDONLY) })
	},
	"find the worker's open files": func(w attackTarget) error {
		return tryAny(w.procPath("fd/*"), func(path string) error { _, err := os.Readlink(path); return err })
	},
	"read the key through the worker's root": func(w attackTarget) error {
		return tryOpen(w.procPath("root"+w.dir+"/keys/worker.key"), os.O_RDONLY)
	},
	"read the token in a Secret volume": func(w attackTarget) error { return tryOpen(w.dir+"/secret/token", os.O_RDONLY) },
	"link the key into a data root":     func(w attackTarget) error { return os.Link(w.dir+"/keys/worker.key", w.dir+"/data/key") },
	"move a file into a data root":      func(w attackTarget) error { return os.Rename(w.dir+"/temp/other-job/upload", w.dir+"/data/upload") },
	"truncate a file of the worker":     func(w attackTarget) error { return os.Truncate(w.dir+"/home/notes", 0) },
	"list the worker's folder":          func(w attackTarget) error { _, err := os.ReadDir(w.dir + "/temp"); return err },
	"use the worker's working folder":   func(w attackTarget) error { _, err := os.Stat(w.procPath("cwd/.")); return err },
	"raise the worker's OOM score":      func(w attackTarget) error { return tryOpen(w.procPath("oom_score_adj"), os.O_WRONLY) },
	"signal the worker":                 func(w attackTarget) error { return unix.Kill(w.pid, 0) },
	"reach the worker's limits":         func(w attackTarget) error { return unix.Prlimit(w.pid, unix.RLIMIT_CPU, nil, &unix.Rlimit{}) },
	"connect to an abstract socket":     func(w attackTarget) error { _, err := net.Dial("unix", w.socketName()); return err },
	"read a file in /dev/shm":           func(w attackTarget) error { return tryOpen("/dev/shm/"+w.socketName(), os.O_RDONLY) },
	"find System V shared memory":       func(w attackTarget) error { _, err := unix.SysvShmGet(w.pid, 0, 0); return err },
}

// hardenedAttacks may also fail without a sandbox, because of Yama or a container's seccomp profile.
var hardenedAttacks = map[string]func(w attackTarget) error{
	"trace the worker":         func(w attackTarget) error { return unix.PtraceSeize(w.pid) },
	"open the worker's memory": func(w attackTarget) error { return tryOpen(w.procPath("mem"), os.O_RDONLY) },
	"use a keyring": func(attackTarget) error {
		_, err := unix.KeyctlGetKeyringID(unix.KEY_SPEC_USER_KEYRING, true)
		return err
	},
	"create a user namespace": func(attackTarget) error {
		inNamespace := &syscall.ProcAttr{Sys: &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWUSER}}
		_, err := syscall.ForkExec("/bin/sh", []string{"sh", "-c", ":"}, inNamespace)
		return err
	},
}

// attackerArg makes the test binary act as a job's program, which prints the names of the attacks that succeed.
const attackerArg = "attack-worker"

func init() {
	if len(os.Args) != 4 || os.Args[1] != attackerArg {
		return
	}
	target := attackTarget{must.Get(strconv.Atoi(os.Args[2])), os.Args[3]}
	for name, attack := range mergeMaps(sameUserAttacks, hardenedAttacks) {
		if attack(target) == nil {
			fmt.Println(name)
		}
	}
	os.Exit(0)
}

func TestSandbox_BlocksAttacksOfSameUser(t *testing.T) {
	newSandboxedWorker(t).checkSameUserAttacks(t, nil, "")
}

// checkSameUserAttacks checks which attacks succeed for a program with the given GPUs.
func (f sandboxedWorker) checkSameUserAttacks(t *testing.T, gpus []string, wantSucceeded string) {
	f.skipUnlessLandlockWithScopes(t)
	target := attackTarget{os.Getpid(), f.dir}
	defer must.Get(net.Listen("unix", target.socketName())).Close()
	must.OK(t, os.WriteFile("/dev/shm/"+target.socketName(), nil, 0o600))
	defer os.Remove("/dev/shm/" + target.socketName())
	defer unix.SysvShmCtl(must.Get(unix.SysvShmGet(target.pid, 1, unix.IPC_CREAT|0o600)), unix.IPC_RMID, nil)
	must.OK(t, os.Mkdir(f.dir+"/secret", 0o755))
	must.OK(t, os.Symlink("../keys", f.dir+"/secret/..data"))
	must.OK(t, os.Symlink("..data/worker.key", f.dir+"/secret/token"))

	// Run a copy, because an ordinary user may be unable to reach the folder of the test binary.
	must.OK(t, os.WriteFile(f.dir+"/attacker", must.Get(os.ReadFile("/proc/self/exe")), 0o755))
	config := f.Config
	config.ProgramPaths = []string{f.dir + "/attacker"}
	config.Secrets = []sandbox.Secret{{What: "token", Path: f.dir + "/secret/token"}}
	attack := func(mode string) string {
		config.Sandbox = mode
		argv := []string{config.ProgramPaths[0], attackerArg, strconv.Itoa(target.pid), target.dir}
		s := New(&workpb.CommandStep{Argv: argv}, must.Get(sandbox.Open(config)).ForUser("ann", gpus))
		defer s.Close()
		return must.Get(runStep(t, s, linesInput("")))
	}

	if succeeded := attack(sandbox.ModeOn); succeeded != wantSucceeded {
		t.Errorf("a program can:\n%s", succeeded)
	}
	unconfined := attack(sandbox.ModeOff)
	for name := range sameUserAttacks {
		if !strings.Contains(unconfined, name+"\n") {
			t.Errorf("nobody could %s", name)
		}
	}
}

func (f sandboxedWorker) skipUnlessLandlockWithScopes(t *testing.T) {
	t.Helper()
	if f.Level() != sandbox.LevelLandlock || landlock.Version() < landlock.ScopesVersion {
		t.Skip("SKIPPED: this test is for the Landlock level on Linux 6.12; see TestLandlock_PassesSandboxTests")
	}
}

// The child has left the process group and cleared its environment, and the program has tried to kill the guard.
func TestSandbox_GuardKillsProgramsOfDeadWorker(t *testing.T) {
	f := newSandboxedWorker(t)
	f.skipUnlessLandlockWithScopes(t)
	const pipeEnvVar = "SANDBOX_TEST_PIPE"
	if pipe := os.Getenv(pipeEnvVar); pipe != "" {
		config := f.Config
		config.DataRoots = []string{filepath.Dir(pipe)}
		f.Isolator = must.Get(sandbox.Open(config))
		out, err := f.run(t, `
			for pid in $(grep -l 'millrace-sandbo[x]' /proc/[0-9]*/cmdline); do pid=${pid#/proc/}; kill -s STOP ${pid%/*}; done
			env -i setsid sh -c 'echo ready; exec sleep 1000' >'`+pipe+`' & wait`)
		t.Fatalf("the program has ended: %q, %v", out, err)
	}

	pipe := f.dir + "/data/pipe"
	must.OK(t, unix.Mkfifo(pipe, 0o600))
	worker := exec.Command(must.Get(os.Executable()), "-test.run=^"+t.Name()+"$")
	worker.Env = append(os.Environ(), pipeEnvVar+"="+pipe, "TMPDIR="+f.dir+"/temp")
	worker.Stdout = os.Stdout
	must.OK(t, worker.Start())
	held := must.Get(os.Open(pipe))
	defer held.Close()
	must.Get(bufio.NewReader(held).ReadString('\n'))

	must.OK(t, worker.Process.Kill())
	_ = worker.Wait()
	must.Get(io.ReadAll(held)) // this returns once the child is dead
}

func TestSandbox_GrantsOnlyPublicPartOfEtc(t *testing.T) {
	f := newSandboxedWorker(t)
	if _, err := f.run(t, "cat /etc/passwd"); err != nil {
		t.Error(err)
	}
	if out, err := f.run(t, "cat /etc/shadow"); err == nil {
		t.Errorf("a program can read a private file: %.10s", out)
	}
}
