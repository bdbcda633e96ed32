package workers

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A worker attaches by opening a session and sending a Hello. Its name stays the same across restarts, its incarnation
// identifies one process, and its session number identifies one connection of that process. Attach compares these with
// the fleet's record, to tell a reconnection or a restart from a second process that claims the same name.

// Hello is a worker's description of itself when it attaches.
type Hello struct {
	ID      model.WorkerID
	Session model.SessionID
	// Incarnation identifies the worker's process, and increases with each restart. It is 0 if unknown.
	Incarnation uint64
	Slots       int
	Cores       int // the worker's number of CPU cores; 0 if unknown
	GPUs        int
	MemoryBytes int64
	Labels      map[string]string
	// Processors lists the processors that the worker can run. "command:*" matches every program.
	Processors []string
	// DataRoots maps each of the worker's data roots to the identity of its folder, or to "" if that is unknown.
	DataRoots map[string]string
	// SandboxLevel names the mechanism that confines the worker's programs. It is only for display.
	SandboxLevel string
	// Host is the name of the worker's machine.
	Host string
	// ExchangeAddress is the worker's port for other workers, or "" if it has none.
	ExchangeAddress string
	// Zone is the worker's location, and RemoteAddress is the remote address of its session. Both are for display.
	Zone, RemoteAddress string
	// SupervisorID identifies the process that restarts the worker after a crash; 0 if there is none.
	SupervisorID uint64
	// LastCrash describes the worker's last crash under its current supervisor.
	LastCrash CrashReport
	// TimeUntilShutdown is the time until the worker's allocation ends; 0 if the allocation has no end.
	TimeUntilShutdown time.Duration
}

// CrashReport describes how a worker's previous process ended.
type CrashReport struct {
	// Count is the number of crashes so far.
	Count uint32
	// Reason is the cause, in words for users.
	Reason string
	// WasDeliberateExit means that the process exited on purpose, because of one attempt. The next process reports the
	// outcome of that attempt.
	WasDeliberateExit bool
}

// RefusalReason is why a session is refused.
type RefusalReason uint8

// The reasons for refusing a session.
const (
	NotRefused              RefusalReason = iota // the session is accepted
	RefusedStaleSession                          // the worker has a later session
	RefusedNameInUse                             // another process of that name is alive: rename it, or stop the other one
	RefusedFleetFull                             // too many workers are attached: try again later
	RefusedWrongCertificate                      // the name belongs to another certificate: rename the worker
)

// Attach opens a worker's session. If it refuses the session, it returns the reason as a code and as text.
func (f *Fleet) Attach(hello Hello, cordoned bool, now model.Time) (*Worker, RefusalReason, string) {
	worker := f.workersByID[hello.ID]
	isCrashRestart := worker != nil && worker.IsReplacedAfterCrashBy(hello)
	mayConflict := worker != nil && !isCrashRestart
	addsSession := worker == nil || !worker.IsAttached
	switch {
	case mayConflict && f.isNameInUse(worker, hello.Incarnation, now):
		return nil, RefusedNameInUse, "another process of that name is alive"
	case mayConflict && worker.hasNewerSessionThan(hello, now):
		return nil, RefusedStaleSession, "the worker has a later session"
	case addsSession && f.attachedCount >= f.cfg.MaxWorkers:
		return nil, RefusedFleetFull, fmt.Sprintf("the limit of %d attached workers is reached", f.attachedCount)
	}

	worker = f.getOrAddWorker(hello.ID)
	if addsSession {
		f.attachedCount++
	}

	// These two compare hello with the previous Hello, so they must run before it is replaced.
	worker.reconcilePreviousSession(hello)
	worker.recordScheduledShutdown(hello, now)
	worker.Hello = hello

	worker.IsCordoned = cordoned
	worker.Slots = min(max(hello.Slots, 1), f.cfg.MaxSlotsPerWorker)
	worker.IsAttached = true
	worker.IsAttachedOrMayReturn = true
	worker.IsDraining = worker.DrainDeadline > 0
	worker.isSilent = false
	worker.isPortClosed = false
	worker.AttachedAt = now
	worker.LastMessageAt = now
	if !worker.IsFlapping() {
		worker.LeasesRenewedAt = now
	}
	worker.LeaseCredit = 0
	worker.HeartbeatInterval = f.heartbeatInterval()

	f.ReadyWorkersVersion++
	f.reindexWorker(worker)
	return worker, NotRefused, ""
}

// reconcilePreviousSession decides how much of the worker's history applies to a new session. A process that merely
// reconnects keeps its history, whereas a new process starts afresh.
func (worker *Worker) reconcilePreviousSession(hello Hello) {
	isNewProcess := worker.Incarnation != hello.Incarnation
	if isNewProcess {
		worker.gossipState = worker.unattachedProcess.gossipStateFor(hello.Incarnation)
		worker.RefusesShuffleCopies = false
		worker.PassedOverFor = ""
		if !worker.IsReplacedAfterCrashBy(hello) { // a restart after a crash doesn't end an operator's drain
			worker.DrainDeadline = 0
		}
	}

	worker.refuteGossip()
	if worker.unattachedProcess.incarnation <= hello.Incarnation {
		worker.unattachedProcess = unattachedProcess{}
	}

	if worker.Session != 0 && !isNewProcess {
		worker.reconnectsSinceHeartbeat++
	} else {
		worker.reconnectsSinceHeartbeat = 0
		worker.undeliveredGrants = 0
		worker.grantLossCooldownEndsAt = 0
	}
}

// recordScheduledShutdown sets ScheduledShutdownAt and ScheduledLifetime at the start of a session.
func (worker *Worker) recordScheduledShutdown(hello Hello, now model.Time) {
	if hello.TimeUntilShutdown == 0 {
		worker.ScheduledShutdownAt = 0
		worker.ScheduledLifetime = 0
		return
	}

	worker.ScheduledShutdownAt = now.Add(hello.TimeUntilShutdown)
	isNewAllocation := worker.Session != 0 && worker.Incarnation != hello.Incarnation && !worker.IsReplacedAfterCrashBy(hello)
	if isNewAllocation || !worker.IsAttachedOrMayReturn {
		worker.ScheduledLifetime = hello.TimeUntilShutdown
	}
}

// hasNewerSessionThan reports whether the worker's last known session is newer than the session in hello. Session
// numbers from different processes are not reliably ordered: each process derives them from the clock when it starts,
// and clocks can be set back. So a higher number from another process wins only while that process is still attached
// and sending messages.
func (worker *Worker) hasNewerSessionThan(hello Hello, now model.Time) bool {
	if hello.Incarnation != worker.Incarnation && !worker.HasLiveSession(now) {
		return hello.Session == worker.Session
	}
	return hello.Session <= worker.Session
}

// isNameInUse reports whether another live process is using the worker's name. The name becomes free when that
// process leaves, or shows a sign of death.
func (f *Fleet) isNameInUse(worker *Worker, incarnation uint64, now model.Time) bool {
	isOtherProcess := worker.Session != 0 && worker.Incarnation != incarnation
	hasShutDown := worker.IsDraining && !worker.IsAttached
	if !isOtherProcess || hasShutDown || worker.isReportedDead() {
		return false
	}
	return now < worker.nextMessageDeadline()
}

// heartbeatInterval returns the heartbeat interval for a worker that attaches now. The interval grows with the fleet,
// so that the cluster sends at most about 1,000 heartbeats per second. But each worker still sends at least three
// heartbeats per lease period.
func (f *Fleet) heartbeatInterval() time.Duration {
	scaled := time.Duration(f.attachedCount) * time.Millisecond
	return max(f.cfg.HeartbeatInterval, min(scaled, f.cfg.LeaseDuration/3))
}

// Detach ends a worker's session.
func (f *Fleet) Detach(worker *Worker, now model.Time) {
	worker.IsAttached = false
	worker.DisconnectedAt = now
	worker.LeaseCredit = 0
	f.attachedCount--
	f.reindexWorker(worker)
}

// IsReplacedAfterCrashBy reports whether the process that sent hello was started to replace the worker's process after
// a crash. It tells which process is newer by comparing their crash counts, because clocks can be set back.
func (worker *Worker) IsReplacedAfterCrashBy(hello Hello) bool {
	return hello.SupervisorID != 0 && hello.SupervisorID == worker.SupervisorID && hello.LastCrash.Count > worker.LastCrash.Count
}
