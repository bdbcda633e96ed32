package page

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// This file computes the pictures that consist of bars: a job's progress strip and timeline, and the grid of a worker's
// slots. The templates in assets/ turn the results into SVG.

// cellWidth is the width of a strip's cell and of a timeline's column, in SVG units.
const cellWidth = 10

// barSegments is a row of bars, from left to right. They are drawn as one thick line with gaps, because separate
// rectangles would take ten times as many bytes.
type barSegments [][2]int

// add appends a bar, or extends the last bar if the two touch.
func (bars *barSegments) add(from, to int) {
	if last := len(*bars) - 1; last >= 0 && (*bars)[last][1] == from {
		(*bars)[last][1] = to
	} else if to > from {
		*bars = append(*bars, [2]int{from, to})
	}
}

// String returns the SVG path.
func (bars barSegments) String() string {
	var b strings.Builder
	x := 0
	for _, bar := range bars {
		fmt.Fprintf(&b, "m%d 0h%d", bar[0]-x, bar[1]-bar[0])
		x = bar[1]
	}
	return b.String()
}

// progressStrip is a horizontal bar that shows the state of each part of a job's input.
type progressStrip struct {
	Width              int
	Done, Running, Bad barSegments
	Tips               []tooltip
}

// tooltip is the tooltip for a part of the strip.
type tooltip struct {
	X, Width int
	Text     string
}

func (ls limitScale) buildProgressStrip(cells []*pb.StripCell) progressStrip {
	s := progressStrip{Width: len(cells) * cellWidth}
	for i, cell := range cells {
		x := i * cellWidth
		done := x + scaleToLength(float64(cell.GetDone()), 1, cellWidth)
		// Give running batches a minimum width, about 1/400 of the strip, so that a small batch stays visible in a
		// large input.
		if cell.GetRunning() > 0 {
			running := max(scaleToLength(float64(cell.GetRunning()), 1, cellWidth), min(len(cells)/40+1, cellWidth))
			done = min(done, x+cellWidth-running)
			s.Running.add(done, done+running)
		}
		s.Done.add(x, done)
		if cell.GetBad() {
			s.Bad.add(x, x+cellWidth)
		}

		// Neighbouring cells with the same text share one tooltip.
		text := ls.truncate(200, ls.cellTooltip(cell))
		if last := len(s.Tips) - 1; last >= 0 && s.Tips[last].Text == text {
			s.Tips[last].Width += cellWidth
		} else {
			s.Tips = append(s.Tips, tooltip{x, cellWidth, text})
		}
	}
	return s
}

func (ls limitScale) cellTooltip(cell *pb.StripCell) string {
	text := "not started"
	switch {
	case cell.GetRunning() > 0:
		text = "running on " + cell.GetWorker() + " for " + formatDuration(cell.GetAge())
	case cell.GetDone() > 0.999:
		text = "done"
	case cell.GetDone() > 0:
		text = "partly done"
	}
	if cell.GetBad() {
		text += ", with errors"
	}
	return strings.TrimPrefix(ls.truncateStart(80, cell.GetFile())+": "+text, ": ")
}

// timeline is the picture of a job's attempts over time.
type timeline struct {
	Width   int
	Dense   bool // the rows are thin
	Workers []timelineWorker
	Ticks   []axisTick
	Legend  []legendEntry
}

type timelineWorker struct {
	Name string                    // empty for the row that combines all remaining workers
	Rows []map[string]*barSegments // each row's bars, by CSS class
}

type axisTick struct {
	Percent float64
	Label   string
}

type legendEntry struct{ Class, Label string }

// stageCSSClass returns the CSS class with a stage's colour. Stage 0 is the planning.
func stageCSSClass(index uint32) string {
	const colours = 4
	if index == 0 {
		return "s0"
	}
	return fmt.Sprint("s", (index-1)%colours+1)
}

func stageName(s *pb.StageStats) string {
	return cmp.Or(s.GetName(), fmt.Sprint("stage ", s.GetIndex()))
}

func spanCSSClass(s *pb.Span) string {
	if s.GetOutcome() != pb.SpanOutcome_SPAN_OUTCOME_UNSPECIFIED && s.GetOutcome() != pb.SpanOutcome_SPAN_OUTCOME_DONE {
		return jobspec.EnumShortName(s.GetOutcome())
	}
	if s.GetRetry() {
		return "retry"
	}
	return stageCSSClass(s.GetStage())
}

// buildTimeline returns the timeline of a job, or nil if nothing has run yet. A column is one sampling interval, and
// the rows of each worker are adjacent in the input.
func buildTimeline(d *pb.JobDetail) *timeline {
	rows := d.GetTimeline().GetRows()
	columns := len(d.GetTimeline().GetSamples())
	if len(rows) == 0 || columns == 0 {
		return nil
	}

	idle := findIdleGap(d.GetTimeline())
	columnSeconds := d.GetTimeline().GetWidth().AsDuration().Seconds()
	t := &timeline{Width: idle.columnX(columns), Dense: len(rows) > 12}
	gap := min(1+t.Width/500, cellWidth/2) // between bars; a wide timeline is scaled down, so it needs a wider gap

	used := map[string]bool{}
	for i, row := range rows {
		bars := map[string]*barSegments{}
		for _, span := range row.GetSpans() {
			class := spanCSSClass(span)
			if bars[class] == nil {
				bars[class] = &barSegments{}
				used[class] = true
			}
			bars[class].add(idle.columnX(int(span.GetFrom())), idle.columnX(int(span.GetTo()))-gap)
		}
		if i == 0 || row.GetWorker() != rows[i-1].GetWorker() {
			t.Workers = append(t.Workers, timelineWorker{Name: row.GetWorker()})
		}
		worker := &t.Workers[len(t.Workers)-1]
		worker.Rows = append(worker.Rows, bars)
	}
	slices.SortStableFunc(t.Workers, func(a, b timelineWorker) int {
		return cmp.Compare(cmp.Or(a.Name, "\xff"), cmp.Or(b.Name, "\xff")) // the unnamed row comes last
	})

	t.Ticks = timeAxisTicks(float64(columns) * columnSeconds)
	t.Legend = slices.DeleteFunc(buildLegend(d.GetStages()), func(e legendEntry) bool { return !used[e.Class] })
	if idle.savedWidth > 0 {
		idle.drawOnTimeline(t, columnSeconds)
	}
	return t
}

func buildLegend(stages []*pb.StageStats) []legendEntry {
	entries := []legendEntry{{stageCSSClass(0), "planning"}}
	for _, s := range longestStages(8, stages) {
		entries = append(entries, legendEntry{stageCSSClass(s.GetIndex()), stageName(s)})
	}
	for _, outcome := range []string{"running", "discarded", "failed"} {
		entries = append(entries, legendEntry{outcome, outcome})
	}
	return append(entries, legendEntry{"retry", "done in a retry"})
}

// timeAxisTicks returns at most five ticks at round times, for a time axis. The parameter length is in seconds.
func timeAxisTicks(length float64) (all []axisTick) {
	steps := []float64{.001, .002, .005, .01, .02, .05, .1, .2, .5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 3600, 7200, 21600, 86400}
	step := length / 5
	if i, _ := slices.BinarySearch(steps, step); i < len(steps) {
		step = steps[i]
	}
	// Leave the last tenth of the axis free, so that the last label fits. Positions are rounded to 0.1%.
	for at := 0.0; at < 0.9*length; at += step {
		all = append(all, axisTick{float64(scaleToLength(at, length, 1000)) / 10, formatSeconds(at)})
	}
	return all
}

// slotGrid is the picture of a worker's slots. The style sheet cuts its lines into squares.
type slotGrid struct {
	Height    int
	All, Busy string // SVG paths
}

func buildSlotGrid(w *pb.Worker) slotGrid {
	const perRow, pitch, maxSquares = 16, 14, 128
	lines := func(squares int) (path string) {
		for i := 0; i < squares; i += perRow {
			path += fmt.Sprintf("M0 %dh%d", i/perRow*pitch+pitch/2, min(squares-i, perRow)*pitch-1)
		}
		return path
	}

	all := int(min(w.GetSlots(), maxSquares))
	busy := scaleToLength(float64(w.GetRunning()), float64(w.GetSlots()), all)
	rows := (all + perRow - 1) / perRow
	return slotGrid{Height: rows * pitch, All: lines(all), Busy: lines(busy)}
}
