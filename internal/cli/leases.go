package cli

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// runningJSON is a batch that a worker has, as JSON. Times are in seconds.
type runningJSON struct {
	Batch   uint32   `json:"batch"`
	Attempt uint32   `json:"attempt"`
	Worker  string   `json:"worker"`
	Does    string   `json:"does"`
	Stage   string   `json:"stage,omitempty"`
	File    string   `json:"file,omitempty"`
	From    int64    `json:"from,omitempty"`
	To      int64    `json:"to,omitempty"`
	Files   int32    `json:"files,omitempty"`
	Waiting bool     `json:"waiting,omitempty"`
	Age     float64  `json:"age"`
	Usual   *float64 `json:"usual,omitempty"`
	Left    float64  `json:"left"`
	Records int64    `json:"records"`
}

func viewRunning(b *pb.RunningBatch) runningJSON {
	v := runningJSON{
		Batch: b.GetBatch(), Attempt: b.GetAttempt(), Worker: b.GetWorker(), Does: does(b), Stage: b.GetStage(),
		File: b.GetPlace().GetFile(), From: b.GetPlace().GetFrom(), To: b.GetPlace().GetTo(), Files: b.GetFiles(), Waiting: b.GetWaiting(),
		Age: b.GetAge().AsDuration().Seconds(), Left: b.GetLeft().AsDuration().Seconds(), Records: b.GetRecords(),
	}
	if b.GetUsual() != nil {
		v.Usual = new(b.GetUsual().AsDuration().Seconds())
	}
	return v
}

// does is what a batch's worker does: process, plan, and so on.
func does(b *pb.RunningBatch) string { return api.ShortName(b.GetKind()) }

// tellRunning tells the batches that run, with what is usual.
func (a *app) tellRunning(running []*pb.RunningBatch) error {
	if a.json {
		return a.printJSON(views(running, viewRunning))
	}
	return a.printTable(runningTable(running))
}

func runningTable(running []*pb.RunningBatch) *view.Table {
	t := &view.Table{Columns: []view.Column{
		{Title: "BATCH", Right: true}, {Title: "ATTEMPT", Right: true, Optional: 3}, {Title: "WORKER"}, {Title: "DOES", Optional: 2}, {Title: "STAGE", Optional: 4},
		{Title: "AGE", Right: true}, {Title: "USUAL", Right: true}, {Title: "LEFT", Right: true, Optional: 1}, {Title: "RECORDS", Right: true, Optional: 5}, {Title: "READS"},
	}}
	for _, b := range running {
		what := does(b)
		if b.GetWaiting() {
			what = "waits"
		}
		t.Add(number(b.GetBatch()), number(b.GetAttempt()), b.GetWorker(), what, b.GetStage(),
			timeCell(b.GetAge()), timeCell(b.GetUsual()), timeCell(b.GetLeft()), view.Grouped(b.GetRecords()), readsCell(b))
	}
	return t
}

// timeCell is a time in a table; empty while it is not known.
func timeCell(d *durationpb.Duration) string {
	if d == nil {
		return ""
	}
	return view.Duration(max(d.AsDuration(), time.Millisecond))
}

// readsCell is what a batch reads of the source: a part of a file, or several.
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
