package embedded

import (
	"io/fs"
	"math"
	"os"
	"runtime"
	"strconv"
	"strings"
)

// Linux limits the number of tasks, which are processes and threads, for each user and for each cgroup. A Go process
// crashes if it can't create a thread, so the slots must fit these limits before any program starts.

const (
	// tasksPerProgram estimates the tasks of one invocation: the thread that waits for it, and a shell with a short
	// pipeline or a sandbox.
	tasksPerProgram = 5
	// reservedTasks is for the worker's own threads, in addition to one for each core.
	reservedTasks = 20
)

// FitSlotsToProcessLimit returns how many of the wanted slots the limits on processes allow, if each slot runs the
// given number of programs. If that is fewer than wanted, it also returns the name of the limit. It allows at least one.
func FitSlotsToProcessLimit(wanted, programsPerSlot int) (slots int, limit string) {
	reserved := reservedTasks + runtime.GOMAXPROCS(0)
	perSlot := tasksPerProgram * max(programsPerSlot, 1)
	free, limit := freeTasks(rootFS, os.Getuid(), int64(reserved+wanted*perSlot))
	if slots = max((int(free)-reserved)/perSlot, 1); slots >= wanted {
		return wanted, ""
	}
	return slots, limit
}

// freeTasks returns how many of the needed tasks this process may still create, and the limit that denies the others.
func freeTasks(root fs.FS, uid int, needed int64) (free int64, limit string) {
	free = needed
	for _, g := range cgroupAndAncestors(root, "pids") {
		allowed := parseIntAt(g.readWords("pids.max"), 0)
		if allowed == 0 {
			continue
		}
		if left := allowed - parseIntAt(g.readWords("pids.current"), 0); left < free {
			free = left
			limit = "the cgroup's limit of " + strconv.FormatInt(allowed, 10) + " processes (pids.max)"
		}
	}

	// Counting the user's tasks is slow, and is unnecessary if the limit would even cover all tasks of the machine.
	allowed := userTaskLimit(root, uid)
	load, _ := fs.ReadFile(root, "proc/loadavg") // such as "0.1 0.2 0.3 1/120 4711", for 120 tasks
	_, total, _ := strings.Cut(string(load), "/")
	if allowed-parseIntAt(strings.Fields(total), 0) >= free {
		return free, limit
	}
	if left := allowed - countUserTasks(root, uid); left < free {
		return left, "the limit of " + strconv.FormatInt(allowed, 10) + " processes (ulimit -u)"
	}
	return free, limit
}

// userTaskLimit returns the soft RLIMIT_NPROC, or math.MaxInt64 if none applies. The machine's root user is exempt, but
// the root user of a user namespace is not.
func userTaskLimit(root fs.FS, uid int) int64 {
	if uid == 0 {
		if mapping, _ := fs.ReadFile(root, "proc/self/uid_map"); parseIntAt(strings.Fields(string(mapping)), 1) == 0 {
			return math.MaxInt64
		}
	}
	limits, _ := fs.ReadFile(root, "proc/self/limits")
	if allowed := parseStatValue(strings.Fields(string(limits)), "processes"); allowed > 0 {
		return allowed
	}
	return math.MaxInt64
}

// countUserTasks counts the threads of all visible processes that have the given real user ID.
func countUserTasks(root fs.FS, uid int) (count int64) {
	files, _ := fs.Glob(root, "proc/[0-9]*/status")
	for _, file := range files {
		text, _ := fs.ReadFile(root, file) // the process may have exited
		if status := strings.Fields(string(text)); parseStatValue(status, "Uid:") == int64(uid) {
			count += parseStatValue(status, "Threads:")
		}
	}
	return count
}
