package chronicle

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// maxRows is the most rows of a timeline.
const maxRows = 24

// rows are the lines of a timeline. Each slot gets its own row, up to maxRows. Beyond that, a worker's slots share
// rows. With more workers than rows, the remaining workers share the last row. A worker's rows are adjacent.
type rows []*row

// row is one line of the timeline.
type row struct {
	worker  plan.WorkerID // empty if several workers share the row
	cells   []cell        // by column, up to the last one that is painted
	running int
	shared  bool // its attempts may overlap
	into    *row // the row into which this one was merged; running attempts still point here
}

// cell is one column of a row. It is idle if it has no outcome.
type cell struct {
	starts  uint32 // the attempts that began in it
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

// then merges a cell with the next one. If one attempt ends and another starts, the merged cell shows the new attempt.
func (c cell) then(next cell) cell {
	if c.starts == 0 && next.starts > 0 {
		return next
	}
	return c.plus(next)
}

// take returns the row for a worker's new attempt.
func (list *rows) take(worker plan.WorkerID) *row {
	r := list.choose(worker)
	r.running++
	r.shared = r.shared || r.running > 1
	return r
}

func (list *rows) choose(worker plan.WorkerID) *row {
	var best *row
	own := 0
	for _, r := range *list {
		if r.worker != worker {
			continue
		}
		if own++; best == nil || r.running < best.running {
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

// add inserts a new row for a worker that already has own rows. The new row goes after the worker's other rows, or
// at the end if it has none.
func (list *rows) add(worker plan.WorkerID, own int) *row {
	at := len(*list)
	if own > 0 {
		at = own + slices.IndexFunc(*list, func(r *row) bool { return r.worker == worker })
	}
	*list = slices.Insert(*list, at, &row{worker: worker})
	return (*list)[at]
}

// shrink frees a row by merging two rows of the worker with the most rows. It does nothing unless that worker has
// more than keep rows.
func (list *rows) shrink(keep int) {
	all, last, run := *list, 0, 1
	if all[len(all)-1].worker == "" { // a shared last row means that no worker has two rows
		return
	}
	for i := 1; i < len(all); i++ {
		if run++; all[i].worker != all[i-1].worker {
			run = 1
		}
		if run > keep {
			keep, last = run, i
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
	r.running, r.shared = r.running+other.running, true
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

// spans converts a row's cells to spans. A span is one attempt, or several that are too short to draw separately.
func (r *row) spans() (list []*pb.Span) {
	var last *pb.Span
	for i, c := range r.cells {
		switch {
		case c.outcome == 0:
		case r.continues(i):
			last.To, last.Attempts = last.To+1, last.Attempts+c.starts
		default:
			if c.starts == 0 && last.GetAttempts() > 1 { // the cell continues an attempt that the previous span has counted
				last.Attempts--
			}
			last = &pb.Span{From: uint32(i), To: uint32(i + 1), Stage: uint32(c.stage), Outcome: pb.SpanOutcome(c.outcome), Attempts: max(c.starts, 1)}
			list = append(list, last)
		}
	}
	return list
}

// continues reports whether a cell belongs to the same span as the previous one.
func (r *row) continues(i int) bool {
	if i == 0 {
		return false
	}
	c, before := r.cells[i], r.cells[i-1]
	if c.stage != before.stage || c.outcome != before.outcome {
		return false
	}
	long := i+1 < len(r.cells) && r.cells[i+1].starts == 0 && r.cells[i+1].outcome != 0
	bothShort := before.starts > 0 && !long
	return c.starts == 0 || r.shared || bothShort
}
