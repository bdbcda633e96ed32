package queue

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// expectAssignments calls AssignBundles at the given second and checks the result. In the expected string, "a1" means
// that bundle "a" goes to executor 1.
func expectAssignments(t *testing.T, q *Queue[string], second int64, want string) {
	t.Helper()
	got := ""
	for _, order := range q.AssignBundles(time.Unix(second, 0)) {
		got += fmt.Sprint(order.Bundle.Value, order.Executor)
	}
	if got != want {
		t.Errorf("at %d s: assigned %q, want %q", second, got, want)
	}
}

func TestQueue_AppliesFirstResultsInOrder(t *testing.T) {
	q := New[string]("new")
	a := q.AddBundle("a", 1, 0)
	q.AddWindowClose("|", 10)
	b := q.AddBundle("b", 1, 0)
	if a.WindowBound != watermark.MinTime || b.WindowBound != 10 {
		t.Errorf("the bounds are %d and %d", a.WindowBound, b.WindowBound)
	}
	if q.RecordResult(1, b.ID, 0) != b || q.RecordResult(1, b.ID, 0) != nil {
		t.Error("exactly the first answer must count")
	}
	if q.RecordResult(1, EntryID{"old", a.ID.Sequence}, 0) != nil || q.PopReady() != nil {
		t.Error("the oldest bundle must wait for its own answer")
	}
	q.RecordResult(1, a.ID, 0)
	if got := fmt.Sprint(q.ReadyCount(), q.PopReady().Value, q.PopReady().Value, q.PopReady().Value); got != "3a|b" {
		t.Errorf("applied %s", got)
	}
}

func TestQueue_ReassignsOnlyReleasedBundles(t *testing.T) {
	q := New[string]("k")
	own, remote := q.AddExecutor(true), q.AddExecutor(false)
	a, _, c, _ := q.AddBundle("a", 1, 1), q.AddBundle("b", 1, 1), q.AddBundle("c", 1, 1), q.AddBundle("d", 1, 1)
	expectAssignments(t, q, 0, "a1b2c2")
	q.RemoveExecutor(remote)
	q.ReleaseBundle(remote, c.ID)
	expectAssignments(t, q, 100, "")
	q.RecordResult(own, a.ID, MaxQueuedBytes) // fill the queue; the released bundle must still be assigned
	expectAssignments(t, q, 100, "c1")
}

func TestQueue_SpeculatesOnStragglers(t *testing.T) {
	q := New[string]("k")
	q.Speculate = true
	for range 3 {
		q.AddExecutor(false)
	}
	a := q.AddBundle("a", 1, time.Second)
	expectAssignments(t, q, 0, "a1")
	expectAssignments(t, q, 1, "")
	if due := q.NextWakeupAt(time.Unix(1, 0)); due.Unix() != 2 {
		t.Errorf("the bundle is due at %d s", due.Unix())
	}
	expectAssignments(t, q, 2, "a2")
	expectAssignments(t, q, 4, "")
	own := q.AddExecutor(true)
	expectAssignments(t, q, 4, "a4")
	q.RecordResult(own, a.ID, 0)
	for _, value := range []string{"b", "c", "d", "e"} {
		q.AddBundle(value, 1, time.Second)
	}
	expectAssignments(t, q, 4, "b3c4d3") // executors 1 and 2 get nothing, being still busy with "a"
}

func TestQueue_LimitsEntriesAndBytes(t *testing.T) {
	for bytes, want := range map[int64]int{1: MaxEntries, 1 << 20: MaxQueuedBytes >> 21} {
		q := New[string]("k")
		own := q.AddExecutor(true)
		for q.HasCapacity(time.Time{}) && q.Len() <= want {
			q.RecordResult(own, q.AddBundle("", bytes, 0).ID, bytes)
		}
		if q.Len() != want || q.PopReady() == nil || !q.HasCapacity(time.Time{}) {
			t.Errorf("bundles of %d bytes: %d entries, want room for %d", bytes, q.Len(), want)
		}
	}
}

func TestQueue_StartsNoBundleWhileTooManyResultsWait(t *testing.T) {
	q := New[string]("k")
	q.MaxResultBytes = 100
	q.NoPrefetch = true
	slow, fast := q.AddExecutor(true), q.AddExecutor(false)
	whole := q.AddBundle("x", 4, 0)
	expectAssignments(t, q, 0, "x1")
	q.SplitBundle(q.RecordResult(slow, whole.ID, 0), BundlePart[string]{"a", 1}, BundlePart[string]{"b", 1}, BundlePart[string]{"c", 2})
	expectAssignments(t, q, 0, "a1b2")

	parts := slices.Collect(q.All())
	q.RecordResult(fast, parts[1].ID, 50)
	expectAssignments(t, q, 0, "") // a is expected to have 50 bytes too
	q.ReleaseBundle(slow, parts[0].ID)
	q.MaxResultBytes = 1
	expectAssignments(t, q, 0, "a1") // b's result can't be applied without it
	q.RecordResult(slow, parts[0].ID, 50)
	expectAssignments(t, q, 0, "")

	q.PopReady()
	q.PopReady()
	expectAssignments(t, q, 0, "c1")
	if q.queuedBytes != 2 {
		t.Errorf("the queue counts %d bytes", q.queuedBytes)
	}
}
