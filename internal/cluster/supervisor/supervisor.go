// Package supervisor runs this binary again as a child process, and replaces the child when it
// crashes or takes too much memory. It decides what counts as a crash, and when the next child
// starts. The caller decides what the child does.
//
// The supervisor calls [Run], and the child calls [Join]. They talk through pipes, in JSON.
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
	// Settings are passed to the child as JSON.
	Settings any
	// Files are passed to every child. They stay open when a child is replaced.
	Files []*os.File
	// MemoryBytes is the memory limit above which the child is killed. MemoryName describes that limit to users.
	MemoryBytes int64
	MemoryName  string
	// Drain is closed to ask the child to exit gracefully. Stop is closed to ask it to exit at once. No new child
	// starts after either.
	Drain, Stop <-chan struct{}
	// Kill is closed to kill a child that has not exited after Stop. It may be nil.
	Kill <-chan struct{}
	// Patience is how long Run keeps trying while no child starts successfully; 0 means forever.
	Patience time.Duration
	// Logger gets a line for each crash.
	Logger *slog.Logger
}

// Crash describes the end of a child that did not announce its exit.
type Crash struct {
	// Count is the number of crashes so far, including this one.
	Count uint32
	// Reason says what happened to the child, such as "was killed by SIGKILL".
	Reason string
	// Note is the child's message to its successor, if it called Child.Restart.
	Note []byte
}

// Error returns the reason as a sentence.
func (c *Crash) Error() string { return "the worker's process " + c.Reason }

// briefing is the first message to a child.
type briefing struct {
	Supervisor uint64
	Name       string // the name of the supervisor's process
	Settings   json.RawMessage
	Files      int
	Crash      *Crash // nil for the first child
}

// order is a message that the supervisor sends to a running child, such as a request to drain.
type order string

const (
	drain order = "drain"
	stop  order = "stop"
)

// report is a message from a child to its supervisor. Exactly one field is set.
type report struct {
	Started json.RawMessage `json:",omitempty"` // the settings for any child that replaces this one
	Exits   bool            `json:",omitempty"`
	Restart *Crash          `json:",omitempty"`
}

// Two children start at least minInterval apart. The interval doubles, up to maxInterval, with each
// child that fails to start.
const minInterval, maxInterval = 250 * time.Millisecond, 30 * time.Second

// Run starts a child, and replaces it after each crash. When a child exits cleanly, Run returns that child's exit
// status. It returns a *Crash if the first child crashes before calling Started, or if a started child crashes
// after Drain. If a later child fails to start, Run tries again, because the settings have worked before.
func Run(c Config) (status int, err error) {
	// Stay on one thread, because Linux kills the child when the thread that started it ends.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	b := briefing{Supervisor: max(rand.Uint64(), 1), Name: processName(), Files: len(c.Files)}
	b.Settings, err = json.Marshal(c.Settings)
	if err != nil {
		return 0, err
	}
	killOrphans := adoptOrphans()
	var lastWorked time.Time
	for count, interval := uint32(1), minInterval; ; count++ {
		began := time.Now()
		e := c.runChild(b)
		killOrphans()
		switch started, drains := e.settings != nil, isClosed(c.Drain); {
		case e.crash == nil:
			return e.status, nil
		// This is no crash: Ctrl-C also kills a child that is still starting and doesn't handle signals yet.
		case drains && !started:
			return 0, nil
		case drains, !started && b.Crash == nil:
			return 0, e.crash
		case started:
			b.Settings = e.settings
			b.Crash = e.crash
			interval = minInterval
			lastWorked = time.Now()
		case c.Patience > 0 && time.Since(lastWorked) > c.Patience:
			return 0, e.crash
		// This child failed to start. Keep the earlier crash in b.Crash, because no child has reported that crash
		// yet.
		default:
			interval = min(2*interval, maxInterval)
		}
		b.Crash.Count = count
		pause := max(interval-time.Since(began), 0)
		c.Logger.Warn(fmt.Sprintf("%v; starting another", e.crash), "crashes", count, "pause", pause.Round(time.Millisecond))
		select {
		case <-time.After(pause):
		case <-c.Drain:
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

// ending describes how a child has ended.
type ending struct {
	settings json.RawMessage // from Child.Started; nil if the child never called it
	crash    *Crash          // nil if the child exited on purpose, and must not be replaced
	status   int
}

const (
	// fillRate is about the fastest that one core fills new memory, in bytes per second.
	fillRate = 2 << 30
	// maxMeasurePause is the longest time between two measurements of the child's memory.
	maxMeasurePause = 2 * time.Second
)

// measurePause returns the time until the next measurement of the child's memory. That is the time in which all
// cores could fill the room below the limit. So the supervisor of an idle child rarely wakes up.
func measurePause(roomBytes int64, cores int) time.Duration {
	seconds := min(float64(roomBytes)/fillRate/float64(cores), maxMeasurePause.Seconds())
	return max(time.Duration(seconds*float64(time.Second)), minMeasurePause)
}

// runChild starts a child, and watches it until it has ended.
func (c *Config) runChild(b briefing) ending {
	p, err := start(c.Files)
	if err != nil {
		return ending{crash: &Crash{Reason: "could not be started: " + err.Error()}}
	}
	defer p.close()
	p.send(b)
	measure := time.NewTimer(minMeasurePause)
	defer measure.Stop()
	var killed *Crash
	drains := c.Drain
	stops := c.Stop
	kills := c.Kill
	for {
		select {
		case <-drains:
			drains = nil
			p.send(drain)
		case <-stops:
			stops = nil
			p.send(stop)
		case <-kills:
			kills = nil
			killed = &Crash{Reason: "was killed because it did not stop"}
			_ = p.Kill() // ignore the error, because the child may have just ended
		case <-measure.C:
			room := c.MemoryBytes - memoryOf(p.Pid)
			measure.Reset(measurePause(room, runtime.NumCPU()))
			if killed == nil && room < 0 {
				killed = &Crash{Reason: "was killed because it used more memory than " + c.MemoryName}
				_ = p.Kill() // ignore the error, because the child may have just ended
			}
		case status := <-p.ended:
			said, lastWords := p.collect()
			failedRestart := b.Crash != nil && said.Started == nil
			if said.Exits && status.Exited() && !failedRestart {
				return ending{status: status.ExitStatus()}
			}
			return ending{settings: said.Started, crash: cmp.Or(said.Restart, killed, &Crash{Reason: reasonOf(status, lastWords)})}
		}
	}
}
