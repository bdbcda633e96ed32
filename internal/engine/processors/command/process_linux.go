package command

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// This file finds a program's descendants even after they have left its process group, as daemons do. Every program
// starts with a unique marker in its environment (see markerEnvVar), which its descendants inherit, so the search reads
// /proc/PID/environ. Linux assigns PIDs in increasing order until they wrap around, so only the processes with a higher
// PID than the program's normally need to be checked.

// enlargedPipeBytes is the size of an enlarged pipe, in bytes.
const enlargedPipeBytes = 1 << 20

// enlargePipe makes a pipe larger, if the system allows.
func enlargePipe(pipe *os.File) {
	if conn, err := pipe.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { _, _ = unix.FcntlInt(fd, unix.F_SETPIPE_SZ, enlargedPipeBytes) })
	}
}

// maxProcessScans limits how often the search for a program's descendants is repeated. processScanInterval is the pause
// between two searches, which gives killed processes time to exit.
const (
	maxProcessScans     = 100
	processScanInterval = time.Millisecond
)

// killProcessesWithMarker kills the program's descendants that have left its process group.
func killProcessesWithMarker(marker string, program int) {
	// Search again after each round, because a process may have forked just before it was killed.
	for range maxProcessScans {
		pids := findPIDsWithMarker(marker, program)
		if len(pids) == 0 {
			return
		}
		for _, pid := range pids {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		time.Sleep(processScanInterval)
	}
}

// findPIDsWithMarker returns the PIDs of the processes that have the given marker (see markerEnvVar) and started after
// the program. It may miss some of them, but the list is empty only if no such process exists.
func findPIDsWithMarker(marker string, program int) []int {
	for range maxProcessScans {
		last := newestPID()
		if last == program {
			break // no process has started since the program
		}
		if found, unsure := filterPIDsByMarker(candidatePIDsAfter(program, last), marker+"\x00"); len(found) > 0 || !unsure {
			return found
		}
		time.Sleep(processScanInterval)
	}
	return nil
}

// programProcessGroups lists the process groups of all processes that this worker's programs have started. That
// includes new groups, such as the one that timeout(1) creates.
func programProcessGroups() (groups []int) {
	pids, _ := filterPIDsByMarker(listPIDsAfter(0, 0), workerMarkerPrefix()+".")
	for _, pid := range pids {
		if group := processGroupID(pid); group > 1 {
			groups = append(groups, group)
		}
	}
	return groups
}

// newestPID returns the PID of the newest process or thread; 0 if it is unknown.
func newestPID() int {
	text, err := os.ReadFile("/proc/loadavg")
	if err != nil {
		return 0
	}
	fields := bytes.Fields(text)
	pid, _ := strconv.Atoi(string(fields[len(fields)-1]))
	return pid
}

// candidatePIDsAfter lists the PIDs that may belong to processes started after the given program. The last argument is
// the newest PID. If the range between the two is small, it returns all of it. Otherwise, or if PIDs have wrapped
// around, it reads the list from /proc.
func candidatePIDsAfter(program, last int) []int {
	const maxEnumeratedPIDs = 256
	if last > program && last-program <= maxEnumeratedPIDs {
		pids := make([]int, 0, last-program)
		for pid := program + 1; pid <= last; pid++ {
			pids = append(pids, pid)
		}
		return pids
	}
	return listPIDsAfter(program, last)
}

// listPIDsAfter is like candidatePIDsAfter, but always reads the list from /proc, which omits the IDs of threads.
func listPIDsAfter(program, last int) []int {
	dir, err := os.Open("/proc")
	if err != nil {
		return nil
	}
	defer dir.Close()
	names, _ := dir.Readdirnames(-1)

	hasWrapped := last < program
	var pids []int
	for _, name := range names {
		pid, err := strconv.Atoi(name)
		if err == nil && pid != program && (hasWrapped || pid > program) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// filterPIDsByMarker returns those of the given processes whose marker has the given prefix. To match a whole marker,
// end the prefix with a NUL byte. The result `unsure` is true if a process couldn't be checked because it was in the
// middle of exec, when its environment appears empty.
func filterPIDsByMarker(pids []int, markerPrefix string) (found []int, unsure bool) {
	marker := []byte(markerEnvVar + "=" + markerPrefix)
	for _, pid := range pids {
		proc := filepath.Join("/proc", strconv.Itoa(pid))
		env, err := os.ReadFile(filepath.Join(proc, "environ"))
		switch {
		case err != nil && !errors.Is(err, unix.ESRCH): // the process is gone, or belongs to another user
		// The environment appears empty while a process is in exec, or while it is exiting and waits for its
		// sandbox.
		case len(env) == 0:
			unsure = wasInExec(filepath.Join(proc, "stat")) || unsure
		case bytes.Contains(env, marker):
			found = append(found, pid)
		}
	}
	return found, unsure
}

// Fields of /proc/PID/stat, numbered as in proc(5).
const (
	statFieldState    = 3
	statFieldFlags    = 9
	statFieldEnvStart = 50
	statFieldEnvEnd   = 51
)

// kernelThreadFlag is the flag PF_KTHREAD.
const kernelThreadFlag = 0x00200000

// wasInExec reports whether a process's environment appeared empty because the process was in exec. That is the
// case if the process is alive, and its environment is either not set up yet or no longer empty.
func wasInExec(stat string) bool {
	// The process's name may contain spaces and parentheses, so the fields start after the last ')'.
	text, err := os.ReadFile(stat)
	_, rest, named := bytes.Cut(text[bytes.LastIndexByte(text, ')')+1:], []byte{' '})
	fields := bytes.Fields(rest)
	if err != nil || !named || len(fields) <= statFieldEnvEnd-statFieldState {
		return false
	}

	flags, err := strconv.ParseUint(string(fields[statFieldFlags-statFieldState]), 10, 64)
	isDead := bytes.ContainsAny(fields[0], "ZXx")
	from := fields[statFieldEnvStart-statFieldState]
	to := fields[statFieldEnvEnd-statFieldState]
	isReallyEmpty := string(to) != "0" && bytes.Equal(from, to)
	return err == nil && !isDead && flags&kernelThreadFlag == 0 && !isReallyEmpty
}

// isMountedNoexec reports whether a path is on a file system from which no program can be run.
func isMountedNoexec(path string) bool {
	var stat unix.Statfs_t
	return unix.Statfs(path, &stat) == nil && stat.Flags&unix.ST_NOEXEC != 0
}
