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
	// Supervisor is a random number that is the same for all children of one supervisor. It is not 0.
	Supervisor uint64
	// Crash describes how the last successfully started child ended. It is nil for the first child.
	Crash *Crash
	// Files are the files that the supervisor has passed in Config.Files.
	Files []*os.File
	// Drain and Stop are closed when Config.Drain and Config.Stop are closed.
	Drain, Stop chan struct{}
	// Restart ends the process at once. The next child gets the reason and the note in Child.Crash.
	Restart func(reason string, note []byte)

	mu      sync.Mutex
	reports *os.File
}

// IsChild reports whether a supervisor has started this process, and Join has not been called yet.
func IsChild() bool { return os.Getenv(childVariable) != "" }

// Join connects a child to its supervisor, and decodes Config.Settings into the given value. From then on, this
// process exits if the supervisor does.
func Join(settings any) (*Child, error) {
	os.Unsetenv(childVariable)
	orders := json.NewDecoder(inherit(ordersFD))
	var b briefing
	err := orders.Decode(&b)
	if err == nil {
		err = json.Unmarshal(b.Settings, settings)
	}
	if err == nil {
		crash := inherit(crashFD)
		defer crash.Close() // safe to close, because SetCrashOutput duplicates the descriptor
		err = debug.SetCrashOutput(crash, debug.CrashOptions{})
	}
	if err != nil {
		return nil, fmt.Errorf("%s is set, but no supervisor answers: %w", childVariable, err)
	}
	setUpChild(b.Name)
	c := &Child{
		Supervisor: b.Supervisor,
		Crash:      b.Crash,
		Drain:      make(chan struct{}),
		Stop:       make(chan struct{}),
		reports:    inherit(reportsFD),
	}
	for i := range b.Files {
		c.Files = append(c.Files, inherit(firstFileFD+i))
	}
	c.Restart = c.restart
	go c.obey(orders)
	return c, nil
}

// inherit returns a file that was inherited from the supervisor. Programs that the child starts don't inherit it.
func inherit(fd int) *os.File {
	syscall.CloseOnExec(fd)
	return os.NewFile(uintptr(fd), "a file from the supervisor")
}

// obey receives the supervisor's orders, and closes Drain or Stop accordingly. Each order is sent at most once. It
// ends the process when the supervisor is gone.
func (c *Child) obey(orders *json.Decoder) {
	for o := order(""); orders.Decode(&o) == nil; {
		close(map[order]chan struct{}{drain: c.Drain, stop: c.Stop}[o])
	}
	die()
}

// Started tells the supervisor that the child has started successfully. If this child is replaced, the next child
// gets the settings from the last call of Started.
func (c *Child) Started(settings any) error {
	encoded, err := json.Marshal(settings)
	if err == nil {
		c.send(report{Started: encoded})
	}
	return err
}

// Exits tells the supervisor that this process is about to exit on purpose, and must not be replaced. An exit
// without this call counts as a crash even if its status is 0, because a user's function may call os.Exit.
func (c *Child) Exits() { c.send(report{Exits: true}) }

func (c *Child) restart(reason string, note []byte) {
	c.send(report{Restart: &Crash{Reason: reason, Note: note}})
	die()
}

// send sends a report to the supervisor. It ignores errors: they mean that the supervisor is gone, and then obey
// ends this process.
func (c *Child) send(r report) {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = json.NewEncoder(c.reports).Encode(r)
}

// die ends the process without any cleanup.
func die() {
	_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {}
}
