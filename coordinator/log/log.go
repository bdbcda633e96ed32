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
	Writer        string // the coordinator's address; at most 255 bytes
	SnapshotBytes int    // the minimum bytes of entries between two snapshots; 0 means 1 MiB
	Secured       bool   // record in the store that the cluster uses certificates; see [Secured]
	Logger        *slog.Logger
}

// Log is one coordinator's handle on the shared log. Its methods must all be called from the same goroutine.
type Log struct {
	machine *consensus.Machine
	objects objects
	born    time.Time
	news    []consensus.News

	alive context.Context
	end   context.CancelFunc
	work  sync.WaitGroup

	answers chan consensus.Answer
	ready   chan struct{}
	timer   *time.Timer
	due     consensus.Time // when the timer fires, or 0
}

// Open begins to read the log in a store, which may be empty. It doesn't wait
// for the store.
func Open(s store.Store, o Options) (*Log, error) {
	if len(o.Writer) > consensus.MaxWriter {
		return nil, fmt.Errorf("log: the coordinator's name has %d bytes, and %d are the limit", len(o.Writer), consensus.MaxWriter)
	}
	return open(s, o, false), nil
}

func open(s store.Store, o Options, rename bool) *Log {
	c := consensus.Config{Writer: o.Writer, SnapshotBytes: o.SnapshotBytes, Rename: rename}
	if c.SnapshotBytes <= 0 {
		c.SnapshotBytes = 1 << 20
	}
	rand.Read(c.Nonce[:]) // never fails
	rand.Read(c.Fresh[:])
	l := &Log{
		machine: consensus.New(c),
		objects: objects{store: s, logger: o.Logger, needsMark: o.Secured},
		born:    time.Now(),
		answers: make(chan consensus.Answer, 4),
		ready:   make(chan struct{}, 1),
	}
	l.alive, l.end = context.WithCancel(context.Background())
	l.timer = time.AfterFunc(0, l.signal)
	return l
}

// Close stops all store operations. Facts that are not durable may be lost.
func (l *Log) Close() {
	l.end()
	l.timer.Stop()
	l.work.Wait()
}

// Ready returns a channel that receives a value when Turn should be called.
func (l *Log) Ready() <-chan struct{} { return l.ready }

func (l *Log) signal() {
	select {
	case l.ready <- struct{}{}:
	default:
	}
}

// Turn drives the log. It starts writing the appended facts, unless a write is already running. It returns the
// events (consensus.News) that have occurred since the last call, in order. The result is valid until the next
// call.
func (l *Log) Turn() []consensus.News {
	l.news = l.news[:0]
	for {
		select {
		case a := <-l.answers:
			l.step(a)
		default:
			l.step(nil)
			return l.news
		}
	}
}

func (l *Log) step(a consensus.Answer) {
	now := time.Since(l.born)
	orders, news := l.machine.Step(now, a)
	l.news = append(l.news, news...)
	for _, o := range orders {
		l.work.Go(func() { l.do(o) })
	}
	if now >= l.due {
		l.due = 0
	}
	if due, ok := l.machine.Due(); ok && (l.due == 0 || due < l.due) {
		l.due = due
		l.timer.Reset(due - now)
	}
}

func (l *Log) do(o consensus.Order) {
	a := l.objects.do(l.alive, o)
	if a == nil {
		return
	}
	select {
	case l.answers <- a:
		l.signal()
	case <-l.alive.Done():
	}
}

// Lead asks to become the leader once the log has been read to its end. It asks for the given term, or for the
// next term if term is 0. A later Turn returns Leading on success. It returns Deposed if another coordinator is
// writing, or has already begun that term.
func (l *Log) Lead(term consensus.Term) {
	l.machine.Lead(term)
	l.signal()
}

// Challenge is like Lead for the next term, but ends with Deposed if the log has grown since it was last read.
func (l *Log) Challenge() {
	l.machine.Challenge()
	l.signal()
}

// SetHeartbeats specifies whether this leader writes empty entries while it is idle. It takes effect with the next Turn.
func (l *Log) SetHeartbeats(enabled bool) { l.machine.SetHeartbeats(enabled) }

// Silence returns how long this standby has watched the log without finding a new entry.
func (l *Log) Silence() time.Duration { return l.machine.Silence() }

// Append adds facts to the log, after the ledger has applied them. It copies the facts, and puts them into the
// same entry if they total less than MaxFact bytes. If this coordinator is not the leader, Append drops the facts.
func (l *Log) Append(facts ...[]byte) {
	l.machine.Append(facts...)
	l.signal()
}

// Barrier returns a mark, which is an entry number to wait for. A Durable event for that mark proves two things:
// all facts appended before the call are durable, and this coordinator was still the leader after the call.
func (l *Log) Barrier() consensus.Number {
	defer l.signal()
	return l.machine.Barrier()
}

// Position returns the log's name, and the last entry that was read or written.
func (l *Log) Position() (consensus.Name, consensus.Number) { return l.machine.Position() }

// WantsSnapshot reports whether to call Snapshot.
func (l *Log) WantsSnapshot() bool { return l.machine.WantsSnapshot() }

// Snapshot requests a snapshot. The argument must encode the state that results from all facts appended so far.
// Another goroutine calls it once these facts are durable. The entries before the snapshot are deleted later.
func (l *Log) Snapshot(state func() []byte) {
	l.machine.Snapshot(state)
	l.signal()
}

// Wake signals that another coordinator may have written to the log, for example because gossip reports a later
// term. A leader then checks whether it was deposed, and a standby reads new entries at once.
func (l *Log) Wake() {
	l.machine.Wake()
	l.signal()
}
