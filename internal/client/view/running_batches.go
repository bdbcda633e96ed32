package view

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// RunningBatchTable lists the batches that workers are running.
func RunningBatchTable(running []*pb.RunningBatch) *Table {
	t := &Table{Columns: []Column{
		{Title: "BATCH", AlignRight: true}, {Title: "ATTEMPT", AlignRight: true, OmitRank: 3}, {Title: "WORKER"},
		{Title: "DOES", OmitRank: 2}, {Title: "STAGE", OmitRank: 4},
		{Title: "AGE", AlignRight: true}, {Title: "USUAL", AlignRight: true}, {Title: "LEFT", AlignRight: true, OmitRank: 1},
		{Title: "RECORDS", AlignRight: true, OmitRank: 5}, {Title: "READS"},
	}}
	for _, b := range running {
		what := jobspec.EnumShortName(b.GetKind())
		if b.GetWaiting() {
			what = "waits"
		}
		t.AddRow(formatUint(b.GetBatch()), formatUint(b.GetAttempt()), b.GetWorker(), what, b.GetStage(),
			formatOptionalDuration(b.GetAge()), formatOptionalDuration(b.GetUsual()), formatOptionalDuration(b.GetLeft()),
			FormatInt(b.GetRecords()), formatBatchInput(b))
	}
	return t
}

// formatOptionalDuration formats a duration, or returns "" if it is unknown.
func formatOptionalDuration(d *durationpb.Duration) string {
	if d == nil {
		return ""
	}
	return FormatDuration(max(d.AsDuration(), time.Millisecond))
}

// formatBatchInput describes a batch's input: the first file, the batch's range in that file, and the number of
// other files. An example is "a.csv:0-4096 and 2 more".
func formatBatchInput(b *pb.RunningBatch) string {
	p := b.GetPlace()
	if p == nil {
		return ""
	}
	text := fmt.Sprintf("%s:%d-%d", p.GetFile(), p.GetFrom(), p.GetTo())
	if more := b.GetFiles() - 1; more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}
