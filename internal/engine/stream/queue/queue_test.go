package queue

import (
	"fmt"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/clock"
)

// assigns calls Assign at the given second and checks the result. In the expected string, "a1" means that bundle
// "a" goes to executor 1.
func assigns(t *testing.T, q *Queue[string], second int64, want string) {
	t.Helper()
	got := ""
	for _, order := range q.Assign(time.Unix(second, 0)) {
		got += fmt.Sprint(order.Bundle.Value, order.To)
	}
	if got != want {
		t.Errorf("at %d s: assigned %q, want %q", second, got, want)
	}
}

func TestOrderAndFirstAnswers(t *testing.T) {
	q := New[string]("new")
	a := q.Cut("a", 1, 0)
	q.Close("|", 10)
	b := q.Cut("b", 1, 0)
	if a.Bound != clock.Never || b.Bound != 10 {
		t.Errorf("the bounds are %d and %d", a.Bound, b.Bound)
	}
	if q.Answer(1, b.Name, 0) != b || q.Answer(1, b.Name, 0) != nil {
		t.Error("exactly the first answer must count")
	}
	if q.Answer(1, Name{"old", a.Name.Number}, 0) != nil || q.Pop() != nil {
		t.Error("the oldest bundle must wait for its own answer")
	}
	q.Answer(1, a.Name, 0)
	if got := fmt.Sprint(q.Ready(), q.Pop().Value, q.Pop().Value, q.Pop().Value); got != "3a|b" {
		t.Errorf("applied %s", got)
	}
}

func TestOnlyAReturnedBundleRunsAgain(t *testing.T) {
	q := New[string]("k")
	own, remote := q.Join(true), q.Join(false)
	a, _, c, _ := q.Cut("a", 1, 1), q.Cut("b", 1, 1), q.Cut("c", 1, 1), q.Cut("d", 1, 1)
	assigns(t, q, 0, "a1b2c2")
	q.Leave(remote)
	q.Return(remote, c.Name)
	assigns(t, q, 100, "")
	q.Answer(own, a.Name, MaxBytes) // fill the queue; the returned bundle must still be assigned
	assigns(t, q, 100, "c1")
}

func TestStragglers(t *testing.T) {
	q := New[string]("k")
	q.Speculate = true
	for range 3 {
		q.Join(false)
	}
	a := q.Cut("a", 1, time.Second)
	assigns(t, q, 0, "a1")
	assigns(t, q, 1, "")
	if due := q.Due(time.Unix(1, 0)); due.Unix() != 2 {
		t.Errorf("the bundle is due at %d s", due.Unix())
	}
	assigns(t, q, 2, "a2")
	assigns(t, q, 4, "")
	own := q.Join(true)
	assigns(t, q, 4, "a4")
	q.Answer(own, a.Name, 0)
	for _, value := range []string{"b", "c", "d", "e"} {
		q.Cut(value, 1, time.Second)
	}
	assigns(t, q, 4, "b3c4d3") // executors 1 and 2 get nothing, being still busy with "a"
}

func TestLimits(t *testing.T) {
	for bytes, want := range map[int64]int{1: MaxEntries, 1 << 20: MaxBytes >> 21} {
		q := New[string]("k")
		own := q.Join(true)
		for q.Room(time.Time{}) && q.Len() <= want {
			q.Answer(own, q.Cut("", bytes, 0).Name, bytes)
		}
		if q.Len() != want || q.Pop() == nil || !q.Room(time.Time{}) {
			t.Errorf("bundles of %d bytes: %d entries, want room for %d", bytes, q.Len(), want)
		}
	}
}
