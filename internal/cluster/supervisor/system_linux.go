package supervisor

import (
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// minMemoryPollInterval is the shortest time between two measurements of the child's memory.
const minMemoryPollInterval = 100 * time.Millisecond

// executablePath names the running binary, even if an upgrade has replaced its file.
func executablePath() (string, error) { return "/proc/self/exe", nil }

// childProcAttr returns process attributes that kill the child when the supervisor dies, even if the child is
// suspended.
func childProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} }

// processName returns this process's name in ps.
func processName() string {
	name, _ := os.ReadFile("/proc/self/comm")
	return strings.TrimSpace(string(name))
}

// setUpChild gives the child the supervisor's process name instead of "exe". It also makes the kernel kill the
// child before the supervisor when memory runs out. Both steps are optional, so errors are ignored.
func setUpChild(name string) {
	_ = os.WriteFile("/proc/self/comm", []byte(name), 0)

	const path, raise, maxScore = "/proc/self/oom_score_adj", 100, 1000
	text, _ := os.ReadFile(path)
	if score, err := strconv.Atoi(strings.TrimSpace(string(text))); err == nil {
		_ = os.WriteFile(path, []byte(strconv.Itoa(min(score+raise, maxScore))), 0)
	}
}

// processMemoryBytes returns the memory of a process in bytes, including swap but not mapped files; 0 if it is unknown.
func processMemoryBytes(pid int) int64 {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return 0
	}
	status, _ := process.NewStatus()
	return int64(status.VmRSS - status.RssFile + status.VmSwap)
}

// wait4Target returns the PID argument for wait4. It selects any child process, because orphans must be reaped too.
func wait4Target(int) int { return -1 }

// adoptOrphans makes this process the parent of every descendant whose own parent ends. The returned function
// kills these orphans and their descendants. It spares the children that this process already has when
// adoptOrphans is called, such as the tee in `2> >(tee log)`.
func adoptOrphans() (kill func()) {
	// Ignore the error. Without adoption, only the guard process that is started with the user's programs can kill
	// orphans.
	_ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

	spared := listChildPIDs()
	return func() {
		const maxSweeps, pause = 500, time.Millisecond // give up eventually: a process stuck on a broken disk never ends
		for range maxSweeps {
			orphans := slices.DeleteFunc(listChildPIDs(), func(pid int) bool { return slices.Contains(spared, pid) })
			if len(orphans) == 0 {
				return
			}

			for _, pid := range orphans {
				_ = syscall.Kill(-pid, syscall.SIGKILL) // kill the orphan's process group, if it leads one
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
			time.Sleep(pause)
			for _, pid := range orphans {
				_, _ = syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
			}
		}
	}
}

// listChildPIDs lists the children of this process.
func listChildPIDs() (pids []int) {
	processes, _ := procfs.AllProcs()
	for _, process := range processes {
		if stat, _ := process.Stat(); stat.PPID == os.Getpid() {
			pids = append(pids, process.PID)
		}
	}
	return pids
}
