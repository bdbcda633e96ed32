package processor

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// MinTrackedCallDuration is the minimum duration at which a function's successful call is tracked with an ItemTracker.
// Describing the records of faster calls could slow the job down.
const MinTrackedCallDuration = 100 * time.Millisecond

// ItemTracker tracks the calls of the user's code for one record, so that the job can list its failed, retried and slow
// records. The methods of a nil ItemTracker do nothing.
type ItemTracker struct {
	calls           *CallTracker
	record          *pb.BadRecord
	attempts        uint32
	totalCallTime   time.Duration
	lastError       string    // the error of the latest failed call
	lastCallEndedAt time.Time // when the latest call ended; before any call, when tracking began
}

// TrackItem starts tracking a record. The record counts as running until MarkSucceeded or MarkFailed is called.
func (c *CallTracker) TrackItem(record *pb.BadRecord) (it *ItemTracker) {
	c.withLock(func() {
		it = &ItemTracker{calls: c, record: record, lastCallEndedAt: time.Now()}
		c.currentItem = it
	})
	return it
}

// RecordCall records one call for the item. The reason is the call's error, or empty if it succeeded.
func (it *ItemTracker) RecordCall(took time.Duration, reason string) *ItemTracker {
	it.withLock(func() {
		it.attempts++
		it.totalCallTime += took
		it.lastCallEndedAt = time.Now()
		if reason != "" {
			it.lastError = reason
		}
	})
	return it
}

// MarkSucceeded ends an item whose last call has succeeded.
func (it *ItemTracker) MarkSucceeded() {
	it.withLock(func() {
		state := pb.ItemState_ITEM_STATE_DONE
		if it.attempts > 1 {
			state = pb.ItemState_ITEM_STATE_RETRIED
			it.calls.report.RecoveredRecords++
		}
		it.calls.addNotableItem(it.finishTracking(state))
	})
}

// MarkFailed ends a failed item. The err argument is the result of Attempt.HandleFailedRecord or Attempt.SkipBadRecord,
// and is returned unchanged.
func (it *ItemTracker) MarkFailed(reason string, err error) error {
	it.withLock(func() {
		it.lastError = reason
		if failed := it.finishTracking(pb.ItemState_ITEM_STATE_FAILED); errors.Is(err, ErrBatchEndedEarly) {
			it.calls.report.FirstUnfinishedItem = failed
		} else {
			it.calls.addNotableItem(failed)
		}
	})
	return err
}

func (it *ItemTracker) withLock(f func()) {
	if it != nil {
		it.calls.withLock(f)
	}
}

// finishTracking ends the item's time as the running item, and returns its final report. The caller must hold the
// CallTracker's lock.
func (it *ItemTracker) finishTracking(state pb.ItemState) *pb.Item {
	if it.calls.currentItem == it {
		it.calls.currentItem = nil
	}
	return it.toProto(state)
}

func (it *ItemTracker) toProto(state pb.ItemState) *pb.Item {
	return protocol.TruncateItem(&pb.Item{
		Name: it.record.Record, File: it.record.File, Offset: it.record.Offset,
		State: state, Attempts: it.attempts, Time: durationpb.New(it.totalCallTime), Error: it.lastError,
	})
}

// addNotableItem inserts a finished item into notableItems, which is sorted with the most notable item first. If the
// list gets too long, it drops the last entry. The caller must hold mu.
func (s *sharedCallState) addNotableItem(item *pb.Item) {
	at, _ := slices.BinarySearchFunc(s.notableItems, item, protocol.CompareItems)
	s.notableItems = slices.Insert(s.notableItems, at, item)
	s.notableItems = s.notableItems[:min(len(s.notableItems), protocol.MaxItemsPerOutcome)]
}

// NotableItems returns the most notable finished items: those that failed, were retried, or were slowest.
func (c *CallTracker) NotableItems() (items []*pb.Item) {
	c.withLock(func() { items = slices.Clone(c.notableItems) })
	return items
}

// RunningItem returns the item whose call is running or is waiting for a retry. It returns nil if that is unknown.
func (c *CallTracker) RunningItem() (running *pb.Item) {
	c.withLock(func() {
		// A fast call has no ItemTracker. If such a call turns out to be slow, describe it by SlowRecord instead.
		it := ItemTracker{record: &pb.BadRecord{Record: c.report.SlowRecord}, lastCallEndedAt: c.slowCallStartedAt}
		if c.currentItem != nil {
			it = *c.currentItem
		} else if c.report.SlowRecord == "" {
			return
		}

		// Count the call in progress. If the age is negative, no call is in progress, because the step is pausing
		// before a retry.
		if age := min(time.Since(it.lastCallEndedAt), time.Since(c.backoffEndsAt)); age >= 0 {
			it.attempts++
			it.totalCallTime += age
		}
		running = it.toProto(pb.ItemState_ITEM_STATE_RUNNING)
	})
	return running
}
