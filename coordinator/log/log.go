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

// Options are a coordinator's settings for the log.
type Options struct {
	WriterAddress            string // the coordinator's address; at most 255 bytes
	MinBytesBetweenSnapshots int    // the minimum bytes of entries between two snapshots; 0 means 1 MiB
	UsesTLS                  bool   // record in the store that the cluster uses certificates; see [Secured]
	Logger                   *slog.Logger
}

// Log is one coordinator's handle on the shared log. Its methods must all be called from the same goroutine.
type Log struct {
	machine       *consensus.Machine
	executor      orderExecutor
	openedAt      time.Time
	notifications []consensus.Notification

	ctx           context.Context
	cancel        context.CancelFunc
	runningOrders sync.WaitGroup

	storeResults chan consensus.StoreResult
	ready        chan struct{}
	timer        *time.Timer
	timerDueAt   consensus.Time // when the timer fires, or 0
}

// Open begins to read the log in a store, which may be empty. It doesn't wait
// for the store.
func Open(s store.Store, o Options) (*Log, error) {
	if len(o.WriterAddress) > consensus.MaxWriterAddressBytes {
		return nil, fmt.Errorf("log: the coordinator's name has %d bytes, and %d are the limit", len(o.WriterAddress), consensus.MaxWriterAddressBytes)
	}
	return newLog(s, o, false), nil
}

func newLog(s store.Store, options Options, rename bool) *Log {
	config := consensus.Config{WriterAddress: options.WriterAddress, MinBytesBetweenSnapshots: options.MinBytesBetweenSnapshots, RenameLog: rename}
	if config.MinBytesBetweenSnapshots <= 0 {
		config.MinBytesBetweenSnapshots = 1 << 20
	}
	rand.Read(config.Nonce[:]) // never fails
	rand.Read(config.NewLogName[:])
	l := &Log{
		machine:      consensus.New(config),
		executor:     orderExecutor{store: s, logger: options.Logger, needsTLSMarker: options.UsesTLS},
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
	l.runningOrders.Wait()
}

// Ready returns a channel that receives a value when Turn should be called.
func (l *Log) Ready() <-chan struct{} { return l.ready }

func (l *Log) signalReady() {
	select {
	case l.ready <- struct{}{}:
	default:
	}
}

// Advance drives the log. It starts writing the appended facts, unless a write is already running. It returns the
// events (consensus.Notification) that have occurred since the last call, in order. The result is valid until the next
// call.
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
		l.runningOrders.Go(func() { l.executeOrder(o) })
	}
	if now >= l.timerDueAt {
		l.timerDueAt = 0
	}
	if due, ok := l.machine.NextStepAt(); ok && (l.timerDueAt == 0 || due < l.timerDueAt) {
		l.timerDueAt = due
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

// RequestLeadership asks to become the leader once the log has been read to its end. It asks for the given term, or for the
// next term if term is 0. A later Turn returns Leading on success. It returns Deposed if another coordinator is
// writing, or has already begun that term.
func (l *Log) RequestLeadership(term consensus.Term) {
	l.machine.RequestLeadership(term)
	l.signalReady()
}

// ChallengeLeader is like Lead for the next term, but ends with Deposed if the log has grown since it was last read.
func (l *Log) ChallengeLeader() {
	l.machine.ChallengeLeader()
	l.signalReady()
}

// SetHeartbeats specifies whether this leader writes empty entries while it is idle. It takes effect with the next Turn.
func (l *Log) SetHeartbeats(enabled bool) { l.machine.SetHeartbeats(enabled) }

// LeaderSilence returns how long this standby has watched the log without finding a new entry.
func (l *Log) LeaderSilence() time.Duration { return l.machine.LeaderSilence() }

// Append adds facts to the log, after the ledger has applied them. It copies the facts, and puts them into the
// same entry if they total less than MaxFact bytes. If this coordinator is not the leader, Append drops the facts.
func (l *Log) Append(facts ...[]byte) {
	l.machine.Append(facts...)
	l.signalReady()
}

// Barrier returns a mark, which is an entry number to wait for. A Durable event for that mark proves two things:
// all facts appended before the call are durable, and this coordinator was still the leader after the call.
func (l *Log) Barrier() consensus.EntryNumber {
	defer l.signalReady()
	return l.machine.Barrier()
}

// Position returns the log's name, and the last entry that was read or written.
func (l *Log) Position() (consensus.LogName, consensus.EntryNumber) { return l.machine.Position() }

// WantsSnapshot reports whether to call Snapshot.
func (l *Log) WantsSnapshot() bool { return l.machine.WantsSnapshot() }

// RequestSnapshot requests a snapshot. The argument must encode the state that results from all facts appended so far.
// Another goroutine calls it once these facts are durable. The entries before the snapshot are deleted later.
func (l *Log) RequestSnapshot(encodeState func() []byte) {
	l.machine.RequestSnapshot(encodeState)
	l.signalReady()
}

// CheckForNewEntries signals that another coordinator may have written to the log, for example because gossip reports a later
// term. A leader then checks whether it was deposed, and a standby reads new entries at once.
func (l *Log) CheckForNewEntries() {
	l.machine.CheckForNewEntries()
	l.signalReady()
}
