package history

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// maxRows is the maximum number of rows in a timeline.
const maxRows = 24

// rows are the lines of a timeline. Each slot gets its own row, until there are maxRows rows. After that, slots of
// the same worker share a row. If there are more workers than rows, the extra workers share the last row. The rows
// of one worker are always adjacent.
type rows []*row

// row is one line of the timeline.
type row struct {
	worker  model.WorkerID // empty if several workers share the row
	cells   []cell         // one cell per column, up to the last column that was drawn
	running int
	shared  bool // the row may show several attempts at the same time
	// into is set once this row has been merged into another row. Running attempts may still point to the old row.
	into *row
}

// cell is one column of a row. A cell without an outcome shows idle time.
type cell struct {
	starts  uint32 // the number of attempts that began in this cell
	stage   uint16
	outcome uint8 // the worst pb.SpanOutcome
}

func (c cell) plus(other cell) cell {
	return cell{c.starts + other.starts, max(c.stage, other.stage), worse(c.outcome, other.outcome)}
}

// severity ranks the outcomes of attempts.
var severity = [...]int{
	pb.SpanOutcome_SPAN_OUTCOME_DONE:      1,
	pb.SpanOutcome_SPAN_OUTCOME_RUNNING:   2,
	pb.SpanOutcome_SPAN_OUTCOME_DISCARDED: 3,
	pb.SpanOutcome_SPAN_OUTCOME_FAILED:    4,
}

func worse(a, b uint8) uint8 {
	if severity[b] > severity[a] {
		return b
	}
	return a
}

// then merges a cell with the cell to its right. If an attempt ends in the first cell and another starts in the
// second, the merged cell shows the new attempt.
func (c cell) then(next cell) cell {
	if c.starts == 0 && next.starts > 0 {
		return next
	}
	return c.plus(next)
}

// take returns the row for a worker's new attempt.
func (list *rows) take(worker model.WorkerID) *row {
	r := list.choose(worker)
	r.running++
	r.shared = r.shared || r.running > 1
	return r
}

func (list *rows) choose(worker model.WorkerID) *row {
	var best *row
	own := 0
	for _, r := range *list {
		if r.worker != worker {
			continue
		}
		own++
		if best == nil || r.running < best.running {
			best = r
		}
		if r.running == 0 {
			return r
		}
	}
	if len(*list) == maxRows {
		list.shrink(own + 1)
	}
	switch {
	case len(*list) < maxRows:
		return list.add(worker, own)
	case best == nil:
		best = (*list)[maxRows-1]
		best.worker = ""
	}
	return best
}

// add inserts a new row for a worker, and returns it. The argument own is the number of rows that the worker
// already has. The new row goes after these rows, or at the end of the list if there are none.
func (list *rows) add(worker model.WorkerID, own int) *row {
	at := len(*list)
	if own > 0 {
		at = own + slices.IndexFunc(*list, func(r *row) bool { return r.worker == worker })
	}
	*list = slices.Insert(*list, at, &row{worker: worker})
	return (*list)[at]
}

// shrink makes room for a new row. It finds the worker with the most rows, and merges two of that worker's rows.
// It does nothing if no worker has more rows than the argument keep.
func (list *rows) shrink(keep int) {
	all := *list
	last := 0
	run := 1
	// Workers share the last row only if no worker has two rows, so there is nothing to merge.
	if all[len(all)-1].worker == "" {
		return
	}
	for i := 1; i < len(all); i++ {
		run++
		if all[i].worker != all[i-1].worker {
			run = 1
		}
		if run > keep {
			keep = run
			last = i
		}
	}
	if last > 0 {
		all[last-1].absorb(all[last])
		*list = slices.Delete(all, last, last+1)
	}
}

func (list *rows) clone() (copies rows) {
	for _, r := range *list {
		copies = append(copies, &row{worker: r.worker, cells: slices.Clone(r.cells), shared: r.shared})
	}
	return copies
}

func (r *row) absorb(other *row) {
	r.extend(len(other.cells))
	for i, c := range other.cells {
		r.cells[i] = r.cells[i].plus(c)
	}
	r.running += other.running
	r.shared = true
	*other = row{into: r}
}

// current returns the row into which r was merged, or r itself.
func (r *row) current() *row {
	for r.into != nil {
		r = r.into
	}
	return r
}

func (r *row) extend(columns int) {
	if missing := columns - len(r.cells); missing > 0 {
		r.cells = append(r.cells, make([]cell, missing)...)
	}
}

// spans converts a row's cells to spans, which are the bars in the timeline. A span shows one attempt, or several
// attempts that are too short to draw separately.
func (r *row) spans() (list []*pb.Span) {
	var last *pb.Span
	for i, c := range r.cells {
		switch {
		case c.outcome == 0:
		case r.continues(i):
			last.To++
			last.Attempts += c.starts
		default:
			// This cell continues an attempt from the previous span. Count that attempt only in the new span.
			if c.starts == 0 && last.GetAttempts() > 1 {
				last.Attempts--
			}
			last = &pb.Span{
				From:     uint32(i),
				To:       uint32(i + 1),
				Stage:    uint32(c.stage),
				Outcome:  pb.SpanOutcome(c.outcome),
				Attempts: max(c.starts, 1),
			}
			list = append(list, last)
		}
	}
	return list
}

// continues reports whether cell i belongs to the same span as the cell before it.
func (r *row) continues(i int) bool {
	if i == 0 {
		return false
	}
	c := r.cells[i]
	before := r.cells[i-1]
	if c.stage != before.stage || c.outcome != before.outcome {
		return false
	}
	long := i+1 < len(r.cells) && r.cells[i+1].starts == 0 && r.cells[i+1].outcome != 0
	bothShort := before.starts > 0 && !long
	return c.starts == 0 || r.shared || bothShort
}
