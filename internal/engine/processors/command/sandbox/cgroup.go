package sandbox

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

// This file limits each program's memory and processes with a control group (cgroup v2). The worker's own group is
// divided into these subgroups:
//
//    - worker, to which the worker moves, because a group with subgroups may not contain processes itself.
//    - program-XXXX, one for each running program and its descendants.

// MaxProcesses is how many processes and threads a program may have at once.
const MaxProcesses = 1024

// parentCgroup is the path of the worker's control group (version 2), which has a subgroup for each program. It is
// empty if programs have no limits.
type parentCgroup string

// PrepareOwnCgroup prepares this process's control group to have a subgroup for each program, and returns the group's
// path. A supervisor must call it before starting a worker, because it works only while the caller is the group's
// only process.
func PrepareOwnCgroup() (string, error) {
	text, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(text)) {
		if path, ok := strings.CutPrefix(strings.TrimSpace(line), "0::"); ok {
			prepared, err := enableChildCgroups(filepath.Join("/sys/fs/cgroup", path), os.Getpid())
			return string(prepared), err
		}
	}
	return "", errors.New("the system has no control groups of version 2")
}

// openParentCgroup returns the control group under which programs get their subgroups. That is preparedPath, if a
// supervisor has prepared one with PrepareOwnCgroup. Otherwise openParentCgroup prepares this process's own group. It
// also removes the empty subgroups that a crashed worker left behind.
func openParentCgroup(preparedPath string) (parentCgroup, error) {
	if preparedPath == "" {
		path, err := PrepareOwnCgroup()
		return parentCgroup(path), err
	}

	entries, _ := os.ReadDir(preparedPath)
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), programCgroupPrefix) {
			_ = syscall.Rmdir(filepath.Join(preparedPath, entry.Name()))
		}
	}
	return parentCgroup(preparedPath), nil
}

// programCgroupPrefix begins the name of each program's group.
const programCgroupPrefix = "program-"

// enableChildCgroups prepares a group for subgroups. Such a group can't contain processes, so the worker moves into its
// own subgroup.
func enableChildCgroups(path string, workerPID int) (parentCgroup, error) {
	controllers, err := os.ReadFile(filepath.Join(path, "cgroup.controllers"))
	if err != nil {
		return "", err
	}
	for _, wanted := range []string{"memory", "pids"} {
		if !slices.Contains(strings.Fields(string(controllers)), wanted) {
			return "", fmt.Errorf("the control group %s has no controller %q", path, wanted)
		}
	}

	workerGroup := filepath.Join(path, "worker")
	pid := strconv.Itoa(workerPID)
	if err := os.Mkdir(workerGroup, 0o755); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", err
	}
	if err = writeCgroupFile(workerGroup, "cgroup.procs", pid); err == nil {
		err = writeCgroupFile(path, "cgroup.subtree_control", "+memory +pids")
	}
	if err != nil { // the group contains other processes, so undo the move
		_ = writeCgroupFile(path, "cgroup.procs", pid)
		_ = syscall.Rmdir(workerGroup)
		return "", err
	}
	return parentCgroup(path), nil
}

func writeCgroupFile(group, name, text string) error {
	return os.WriteFile(filepath.Join(group, name), []byte(text), 0o644)
}

// programCgroup is the control group of a program.
type programCgroup struct {
	path             string
	dir              *os.File
	memoryLimitBytes int64 // the limit in bytes; 0 for none
}

// createChild creates the control group for one program, with a memory limit in bytes. It returns nil if programs have
// no limits.
func (g parentCgroup) createChild(memory int64) (*programCgroup, error) {
	if g == "" {
		return nil, nil
	}
	path, err := os.MkdirTemp(string(g), programCgroupPrefix)
	if err != nil {
		return nil, fmt.Errorf("make a control group for a program: %w", err)
	}

	group := &programCgroup{path: path}
	_ = writeCgroupFile(path, "memory.swap.max", "0") // ignore errors: a system without swap lacks this file
	err = errors.Join(
		writeCgroupFile(path, "memory.oom.group", "1"), // running out of memory kills all of the program's processes
		writeCgroupFile(path, "pids.max", strconv.Itoa(MaxProcesses)),
		group.setMemoryLimit(memory),
	)
	if err != nil {
		return nil, errors.Join(err, group.killAndRemove())
	}

	group.dir, err = os.Open(path)
	if err != nil {
		return nil, errors.Join(err, group.killAndRemove())
	}
	return group, nil
}

// setMemoryLimit sets the memory limit.
func (g *programCgroup) setMemoryLimit(memory int64) error {
	if g == nil || g.memoryLimitBytes == memory {
		return nil
	}
	g.memoryLimitBytes = memory
	return writeCgroupFile(g.path, "memory.max", strconv.FormatInt(memory, 10))
}

// readEventCount reads an event counter of the group.
func (g *programCgroup) readEventCount(file, event string) int {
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
	maxCgroupRemoveTries   = 200
	cgroupRemoveRetryDelay = time.Millisecond
)

// killAndRemove kills the processes in the group, and removes it.
func (g *programCgroup) killAndRemove() (err error) {
	if g == nil {
		return nil
	}
	if g.dir != nil {
		g.dir.Close()
	}

	_ = writeCgroupFile(g.path, "cgroup.kill", "1")
	for range maxCgroupRemoveTries {
		if err = syscall.Rmdir(g.path); !errors.Is(err, syscall.EBUSY) {
			break
		}
		time.Sleep(cgroupRemoveRetryDelay)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the control group of a program: %w", err)
	}
	return nil
}
