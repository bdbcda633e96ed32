package longtest

import (
	"fmt"
	"os/exec"
	"strings"
)

// ChildPIDs returns the PIDs of a process's children. Tests need them because `millrace worker` does its work in a
// child process.
func ChildPIDs(parent int) (pids []int, err error) {
	table, err := exec.Command("ps", "-A", "-o", "pid=", "-o", "ppid=").Output()
	for line := range strings.Lines(string(table)) {
		var pid, ppid int
		if _, err := fmt.Sscan(line, &pid, &ppid); err == nil && ppid == parent {
			pids = append(pids, pid)
		}
	}
	return pids, err
}
