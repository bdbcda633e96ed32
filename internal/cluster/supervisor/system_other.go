//go:build !linux

package supervisor

import (
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// minMemoryPollInterval is the shortest time between two measurements of the child's memory. Each starts a process.
const minMemoryPollInterval = time.Second

func executablePath() (string, error) { return os.Executable() }

// childProcAttr returns nil. The child exits when its pipe from the supervisor is closed.
func childProcAttr() *syscall.SysProcAttr { return nil }

// processName and setUpChild do nothing: the child has the binary's name already.
func processName() string { return "" }
func setUpChild(string)   {}

// processMemoryBytes returns the resident memory of a process in bytes; 0 if it is unknown.
func processMemoryBytes(pid int) int64 {
	text, _ := exec.Command("/bin/ps", "-o", "rss=", "-p", strconv.Itoa(pid)).Output()
	kibibytes, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return kibibytes << 10
}

// wait4Target returns the PID argument for wait4. On these systems it selects only the child itself.
func wait4Target(pid int) int { return pid }

// adoptOrphans does nothing, because these systems offer no way to find the programs of a dead child. Those
// programs only see their input and output close.
func adoptOrphans() (kill func()) { return func() {} }
