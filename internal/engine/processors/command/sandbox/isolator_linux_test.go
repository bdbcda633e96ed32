package sandbox

import (
	"log/slog"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

func skipWithoutSandbox(t *testing.T) {
	t.Helper()
	if _, err := Open(Config{Sandbox: ModeOn, DisableCgroups: true, TempDir: t.TempDir(), Logger: slog.Default()}); err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
}

// checkOnlyLimitsAreLost opens an isolator in each mode, with a control group in which no program can start.
func checkOnlyLimitsAreLost(t *testing.T, group, wantHint string) {
	t.Helper()
	for _, mode := range Modes {
		var log strings.Builder
		b, err := Open(Config{Sandbox: mode, CgroupPath: group, TempDir: t.TempDir(), Logger: slog.New(slog.NewTextHandler(&log, nil))})
		must.OK(t, err)
		if b.IsSandboxed() != (mode != ModeOff) || b.parentCgroup != "" {
			t.Errorf("--sandbox %s: sandboxed is %t, and the control group is %q", mode, b.IsSandboxed(), b.parentCgroup)
		}
		if _, warning, _ := strings.Cut(log.String(), "without memory and process limits"); !strings.Contains(warning, wantHint) {
			t.Errorf("--sandbox %s: want a warning with %q, got %q", mode, wantHint, log.String())
		}
	}
}

func TestOpen_ReportsUnusableControlGroup(t *testing.T) {
	skipWithoutSandbox(t)
	checkOnlyLimitsAreLost(t, t.TempDir(), "cannot start a program in a control group")
	checkOnlyLimitsAreLost(t, t.TempDir()+"/missing", "Delegate=yes")
}

// The test runs itself again under the seccomp rule that systemd's RestrictNamespaces= installs.
func TestOpen_ReportsBlockedClone3(t *testing.T) {
	skipWithoutSandbox(t)
	if rerunWithoutSyscall(t, unix.SYS_CLONE3) {
		checkOnlyLimitsAreLost(t, t.TempDir(), "RestrictNamespaces=")
	}
}

// rerunWithoutSyscall runs the test again in a process in which a system call fails with ENOSYS. It returns true in
// that process.
func rerunWithoutSyscall(t *testing.T, number uint32) (isRerun bool) {
	if os.Getenv("TEST_SYSCALL_BLOCKED") != "" {
		return true
	}

	runtime.LockOSThread() // never unlocked, so that the filtered thread ends with the test
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
		{Code: unix.BPF_JMP | unix.BPF_JEQ, K: number, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	must.OK(t, unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&program))); errno != 0 {
		t.Fatal(errno)
	}

	t.Setenv("TEST_SYSCALL_BLOCKED", "1")
	if out, err := exec.Command(must.Get(os.Executable()), "-test.run=^"+t.Name()+"$").CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
	return false
}

func TestOpen_KeepsLimitsAfterUnrelatedFailure(t *testing.T) {
	b, err := Open(Config{Sandbox: ModeOff, CgroupPath: t.TempDir(), TempDir: os.DevNull, Logger: slog.Default()})
	must.OK(t, err)
	if b.parentCgroup == "" {
		t.Error("an unusable temporary folder disabled the limits")
	}
}

// The test runs itself again as on a kernel without Landlock, so that there is no fallback.
func TestOpen_AdvisesInstallingOnlyMissingBubblewrap(t *testing.T) {
	if !rerunWithoutSyscall(t, unix.SYS_LANDLOCK_CREATE_RULESET) {
		return
	}
	for script, want := range map[string]string{
		"":                  "install bubblewrap",
		"#!/bin/sh\nexit 1": "RestrictSUIDSGID=",
		"not a program":     "exec format error",
	} {
		folder := t.TempDir()
		t.Setenv("PATH", folder)
		if script != "" {
			must.OK(t, os.WriteFile(folder+"/bwrap", []byte(script), 0o755))
		}
		_, err := Open(Config{Sandbox: ModeOn, TempDir: t.TempDir(), Logger: slog.Default()})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "install bubblewrap") != (script == "") {
			t.Errorf("bwrap is %q: got %v, want an error with %q", script, err, want)
		}
	}
}
