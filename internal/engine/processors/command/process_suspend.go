package command

import (
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

var (
	// liveProcesses is the set of processes that have not ended. Its keys have the type *process.
	liveProcesses sync.Map
	// spawnMu keeps programs from starting during SuspendAllDuring.
	spawnMu sync.RWMutex
)

// spawn starts the process, and adds it to liveProcesses.
func (p *process) spawn(command *sandbox.Command, attributes *os.ProcAttr) error {
	spawnMu.RLock()
	defer spawnMu.RUnlock()
	handle, err := os.StartProcess(command.Path, command.Argv, attributes)
	if err != nil {
		return err
	}

	p.pid = handle.Pid
	p.startedAt = time.Now()
	liveProcesses.Store(p, nil)

	// Release the handle. The method reap calls wait4 on the PID instead, which also reports when the process is
	// suspended.
	return handle.Release()
}

// SuspendAllDuring pauses all programs while the function `during` runs. It is needed because Ctrl-Z in a terminal
// doesn't reach the programs' process groups.
func SuspendAllDuring(during func()) {
	spawnMu.Lock()
	defer spawnMu.Unlock()

	groups := programProcessGroups()
	for key := range liveProcesses.Range {
		if p := key.(*process); p.signalGroup(0) {
			groups = append(groups, p.pid)
		}
	}

	slices.Sort(groups)
	for _, group := range slices.Compact(groups) {
		_ = syscall.Kill(-group, syscall.SIGTSTP)
		defer syscall.Kill(-group, syscall.SIGCONT)
	}
	during()
}
