package sandbox

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// newFakeCgroup creates a folder that imitates the files of a control group.
func newFakeCgroup(t *testing.T, controllers string) string {
	t.Helper()
	path := t.TempDir()
	for name, text := range map[string]string{"cgroup.controllers": controllers, "cgroup.procs": "", "cgroup.subtree_control": ""} {
		if err := writeCgroupFile(path, name, text); err != nil {
			t.Fatal(err)
		}
	}
	return path
}

func readTestFile(t *testing.T, path ...string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(path...))
	if err != nil {
		t.Error(err)
	}
	return string(text)
}

// A program's control group limits it, and reports which limit the program reached.
func TestCgroup_SetsAndReportsLimits(t *testing.T) {
	path := newFakeCgroup(t, "cpu memory pids\n")
	all, err := enableChildCgroups(path, 77)
	if err != nil {
		t.Fatal(err)
	}
	if readTestFile(t, path, "worker/cgroup.procs") != "77" || readTestFile(t, path, "cgroup.subtree_control") != "+memory +pids" {
		t.Error("the worker is still in the group that is divided")
	}
	b := &Isolator{Config: Config{TempDir: t.TempDir()}, parentCgroup: all}
	cell, err := b.NewInstance(64 << 20)
	if err != nil {
		t.Fatal(err)
	}
	at := cell.cgroup.path
	if readTestFile(t, at, "memory.max") != "67108864" || readTestFile(t, at, "memory.oom.group") != "1" || readTestFile(t, at, "pids.max") != "1024" || cell.CgroupDir().Name() != at {
		t.Error("it bounds nothing")
	}
	if cell.SetMemoryLimit(128 << 20); readTestFile(t, at, "memory.max") != "134217728" {
		t.Error("a larger batch gets no more memory")
	}
	for _, c := range []struct {
		memory, pids    string
		killed, bounded bool
	}{
		{"max 3\noom 1\noom_kill 0\n", "max 0\n", false, false},
		{"oom 1\noom_kill 2\noom_group_kill 1\n", "max 0\n", true, false}, {"oom_kill 0\n", "max 7\n", false, true},
	} {
		if err := writeCgroupFile(at, "memory.events", c.memory); err != nil {
			t.Fatal(err)
		}
		if err := writeCgroupFile(at, "pids.events", c.pids); err != nil {
			t.Fatal(err)
		}
		if killed, bounded := cell.LimitsReached(); killed != c.killed || bounded != c.bounded {
			t.Errorf("%+v: %t, %t", c, killed, bounded)
		}
	}
	// Remove the fake group's files by hand. In a real control group, the kernel removes them with the group.
	os.RemoveAll(at)
	if err := cell.Close(); err != nil {
		t.Error(err)
	}
}

func TestCgroup_FailedSetupMovesWorkerBack(t *testing.T) {
	if _, err := enableChildCgroups(newFakeCgroup(t, "cpu pids"), 77); err == nil || !strings.Contains(err.Error(), `"memory"`) {
		t.Error(err)
	}
	busy := newFakeCgroup(t, "memory pids")
	if err := os.Remove(busy + "/cgroup.subtree_control"); err != nil {
		t.Fatal(err)
	}
	// Put a folder in the file's place, so that writing to it fails.
	if err := os.Mkdir(busy+"/cgroup.subtree_control", 0o755); err != nil {
		t.Fatal(err)
	}
	if _, err := enableChildCgroups(busy, 77); err == nil || readTestFile(t, busy, "cgroup.procs") != "77" {
		t.Error("the worker isn't back where it was:", err)
	}
}
