package box

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// tree creates a folder that imitates the files of a control group.
func tree(t *testing.T, controllers string) string {
	t.Helper()
	path := t.TempDir()
	for name, text := range map[string]string{"cgroup.controllers": controllers, "cgroup.procs": "", "cgroup.subtree_control": ""} {
		if err := write(path, name, text); err != nil {
			t.Fatal(err)
		}
	}
	return path
}

func read(t *testing.T, path ...string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(path...))
	if err != nil {
		t.Error(err)
	}
	return string(text)
}

// A program's control group limits it, and reports which limit the program reached.
func TestGroups(t *testing.T) {
	path := tree(t, "cpu memory pids\n")
	all, err := divide(path, 77)
	if err != nil {
		t.Fatal(err)
	}
	if read(t, path, "worker/cgroup.procs") != "77" || read(t, path, "cgroup.subtree_control") != "+memory +pids" {
		t.Error("the worker is still in the group that is divided")
	}
	b := &Box{Config: Config{Temp: t.TempDir()}, groups: all}
	cell, err := b.Cell(64 << 20)
	if err != nil {
		t.Fatal(err)
	}
	at := cell.group.path
	if read(t, at, "memory.max") != "67108864" || read(t, at, "memory.oom.group") != "1" || read(t, at, "pids.max") != "1024" || cell.Group().Name() != at {
		t.Error("it bounds nothing")
	}
	if cell.SetMemory(128 << 20); read(t, at, "memory.max") != "134217728" {
		t.Error("a larger batch gets no more memory")
	}
	for _, c := range []struct {
		memory, pids    string
		killed, bounded bool
	}{
		{"max 3\noom 1\noom_kill 0\n", "max 0\n", false, false},
		{"oom 1\noom_kill 2\noom_group_kill 1\n", "max 0\n", true, false}, {"oom_kill 0\n", "max 7\n", false, true},
	} {
		if err := write(at, "memory.events", c.memory); err != nil {
			t.Fatal(err)
		}
		if err := write(at, "pids.events", c.pids); err != nil {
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

func TestAGroupThatCantBeDivided(t *testing.T) {
	if _, err := divide(tree(t, "cpu pids"), 77); err == nil || !strings.Contains(err.Error(), `"memory"`) {
		t.Error(err)
	}
	busy := tree(t, "memory pids")
	if err := os.Remove(busy + "/cgroup.subtree_control"); err != nil {
		t.Fatal(err)
	}
	// Put a folder in the file's place, so that writing to it fails.
	if err := os.Mkdir(busy+"/cgroup.subtree_control", 0o755); err != nil {
		t.Fatal(err)
	}
	if _, err := divide(busy, 77); err == nil || read(t, busy, "cgroup.procs") != "77" {
		t.Error("the worker isn't back where it was:", err)
	}
}
