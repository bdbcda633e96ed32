package history

import (
	"cmp"
	"path"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// loadItemsFromState adds the failed items that are in the job's durable state.
func (h *History) loadItemsFromState() {
	j := h.job
	h.startedMidJob = j.Plan != nil || j.ReopenedAt > 0
	add := func(records int64, reports []*pb.Failure) {
		for _, f := range reports {
			for _, bad := range f.BadRecords {
				// Add no more items than there are bad records. If a stage ran again, it may have reported a
				// record twice.
				records--
				if records >= 0 {
					h.finishedItems.addFailed(itemFromBadRecord(bad))
				}
			}
		}
	}
	all, stageFailing := countBadRecords(j)
	add(stageFailing, j.FailedRecordReports)
	add(all-stageFailing, j.SkippedRecordReports)
	for n := 1; n < len(j.Stages) && !j.StagePlan(n).Cut.GetSerial(); n++ {
		for _, x := range j.Stages[n].FailedRanges.List {
			f := x.Value.Detail
			it := item{stage: n, attempts: x.Value.AttemptsUsed, lastError: truncateText(f.GetMessage()), failedOnBadRecord: x.Value.Class == model.ClassBadData}
			if x.Value.ExtraAttemptState > 0 && len(f.GetBadRecords()) > 0 {
				it = it.withLaterAttempts(itemFromBadRecord(f.BadRecords[0]))
				it.attempts += j.StagePlan(n).Calls.GetRetries()
			}
			h.getOrAddStage(n).earlierAttempts.putSummary(x.From, x.To, it)
		}
	}
}

// buildItemTable returns a new message with the job's items.
func (h *History) buildItemTable(running []RunningAttempt, now model.Time) *pb.ItemTable {
	fatal := h.itemsThatFailedJob()
	// The job's latest retry failed and was undone. Show the durable state instead of this history, because the
	// records that the retry recovered are dead-lettered again.
	if h.job.WasRetryRolledBack() {
		h = New(h.job, 0)
		fatal = nil
	}
	table := &pb.ItemTable{LacksHistory: h.startedMidJob}
	bytes := 0
	files := map[string]*workpb.Fragment{}
	for _, f := range h.job.Plan.Fragments[:min(len(h.job.Plan.Fragments), maxItemRows)] {
		files[f.Path] = f
	}
	add := func(state pb.ItemState, items []item, all int64) {
		all = max(all, int64(len(items)))
		for _, it := range items {
			if f := files[it.file]; f != nil && it.file != "" {
				it.file = truncateText(redactedFileName(f))
			}
			bytes += it.textBytes()
			if len(table.Rows) == maxItemRows || bytes > maxItemTableBytes {
				break
			}
			table.Rows = append(table.Rows, h.itemToProto(it, state))
			all--
		}
		if all > 0 {
			table.Unlisted = append(table.Unlisted, &pb.ItemCount{State: state, Items: all})
		}
	}
	bad, _ := countBadRecords(h.job)
	active, busy := h.runningItems(running, now)
	// Add the running items first, so that a stuck item is listed even if the table fills up.
	add(itemRunning, active[:min(len(active), maxRunningItems)], int64(len(active)))
	add(itemFailed, slices.Concat(fatal, h.finishedItems.failed), bad+int64(len(fatal)))
	add(itemUnfinished, h.unfinishedItems(busy), 0)
	add(itemRetried, h.finishedItems.retried, h.finishedItems.retriedCount)
	add(itemDone, h.finishedItems.slowest, h.finishedItems.doneCount)
	slices.SortStableFunc(table.Rows, protocol.CompareItems)
	return table
}

// itemsThatFailedJob returns the items that caused the job to fail.
func (h *History) itemsThatFailedJob() (items []item) {
	failure := h.job.Failure
	r := model.RangeFromProto(failure.GetRange())
	if r.Stage == 0 || r.Stage >= len(h.job.Stages) {
		return nil
	}
	history := h.peekStage(r.Stage).earlierAttempts.summaryForRange(r)
	bad := failure.Detail.GetBadRecords()
	for _, b := range bad {
		items = append(items, history.withLaterAttempts(itemFromBadRecord(b)))
	}
	if len(bad) > 0 || h.job.StagePlan(r.Stage).Cut.GetSerial() {
		return items
	}
	if history.name == "" && len(failure.Splits) == 1 {
		history.name = truncateText(redactedFileName(failure.Splits[0].Source))
	}
	history.lastError = truncateText(cmp.Or(history.lastError, failure.Detail.GetMessage(), failure.Reason))
	return []item{history}
}

// runningItems returns the items that are being processed, oldest first. The result busy holds the positions of
// these items, with one set for each stage.
func (h *History) runningItems(running []RunningAttempt, now model.Time) (items []item, busy []batching.PositionSet) {
	busy = make([]batching.PositionSet, len(h.job.Stages))
	for _, x := range running {
		if !x.IsInItemTable {
			continue
		}
		if history := h.peekStage(x.stage).earlierAttempts.summaryForRange(x.Range); x.hasReported || history.attempts > 0 {
			history.worker = x.Worker
			items = append(items, history.withLaterAttempts(x.currentItem(now)))
			busy[x.stage].Add(x.Range.From, x.Range.To)
		}
	}
	slices.SortStableFunc(items, func(a, b item) int { return cmp.Compare(b.elapsed, a.elapsed) })
	return items, busy
}

// unfinishedItems returns the items that were attempted, and are neither running nor done. It leaves out the item
// that caused the job to fail.
func (h *History) unfinishedItems(busy []batching.PositionSet) (items []item) {
	failedRange := model.RangeFromProto(h.job.Failure.GetRange())
	for n, g := range h.job.Stages[:min(len(h.stages), len(h.job.Stages))] {
		if n == failedRange.Stage {
			busy[n].Add(failedRange.From, failedRange.To)
		}
		for _, x := range h.stages[n].earlierAttempts.List {
			// Skip complete stages. A LIMIT can complete a stage while some of its items are unfinished.
			if !g.IsComplete() && !busy[n].Overlaps(x.From, x.To) {
				items = append(items, x.Value)
			}
		}
	}
	return items
}

func (h *History) itemToProto(it item, state pb.ItemState) *pb.Item {
	switch {
	case it.file != "" && h.job.Plan.GetFormat() == pb.Format_FORMAT_FILES:
		// Show the file's name instead of the record. A function's record holds more than just that name.
		if path.Base(it.name) != path.Base(it.file) || strings.HasPrefix(it.name, `{"`) {
			it.name = it.file
		}
		it.file = ""
		it.offset = 0
	case it.isRecord:
	case it.name == "":
		it.name = "a batch of stage " + stageDisplayName(h.job.Plan, it.stage)
	case it.isPartOfInput:
		it.name = truncateText("a part of " + it.name)
	}
	return &pb.Item{
		Name: it.name, File: it.file, Offset: it.offset, State: state, Stage: uint32(it.stage),
		Attempts: it.attempts, Time: model.DurationOrNil(it.elapsed), Error: it.lastError, Worker: string(it.worker),
	}
}
