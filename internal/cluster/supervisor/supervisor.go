// Package supervisor runs this binary again as a child process, and replaces the child when it
// crashes or takes too much memory. It decides what counts as a crash, and when the next child
// starts. The caller decides what the child does.
//
// The supervisor calls [Run], and the child calls [AttachChild]. They exchange JSON messages through pipes:
//
//  1. The supervisor sends a startup message, with the settings and the previous child's crash.
//  2. The child calls [Child.ReportStartupComplete]. Only from then on does it count as started.
//  3. The supervisor may order the child to drain or to stop.
//  4. The child calls [Child.AnnounceExit] and exits. Any other end is a crash.
package supervisor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"runtime"
	"time"
)

// Config describes the child.
type Config struct {
	// ChildSettings are passed to the child as JSON.
	ChildSettings any
	// InheritedFiles are passed to every child. They stay open when a child is replaced.
	InheritedFiles []*os.File
	// MaxMemoryBytes is the memory limit above which the child is killed. MemoryLimitDescription describes that limit
	// to users.
	MaxMemoryBytes         int64
	MemoryLimitDescription string
	// DrainRequested is closed to ask the child to exit gracefully. StopRequested is closed to ask it to exit at once.
	// No new child starts after either.
	DrainRequested, StopRequested <-chan struct{}
	// KillRequested is closed to kill a child that has not exited after StopRequested. It may be nil.
	KillRequested <-chan struct{}
	// RestartTimeout is how long Run keeps trying while no child starts successfully; 0 means forever.
	RestartTimeout time.Duration
	// Logger gets a line for each crash.
	Logger *slog.Logger
}

// Crash describes the end of a child that did not announce its exit.
type Crash struct {
	// TotalCrashes is the number of crashes so far, including this one.
	TotalCrashes uint32
	// Reason says what happened to the child, such as "was killed by SIGKILL".
	Reason string
	// NoteForSuccessor is the child's message to its successor, if it called Child.Restart.
	NoteForSuccessor []byte
}

// Error returns the reason as a sentence.
func (c *Crash) Error() string { return "the worker's process " + c.Reason }

// startupMessage is the first message to a child.
type startupMessage struct {
	SupervisorID       uint64
	ProcessName        string // the name of the supervisor's process
	Settings           json.RawMessage
	InheritedFileCount int
	PreviousCrash      *Crash // nil for the first child
}

// shutdownOrder is a message that the supervisor sends to a running child, such as a request to drain.
type shutdownOrder string

const (
	orderDrain shutdownOrder = "drain"
	orderStop  shutdownOrder = "stop"
)

// childReport is a message from a child to its supervisor. Exactly one field is set.
type childReport struct {
	SettingsForSuccessor json.RawMessage `json:",omitempty"` // the settings for any child that replaces this one
	ExitAnnounced        bool            `json:",omitempty"`
	RestartRequest       *Crash          `json:",omitempty"`
}

// Two children start at least minRestartInterval apart. The interval doubles, up to maxRestartInterval, with each
// child that fails to start.
const minRestartInterval, maxRestartInterval = 250 * time.Millisecond, 30 * time.Second

// Run starts a child, and replaces it after each crash. When a child exits cleanly, Run returns that child's exit
// status. It returns a *Crash if the first child crashes before calling ReportStartupComplete, or if a started child
// crashes after DrainRequested. If a later child fails to start, Run tries again, because the settings have worked
// before.
func Run(c Config) (status int, err error) {
	// Stay on one thread, because Linux kills the child when the thread that started it ends.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	startup := startupMessage{SupervisorID: max(rand.Uint64(), 1), ProcessName: processName(), InheritedFileCount: len(c.InheritedFiles)}
	startup.Settings, err = json.Marshal(c.ChildSettings)
	if err != nil {
		return 0, err
	}

	killOrphans := adoptOrphans()
	var lastRunningAt time.Time
	interval := minRestartInterval
	for crashCount := uint32(1); ; crashCount++ {
		startedAt := time.Now()
		exit := c.runChild(startup)
		killOrphans()

		hadStarted := exit.settingsForSuccessor != nil
		isFirstChild := startup.PreviousCrash == nil
		isDraining := isClosed(c.DrainRequested)
		switch {
		case exit.crash == nil:
			return exit.exitStatus, nil
		case isDraining && !hadStarted:
			// This is not a crash: Ctrl-C also kills a child that is still starting and doesn't handle signals yet.
			return 0, nil
		case isDraining, isFirstChild && !hadStarted:
			return 0, exit.crash
		case hadStarted:
			startup.Settings = exit.settingsForSuccessor
			startup.PreviousCrash = exit.crash
			interval = minRestartInterval
			lastRunningAt = time.Now()
		case c.RestartTimeout > 0 && time.Since(lastRunningAt) > c.RestartTimeout:
			return 0, exit.crash
		default:
			// A replacement failed to start. Keep startup.PreviousCrash, because no child has reported that crash yet.
			interval = min(2*interval, maxRestartInterval)
		}
		startup.PreviousCrash.TotalCrashes = crashCount

		pause := max(interval-time.Since(startedAt), 0)
		c.Logger.Warn(fmt.Sprintf("%v; starting another", exit.crash), "crashes", crashCount, "pause", pause.Round(time.Millisecond))
		select {
		case <-time.After(pause):
		case <-c.DrainRequested:
			return 0, nil // no child is running, so there is nothing to drain
		}
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// childExit describes how a child has ended.
type childExit struct {
	settingsForSuccessor json.RawMessage // from Child.ReportStartupComplete; nil if the child never called it
	crash                *Crash          // nil if the child exited on purpose, and must not be replaced
	exitStatus           int
}

const (
	// maxAllocBytesPerSecond is about the fastest that one core fills new memory, in bytes per second.
	maxAllocBytesPerSecond = 2 << 30
	// maxMemoryPollInterval is the longest time between two measurements of the child's memory.
	maxMemoryPollInterval = 2 * time.Second
)

// memoryPollInterval returns the time until the next measurement of the child's memory. That is the time in which all
// cores could fill the headroom below the limit, so the supervisor of an idle child rarely wakes up.
func memoryPollInterval(headroomBytes int64, cores int) time.Duration {
	secondsToFill := float64(headroomBytes) / maxAllocBytesPerSecond / float64(cores)
	seconds := min(secondsToFill, maxMemoryPollInterval.Seconds())
	return max(time.Duration(seconds*float64(time.Second)), minMemoryPollInterval)
}

// runChild starts a child, and watches it until it has ended.
func (c *Config) runChild(startup startupMessage) childExit {
	p, err := startChildProcess(c.InheritedFiles)
	if err != nil {
		return childExit{crash: &Crash{Reason: "could not be started: " + err.Error()}}
	}
	defer p.close()
	p.send(startup)

	memoryPoll := time.NewTimer(minMemoryPollInterval)
	defer memoryPoll.Stop()
	var killReason *Crash

	// Each channel is set to nil once it has fired, because a closed channel would be selected again.
	drainRequested := c.DrainRequested
	stopRequested := c.StopRequested
	killRequested := c.KillRequested
	for {
		select {
		case <-drainRequested:
			drainRequested = nil
			p.send(orderDrain)
		case <-stopRequested:
			stopRequested = nil
			p.send(orderStop)
		case <-killRequested:
			killRequested = nil
			killReason = &Crash{Reason: "was killed because it did not stop"}
			_ = p.Kill() // ignore the error, because the child may have just ended
		case <-memoryPoll.C:
			headroomBytes := c.MaxMemoryBytes - processMemoryBytes(p.Pid)
			memoryPoll.Reset(memoryPollInterval(headroomBytes, runtime.NumCPU()))
			if killReason == nil && headroomBytes < 0 {
				killReason = &Crash{Reason: "was killed because it used more memory than " + c.MemoryLimitDescription}
				_ = p.Kill() // ignore the error, because the child may have just ended
			}
		case status := <-p.exitStatus:
			report, crashMessage := p.awaitFinalReport()
			exitedOnPurpose := report.ExitAnnounced && status.Exited()
			isFailedReplacement := startup.PreviousCrash != nil && report.SettingsForSuccessor == nil
			if exitedOnPurpose && !isFailedReplacement {
				return childExit{exitStatus: status.ExitStatus()}
			}
			crash := cmp.Or(report.RestartRequest, killReason, &Crash{Reason: formatCrashReason(status, crashMessage)})
			return childExit{settingsForSuccessor: report.SettingsForSuccessor, crash: crash}
		}
	}
}
