package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// This file reads the CPU time of processes from /proc.

// cpuTick is the unit of the times in /proc.
const cpuTick = 10 * time.Millisecond

// processStat is a part of /proc/PID/stat.
type processStat struct {
	parent      int
	isZombie    bool
	ownTicks    int // user and system time
	reapedTicks int // the same for the children that the process has waited for
}

func readProcessStat(pid int) (processStat, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return processStat{}, fmt.Errorf("read the CPU time of process %d: %w", pid, err)
	}

	// The process's name may contain spaces and parentheses. For the fields after it, see proc_pid_stat(5).
	text := string(data)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	if len(fields) < 15 {
		return processStat{}, fmt.Errorf("process %d has the unexpected status %q", pid, text)
	}
	number := func(i int) int {
		n, _ := strconv.Atoi(fields[i])
		return n
	}
	return processStat{
		parent: number(1), isZombie: fields[0] == "Z", ownTicks: number(11) + number(12), reapedTicks: number(13) + number(14),
	}, nil
}

// processCPUTicks returns a process's user and system CPU time.
func processCPUTicks(pid int) (int, error) {
	stat, err := readProcessStat(pid)
	return stat.ownTicks, err
}

// measureDescendantCPU returns the CPU time that all descendants of this process use while run runs. Nothing else may
// wait for a child of this process in the meantime.
func measureDescendantCPU(run func() error) (time.Duration, error) {
	// A process that outlives its parent, such as the first process of a sandbox, would take its time to init.
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("adopt orphaned processes: %w", err)
	}
	defer unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

	before, err := descendantCPUTicks()
	if err != nil {
		return 0, err
	}
	if err := run(); err != nil {
		return 0, err
	}
	after, err := descendantCPUTicks()
	return time.Duration(after-before) * cpuTick, err
}

// descendantCPUTicks returns the CPU time of all descendants of this process, whether they are running or have ended.
func descendantCPUTicks() (int, error) {
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return 0, err
	}

	self := os.Getpid()
	stats := map[int]processStat{}
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil || pid == self {
			continue
		}
		stat, err := readProcessStat(pid)
		switch {
		case err != nil: // the process has just ended
		case stat.isZombie && stat.parent == self:
			// The kernel adds up the time of reaped children exactly, whereas /proc rounds each short process down to 0.
			unix.Wait4(pid, nil, 0, nil)
		default:
			stats[pid] = stat
		}
	}

	own, err := readProcessStat(self)
	ticks := own.reapedTicks
	for _, stat := range stats {
		ancestor := stat.parent
		for ancestor != self && ancestor != 0 {
			ancestor = stats[ancestor].parent
		}
		if ancestor == self {
			ticks += stat.ownTicks + stat.reapedTicks
		}
	}
	return ticks, err
}
