// Package log keeps the ledger's facts in a store, in one order that all
// coordinators agree on, and tells this one whether it leads. What a fact means
// is the ledger's matter; who may write, and what may be deleted, is decided in
// package consensus; this package does what that one orders.
//
// A log belongs to one goroutine, which also owns the ledger:
//
//	l, err := log.Open(s, log.Options{Writer: "c1"})
//	...
//	defer l.Close()
//	l.Lead(0)
//	for {
//		select {
//		case call := <-inbox:
//			call(ledger) // changes it at once, and appends what changed: l.Append(facts...)
//			waiting.push(l.Promise(), answer)
//		case <-l.Ready():
//		}
//		for _, n := range l.Turn() {
//			switch n := n.(type) {
//			case log.Restored:
//				ledger = decode(n.State)
//			case log.Facts:
//				ledger.apply(n)
//			case log.Leading:
//				ledger.lead(n.Log, n.Term)
//			case log.Durable:
//				waiting.tell(n.Mark)
//			case log.Deposed:
//				waiting.fail()
//			}
//		}
//		if l.WantsSnapshot() {
//			l.Snapshot(ledger.freeze())
//		}
//	}
//
// Facts are applied when they are appended, and promised when they are durable.
// While one entry is being written, the next one gathers.
package log

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/store"
)

type (
	// News is what Turn tells: one of the types below.
	News = consensus.News
	// Restored begins the ledger anew.
	Restored = consensus.Restored
	// Facts are to be applied: others wrote them.
	Facts = consensus.Facts
	// Led says who leads from here on, as far as the store knows.
	Led = consensus.Led
	// Leading says that this coordinator leads.
	Leading = consensus.Leading
	// Durable says which promises may be told.
	Durable = consensus.Durable
	// Deposed says that another coordinator writes: no waiting promise may be told.
	Deposed = consensus.Deposed
	// Stalled says that the store fails: nothing new should be granted.
	Stalled = consensus.Stalled
	// Resumed says that the store works again.
	Resumed = consensus.Resumed
	// Damaged names an object that stops this coordinator from reading on.
	Damaged = consensus.Damaged

	// Term counts leaders.
	Term = consensus.Term
	// Mark is what a promise waits for: marks become durable in their order.
	Mark = consensus.Number
	// Name is a log's random name.
	Name = consensus.Name
)

// MaxFact is the size of the longest fact, in bytes. Append panics at a longer
// one: what comes from outside is refused before it becomes a fact.
const MaxFact = consensus.MaxFact

// Options say how a coordinator uses a log.
type Options struct {
	Writer        string // its name, as others are told; at most 255 bytes
	SnapshotBytes int    // what the facts since a snapshot must exceed to be worth another; 0 is 1 MiB
	Secured       bool   // mark the log before writing to it; see [Secured]
	Logger        *slog.Logger
}

// Log is one coordinator's part in the log. Its methods belong to one goroutine.
type Log struct {
	machine *consensus.Machine
	objects objects
	born    time.Time
	news    []News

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

// Close ends all that the log does in the store. What isn't durable may be lost.
func (l *Log) Close() {
	l.end()
	l.timer.Stop()
	l.work.Wait()
}

// Ready receives when Turn should be called.
func (l *Log) Ready() <-chan struct{} { return l.ready }

func (l *Log) signal() {
	select {
	case l.ready <- struct{}{}:
	default:
	}
}

// Turn writes what was appended, if nothing else is being written, and returns
// what is new, in its order, until the next call.
func (l *Log) Turn() []News {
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

// Lead asks to lead, once the log is read to its end: in a term, or with 0 in
// whichever is next. The answer is Leading, or Deposed if somebody else writes,
// or has begun that term: then it may be asked again, after a while.
func (l *Log) Lead(term Term) {
	l.machine.Lead(term)
	l.signal()
}

// Append adds facts that the ledger has applied. They are copied, and lie in one
// entry if they have less than MaxFact bytes together. Only a leader has any;
// those of others are dropped.
func (l *Log) Append(facts ...[]byte) {
	l.machine.Append(facts...)
	l.signal()
}

// Promise returns a mark. Once that is durable, so is all that was appended
// before, and this coordinator still led after Promise was called.
func (l *Log) Promise() Mark {
	defer l.signal()
	return l.machine.Promise()
}

// WantsSnapshot says whether it is time to call Snapshot.
func (l *Log) WantsSnapshot() bool { return l.machine.WantsSnapshot() }

// Snapshot gives what all facts that were appended came to. It is written when
// they are durable, and makes older entries needless. The log keeps state.
func (l *Log) Snapshot(state func() []byte) {
	l.machine.Snapshot(state)
	l.signal()
}

// Wake says that somebody else may have written, as when gossip tells of a later
// term. A leader finds out whether it is deposed, the others read at once, and
// not when their pause is over.
func (l *Log) Wake() {
	l.machine.Wake()
	l.signal()
}
