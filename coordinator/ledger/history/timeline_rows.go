package history

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// maxTimelineRows is the maximum number of rows in a timeline.
const maxTimelineRows = 24

// timelineRows are the lines of a timeline. Each slot gets its own row, until there are maxTimelineRows rows. After
// that, slots of the same worker share a row. If there are more workers than rows, the extra workers share the last
// row. The rows of one worker are always adjacent.
type timelineRows []*timelineRow

// timelineRow is one line of the timeline.
type timelineRow struct {
	worker                model.WorkerID // empty if several workers share the row
	cells                 []timelineCell // one cell per column, up to the last column that was drawn
	runningAttempts       int
	hasConcurrentAttempts bool // the row may show several attempts at the same time
	// mergedInto is set once this row has been merged into another row. Running attempts may still point to the old
	// row.
	mergedInto *timelineRow
}

// timelineCell is one column of a row. A cell without an outcome shows idle time.
type timelineCell struct {
	attemptsStarted uint32 // the number of attempts that began in this cell
	stage           uint16
	worstOutcome    uint8 // the worst pb.SpanOutcome
	hasRetry        bool
}

// overlaidWith combines two cells that cover the same time.
func (c timelineCell) overlaidWith(other timelineCell) timelineCell {
	return timelineCell{
		attemptsStarted: c.attemptsStarted + other.attemptsStarted,
		stage:           max(c.stage, other.stage),
		worstOutcome:    worseOutcome(c.worstOutcome, other.worstOutcome),
		hasRetry:        c.hasRetry || other.hasRetry,
	}
}

// outcomeSeverity ranks the outcomes of attempts.
var outcomeSeverity = [...]int{
	pb.SpanOutcome_SPAN_OUTCOME_DONE:      1,
	pb.SpanOutcome_SPAN_OUTCOME_RUNNING:   2,
	pb.SpanOutcome_SPAN_OUTCOME_DISCARDED: 3,
	pb.SpanOutcome_SPAN_OUTCOME_FAILED:    4,
}

func worseOutcome(a, b uint8) uint8 {
	if outcomeSeverity[b] > outcomeSeverity[a] {
		return b
	}
	return a
}

// mergedWithNext merges a cell with the cell to its right. If an attempt ends in the first cell and another starts in
// the second, the merged cell shows the new attempt.
func (c timelineCell) mergedWithNext(next timelineCell) timelineCell {
	if c.attemptsStarted == 0 && next.attemptsStarted > 0 {
		return next
	}
	return c.overlaidWith(next)
}

// acquireRow returns the row for a worker's new attempt.
func (list *timelineRows) acquireRow(worker model.WorkerID) *timelineRow {
	r := list.findOrAddRow(worker)
	r.runningAttempts++
	r.hasConcurrentAttempts = r.hasConcurrentAttempts || r.runningAttempts > 1
	return r
}

// findOrAddRow returns an idle row of the worker, or else a new row. If there is no space for one, it returns a row to
// share.
func (list *timelineRows) findOrAddRow(worker model.WorkerID) *timelineRow {
	var leastBusy *timelineRow
	workerRowCount := 0
	for _, r := range *list {
		if r.worker != worker {
			continue
		}
		if r.runningAttempts == 0 {
			return r
		}
		workerRowCount++
		if leastBusy == nil || r.runningAttempts < leastBusy.runningAttempts {
			leastBusy = r
		}
	}

	if len(*list) == maxTimelineRows {
		list.mergeTwoRows(workerRowCount + 1)
	}
	if len(*list) < maxTimelineRows {
		return list.insertRow(worker, workerRowCount)
	}

	if leastBusy != nil {
		return leastBusy
	}
	shared := (*list)[maxTimelineRows-1]
	shared.worker = ""
	return shared
}

// insertRow inserts a new row for a worker, and returns it. The new row goes after the rows that the worker already
// has, or at the end of the list if there are none.
func (list *timelineRows) insertRow(worker model.WorkerID, workerRowCount int) *timelineRow {
	at := len(*list)
	if workerRowCount > 0 {
		at = workerRowCount + slices.IndexFunc(*list, func(r *timelineRow) bool { return r.worker == worker })
	}
	*list = slices.Insert(*list, at, &timelineRow{worker: worker})
	return (*list)[at]
}

// mergeTwoRows makes room for a new row. It finds the worker with the most rows, and merges two of that worker's rows.
// It does nothing if no worker has more rows than the argument keep.
func (list *timelineRows) mergeTwoRows(keep int) {
	rows := *list
	// Workers share the last row only if no worker has two rows, so there is nothing to merge.
	if rows[len(rows)-1].worker == "" {
		return
	}

	// Find the last row of the longest run of rows that belong to one worker.
	last := 0
	run, longestRun := 1, keep
	for i := 1; i < len(rows); i++ {
		run++
		if rows[i].worker != rows[i-1].worker {
			run = 1
		}
		if run > longestRun {
			longestRun = run
			last = i
		}
	}

	if last > 0 {
		rows[last-1].mergeRow(rows[last])
		*list = slices.Delete(rows, last, last+1)
	}
}

func (list *timelineRows) clone() (copies timelineRows) {
	for _, r := range *list {
		copies = append(copies, &timelineRow{
			worker:                r.worker,
			cells:                 slices.Clone(r.cells),
			hasConcurrentAttempts: r.hasConcurrentAttempts,
		})
	}
	return copies
}

// mergeRow moves the cells and the attempts of the other row into r.
func (r *timelineRow) mergeRow(other *timelineRow) {
	r.growToColumns(len(other.cells))
	for i, c := range other.cells {
		r.cells[i] = r.cells[i].overlaidWith(c)
	}
	r.runningAttempts += other.runningAttempts
	r.hasConcurrentAttempts = true
	*other = timelineRow{mergedInto: r}
}

// survivingRowAfterMerges returns the row into which r was merged, or r itself.
func (r *timelineRow) survivingRowAfterMerges() *timelineRow {
	for r.mergedInto != nil {
		r = r.mergedInto
	}
	return r
}

func (r *timelineRow) growToColumns(columns int) {
	if missing := columns - len(r.cells); missing > 0 {
		r.cells = append(r.cells, make([]timelineCell, missing)...)
	}
}

// toSpans converts a row's cells to spans, which are the bars in the timeline. A span shows one attempt, or several
// attempts that are too short to draw separately.
func (r *timelineRow) toSpans() (list []*pb.Span) {
	var last *pb.Span
	for i, c := range r.cells {
		switch {
		case c.worstOutcome == 0: // idle
		case r.cellExtendsPreviousSpan(i):
			last.To++
			last.Attempts += c.attemptsStarted
		default:
			// This cell continues an attempt from the previous span. Count that attempt only in the new span.
			if c.attemptsStarted == 0 && last.GetAttempts() > 1 {
				last.Attempts--
			}
			last = &pb.Span{
				From:     uint32(i),
				To:       uint32(i + 1),
				Stage:    uint32(c.stage),
				Outcome:  pb.SpanOutcome(c.worstOutcome),
				Attempts: max(c.attemptsStarted, 1),
				Retry:    c.hasRetry,
			}
			list = append(list, last)
		}
	}
	return list
}

// cellExtendsPreviousSpan reports whether cell i belongs to the same span as the cell before it.
func (r *timelineRow) cellExtendsPreviousSpan(i int) bool {
	if i == 0 {
		return false
	}
	c := r.cells[i]
	before := r.cells[i-1]
	if c.stage != before.stage || c.worstOutcome != before.worstOutcome || c.hasRetry != before.hasRetry {
		return false
	}

	// An attempt is long if it extends into the next cell. Consecutive short attempts form one span.
	isLong := i+1 < len(r.cells) && r.cells[i+1].attemptsStarted == 0 && r.cells[i+1].worstOutcome != 0
	bothShort := before.attemptsStarted > 0 && !isLong
	return c.attemptsStarted == 0 || r.hasConcurrentAttempts || bothShort
}
