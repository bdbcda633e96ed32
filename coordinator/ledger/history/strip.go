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

// maxCells limits the cells of a strip, the bar that shows which parts of a job's input are done.
const maxCells = 400

// rounding is the tolerance for floating-point errors, as a fraction of a cell.
const rounding = 1e-9

// MarkBad notes that a range of a scanning stage has bad records.
func (c *History) MarkBad(stage int, from, to model.Position) {
	bad := &c.stage(stage).bad
	// The list is getting long. Widen the range to a whole cell, so that it is more likely to merge with its
	// neighbours.
	if width := c.job.Stages[stage].Width; len(bad.List) >= maxCells {
		to = min(max(to, from+width/maxCells), width)
	}
	bad.Add(from, to)
}

// section is the part of a strip that shows one scanning stage.
type section struct {
	cells         []*pb.StripCell // all cells of the strip, including those of other sections
	offset, scale float64         // position p is drawn at cell offset + p*scale
}

// cover yields each cell that the range [from, to) touches, together with the fraction of the cell that is
// covered.
func (s section) cover(from, to model.Position) iter.Seq2[*pb.StripCell, float32] {
	return func(yield func(*pb.StripCell, float32) bool) {
		left := s.offset + float64(from)*s.scale
		right := s.offset + float64(to)*s.scale
		for i := min(int(left+rounding), len(s.cells)-1); i < len(s.cells); i++ {
			end := float64(i + 1)
			if !yield(s.cells[i], float32(max(min(right, end)-max(left, end-1), 0))) || right <= end+rounding {
				return
			}
		}
	}
}

// strip returns the cells of the job's progress bar, which shows the scanning stages side by side. Each stage's
// width is proportional to the size of its input. It returns nil for a stream.
func (c *History) strip(running []Running, at model.Time) []*pb.StripCell {
	var weight, positions float64
	for _, g := range c.job.Scans() {
		weight += float64(g.Weight)
		positions += float64(g.Width)
	}
	if weight == 0 || c.job.Plan.Stages[0].Cut.GetSerial() {
		return nil
	}
	s := section{cells: make([]*pb.StripCell, int(min(positions, maxCells)))}
	for i := range s.cells {
		s.cells[i] = &pb.StripCell{}
	}
	for n, g := range c.job.Scans() {
		if g.Width == 0 {
			continue
		}
		length := float64(len(s.cells)) * float64(g.Weight) / weight
		s.scale = length / float64(g.Width)
		c.drawDone(s, n)
		c.drawBad(s, n)
		c.drawFiles(s, n)
		for _, x := range running {
			// Skip the attempts of a complete stage. They only merge outputs, and read no input.
			if x.stage == n && !g.Complete() {
				s.drawRunning(x, at)
			}
		}
		s.offset += length
	}
	return s.cells
}

func (c *History) drawDone(s section, stage int) {
	done := c.job.Stages[stage].Done.List
	for i := 0; i < len(done); i++ {
		from := done[i].From
		for i+1 < len(done) && done[i+1].From == done[i].To {
			i++
		}
		for cell, share := range s.cover(from, done[i].To) {
			cell.Done = min(cell.Done+share, 1)
		}
	}
}

func (s section) drawRunning(x Running, at model.Time) {
	for cell, share := range s.cover(x.Range.From, x.Range.To) {
		cell.Running = min(cell.Running+share, 1-cell.Done) // capped, since speculative attempts overlap
		if age := at.Sub(x.began); cell.Age == nil || age > cell.Age.AsDuration() {
			cell.Worker = string(x.Worker)
			cell.Age = durationpb.New(age)
		}
	}
}

func (c *History) drawBad(s section, stage int) {
	mark := func(from, to model.Position) {
		for cell := range s.cover(from, to) {
			cell.Bad = true
		}
	}
	g := c.job.Stages[stage]
	for _, x := range c.peek(stage).bad.List {
		mark(x.From, x.To)
	}
	for _, x := range g.DeadLettered.List {
		mark(x.From, x.To)
	}
	for _, x := range g.Failed.List {
		mark(x.From, x.To)
	}
	if r := c.job.Fault.GetRange(); int(r.GetStage()) == stage {
		mark(model.Position(r.From), model.Position(r.To))
	}
}

// drawFiles labels each cell with the name of a file that lies in it. Some cells of a large job get no label,
// because its plan keeps only some of the names.
func (c *History) drawFiles(s section, stage int) {
	kept := c.job.Plan.Fragments
	from := model.Position(0)
	first, end := model.ScanOf(c.job.StagePlan(stage), len(kept))
	for _, f := range kept[min(first, len(kept)):min(end, len(kept))] {
		to := from + model.Position(f.Extent)
		for cell := range s.cover(from, to) {
			if cell.File == "" {
				cell.File = fileName(f)
			}
		}
		from = to
	}
}

// fileName returns a file's name for display, and cuts off the start of a long name. It masks secrets before it
// shortens the name, because masking needs the whole URL.
func fileName(f *workpb.Fragment) string {
	name := givenName(f)
	if extra := len(name) - maxNameBytes; extra > 0 {
		return "…" + strings.ToValidUTF8(name[extra+len("…"):], "")
	}
	return name
}

// givenName returns a file's name as the user wrote it, without the secrets of a URL.
func givenName(f *workpb.Fragment) string { return location.Redacted(cmp.Or(f.GetName(), f.GetPath())) }
