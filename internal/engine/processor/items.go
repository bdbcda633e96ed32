package processor

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// NotableCall is the minimum duration at which a function's successful call is tracked with an Item. Describing
// the records of faster calls could slow the job down.
const NotableCall = 100 * time.Millisecond

// Item tracks the calls of the user's code for one record, so that the job can list its failed, retried and slow
// records. The methods of a nil Item do nothing.
type Item struct {
	calls    *Calls
	record   *pb.BadRecord
	attempts uint32
	took     time.Duration
	reason   string    // the error of the latest failed call
	since    time.Time // when the latest call ended; before any call, when tracking began
}

// Item starts tracking a record. The record counts as running until Succeeded or GaveUp is called.
func (c *Calls) Item(record *pb.BadRecord) (it *Item) {
	c.locked(func() {
		it = &Item{calls: c, record: record, since: time.Now()}
		c.current = it
	})
	return it
}

// Called records one call for the item. The reason is the call's error, or empty if it succeeded.
func (it *Item) Called(took time.Duration, reason string) *Item {
	it.locked(func() {
		it.attempts++
		it.took += took
		it.since = time.Now()
		if reason != "" {
			it.reason = reason
		}
	})
	return it
}

// Succeeded ends an item whose last call has succeeded.
func (it *Item) Succeeded() {
	it.locked(func() {
		state := pb.ItemState_ITEM_STATE_DONE
		if it.attempts > 1 {
			state = pb.ItemState_ITEM_STATE_RETRIED
			it.calls.report.Recovered++
		}
		it.calls.keep(it.end(state))
	})
}

// GaveUp ends a failed item. The err argument is the result of Attempt.GiveUp or Attempt.Skip, and is returned
// unchanged.
func (it *Item) GaveUp(reason string, err error) error {
	it.locked(func() {
		it.reason = reason
		if failed := it.end(pb.ItemState_ITEM_STATE_FAILED); errors.Is(err, ErrStopped) {
			it.calls.report.StopItem = failed
		} else {
			it.calls.keep(failed)
		}
	})
	return err
}

func (it *Item) locked(f func()) {
	if it != nil {
		it.calls.locked(f)
	}
}

func (it *Item) end(state pb.ItemState) *pb.Item {
	if it.calls.current == it {
		it.calls.current = nil
	}
	return it.message(state)
}

func (it *Item) message(state pb.ItemState) *pb.Item {
	return protocol.ClipItem(&pb.Item{
		Name: it.record.Record, File: it.record.File, Offset: it.record.Offset,
		State: state, Attempts: it.attempts, Time: durationpb.New(it.took), Error: it.reason,
	})
}

// keep adds a finished item to n.items, which is sorted by protocol.CompareItems. If the list gets too long, keep
// drops the last entry.
func (n *callNotes) keep(item *pb.Item) {
	at, _ := slices.BinarySearchFunc(n.items, item, protocol.CompareItems)
	n.items = slices.Insert(n.items, at, item)
	n.items = n.items[:min(len(n.items), protocol.MaxCallItems)]
}

// Items returns the most notable finished items: those that failed, were retried, or were slowest.
func (c *Calls) Items() (items []*pb.Item) {
	c.locked(func() { items = slices.Clone(c.items) })
	return items
}

// Running returns the item whose call is running or is waiting for a retry. It returns nil if that is unknown.
func (c *Calls) Running() (running *pb.Item) {
	c.locked(func() {
		it := Item{record: &pb.BadRecord{Record: c.report.SlowRecord}, since: c.slowSince}
		if c.current != nil {
			it = *c.current
		} else if c.report.SlowRecord == "" {
			return
		}
		// Count the call in progress. If the age is negative, no call is in progress, because the step is pausing
		// before a retry.
		if age := min(time.Since(it.since), time.Since(c.retryAt)); age >= 0 {
			it.attempts++
			it.took += age
		}
		running = it.message(pb.ItemState_ITEM_STATE_RUNNING)
	})
	return running
}
