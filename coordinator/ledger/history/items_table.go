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

// This file builds the table that shows the status of a job's items, such as its files or records. The rows come from
// the running attempts, the job's failure, the unfinished ranges and the finished batches. The table's size is limited,
// so the most important states are added first, and items that don't fit are only counted.

// loadItemsFromState adds the failed items that are in the job's durable state.
func (h *History) loadItemsFromState() {
	j := h.job
	h.lacksEarlierHistory = j.Plan != nil || j.LastRetriedAt > 0

	addBadRecords := func(records int64, reports []*pb.Failure) {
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
	addBadRecords(stageFailing, j.FailedRecordReports)
	addBadRecords(all-stageFailing, j.UnreadableRecordReports)

	// Restore the earlier attempts at ranges that have failed and are not finished yet.
	for n := 1; n < len(j.Stages) && !j.StagePlan(n).Cut.GetSerial(); n++ {
		for _, failed := range j.Stages[n].FailedRanges.List {
			if failed.Value.HasOnlyLosses() {
				continue
			}
			failure := failed.Value.FirstDetail
			it := item{
				stage:             n,
				attempts:          failed.Value.AttemptsUsed,
				lastError:         truncateText(failure.GetMessage()),
				failedOnBadRecord: failed.Value.FirstClass == model.ClassBadData,
			}
			if failed.Value.ExtraAttemptState > 0 && len(failure.GetBadRecords()) > 0 {
				it = it.withLaterAttempts(itemFromBadRecord(failure.BadRecords[0]))
				it.attempts += j.StagePlan(n).Calls.GetRetries()
			}
			h.getOrAddStage(n).earlierAttempts.putSummary(failed.From, failed.To, it)
		}
	}
}

// buildItemTable returns a new message with the job's items.
func (h *History) buildItemTable(running []RunningAttempt, now model.Time) *pb.ItemTable {
	fatal := h.itemsCausingJobFailure()
	// The job's latest retry failed and was undone. Show the durable state instead of this history, because the
	// records that the retry recovered are dead-lettered again.
	if h.job.WasRetryRolledBack() {
		h = New(h.job, 0)
		fatal = nil
	}

	filesByPath := map[string]*workpb.Fragment{}
	for _, f := range h.job.Plan.Fragments[:min(len(h.job.Plan.Fragments), maxItemRows)] {
		filesByPath[f.Path] = f
	}

	table := &pb.ItemTable{LacksHistory: h.lacksEarlierHistory}
	textBytes := 0
	// addRows lists as many items as fit. The total also counts the items in that state that were not retained.
	addRows := func(state pb.ItemState, items []item, total int64) {
		unlisted := max(total, int64(len(items)))
		for _, it := range items {
			if f := filesByPath[it.file]; f != nil && it.file != "" {
				it.file = truncateText(redactedFileName(f))
			}
			textBytes += it.textBytes()
			if len(table.Rows) == maxItemRows || textBytes > maxItemTableBytes {
				break
			}
			table.Rows = append(table.Rows, h.itemToProto(it, state))
			unlisted--
		}
		if unlisted > 0 {
			table.Unlisted = append(table.Unlisted, &pb.ItemCount{State: state, Items: unlisted})
		}
	}

	badRecords, _ := countBadRecords(h.job)
	active, busy := h.runningItems(running, now)
	// Add the running items first, so that a stuck item is listed even if the table fills up.
	addRows(itemRunning, active[:min(len(active), maxRunningItems)], int64(len(active)))
	addRows(itemFailed, slices.Concat(fatal, h.finishedItems.failed), badRecords+int64(len(fatal)))
	addRows(itemUnfinished, h.unfinishedItems(busy), 0)
	addRows(itemRetried, h.finishedItems.retried, h.finishedItems.retriedCount)
	addRows(itemDone, h.finishedItems.slowest, h.finishedItems.doneCount)

	slices.SortStableFunc(table.Rows, protocol.CompareItems)
	return table
}

func (h *History) itemsCausingJobFailure() (items []item) {
	failure := h.job.Failure
	r := model.RangeFromProto(failure.GetRange())
	if r.Stage == 0 || r.Stage >= len(h.job.Stages) {
		return nil
	}
	// If the job has failed because of its dead letters, the failure names one as an example, which is listed already.
	if stage := h.job.Stages[r.Stage]; stage.Counters.GetRecordsSkipped() > 0 && stage.DoneRanges.Overlaps(r.From, r.To) {
		return nil
	}

	earlier := h.stageHistoryOrDefault(r.Stage).earlierAttempts.summaryForRange(r)
	badRecords := failure.Detail.GetBadRecords()
	for _, bad := range badRecords {
		items = append(items, earlier.withLaterAttempts(itemFromBadRecord(bad)))
	}
	if len(badRecords) > 0 || h.job.StagePlan(r.Stage).Cut.GetSerial() {
		return items
	}

	// No single record is to blame, so the item is the whole batch.
	if earlier.name == "" && len(failure.Splits) == 1 {
		earlier.name = truncateText(redactedFileName(failure.Splits[0].Source))
	}
	earlier.lastError = truncateText(cmp.Or(earlier.lastError, failure.Detail.GetMessage(), failure.Reason))
	return []item{earlier}
}

// runningItems returns the items that are being processed, oldest first. The result busy holds the positions of
// these items, with one set for each stage.
func (h *History) runningItems(running []RunningAttempt, now model.Time) (items []item, busy []batching.PositionSet) {
	busy = make([]batching.PositionSet, len(h.job.Stages))
	for _, attempt := range running {
		if !attempt.IsInItemTable {
			continue
		}
		earlier := h.stageHistoryOrDefault(attempt.stage).earlierAttempts.summaryForRange(attempt.Range)
		if attempt.hasReportedProgress || earlier.attempts > 0 {
			earlier.worker = attempt.Worker
			items = append(items, earlier.withLaterAttempts(attempt.currentItem(now)))
			busy[attempt.stage].Add(attempt.Range.From, attempt.Range.To)
		}
	}

	slices.SortStableFunc(items, func(a, b item) int { return cmp.Compare(b.elapsed, a.elapsed) })
	return items, busy
}

// unfinishedItems returns the items that were attempted, and are neither running nor done. It leaves out the item
// that caused the job to fail, by adding its range to busy.
func (h *History) unfinishedItems(busy []batching.PositionSet) (items []item) {
	failedRange := model.RangeFromProto(h.job.Failure.GetRange())
	for n, stage := range h.job.Stages[:min(len(h.stages), len(h.job.Stages))] {
		if n == failedRange.Stage {
			busy[n].Add(failedRange.From, failedRange.To)
		}
		for _, span := range h.stages[n].earlierAttempts.List {
			// Skip complete stages. A LIMIT can complete a stage while some of its items are unfinished.
			if !stage.IsComplete() && !busy[n].Overlaps(span.From, span.To) {
				items = append(items, span.Value)
			}
		}
	}
	return items
}

// itemToProto converts an item to a row of the table, under a name that the user can recognize.
func (h *History) itemToProto(it item, state pb.ItemState) *pb.Item {
	switch {
	case it.file != "" && h.job.Plan.GetFormat() == pb.Format_FORMAT_FILES:
		// Show the file's name instead of the record. A function's record holds more than just that name.
		if path.Base(it.name) != path.Base(it.file) || strings.HasPrefix(it.name, `{"`) {
			it.name = it.file
		}
		it.file = ""
		it.offset = 0
	case it.isRecord: // the record is its own name
	case it.name == "":
		it.name = "a batch of stage " + stageDisplayName(h.job.Plan, it.stage)
	case it.coversOnlyPartOfInput:
		it.name = truncateText("a part of " + it.name)
	}

	return &pb.Item{
		Name:     it.name,
		File:     it.file,
		Offset:   it.offset,
		State:    state,
		Stage:    uint32(it.stage),
		Attempts: it.attempts,
		Time:     model.DurationOrNil(it.elapsed),
		Error:    it.lastError,
		Worker:   string(it.worker),
	}
}
