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

// An item is a row in the table that shows the status of a job's inputs, such as files or records. Workers report
// the names of items. When an attempt ends without a result, it is added to a history that is kept for its range
// of positions. When a batch later finishes that range, the history becomes rows of the table. So each item ends
// exactly once.

const (
	// A table of items has at most maxItems rows, and at most maxItemBytes bytes of text.
	maxItems, maxItemBytes = 1000, 200_000
	// A table lists at most maxRunning running items. Of the items that succeeded at the first try, it lists only
	// the slowest, up to maxSlowest.
	maxRunning, maxSlowest = 100, 50

	itemFailed     = pb.ItemState_ITEM_STATE_FAILED
	itemRunning    = pb.ItemState_ITEM_STATE_RUNNING
	itemUnfinished = pb.ItemState_ITEM_STATE_UNFINISHED
	itemRetried    = pb.ItemState_ITEM_STATE_RETRIED
	itemDone       = pb.ItemState_ITEM_STATE_DONE
)

// label identifies an item: either a single record, or the whole input of a batch.
type label struct {
	name, file string
	offset     int64
	isRecord   bool
	isPart     bool // the item covers only a part of the named input
}

// item is a row in the job's table of inputs. The same type holds the history of earlier attempts at a range that
// is not finished yet.
type item struct {
	label
	stage    int
	attempts uint32
	took     time.Duration
	err      string
	worker   model.WorkerID
	badData  bool // the latest error was caused by one record, not by the whole batch
}

func ofCall(m *pb.Item) item {
	return item{
		label:    label{name: m.Name, file: m.File, offset: m.Offset, isRecord: true},
		attempts: m.Attempts,
		took:     m.Time.AsDuration(),
		err:      m.Error,
	}
}

func ofBadRecord(b *pb.BadRecord) item {
	return item{label: label{name: b.Record, file: clip(b.File), offset: b.Offset, isRecord: true}, err: clip(b.Reason)}
}

func clip(text string) string { return protocol.Clip(text, protocol.MaxProgressBytes) }

func (it item) bytes() int { return len(it.name) + len(it.file) + len(it.err) }

// then returns the item with later attempts added to it. If one of the two items names a record and the other
// names a batch, the result has the record's name.
func (it item) then(later item) item {
	if later.isRecord || !it.isRecord && later.name != "" {
		it.label = later.label
	}
	it.attempts += later.attempts
	it.took += later.took
	it.err = cmp.Or(later.err, it.err)
	it.badData = later.badData
	return it
}

// part returns the item that applies to only a part of the original batch. It clears the duration, because the
// time spent on that part is unknown.
func (it item) part() item {
	it.took = 0
	it.isPart = true
	return it
}

// histories holds, for each unfinished range of a stage, a summary of the earlier attempts at that range.
type histories struct{ batching.Spans[item] }

// of returns the history of a range.
func (h histories) of(r model.Range) item {
	switch i := h.After(r.From); {
	case !h.Overlaps(r.From, r.To):
		return item{stage: r.Stage}
	case h.List[i].From == r.From && h.List[i].To == r.To:
		return h.List[i].Value
	default:
		return h.List[i].Value.part()
	}
}

// take removes the history of a range and returns it. If worker is not empty, it is set as the history's worker.
func (h *histories) take(r model.Range, worker model.WorkerID) item {
	it := h.of(r)
	for h.Overlaps(r.From, r.To) {
		i := h.After(r.From)
		x := h.List[i]
		h.Remove(i, i+1)
		h.put(x.From, r.From, x.Value.part())
		h.put(r.To, x.To, x.Value.part())
	}
	it.worker = cmp.Or(worker, it.worker)
	return it
}

func (h *histories) put(from, to model.Position, it item) {
	if from < to && len(h.List) < maxItems {
		h.Put(from, to, it)
	}
}

func (h *histories) add(r model.Range, worker model.WorkerID, later item) {
	h.put(r.From, r.To, h.take(r, worker).then(later))
}

// ended holds the items of finished batches that the table lists: failed items, retried items, and the slowest
// items. It doesn't count the failed items, because the job's counters have that total.
type ended struct {
	failed, retried     []item // limited in size; later items are left out
	bytes               int    // the total length of the text in the lists failed and retried
	slowest             []item // the slowest first
	allRetried, allDone int64
}

func (e *ended) hasRoom(it item) bool {
	return len(e.failed)+len(e.retried) < maxItems && e.bytes+it.bytes() <= maxItemBytes
}

// addFailed adds a failed item. If the table is full, it drops retried items to make room.
func (e *ended) addFailed(it item) {
	for n := len(e.retried); n > 0 && !e.hasRoom(it); n-- {
		e.bytes -= e.retried[n-1].bytes()
		e.retried = slices.Delete(e.retried, n-1, n)
	}
	if e.hasRoom(it) {
		e.failed = append(e.failed, it)
		e.bytes += it.bytes()
	}
}

func (e *ended) addSucceeded(it item) {
	switch {
	case it.attempts > 1:
		if e.hasRoom(it) {
			e.retried = append(e.retried, it)
			e.bytes += it.bytes()
		}
	case len(e.slowest) < maxSlowest || it.took > e.slowest[maxSlowest-1].took:
		at, _ := slices.BinarySearchFunc(e.slowest, it, func(a, b item) int { return cmp.Compare(b.took, a.took) })
		e.slowest = slices.Insert(e.slowest[:min(len(e.slowest), maxSlowest-1)], at, it)
	}
}

// Report notes the input and the call that a running attempt is currently processing.
func (a *Attempt) Report(p *workpb.Progress) {
	a.reported = true
	a.input = p.Input
	a.call = p.Call
}

// Input returns the name of the attempt's input, or "" before its worker has reported it.
func (a *Attempt) Input() string { return a.input }

// item describes a running attempt, from its worker's last report.
func (a *Attempt) item(at model.Time) item {
	if a.call != nil {
		return ofCall(a.call)
	}
	return item{label: label{name: a.input}, attempts: 1, took: at.Sub(a.began)}
}

// Unfinished notes an attempt that has ended without a result. The outcome is nil unless the worker has
// reported a failure.
func (c *History) Unfinished(x Running, o *workpb.Outcome, reason string, at model.Time) {
	it := x.item(at)
	if ownsBatch := x.Range.To-x.Range.From == 1 || c.job.Phase.Over(); !ownsBatch || o != nil {
		it = item{
			label:    label{name: cmp.Or(o.GetInput(), x.input)},
			attempts: 1,
			took:     cmp.Or(o.GetElapsed().AsDuration(), at.Sub(x.began)),
		}
	}
	if bad := o.GetFailure().GetBadRecords(); len(bad) == 1 && o.Class == model.ClassFatal {
		if call := failedCall(o, bad[0]); call != nil {
			it = ofCall(call)
		}
	}
	it.err = clip(cmp.Or(protocol.WithoutInput(o.GetFailure()), reason, it.err))
	it.badData = o.GetClass() == model.ClassBadData
	c.stage(x.Range.Stage).histories.add(x.Range, x.Worker, it)
}

// CallFailed notes the record at which a batch has stopped.
func (c *History) CallFailed(r model.Range, worker model.WorkerID, stop *workpb.Stop) {
	it := item{attempts: 1, err: clip(stop.Failure.GetMessage())}
	if stop.Call != nil {
		it = ofCall(stop.Call)
	}
	c.stage(r.Stage).histories.add(r, worker, it)
}

// failedCall returns the failed call in o.Calls that belongs to a bad record, or nil if there is none.
func failedCall(o *workpb.Outcome, bad *pb.BadRecord) *pb.Item {
	for _, call := range o.Calls {
		if call.State == itemFailed && ofCall(call).label == ofBadRecord(bad).label {
			return call
		}
	}
	return nil
}

// itemsDeadLettered adds a failed item for each dead letter of a batch that was dead-lettered.
func (c *History) itemsDeadLettered(o *workpb.Outcome) {
	r := model.RangeOf(o.Range)
	history := c.stage(r.Stage).histories.take(r, "")
	for _, bad := range o.Failure.GetBadRecords() {
		it := history.then(ofBadRecord(bad))
		if history.isRecord {
			it.label = history.label
		}
		c.ended.addFailed(it)
	}
}

// itemsDone turns the history of a successful batch into finished items.
func (c *History) itemsDone(o *workpb.Outcome, worker model.WorkerID) {
	r := model.RangeOf(o.Range)
	e := &c.ended
	p := c.job.StagePlan(r.Stage)
	history := c.stage(r.Stage).histories.take(r, worker)
	fresh := item{stage: r.Stage, worker: worker}
	for _, bad := range o.Failure.GetBadRecords() {
		if failedCall(o, bad) == nil {
			e.addFailed(fresh.then(ofBadRecord(bad)))
		}
	}
	if history.badData {
		history = fresh
	}
	switch repeated := history.attempts > 0; {
	case p.Cut.GetSerial():
		return
	case p.Calls != nil:
		e.addCalls(o, history)
		return
	case repeated:
		e.allRetried++
	case model.Scans(p):
		e.allDone++
	default: // list no item: the batch reads intermediate data, whose name means nothing to users
		return
	}
	e.addSucceeded(history.then(item{label: label{name: o.Input}, attempts: 1, took: o.Elapsed.AsDuration()}))
}

// addCalls adds an item for each call that a batch has reported. If the batch had earlier attempts, they are added
// to the attempts of each item.
func (e *ended) addCalls(o *workpb.Outcome, history item) {
	good := max(o.Counters.GetRecordsIn()-o.Counters.GetRecordsSkipped(), 0)
	retried := min(int64(o.Recovered), good)
	if history.attempts > 0 {
		retried = good
	}
	e.allRetried += retried
	e.allDone = e.allDone + good - retried
	if o.Counters.GetRecordsIn() > 1 {
		history = history.part()
	} else if history.isRecord && len(o.Calls) == 0 && good > 0 { // the call was too fast to be reported, so add its item here
		e.addSucceeded(history.then(item{attempts: 1}))
	}
	for _, call := range o.Calls {
		if it := history.then(ofCall(call)); call.State == itemFailed {
			e.addFailed(it)
		} else {
			e.addSucceeded(it)
		}
	}
}
