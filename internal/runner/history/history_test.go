package history

import (
	"fmt"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// run takes a job through all steps, and returns the jobs that became obsolete.
func run(h *History, job Job, r Result) []string {
	h.Apply(h.Begin(job))
	h.Apply(h.Commit(r))
	h.Apply(h.End())
	defer h.Apply(h.Clear())
	return h.Obsolete
}

func TestSelect(t *testing.T) {
	var h History
	run(&h, Job{Name: "1"}, Result{Files: []File{{"/same", "1"}, {"/changed", "1"}, {"/gone", "1"}}})
	listed := []File{{"/changed", "2"}, {"/new", "1"}, {"/same", "1"}}
	check := func(nameOf func(string) string, want Selection) {
		t.Helper()
		if got, err := h.Select(listed, nameOf); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
	}
	check(nil, Selection{Read: []int{1}, Skipped: []int{0}})
	check(path.Base, Selection{Read: []int{0, 1}})
	if _, err := h.Select([]File{{"/other/gone", "1"}}, path.Base); err == nil || !strings.Contains(err.Error(), "written for /gone") {
		t.Errorf("a name that is taken: %v", err)
	}

	h.Apply(h.Begin(Job{Name: "2", Overwrites: true}))
	h.Apply(h.GiveUp())
	h.Apply(h.Clear())
	check(nil, Selection{Read: []int{1}, Skipped: []int{0}})
	run(&h, Job{Name: "3", Overwrites: true}, Result{Files: listed[:2]})
	check(nil, Selection{Read: []int{2}})
}

func TestJobsStayOnlyForTheirBadRecords(t *testing.T) {
	var h History
	for i := range MaxKept {
		run(&h, Job{Name: fmt.Sprint(i)}, Result{Retriable: true})
	}
	for _, c := range []struct {
		job       Job
		retriable bool
		obsolete  []string
	}{
		{Job{Name: "good"}, false, []string{"good"}},
		{Job{Name: "bad"}, true, []string{"0"}},
		{Job{Name: "still bad", Retries: "7"}, true, nil},
		{Job{Name: "mended", Retries: "7"}, false, []string{"7"}},
	} {
		if got := run(&h, c.job, Result{Retriable: c.retriable}); !slices.Equal(got, c.obsolete) {
			t.Errorf("%s: %v are obsolete, want %v", c.job.Name, got, c.obsolete)
		}
	}
	if got := run(&h, Job{Name: "anew", Overwrites: true}, Result{}); len(got) != MaxKept || len(h.Kept) > 0 {
		t.Errorf("after overwriting, %d are obsolete and %d kept", len(got), len(h.Kept))
	}
}

func TestRetryLeavesTheOutputOfALaterVersion(t *testing.T) {
	h := &History{}
	run(h, Job{Name: "second"}, Result{Files: []File{{"a", "2"}}})
	h.Apply(h.Begin(Job{Name: "retry", Retries: "first"}))
	if h.MayReplace(File{"a", "1"}) || !h.MayReplace(File{"a", "2"}) {
		t.Error("a retry may replace only the output of the committed version")
	}
}
