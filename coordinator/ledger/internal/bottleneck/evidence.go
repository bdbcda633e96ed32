package bottleneck

import (
	"cmp"
	"fmt"
	"path"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// evidence is the data that is checked for signs of slowness. It is a copy of a stage's measurements, except that
// its longest batch may be a batch that is still running.
type evidence struct {
	Stage
	Moment
	stage  *workpb.StagePlan // nil unless the stage processes records
	others total             // the sum over all finished batches except the longest batch
}

func newEvidence(s Stage, m Moment) *evidence {
	s.Enter(m.Now, Nothing, 0)
	e := &evidence{Stage: s, Moment: m, others: s.done}
	if s.Number > 0 {
		e.stage = s.Plan.Stages[s.Number-1]
	}
	if m.Oldest.Took >= s.longest.Took {
		e.longest = m.Oldest
	} else {
		e.others = s.done.minus(s.longest.total())
	}
	return e
}

// wallTime estimates how much wall-clock time corresponds to a part of the attempts' total time. For example, half
// of the attempts' time gives half of the stage's wall-clock time.
func (e *evidence) wallTime(part time.Duration) time.Duration {
	return scale(e.active, share(part, e.busy+e.Oldest.Took))
}

// heldUp is the time that idle slots have spent waiting for the longest batch.
func (e *evidence) heldUp() time.Duration { return min(e.lost[Tail], e.longest.Took) }

// leavesSlotsIdle reports whether many slots were idle while they waited for the longest batch.
func (e *evidence) leavesSlotsIdle() bool { return share(e.heldUp(), e.active) > idleShare }

func (e *evidence) idleSlots() string {
	return percent(share(e.heldUp(), e.active)) + " of the slots' time went unused"
}

// readsFiles reports whether the stage reads the content of files.
func (e *evidence) readsFiles() bool {
	if e.Layout == nil || e.Layout.Total() == 0 || e.Plan.Format == pb.Format_FORMAT_FILES {
		return false
	}
	return e.Plan.FileList != nil || len(e.Plan.Fragments) > 0 && e.Plan.Fragments[0].Path != ""
}

// fixedSize reports whether the user has set the size of the stage's batches.
func (e *evidence) fixedSize() bool { return e.stage.Cut.GetRule().IsFixed() }

// file returns a split's file, or nil if the plan keeps its files in the store.
func (e *evidence) file(s *workpb.Split) *workpb.Fragment {
	if int(s.Fragment) >= len(e.Plan.Fragments) {
		return nil
	}
	return e.Plan.Fragments[s.Fragment]
}

func (e *evidence) fileName(s *workpb.Split) string {
	f := e.file(s)
	if f == nil {
		return fmt.Sprintf("number %d", s.Fragment+1)
	}
	name, _, _ := strings.Cut(cmp.Or(f.Name, f.Path), "?") // drop a URL's query, which may be secret
	return quote(path.Base(name))
}

func (e *evidence) label() string { return quote(model.Label(e.Plan, e.Number)) }

// quote prepares external text, such as an error or a record, for use in a sentence. It doesn't shorten errors and
// records: secrets in them are masked later, and masking would miss a secret that was cut in half.
func quote(text string) string {
	return protocol.Clip(strings.TrimRight(text, ".\n"), protocol.MaxProgressBytes)
}

func percent(share float64) string { return fmt.Sprintf("%.0f%%", 100*share) }

func size(bytes int64) string {
	n := float64(bytes) / 1000
	units := []string{"kB", "MB", "GB", "TB"}
	for n >= 1000 && len(units) > 1 {
		n = n / 1000
		units = units[1:]
	}
	return fmt.Sprintf("%.1f %s", n, units[0])
}
