// Package bottleneck answers "why is this job slow?". It checks a stage's measurements for known signs of slowness, and
// ranks the findings by the time that they have cost. It has no effect on scheduling.
package bottleneck

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	maxReasons = 3
	// A reason is reported only if it has cost at least leastCost, and at least leastShare of its job's time.
	leastCost  = 2 * time.Second
	leastShare = 0.05
	// briefStage is how long a stage must have run or waited before it is checked for signs of slowness.
	briefStage = 100 * time.Millisecond
	// maxFindingBytes limits the length of a finding's text.
	maxFindingBytes = 1_000
)

// Moment holds the facts about a stage at the present moment, such as its running batches. The totals in Stage
// don't include them.
type Moment struct {
	Now      model.Time
	Oldest   Batch            // the oldest running batch, if any
	Error    string           // the job's most frequent error
	Failures int64            // how many failures had that error
	Stream   *pb.StreamStatus // nil unless a stream is running

	// RunningTime is the total time of the running batches. RunningOnLinks is the part of that time spent waiting
	// for network links. Both are as of each batch's latest report.
	RunningTime    time.Duration
	RunningOnLinks LinkTimes
	// HeldUp lists the running batches that have waited for a link.
	HeldUp []Batch
}

// finding is the result of checking a job for one sign of slowness. The zero value means that the job doesn't show
// the sign.
type finding struct {
	cost         time.Duration // an estimate of how much sooner the job could be done
	text, advice string
}

// Findings lists the signs of slowness that a job's stages have shown, with one entry for each kind of sign.
type Findings []summary

type summary struct {
	kind  string
	worst finding       // the finding of the worst stage
	cost  time.Duration // the sum over all stages
}

// Brief reports whether the stage has run too briefly to be checked for signs of slowness.
func (s Stage) Brief(now model.Time) bool {
	s.Enter(now, Nothing, 0)
	return s.active+s.lost[Slot]+s.lost[Reader]+s.lost[Backoff]+s.lost[Room] < briefStage
}

// With checks one more stage for signs of slowness. It returns a copy of the findings that includes the results
// for that stage.
func (all Findings) With(s Stage, m Moment) Findings {
	e := newEvidence(s, m)
	all = slices.Clone(all)
	var shown []string
	for _, sign := range signs {
		explained := slices.ContainsFunc(sign.unless, func(kind string) bool { return slices.Contains(shown, kind) })
		if explained || !sign.appliesTo(e.stage) {
			continue
		}
		if f := sign.find(e); f.cost > 0 {
			all = all.add(sign.kind, f)
			shown = append(shown, sign.kind)
		}
	}
	return all
}

func (all Findings) add(kind string, f finding) Findings {
	i := slices.IndexFunc(all, func(s summary) bool { return s.kind == kind })
	if i < 0 {
		return append(all, summary{kind, f, f.cost})
	}
	all[i].cost += f.cost
	if f.cost > all[i].worst.cost {
		all[i].worst = f
	}
	return all
}

// Reasons returns the most costly findings, in descending order of cost. It leaves out findings whose cost is
// small compared to the job's elapsed time.
func (all Findings) Reasons(elapsed time.Duration) (reasons []*pb.SlowReason) {
	all = slices.Clone(all)
	slices.SortStableFunc(all, func(a, b summary) int { return cmp.Compare(b.cost, a.cost) })
	if link := slices.IndexFunc(all, func(s summary) bool { return s.kind == linkKind }); link >= 0 {
		cheaper := slices.DeleteFunc(all[link:], func(s summary) bool { return slices.Contains(hiddenByLink, s.kind) })
		all = all[:link+len(cheaper)]
	}
	for _, s := range all[:min(len(all), maxReasons)] {
		if s.cost >= max(leastCost, scale(elapsed, leastShare)) {
			reasons = append(reasons, &pb.SlowReason{
				Kind:    s.kind,
				Finding: protocol.Clip(s.worst.text, maxFindingBytes),
				Advice:  s.worst.advice,
			})
		}
	}
	return reasons
}
