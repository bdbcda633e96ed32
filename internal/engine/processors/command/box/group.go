package box

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// MaxProcesses is how many processes and threads a program may have at once.
const MaxProcesses = 1024

// groups is the path of the worker's control group (version 2), which has a subgroup for each program. It is
// empty if programs have no limits.
type groups string

// DivideGroup prepares this process's control group to have a subgroup for each program, and returns the group's
// path. A supervisor must call it before starting a worker, because it works only while the caller is the group's
// only process.
func DivideGroup() (string, error) {
	text, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(text)) {
		if path, ok := strings.CutPrefix(strings.TrimSpace(line), "0::"); ok {
			divided, err := divide(filepath.Join("/sys/fs/cgroup", path), os.Getpid())
			return string(divided), err
		}
	}
	return "", errors.New("the system has no control groups of version 2")
}

// openGroups returns the control group under which programs get their subgroups. That is the group `divided`, if a
// supervisor has prepared one with DivideGroup. Otherwise openGroups prepares this process's own group. It also
// removes the empty subgroups that a crashed worker left behind.
func openGroups(divided string) (groups, error) {
	if divided == "" {
		path, err := DivideGroup()
		return groups(path), err
	}
	entries, _ := os.ReadDir(divided)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), groupPrefix) {
			_ = syscall.Rmdir(filepath.Join(divided, entry.Name()))
		}
	}
	return groups(divided), nil
}

// groupPrefix begins the name of each program's group.
const groupPrefix = "program-"

// divide prepares a group for subgroups. Such a group can't contain processes, so the worker moves into its
// own subgroup.
func divide(path string, worker int) (groups, error) {
	controllers, err := os.ReadFile(filepath.Join(path, "cgroup.controllers"))
	if err != nil {
		return "", err
	}
	for _, wanted := range []string{"memory", "pids"} {
		if !slices.Contains(strings.Fields(string(controllers)), wanted) {
			return "", fmt.Errorf("the control group %s has no controller %q", path, wanted)
		}
	}
	below := filepath.Join(path, "worker")
	pid := strconv.Itoa(worker)
	if err := os.Mkdir(below, 0o755); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", err
	}
	if err = write(below, "cgroup.procs", pid); err == nil {
		err = write(path, "cgroup.subtree_control", "+memory +pids")
	}
	if err != nil { // the group contains other processes, so undo the move
		_ = write(path, "cgroup.procs", pid)
		_ = syscall.Rmdir(below)
		return "", err
	}
	return groups(path), nil
}

func write(group, name, text string) error {
	return os.WriteFile(filepath.Join(group, name), []byte(text), 0o644)
}

// group is the control group of a program.
type group struct {
	path   string
	dir    *os.File
	memory int64 // the limit in bytes; 0 for none
}

// make creates the control group for one program.
func (g groups) make(memory int64) (*group, error) {
	if g == "" {
		return nil, nil
	}
	path, err := os.MkdirTemp(string(g), groupPrefix)
	if err != nil {
		return nil, fmt.Errorf("make a control group for a program: %w", err)
	}
	made := &group{path: path}
	_ = write(path, "memory.swap.max", "0") // ignore errors: a system without swap lacks this file
	err = errors.Join(write(path, "memory.oom.group", "1"), write(path, "pids.max", strconv.Itoa(MaxProcesses)), made.setMemory(memory))
	if err == nil {
		made.dir, err = os.Open(path)
	}
	if err != nil {
		return nil, errors.Join(err, made.close())
	}
	return made, nil
}

// setMemory sets the memory limit.
func (g *group) setMemory(memory int64) error {
	if g == nil || g.memory == memory {
		return nil
	}
	g.memory = memory
	return write(g.path, "memory.max", strconv.FormatInt(memory, 10))
}

// count reads an event counter of the group.
func (g *group) count(file, event string) int {
	text, _ := os.ReadFile(filepath.Join(g.path, file))
	for line := range strings.Lines(string(text)) {
		if n, ok := strings.CutPrefix(line, event+" "); ok {
			times, _ := strconv.Atoi(strings.TrimSpace(n))
			return times
		}
	}
	return 0
}

// Removing a group is retried, because its processes take a moment to exit.
const (
	maxTries = 200
	pause    = time.Millisecond
)

// close kills the processes in the group, and removes it.
func (g *group) close() (err error) {
	if g == nil {
		return nil
	}
	if g.dir != nil {
		g.dir.Close()
	}
	_ = write(g.path, "cgroup.kill", "1")
	for range maxTries {
		if err = syscall.Rmdir(g.path); !errors.Is(err, syscall.EBUSY) {
			break
		}
		time.Sleep(pause)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the control group of a program: %w", err)
	}
	return nil
}
