package history

import (
	"cmp"
	"iter"
	"strings"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/location"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A progress strip is the bar that shows which parts of a job's input are done, running or bad. It consists of equal
// cells, and each scanning stage occupies one section of it. The strip is not stored: buildProgressStrip draws it on
// request, from the job's durable state and its running attempts.

const maxStripCells = 400

// cellRoundingTolerance is the tolerance for floating-point errors, as a fraction of a cell.
const cellRoundingTolerance = 1e-9

// MarkBadRecords records that a range of a scanning stage has bad records.
func (h *History) MarkBadRecords(stage int, from, to model.Position) {
	bad := &h.getOrAddStage(stage).badRecordPositions
	// The list is getting long. Widen the range to a whole cell, so that it is more likely to merge with its
	// neighbours.
	if width := h.job.Stages[stage].PositionCount; len(bad.List) >= maxStripCells {
		to = min(max(to, from+width/maxStripCells), width)
	}
	bad.Add(from, to)
}

// progressStripSection is the part of a strip that shows one scanning stage.
type progressStripSection struct {
	cells                             []*pb.StripCell // all cells of the strip, including those of other sections
	firstCellOffset, cellsPerPosition float64         // position p is drawn at firstCellOffset + p*cellsPerPosition
}

// coveredCells yields each cell that the range [from, to) touches, together with the fraction of the cell that is
// covered.
func (s progressStripSection) coveredCells(from, to model.Position) iter.Seq2[*pb.StripCell, float32] {
	return func(yield func(*pb.StripCell, float32) bool) {
		left := s.firstCellOffset + float64(from)*s.cellsPerPosition
		right := s.firstCellOffset + float64(to)*s.cellsPerPosition
		for i := min(int(left+cellRoundingTolerance), len(s.cells)-1); i < len(s.cells); i++ {
			cellEnd := float64(i + 1)
			covered := max(min(right, cellEnd)-max(left, cellEnd-1), 0)
			if !yield(s.cells[i], float32(covered)) {
				return
			}
			if right <= cellEnd+cellRoundingTolerance {
				return
			}
		}
	}
}

// buildProgressStrip returns the cells of the job's progress bar, which shows the scanning stages side by side. Each
// stage's width is proportional to the size of its input. It returns nil for a stream.
func (h *History) buildProgressStrip(running []RunningAttempt, now model.Time) []*pb.StripCell {
	var weight, positions float64
	for _, stage := range h.job.ScanStages() {
		weight += float64(stage.ProgressWeight)
		positions += float64(stage.PositionCount)
	}
	if weight == 0 || h.job.Plan.Stages[0].Cut.GetSerial() {
		return nil
	}

	section := progressStripSection{cells: make([]*pb.StripCell, int(min(positions, maxStripCells)))}
	for i := range section.cells {
		section.cells[i] = &pb.StripCell{}
	}

	for n, stage := range h.job.ScanStages() {
		if stage.PositionCount == 0 {
			continue
		}
		sectionCells := float64(len(section.cells)) * float64(stage.ProgressWeight) / weight
		section.cellsPerPosition = sectionCells / float64(stage.PositionCount)

		h.drawDoneRanges(section, n)
		h.drawBadRanges(section, n)
		h.drawFileNames(section, n)
		for _, attempt := range running {
			// Skip the attempts of a complete stage. They only merge outputs, and read no input.
			if attempt.stage == n && !stage.IsComplete() {
				section.drawRunningAttempt(attempt, now)
			}
		}
		section.firstCellOffset += sectionCells
	}
	return section.cells
}

func (h *History) drawDoneRanges(s progressStripSection, stage int) {
	done := h.job.Stages[stage].DoneRanges.List
	for i := 0; i < len(done); i++ {
		// Draw adjacent ranges as one.
		from := done[i].From
		for i+1 < len(done) && done[i+1].From == done[i].To {
			i++
		}
		for cell, share := range s.coveredCells(from, done[i].To) {
			cell.Done = min(cell.Done+share, 1)
		}
	}
}

// drawRunningAttempt marks the attempt's range as running. Each cell names the worker of its oldest attempt.
func (s progressStripSection) drawRunningAttempt(attempt RunningAttempt, now model.Time) {
	for cell, share := range s.coveredCells(attempt.Range.From, attempt.Range.To) {
		cell.Running = min(cell.Running+share, 1-cell.Done) // capped, since speculative attempts overlap
		if age := now.Sub(attempt.startedAt); cell.Age == nil || age > cell.Age.AsDuration() {
			cell.Worker = string(attempt.Worker)
			cell.Age = durationpb.New(age)
		}
	}
}

// drawBadRanges marks the cells that contain bad records, dead letters or failed batches.
func (h *History) drawBadRanges(s progressStripSection, stage int) {
	mark := func(from, to model.Position) {
		for cell := range s.coveredCells(from, to) {
			cell.Bad = true
		}
	}

	durable := h.job.Stages[stage]
	for _, span := range h.stageHistoryOrDefault(stage).badRecordPositions.List {
		mark(span.From, span.To)
	}
	for _, span := range durable.DeadLetteredRanges.List {
		mark(span.From, span.To)
	}
	for _, span := range durable.FailedRanges.List {
		if !span.Value.HasOnlyLosses() {
			mark(span.From, span.To)
		}
	}
	if r := h.job.Failure.GetRange(); int(r.GetStage()) == stage {
		mark(model.Position(r.From), model.Position(r.To))
	}
}

// drawFileNames labels each cell with the name of a file that lies in it. Some cells of a large job get no label,
// because its plan keeps only some of the names.
func (h *History) drawFileNames(s progressStripSection, stage int) {
	kept := h.job.Plan.Fragments
	from := model.Position(0)
	first, end := model.ScannedFragmentRange(h.job.StagePlan(stage), len(kept))
	for _, f := range kept[min(first, len(kept)):min(end, len(kept))] {
		to := from + model.Position(f.Extent)
		for cell := range s.coveredCells(from, to) {
			if cell.File == "" {
				cell.File = truncatedFileName(f)
			}
		}
		from = to
	}
}

// truncatedFileName returns a file's name for display, and cuts off the start of a long name. It masks secrets before
// it shortens the name, because masking needs the whole URL.
func truncatedFileName(f *workpb.Fragment) string {
	name := redactedFileName(f)
	if extra := len(name) - maxNameBytes; extra > 0 {
		return "…" + strings.ToValidUTF8(name[extra+len("…"):], "")
	}
	return name
}

// redactedFileName returns a file's name as the user wrote it, without the secrets of a URL.
func redactedFileName(f *workpb.Fragment) string {
	return location.Redacted(cmp.Or(f.GetName(), f.GetPath()))
}
