package page

import pb "github.com/millrace/millrace/api/millracev1"

// fold is a range of idle columns that a timeline compresses. The zero value folds nothing.
type fold struct {
	from, to int // the first column of the range, and the column after it
	saved    int // the width saved, in SVG units
}

// foldOf returns a fold that compresses the longest period in which no batch ran. It folds nothing unless that
// period would fill most of the timeline.
func foldOf(t *pb.Timeline) fold {
	const shortestSeconds = 5
	busy := make([]bool, len(t.GetSamples()))
	for _, row := range t.GetRows() {
		for _, span := range row.GetSpans() {
			for i := int(span.GetFrom()); i < min(int(span.GetTo()), len(busy)); i++ {
				busy[i] = true
			}
		}
	}
	var f fold
	from := 0
	for i := range busy {
		if busy[i] {
			from = i + 1
		} else if i+1-from > f.to-f.from {
			f.from = from
			f.to = i + 1
		}
	}
	idle := f.to - f.from
	rest := len(busy) - idle
	if rest == 0 || idle <= rest || float64(idle)*t.GetWidth().AsDuration().Seconds() < shortestSeconds {
		return fold{}
	}
	f.saved = idle*cellWidth - rest*cellWidth/5
	return f
}

// x returns the left edge of a column that is not inside the fold.
func (f fold) x(column int) int {
	if column >= f.to {
		return column*cellWidth - f.saved
	}
	return column * cellWidth
}

// mark draws the fold on a timeline. The axis is then no longer linear, so the ticks move to the fold's edges.
func (f fold) mark(t *timeline, columnSeconds float64) {
	for _, worker := range t.Workers {
		for _, bars := range worker.Rows {
			bars["folded"] = &dashes{{f.x(f.from), f.x(f.to)}}
		}
	}
	t.Legend = append(t.Legend, legendEntry{"folded", "idle for " + seconds(float64(f.to-f.from)*columnSeconds) + ", not to scale"})
	t.Ticks = []tick{{0, seconds(0)}}
	for _, column := range []int{f.from, f.to} {
		// Add the tick only if it is far enough from both ends for its label to fit.
		if at := float64(scale(float64(f.x(column)), float64(t.Width), 1000)) / 10; at > 10 && at < 90 {
			t.Ticks = append(t.Ticks, tick{at, seconds(float64(column) * columnSeconds)})
		}
	}
}
