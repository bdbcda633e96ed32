package view

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// RunningTable lists the batches that workers are running.
func RunningTable(running []*pb.RunningBatch) *Table {
	t := &Table{Columns: []Column{
		{Title: "BATCH", Right: true}, {Title: "ATTEMPT", Right: true, Optional: 3}, {Title: "WORKER"}, {Title: "DOES", Optional: 2}, {Title: "STAGE", Optional: 4},
		{Title: "AGE", Right: true}, {Title: "USUAL", Right: true}, {Title: "LEFT", Right: true, Optional: 1}, {Title: "RECORDS", Right: true, Optional: 5}, {Title: "READS"},
	}}
	for _, b := range running {
		what := jobspec.ShortName(b.GetKind())
		if b.GetWaiting() {
			what = "waits"
		}
		t.Add(number(b.GetBatch()), number(b.GetAttempt()), b.GetWorker(), what, b.GetStage(),
			timeCell(b.GetAge()), timeCell(b.GetUsual()), timeCell(b.GetLeft()), Grouped(b.GetRecords()), readsCell(b))
	}
	return t
}

// timeCell formats a duration, or returns "" if it is unknown.
func timeCell(d *durationpb.Duration) string {
	if d == nil {
		return ""
	}
	return Duration(max(d.AsDuration(), time.Millisecond))
}

// readsCell describes a batch's input: the first file, the batch's range in that file, and the number of
// other files. An example is "a.csv:0-4096 and 2 more".
func readsCell(b *pb.RunningBatch) string {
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
