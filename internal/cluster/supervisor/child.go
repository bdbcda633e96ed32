package supervisor

import (
	"encoding/json"
	"fmt"
	"os"
	"runtime/debug"
	"sync"
	"syscall"
)

// Child is the child process's connection to its supervisor.
type Child struct {
	// SupervisorID is a random number that is the same for all children of one supervisor. It is not 0.
	SupervisorID uint64
	// PreviousCrash describes how the last successfully started child ended. It is nil for the first child.
	PreviousCrash *Crash
	// InheritedFiles are the files that the supervisor has passed in Config.InheritedFiles.
	InheritedFiles []*os.File
	// DrainRequested and Stop are closed when Config.DrainRequested and Config.StopRequested are closed.
	DrainRequested, StopRequested chan struct{}
	// Restart ends the process at once. The next child gets the reason and the note in Child.PreviousCrash.
	Restart func(reason string, note []byte)

	reportMu   sync.Mutex
	reportPipe *os.File
}

// IsChild reports whether a supervisor has started this process, and Join has not been called yet.
func IsChild() bool { return os.Getenv(childEnvVar) != "" }

// AttachChild connects a child to its supervisor, and decodes Config.ChildSettings into the given value. From then on, this
// process exits if the supervisor does.
func AttachChild(settings any) (*Child, error) {
	os.Unsetenv(childEnvVar)
	orders := json.NewDecoder(openInheritedFD(ordersFD))
	var handshake startupMessage
	err := orders.Decode(&handshake)
	if err == nil {
		err = json.Unmarshal(handshake.Settings, settings)
	}
	if err == nil {
		crash := openInheritedFD(crashOutputFD)
		defer crash.Close() // safe to close, because SetCrashOutput duplicates the descriptor
		err = debug.SetCrashOutput(crash, debug.CrashOptions{})
	}
	if err != nil {
		return nil, fmt.Errorf("%s is set, but no supervisor answers: %w", childEnvVar, err)
	}
	setUpChild(handshake.ProcessName)
	c := &Child{
		SupervisorID:   handshake.SupervisorID,
		PreviousCrash:  handshake.PreviousCrash,
		DrainRequested: make(chan struct{}),
		StopRequested:  make(chan struct{}),
		reportPipe:     openInheritedFD(reportsFD),
	}
	for i := range handshake.InheritedFileCount {
		c.InheritedFiles = append(c.InheritedFiles, openInheritedFD(firstInheritedFD+i))
	}
	c.Restart = c.restart
	go c.receiveOrders(orders)
	return c, nil
}

// openInheritedFD returns a file that was inherited from the supervisor. Programs that the child starts don't inherit it.
func openInheritedFD(fd int) *os.File {
	syscall.CloseOnExec(fd)
	return os.NewFile(uintptr(fd), "a file from the supervisor")
}

// receiveOrders receives the supervisor's orders, and closes Drain or Stop accordingly. Each order is sent at most once. It
// ends the process when the supervisor is gone.
func (c *Child) receiveOrders(orders *json.Decoder) {
	for o := shutdownOrder(""); orders.Decode(&o) == nil; {
		close(map[shutdownOrder]chan struct{}{orderDrain: c.DrainRequested, orderStop: c.StopRequested}[o])
	}
	killSelf()
}

// ReportStarted tells the supervisor that the child has started successfully. If this child is replaced, the next child
// gets the settings from the last call of Started.
func (c *Child) ReportStarted(settings any) error {
	encoded, err := json.Marshal(settings)
	if err == nil {
		c.sendReport(childReport{StartedSettings: encoded})
	}
	return err
}

// AnnounceExit tells the supervisor that this process is about to exit on purpose, and must not be replaced. An exit
// without this call counts as a crash even if its status is 0, because a user's function may call os.Exit.
func (c *Child) AnnounceExit() { c.sendReport(childReport{ExitAnnounced: true}) }

func (c *Child) restart(reason string, note []byte) {
	c.sendReport(childReport{RestartRequest: &Crash{Reason: reason, NoteForSuccessor: note}})
	killSelf()
}

// sendReport sends a report to the supervisor. It ignores errors: they mean that the supervisor is gone, and then obey
// ends this process.
func (c *Child) sendReport(r childReport) {
	c.reportMu.Lock()
	defer c.reportMu.Unlock()
	_ = json.NewEncoder(c.reportPipe).Encode(r)
}

// killSelf ends the process without any cleanup.
func killSelf() {
	_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {}
}
