package stream

import (
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestStatusNamesTheFileThatWindowsWaitFor(t *testing.T) {
	k := newDriver(&workpb.StreamStep{Window: &workpb.Window{}}, &workpb.JobContext{})
	k.age, k.kept = time.Second, &kept{rows: 1}
	k.buffer.SetName("1-2", "logs/app.log")
	k.buffer.Expect("1-2")
	k.tick()
	if got := k.status(0, time.Time{}, time.Now()); !strings.Contains(got, "windows wait for logs/app.log,") {
		t.Errorf("got %q, want the file's path", got)
	}
}

// A DISTINCT and a stream of changes have windows too, but no result waits for them.
func TestWindowsWaitOnlyIfResultsDo(t *testing.T) {
	for _, c := range []struct {
		changes bool
		rows    int64
		waits   bool
	}{{false, 1, true}, {false, 0, false}, {true, 1, false}} {
		k := newDriver(&workpb.StreamStep{Window: &workpb.Window{}, Changes: c.changes}, &workpb.JobContext{})
		k.age, k.kept = time.Second, &kept{rows: c.rows}
		k.buffer.Expect("f")
		k.tick()
		if got := k.status(0, time.Time{}, time.Now()); strings.Contains(got, "windows wait") != c.waits {
			t.Errorf("%+v: the status is %q", c, got)
		}
	}
}

func TestStatusOfAResumedStream(t *testing.T) {
	k := newDriver(&workpb.StreamStep{}, &workpb.JobContext{Spec: &pb.JobSpec{Source: &pb.Source{}}})
	if got, want := k.status(0, time.Time{}, time.Now()), "no record has come yet"; got != want {
		t.Errorf("at the start: got %q, want %q", got, want)
	}
	if err := k.load(t.Context(), &checkpoint{head: &progress{Epoch: 7}}); err != nil {
		t.Fatal(err)
	}
	if got, want := k.status(0, time.Time{}, time.Now()), "no new record has come since the stream resumed"; got != want {
		t.Errorf("after a checkpoint: got %q, want %q", got, want)
	}
}
