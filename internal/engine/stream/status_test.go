package stream

import (
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestStatus_NamesFileThatWindowsWaitFor(t *testing.T) {
	k := newDriver(&workpb.StreamStep{Window: &workpb.Window{}}, &workpb.JobContext{})
	k.lastEpochLatency, k.state = time.Second, &queryState{rowCount: 1}
	k.inputBuffer.SetFileName("1-2", "logs/app.log")
	k.inputBuffer.MarkHasInput("1-2")
	k.updateIdleFragments()
	if got := k.formatStatus(0, time.Time{}, time.Now()); !strings.Contains(got, "windows wait for logs/app.log,") {
		t.Errorf("got %q, want the file's path", got)
	}
}

// A DISTINCT and a stream of changes have windows too, but no result waits for them.
func TestStatus_MentionsWindowsOnlyIfResultsWait(t *testing.T) {
	for _, c := range []struct {
		changes bool
		rows    int64
		waits   bool
	}{{false, 1, true}, {false, 0, false}, {true, 1, false}} {
		k := newDriver(&workpb.StreamStep{Window: &workpb.Window{}, Changes: c.changes}, &workpb.JobContext{})
		k.lastEpochLatency, k.state = time.Second, &queryState{rowCount: c.rows}
		k.inputBuffer.MarkHasInput("f")
		k.updateIdleFragments()
		if got := k.formatStatus(0, time.Time{}, time.Now()); strings.Contains(got, "windows wait") != c.waits {
			t.Errorf("%+v: the status is %q", c, got)
		}
	}
}

func TestStatus_DistinguishesResumedFromNewStream(t *testing.T) {
	k := newDriver(&workpb.StreamStep{}, &workpb.JobContext{Spec: &pb.JobSpec{Source: &pb.Source{}}})
	if got, want := k.formatStatus(0, time.Time{}, time.Now()), "no record has come yet"; got != want {
		t.Errorf("at the start: got %q, want %q", got, want)
	}
	if err := k.restoreCheckpoint(t.Context(), &checkpointReader{progress: &progress{Epoch: 7}}); err != nil {
		t.Fatal(err)
	}
	if got, want := k.formatStatus(0, time.Time{}, time.Now()), "no new record has come since the stream resumed"; got != want {
		t.Errorf("after a checkpoint: got %q, want %q", got, want)
	}
}
