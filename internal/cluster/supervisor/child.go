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
	// DrainRequested and StopRequested are closed when Config.DrainRequested and Config.StopRequested are closed.
	DrainRequested, StopRequested chan struct{}
	// Restart ends the process at once. The next child gets the reason and the note in Child.PreviousCrash.
	Restart func(reason string, note []byte)

	reportMu   sync.Mutex
	reportPipe *os.File
}

// IsChild reports whether a supervisor has started this process, and AttachChild has not been called yet.
func IsChild() bool { return os.Getenv(childEnvVar) != "" }

// AttachChild connects a child to its supervisor, and decodes Config.ChildSettings into the given value. From then on,
// this process exits if the supervisor does.
func AttachChild(settings any) (*Child, error) {
	os.Unsetenv(childEnvVar)
	orders := json.NewDecoder(openInheritedFD(ordersFD))
	startup, err := initializeChild(orders, settings)
	if err != nil {
		return nil, fmt.Errorf("%s is set, but no supervisor answers: %w", childEnvVar, err)
	}
	setUpChild(startup.ProcessName)

	c := &Child{
		SupervisorID:   startup.SupervisorID,
		PreviousCrash:  startup.PreviousCrash,
		DrainRequested: make(chan struct{}),
		StopRequested:  make(chan struct{}),
		reportPipe:     openInheritedFD(reportsFD),
	}
	for i := range startup.InheritedFileCount {
		c.InheritedFiles = append(c.InheritedFiles, openInheritedFD(firstInheritedFD+i))
	}
	c.Restart = c.restart
	go c.receiveOrders(orders)
	return c, nil
}

// initializeChild receives the startup message and decodes its settings. It also makes the Go runtime copy any crash
// message to the supervisor.
func initializeChild(orders *json.Decoder, settings any) (*startupMessage, error) {
	var startup startupMessage
	if err := orders.Decode(&startup); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(startup.Settings, settings); err != nil {
		return nil, err
	}

	crashOutput := openInheritedFD(crashOutputFD)
	defer crashOutput.Close() // safe to close, because SetCrashOutput duplicates the descriptor
	if err := debug.SetCrashOutput(crashOutput, debug.CrashOptions{}); err != nil {
		return nil, err
	}
	return &startup, nil
}

// openInheritedFD returns a file that was inherited from the supervisor. Programs that the child starts don't inherit
// it.
func openInheritedFD(fd int) *os.File {
	syscall.CloseOnExec(fd)
	return os.NewFile(uintptr(fd), "a file from the supervisor")
}

// receiveOrders receives the supervisor's orders, and closes DrainRequested or StopRequested accordingly. Each order is
// sent at most once. It ends the process when the supervisor is gone.
func (c *Child) receiveOrders(orders *json.Decoder) {
	channelByOrder := map[shutdownOrder]chan struct{}{orderDrain: c.DrainRequested, orderStop: c.StopRequested}
	for {
		var order shutdownOrder
		if err := orders.Decode(&order); err != nil {
			break
		}
		close(channelByOrder[order])
	}
	killSelf()
}

// ReportStartupComplete tells the supervisor that the child has started successfully. If this child is replaced, the
// next child gets the settings from the last call of ReportStartupComplete.
func (c *Child) ReportStartupComplete(settings any) error {
	encoded, err := json.Marshal(settings)
	if err != nil {
		return err
	}
	c.sendReport(childReport{SettingsForSuccessor: encoded})
	return nil
}

// AnnounceExit tells the supervisor that this process is about to exit on purpose, and must not be replaced. An exit
// without this call counts as a crash even if its status is 0, because a user's function may call os.Exit.
func (c *Child) AnnounceExit() { c.sendReport(childReport{ExitAnnounced: true}) }

func (c *Child) restart(reason string, note []byte) {
	c.sendReport(childReport{RestartRequest: &Crash{Reason: reason, NoteForSuccessor: note}})
	killSelf()
}

// sendReport sends a report to the supervisor. It ignores errors: they mean that the supervisor is gone, and then
// receiveOrders ends this process.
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
