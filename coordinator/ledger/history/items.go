package history

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An item is a row in the table that shows the status of a job's inputs, such as files or records. Workers report the
// names of items, whereas the ledger tracks only ranges of positions. This file connects the two:
//
//  1. While an attempt runs, RecordCurrentItem remembers the item that it is processing.
//  2. If the attempt ends without a result, it is added to a summary that attemptSummariesByRange keeps for its range.
//  3. When a batch finishes that range, the summary is removed and becomes part of finishedItems. Each item therefore
//     ends exactly once.

const (
	// A table of items has at most maxItemRows rows, and at most maxItemTableBytes bytes of text.
	maxItemRows, maxItemTableBytes = 1000, 200_000
	// A table lists at most maxRunningItems running items. Of the items that succeeded at the first try, it lists only
	// the slowest, up to maxSlowestItems.
	maxRunningItems, maxSlowestItems = 100, 50

	itemFailed     = pb.ItemState_ITEM_STATE_FAILED
	itemRunning    = pb.ItemState_ITEM_STATE_RUNNING
	itemUnfinished = pb.ItemState_ITEM_STATE_UNFINISHED
	itemRetried    = pb.ItemState_ITEM_STATE_RETRIED
	itemDone       = pb.ItemState_ITEM_STATE_DONE
)

// itemLabel identifies an item: either a single record, or the whole input of a batch.
type itemLabel struct {
	name, file            string
	offset                int64
	isRecord              bool
	coversOnlyPartOfInput bool
}

// item is a row in the job's table of inputs. The same type summarizes the earlier attempts at a range that
// is not finished yet.
type item struct {
	itemLabel
	stage             int
	attempts          uint32
	elapsed           time.Duration
	lastError         string
	worker            model.WorkerID
	failedOnBadRecord bool // the latest error was caused by one record, not by the whole batch
}

func itemFromCall(m *pb.Item) item {
	return item{
		itemLabel: itemLabel{name: m.Name, file: m.File, offset: m.Offset, isRecord: true},
		attempts:  m.Attempts,
		elapsed:   m.Time.AsDuration(),
		lastError: m.Error,
	}
}

func itemFromBadRecord(b *pb.BadRecord) item {
	return item{
		itemLabel: itemLabel{name: b.Record, file: truncateText(b.File), offset: b.Offset, isRecord: true},
		lastError: truncateText(b.Reason),
	}
}

func truncateText(text string) string { return protocol.Truncate(text, protocol.MaxProgressTextBytes) }

func (it item) textBytes() int { return len(it.name) + len(it.file) + len(it.lastError) }

// withLaterAttempts returns the item with later attempts added to it. If one of the two items names a record and the
// other names a batch, the result has the record's name.
func (it item) withLaterAttempts(later item) item {
	if later.isRecord || !it.isRecord && later.name != "" {
		it.itemLabel = later.itemLabel
	}
	it.attempts += later.attempts
	it.elapsed += later.elapsed
	it.lastError = cmp.Or(later.lastError, it.lastError)
	it.failedOnBadRecord = later.failedOnBadRecord
	return it
}

// asPartOfBatch returns the item that applies to only a part of the original batch. It clears the duration, because the
// time spent on that part is unknown.
func (it item) asPartOfBatch() item {
	it.elapsed = 0
	it.coversOnlyPartOfInput = true
	return it
}

// attemptSummariesByRange holds, for each unfinished range of a stage, a summary of the earlier attempts at that range.
type attemptSummariesByRange struct{ batching.Spans[item] }

// summaryForRange returns the summary of the earlier attempts at a range. It has no attempts if there were none.
func (a attemptSummariesByRange) summaryForRange(r model.Range) item {
	if !a.Overlaps(r.From, r.To) {
		return item{stage: r.Stage}
	}
	span := a.List[a.FirstEndingAfter(r.From)]
	if span.From == r.From && span.To == r.To {
		return span.Value
	}
	return span.Value.asPartOfBatch()
}

// takeSummary removes the summary of a range and returns it. If worker is not empty, it replaces the summary's worker.
func (a *attemptSummariesByRange) takeSummary(r model.Range, worker model.WorkerID) item {
	it := a.summaryForRange(r)
	for a.Overlaps(r.From, r.To) {
		i := a.FirstEndingAfter(r.From)
		span := a.List[i]
		a.RemoveByIndex(i, i+1)
		// Keep the parts that lie outside the range.
		a.putSummary(span.From, r.From, span.Value.asPartOfBatch())
		a.putSummary(r.To, span.To, span.Value.asPartOfBatch())
	}
	it.worker = cmp.Or(worker, it.worker)
	return it
}

// putSummary stores the summary of a range, unless the range is empty or the list is full.
func (a *attemptSummariesByRange) putSummary(from, to model.Position, it item) {
	if from < to && len(a.List) < maxItemRows {
		a.Insert(from, to, it)
	}
}

func (a *attemptSummariesByRange) addAttempt(r model.Range, worker model.WorkerID, later item) {
	a.putSummary(r.From, r.To, a.takeSummary(r, worker).withLaterAttempts(later))
}

// finishedItems holds the items of finished batches that the table lists: failed items, retried items, and the slowest
// items. It doesn't count the failed items, because the job's counters have that total.
type finishedItems struct {
	failed, retried         []item // limited in size; later items are left out
	textBytes               int    // the total length of the text in the lists failed and retried
	slowest                 []item // the slowest first
	retriedCount, doneCount int64
}

func (f *finishedItems) hasCapacityFor(it item) bool {
	return len(f.failed)+len(f.retried) < maxItemRows && f.textBytes+it.textBytes() <= maxItemTableBytes
}

// addFailed adds a failed item. If the table is full, it drops retried items to make room.
func (f *finishedItems) addFailed(it item) {
	for n := len(f.retried); n > 0 && !f.hasCapacityFor(it); n-- {
		f.textBytes -= f.retried[n-1].textBytes()
		f.retried = slices.Delete(f.retried, n-1, n)
	}
	if f.hasCapacityFor(it) {
		f.failed = append(f.failed, it)
		f.textBytes += it.textBytes()
	}
}

// addSucceeded retains an item if it was retried or is among the slowest. The caller counts the item.
func (f *finishedItems) addSucceeded(it item) {
	switch {
	case it.attempts > 1:
		if f.hasCapacityFor(it) {
			f.retried = append(f.retried, it)
			f.textBytes += it.textBytes()
		}
	case len(f.slowest) < maxSlowestItems || it.elapsed > f.slowest[maxSlowestItems-1].elapsed:
		at, _ := slices.BinarySearchFunc(f.slowest, it, func(a, b item) int { return cmp.Compare(b.elapsed, a.elapsed) })
		f.slowest = slices.Insert(f.slowest[:min(len(f.slowest), maxSlowestItems-1)], at, it)
	}
}

// RecordCurrentItem records the input and the call that a running attempt is currently processing.
func (a *Attempt) RecordCurrentItem(p *workpb.Progress) {
	a.hasReportedProgress = true
	a.inputName = p.InputName
	a.currentCall = p.CurrentCall
}

// InputName returns the name of the attempt's input, or "" before its worker has reported it.
func (a *Attempt) InputName() string { return a.inputName }

// currentItem describes a running attempt, from its worker's last report.
func (a *Attempt) currentItem(now model.Time) item {
	if a.currentCall != nil {
		return itemFromCall(a.currentCall)
	}
	return item{itemLabel: itemLabel{name: a.inputName}, attempts: 1, elapsed: now.Sub(a.startedAt)}
}

// RecordUnfinishedAttempt records an attempt that has ended without a result. The outcome is nil unless the worker has
// reported a failure.
func (h *History) RecordUnfinishedAttempt(attempt RunningAttempt, o *workpb.Outcome, reason string, now model.Time) {
	// The current call stands for the attempt only if the batch has no other record or will not run again.
	it := attempt.currentItem(now)
	callStandsForBatch := attempt.Range.To-attempt.Range.From == 1 || h.job.Phase.HasEnded()
	if !callStandsForBatch || o != nil {
		it = item{
			itemLabel: itemLabel{name: cmp.Or(o.GetInputName(), attempt.inputName)},
			attempts:  1,
			elapsed:   cmp.Or(o.GetElapsed().AsDuration(), now.Sub(attempt.startedAt)),
		}
	}
	if bad := o.GetFailure().GetBadRecords(); len(bad) == 1 && o.Class == model.ClassFatal {
		if call := findFailedCall(o, bad[0]); call != nil {
			it = itemFromCall(call)
		}
	}

	it.lastError = truncateText(cmp.Or(protocol.MessageWithoutInput(o.GetFailure()), reason, it.lastError))
	it.failedOnBadRecord = o.GetClass() == model.ClassBadData
	h.getOrAddStage(attempt.Range.Stage).earlierAttempts.addAttempt(attempt.Range, attempt.Worker, it)
}

// RecordFailedCall records the record at which a batch has stopped.
func (h *History) RecordFailedCall(r model.Range, worker model.WorkerID, stop *workpb.EarlyStop) {
	it := item{attempts: 1, lastError: truncateText(stop.Failure.GetMessage())}
	if stop.FailedCall != nil {
		it = itemFromCall(stop.FailedCall)
	}
	h.getOrAddStage(r.Stage).earlierAttempts.addAttempt(r, worker, it)
}

// findFailedCall returns the failed call in o.NotableCalls that belongs to a bad record, or nil if there is none.
func findFailedCall(o *workpb.Outcome, bad *pb.BadRecord) *pb.Item {
	for _, call := range o.NotableCalls {
		if call.State == itemFailed && itemFromCall(call).itemLabel == itemFromBadRecord(bad).itemLabel {
			return call
		}
	}
	return nil
}

// recordDeadLetteredItems adds a failed item for each dead letter of a batch that was dead-lettered.
func (h *History) recordDeadLetteredItems(o *workpb.Outcome) {
	r := model.RangeFromProto(o.Range)
	earlier := h.getOrAddStage(r.Stage).earlierAttempts.takeSummary(r, "")
	for _, bad := range o.Failure.GetBadRecords() {
		it := earlier.withLaterAttempts(itemFromBadRecord(bad))
		if earlier.isRecord {
			it.itemLabel = earlier.itemLabel
		}
		h.finishedItems.addFailed(it)
	}
}

// recordFinishedItems turns a successful batch, together with its earlier attempts, into finished items.
func (h *History) recordFinishedItems(o *workpb.Outcome, worker model.WorkerID) {
	r := model.RangeFromProto(o.Range)
	finished := &h.finishedItems
	stagePlan := h.job.StagePlan(r.Stage)
	earlier := h.getOrAddStage(r.Stage).earlierAttempts.takeSummary(r, worker)
	fresh := item{stage: r.Stage, worker: worker}

	for _, bad := range o.Failure.GetBadRecords() {
		if findFailedCall(o, bad) == nil {
			finished.addFailed(fresh.withLaterAttempts(itemFromBadRecord(bad)))
		}
	}

	// A failure that one bad record has caused doesn't count as an attempt at the other records.
	if earlier.failedOnBadRecord {
		earlier = fresh
	}

	switch {
	case stagePlan.Cut.GetSerial(): // a stream lists only its bad records
		return
	case stagePlan.Calls != nil:
		finished.addItemsFromCalls(o, earlier)
		return
	case earlier.attempts > 0:
		finished.retriedCount++
	case model.IsScanStage(stagePlan):
		finished.doneCount++
	default: // list no item: the batch reads intermediate data, whose name means nothing to users
		return
	}
	latest := item{itemLabel: itemLabel{name: o.InputName}, attempts: 1, elapsed: o.Elapsed.AsDuration()}
	finished.addSucceeded(earlier.withLaterAttempts(latest))
}

// addItemsFromCalls adds an item for each call that a batch has reported. If the batch had earlier attempts, they are
// added to the attempts of each item.
func (f *finishedItems) addItemsFromCalls(o *workpb.Outcome, earlier item) {
	good := max(o.Counters.GetRecordsIn()-o.Counters.GetRecordsSkipped(), 0)
	retried := min(int64(o.RecoveredRecords), good)
	if earlier.attempts > 0 {
		retried = good
	}
	f.retriedCount += retried
	f.doneCount += good - retried

	if o.Counters.GetRecordsIn() > 1 {
		earlier = earlier.asPartOfBatch()
	} else if earlier.isRecord && len(o.NotableCalls) == 0 && good > 0 {
		// The call was too fast to be reported, so add its item here.
		f.addSucceeded(earlier.withLaterAttempts(item{attempts: 1}))
	}

	for _, call := range o.NotableCalls {
		it := earlier.withLaterAttempts(itemFromCall(call))
		if call.State == itemFailed {
			f.addFailed(it)
		} else {
			f.addSucceeded(it)
		}
	}
}
