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
		{Title: "STAGE"}, {Title: "TIME", AlignRight: true}, {Title: "SHARE", AlignRight: true},
		{Title: "ELAPSED", AlignRight: true, OmitRank: 2},
		{Title: "BATCHES", AlignRight: true, OmitRank: 3}, {Title: "RECORDS IN", AlignRight: true, OmitRank: 1},
		{Title: "RECORDS OUT", AlignRight: true, OmitRank: 1},
		{Title: "BYTES IN", AlignRight: true, OmitRank: 4}, {Title: "BYTES OUT", AlignRight: true, OmitRank: 4},
	}}

	var total time.Duration
	for _, stage := range detail.GetStages() {
		total += stage.GetSlotTime().AsDuration()
	}

	// add appends a row, and pads it with empty cells.
	add := func(cells ...string) { t.AddRow(append(cells, make([]string, len(t.Columns)-len(cells))...)...) }
	share := func(d time.Duration) string { return fmt.Sprintf("%.0f%%", 100*float64(d)/float64(max(total, 1))) }
	for _, stage := range detail.GetStages() {
		took := stage.GetSlotTime().AsDuration()
		c := stage.GetCounters()
		add(formatUint(stage.GetIndex())+" "+stage.GetName(), FormatDuration(took), share(took),
			FormatDuration(stage.GetElapsed().AsDuration()),
			FormatInt(stage.GetBatches()), FormatInt(c.GetRecordsIn()), FormatInt(c.GetRecordsOut()),
			FormatBytes(c.GetBytesIn()), FormatBytes(c.GetBytesOut()))
		for _, step := range stage.GetSteps() {
			add("    "+step.GetName(), FormatDuration(step.GetTime().AsDuration()), share(step.GetTime().AsDuration()))
		}
	}

	if more := int64(detail.GetStageCount()) - int64(len(detail.GetStages())); more > 0 {
		add("and " + FormatCount(more, "shorter stage", "shorter stages"))
	}
	return t
}
