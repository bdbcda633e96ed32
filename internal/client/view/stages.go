package view

import (
	"fmt"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// StageTable returns a table with the time of each stage, and of each of its steps. TIME is the sum over all
// batches. SHARE is the fraction of the total time of all listed stages.
func StageTable(detail *pb.JobDetail) *Table {
	t := &Table{Columns: []Column{
		{Title: "STAGE"}, {Title: "TIME", Right: true}, {Title: "SHARE", Right: true}, {Title: "ELAPSED", Right: true, Optional: 2},
		{Title: "BATCHES", Right: true, Optional: 3}, {Title: "RECORDS IN", Right: true, Optional: 1}, {Title: "RECORDS OUT", Right: true, Optional: 1},
		{Title: "BYTES IN", Right: true, Optional: 4}, {Title: "BYTES OUT", Right: true, Optional: 4},
	}}
	var total time.Duration
	for _, stage := range detail.GetStages() {
		total += stage.GetSlotTime().AsDuration()
	}
	add := func(cells ...string) { t.Add(append(cells, make([]string, len(t.Columns)-len(cells))...)...) }
	share := func(d time.Duration) string { return fmt.Sprintf("%.0f%%", 100*float64(d)/float64(max(total, 1))) }
	for _, stage := range detail.GetStages() {
		took := stage.GetSlotTime().AsDuration()
		c := stage.GetCounters()
		add(number(stage.GetIndex())+" "+stage.GetName(), Duration(took), share(took), Duration(stage.GetElapsed().AsDuration()),
			Grouped(stage.GetBatches()), Grouped(c.GetRecordsIn()), Grouped(c.GetRecordsOut()), Size(c.GetBytesIn()), Size(c.GetBytesOut()))
		for _, step := range stage.GetSteps() {
			add("    "+step.GetName(), Duration(step.GetTime().AsDuration()), share(step.GetTime().AsDuration()))
		}
	}
	if more := int64(detail.GetStageCount()) - int64(len(detail.GetStages())); more > 0 {
		add("and " + Count(more, "shorter stage", "shorter stages"))
	}
	return t
}
