package page

import pb "github.com/millrace/millrace/api/millracev1"

// idleGap is a range of idle columns that a timeline compresses. The zero value compresses nothing.
type idleGap struct {
	startColumn, endColumn int // the first column of the range, and the column after it
	savedWidth             int // the width saved, in SVG units
}

// findIdleGap returns the longest period in which no batch ran, so that the timeline can compress it. It returns the
// zero value unless that period would fill most of the timeline, and lasts at least a few seconds.
func findIdleGap(t *pb.Timeline) idleGap {
	const shortestSeconds = 5
	busy := make([]bool, len(t.GetSamples()))
	for _, row := range t.GetRows() {
		for _, span := range row.GetSpans() {
			for i := int(span.GetFrom()); i < min(int(span.GetTo()), len(busy)); i++ {
				busy[i] = true
			}
		}
	}

	// Find the longest run of idle columns.
	var gap idleGap
	from := 0
	for i := range busy {
		if busy[i] {
			from = i + 1
		} else if i+1-from > gap.endColumn-gap.startColumn {
			gap.startColumn = from
			gap.endColumn = i + 1
		}
	}

	idle := gap.endColumn - gap.startColumn
	rest := len(busy) - idle
	if rest == 0 || idle <= rest || float64(idle)*t.GetWidth().AsDuration().Seconds() < shortestSeconds {
		return idleGap{}
	}

	// Draw the gap a fifth as wide as all other columns together.
	gap.savedWidth = idle*cellWidth - rest*cellWidth/5
	return gap
}

// columnX returns the left edge of a column that is not inside the gap.
func (g idleGap) columnX(column int) int {
	if column >= g.endColumn {
		return column*cellWidth - g.savedWidth
	}
	return column * cellWidth
}

// drawOnTimeline draws the gap on a timeline. The axis is then no longer linear, so the ticks move to the gap's edges.
func (g idleGap) drawOnTimeline(t *timeline, columnSeconds float64) {
	for _, worker := range t.Workers {
		for _, bars := range worker.Rows {
			bars["folded"] = &barSegments{{g.columnX(g.startColumn), g.columnX(g.endColumn)}}
		}
	}
	idleSeconds := float64(g.endColumn-g.startColumn) * columnSeconds
	t.Legend = append(t.Legend, legendEntry{"folded", "idle for " + formatSeconds(idleSeconds) + ", not to scale"})

	t.Ticks = []axisTick{{0, formatSeconds(0)}}
	for _, column := range []int{g.startColumn, g.endColumn} {
		// Add the tick only if it is far enough from both ends for its label to fit.
		if at := float64(scaleToLength(float64(g.columnX(column)), float64(t.Width), 1000)) / 10; at > 10 && at < 90 {
			t.Ticks = append(t.Ticks, axisTick{at, formatSeconds(float64(column) * columnSeconds)})
		}
	}
}
