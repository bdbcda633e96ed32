//go:build cgo

package stream

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// While a step after a GROUP BY waits for an outage to end, the stream still reports the records that the epoch
// has lost. It also warns the user about the consequences of Ctrl-C.
func TestOutage_PostStateStepReportsWhileWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		steps, halt := []*workpb.Step{pythonStep(false)}, make(chan struct{})
		k := newDriver(&workpb.StreamStep{Rows: steps}, linesJob(nil))
		k.stopRequested, k.bookmarkDraft, k.sink = halt, &workpb.BookmarkDraft{}, &sink.Console{}
		refuse := processor.StepFunc(func(context.Context, *processor.Attempt, processor.Input, processor.Output) error {
			return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "connection refused")
		})
		if err := k.open(withRetriesAndTimeouts(func(*workpb.Step) (processor.Step, error) { return refuse, nil }, nil)); err != nil {
			t.Fatal(err)
		}
		defer k.close()
		row, _, err := array.RecordFromJSON(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil), strings.NewReader(`[{"n":1}]`))
		if err != nil {
			t.Fatal(err)
		}
		var told []*pb.Note
		a := new(executorFixture).attempt(false)
		a.LogNote = func(n *pb.Note) { told = append(told, n) }
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute+3*time.Second)
		defer cancel()
		time.AfterFunc(time.Minute, func() { close(halt) })
		k.lossReporter.recordLateRecords(1, false, time.Now())

		err = beginLease(ctx, k, a, defaultCheckpointInterval).runPostStateSteps(steps, k.rowSteps, iterateBatches([]arrow.RecordBatch{row}), &sink.EpochResults{})
		if !slices.EqualFunc([]*note.Kind{note.StreamWaits, note.StreamLate, note.StreamUnsaved}, told, (*note.Kind).Is) {
			t.Errorf("it told %v, and ended with: %v", told, err)
		}
	})
}
