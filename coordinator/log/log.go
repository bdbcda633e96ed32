package log

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file is the I/O shell around consensus.Machine. Advance steps the machine on the caller's goroutine, and starts
// a goroutine for each store operation that the machine orders. When an operation finishes or the machine's timer
// fires, Ready signals the caller to call Advance again.

const defaultMinBytesBetweenSnapshots = 1 << 20

// Options are a coordinator's settings for the log.
type Options struct {
	WriterAddress            string // the coordinator's address; at most 255 bytes
	MinBytesBetweenSnapshots int    // the minimum bytes of entries between two snapshots; 0 means 1 MiB
	UsesTLS                  bool   // record in the store that the cluster uses certificates; see [RequiresTLS]
	Logger                   *slog.Logger
}

// Log is one coordinator's handle on the shared log. Its methods must all be called from the same goroutine.
type Log struct {
	machine       *consensus.Machine
	executor      storeOrderExecutor
	openedAt      time.Time
	notifications []consensus.Notification

	ctx                    context.Context
	cancel                 context.CancelFunc
	runningStoreOperations sync.WaitGroup

	storeResults chan consensus.StoreResult
	ready        chan struct{}
	timer        *time.Timer
	nextStepAt   consensus.Time // when the timer fires, or 0
}

// Open begins to read the log in a store, which may be empty. It doesn't wait
// for the store.
func Open(s store.Store, o Options) (*Log, error) {
	if len(o.WriterAddress) > consensus.MaxWriterAddressBytes {
		return nil, fmt.Errorf("log: the coordinator's name has %d bytes, and %d are the limit", len(o.WriterAddress), consensus.MaxWriterAddressBytes)
	}
	return newLog(s, o, keepLogName), nil
}

// logRenameMode specifies whether a new term keeps the log's name, or gives the log a new random name.
type logRenameMode int

const (
	keepLogName logRenameMode = iota
	renameLog
)

func newLog(s store.Store, options Options, renameMode logRenameMode) *Log {
	config := consensus.Config{
		WriterAddress:            options.WriterAddress,
		MinBytesBetweenSnapshots: options.MinBytesBetweenSnapshots,
		RenameLog:                renameMode == renameLog,
	}
	if config.MinBytesBetweenSnapshots <= 0 {
		config.MinBytesBetweenSnapshots = defaultMinBytesBetweenSnapshots
	}
	rand.Read(config.Nonce[:]) // never fails
	rand.Read(config.NewLogName[:])

	l := &Log{
		machine:      consensus.New(config),
		executor:     storeOrderExecutor{store: s, logger: options.Logger, mustRecordTLSRequirement: options.UsesTLS},
		openedAt:     time.Now(),
		storeResults: make(chan consensus.StoreResult, 4),
		ready:        make(chan struct{}, 1),
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.timer = time.AfterFunc(0, l.signalReady)
	return l
}

// Close stops all store operations. Facts that are not durable may be lost.
func (l *Log) Close() {
	l.cancel()
	l.timer.Stop()
	l.runningStoreOperations.Wait()
}

// Ready returns a channel that receives a value when Advance should be called.
func (l *Log) Ready() <-chan struct{} { return l.ready }

func (l *Log) signalReady() {
	select {
	case l.ready <- struct{}{}:
	default:
	}
}

// Advance drives the log. It starts writing the appended facts if they are due and no write is running. It returns the
// notifications that have occurred since the last call, in order. The result is valid until the next call.
func (l *Log) Advance() []consensus.Notification {
	l.notifications = l.notifications[:0]
	for {
		select {
		case result := <-l.storeResults:
			l.stepMachine(result)
		default:
			l.stepMachine(nil)
			return l.notifications
		}
	}
}

func (l *Log) stepMachine(result consensus.StoreResult) {
	now := time.Since(l.openedAt)
	orders, notifications := l.machine.Step(now, result)
	l.notifications = append(l.notifications, notifications...)
	for _, o := range orders {
		l.runningStoreOperations.Go(func() { l.executeOrder(o) })
	}

	// Reset the timer only if it has fired, or if the next step is due before it fires.
	if now >= l.nextStepAt {
		l.nextStepAt = 0
	}
	if due, ok := l.machine.NextStepAt(); ok && (l.nextStepAt == 0 || due < l.nextStepAt) {
		l.nextStepAt = due
		l.timer.Reset(due - now)
	}
}

func (l *Log) executeOrder(o consensus.Order) {
	result := l.executor.executeOrder(l.ctx, o)
	if result == nil {
		return
	}
	select {
	case l.storeResults <- result:
		l.signalReady()
	case <-l.ctx.Done():
	}
}

// RequestLeadership asks to become the leader once the log has been read to its end. It asks for the given term, or for
// the next term if term is 0. A later Advance returns BecameLeader on success. It returns Deposed if another
// coordinator is writing, or has already begun that term.
func (l *Log) RequestLeadership(term consensus.Term) {
	l.machine.RequestLeadership(term)
	l.signalReady()
}

// TakeOverIfLogUnchanged is like RequestLeadership for the next term, but ends with Deposed if the log has grown since
// it was last read.
func (l *Log) TakeOverIfLogUnchanged() {
	l.machine.TakeOverIfLogUnchanged()
	l.signalReady()
}

// SetHeartbeats specifies whether this leader writes empty entries while it is idle. It takes effect with the next
// Advance.
func (l *Log) SetHeartbeats(enabled bool) { l.machine.SetHeartbeats(enabled) }

// PostponeHeartbeat tells this leader that every standby has heard it at or after the given time. It takes effect with
// the next Advance.
func (l *Log) PostponeHeartbeat(heardAt time.Time) {
	l.machine.PostponeHeartbeat(heardAt.Sub(l.openedAt))
}

// HearLeader tells this standby the number of the leader's last entry, which spares it the polling of an idle log.
func (l *Log) HearLeader(lastEntry consensus.EntryNumber) {
	l.machine.HearLeader(time.Since(l.openedAt), lastEntry)
	l.signalReady()
}

// LeaveGap makes this leader pause briefly after its current or next write, so that a standby can take over.
func (l *Log) LeaveGap() { l.machine.LeaveGap() }

// LeaderSilence returns how long this standby has watched the log without finding a new entry.
func (l *Log) LeaderSilence() time.Duration { return l.machine.LeaderSilence() }

// Append adds facts to the log, after the ledger has applied them. It copies the facts, and puts them into the
// same entry if they total less than consensus.MaxFactBytes bytes. If this coordinator is not the leader, Append drops
// the facts.
func (l *Log) Append(facts ...[]byte) {
	l.machine.Append(facts...)
	l.signalReady()
}

// Barrier returns the number of an entry to wait for. EntryDurable for that entry proves two things:
// all facts appended before the call are durable, and this coordinator was still the leader after the call. The
// entry may wait for more facts for up to consensus.MaxLinger, unless the caller also calls Hurry.
func (l *Log) Barrier() consensus.EntryNumber {
	number := l.machine.Barrier()
	l.signalReady()
	return number
}

// Hurry reports that somebody awaits the facts and barriers so far, so that their entry doesn't linger.
func (l *Log) Hurry() {
	l.machine.Hurry()
	l.signalReady()
}

// Position returns the log's name, and the last entry that was read or written.
func (l *Log) Position() (consensus.LogName, consensus.EntryNumber) { return l.machine.Position() }

// WantsSnapshot reports whether to call RequestSnapshot.
func (l *Log) WantsSnapshot() bool { return l.machine.WantsSnapshot() }

// RequestSnapshot requests a snapshot. The argument must encode the state that results from all facts appended so far.
// Another goroutine calls it once these facts are durable. The entries before the snapshot are deleted later.
func (l *Log) RequestSnapshot(encodeState func() []byte) {
	l.machine.RequestSnapshot(encodeState)
	l.signalReady()
}

// CheckForNewEntries signals that another coordinator may have written to the log, for example because gossip reports a
// later term. A leader then checks whether it was deposed, and a standby reads new entries at once.
func (l *Log) CheckForNewEntries() {
	l.machine.CheckForNewEntries()
	l.signalReady()
}
