// Package bottleneck answers "why is this job slow?". It checks a stage's measurements for known signs of slowness, and
// ranks the findings by the time that they have cost. It has no effect on scheduling.
//
// While a stage runs, the ledger records measurements in its [StageMetrics]. [Findings.WithStageFindings] runs every
// detector on those measurements, and [Findings.TopReasons] selects the findings that are worth showing to the user.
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
	maxReportedReasons = 3
	// A reason is reported only if it has cost at least minReportedCost, and at least minReportedShare of its job's
	// time.
	minReportedCost  = 2 * time.Second
	minReportedShare = 0.05
	// minDiagnosableTime is how long a stage must have run or waited before it is checked for signs of slowness.
	minDiagnosableTime = 100 * time.Millisecond
	// maxFindingBytes limits the length of a finding's text.
	maxFindingBytes = 1_000
)

// LiveStatus holds the facts about a stage at the present moment, such as its running batches. The totals in
// StageMetrics don't include them.
type LiveStatus struct {
	Now                    model.Time
	OldestRunningBatch     BatchSample      // the oldest running batch, if any
	MostFrequentError      string           // the job's most frequent error
	MostFrequentErrorCount int64            // how many failures had that error
	StreamStatus           *pb.StreamStatus // nil unless a stream is running

	// RunningBatchTime is the total time of the running batches. RunningNetworkWaits is the part of that time spent
	// waiting for the network. Both are as of each batch's latest report.
	RunningBatchTime    time.Duration
	RunningNetworkWaits NetworkWaitTimes
	// BatchesDelayedByNetwork lists the running batches that have waited for the network.
	BatchesDelayedByNetwork []BatchSample
}

// finding is the result of checking a job for one sign of slowness. The zero value means that the job doesn't show
// the sign.
type finding struct {
	timeLost     time.Duration // an estimate of how much sooner the job could be done
	text, advice string
}

// Findings lists the signs of slowness that a job's stages have shown, with one entry for each kind of sign.
type Findings []findingSummary

type findingSummary struct {
	kind          string
	worstFinding  finding       // the finding of the worst stage
	totalTimeLost time.Duration // the sum over all stages
}

// IsTooBriefToDiagnose reports whether the stage has run too briefly to be checked for signs of slowness.
func (s StageMetrics) IsTooBriefToDiagnose(now model.Time) bool {
	s.SetWaitState(now, NotWaiting, 0) // brings the totals of this copy up to date
	lost := s.timeLostByReason
	waited := lost[WaitForSlot] + lost[WaitForOtherJobs] + lost[WaitForReader] + lost[WaitForBackoff] + lost[WaitForDiskSpace]
	return s.activeTime+waited+lost[WaitForDelay] < minDiagnosableTime
}

// WithStageFindings checks one more stage for signs of slowness. It returns a copy of the findings that includes the
// results for that stage.
func (all Findings) WithStageFindings(s StageMetrics, live LiveStatus) Findings {
	e := newStageEvidence(s, live)
	all = slices.Clone(all)

	var foundKinds []string
	wasFound := func(kind string) bool { return slices.Contains(foundKinds, kind) }
	for _, detector := range detectors {
		if slices.ContainsFunc(detector.suppressedBy, wasFound) || !detector.appliesTo(e.stagePlan) {
			continue
		}
		if f := detector.detect(e); f.timeLost > 0 {
			all = all.add(detector.kind, f)
			foundKinds = append(foundKinds, detector.kind)
		}
	}
	return all
}

func (all Findings) add(kind string, f finding) Findings {
	i := slices.IndexFunc(all, func(s findingSummary) bool { return s.kind == kind })
	if i < 0 {
		return append(all, findingSummary{kind: kind, worstFinding: f, totalTimeLost: f.timeLost})
	}
	all[i].totalTimeLost += f.timeLost
	if f.timeLost > all[i].worstFinding.timeLost {
		all[i].worstFinding = f
	}
	return all
}

// TopReasons returns the most costly findings, in descending order of cost. It leaves out findings whose cost is
// small compared to the job's elapsed time.
func (all Findings) TopReasons(elapsed time.Duration) (reasons []*pb.SlowReason) {
	all = slices.Clone(all)
	slices.SortStableFunc(all, func(a, b findingSummary) int { return cmp.Compare(b.totalTimeLost, a.totalTimeLost) })

	// A slow link hides those of its symptoms that have cost less than the link itself.
	if link := slices.IndexFunc(all, func(s findingSummary) bool { return s.kind == slowLinkKind }); link >= 0 {
		isSymptom := func(s findingSummary) bool { return slices.Contains(kindsHiddenBySlowLink, s.kind) }
		kept := slices.DeleteFunc(all[link:], isSymptom)
		all = all[:link+len(kept)]
	}

	minCost := max(minReportedCost, scaleDuration(elapsed, minReportedShare))
	for _, s := range all[:min(len(all), maxReportedReasons)] {
		if s.totalTimeLost >= minCost {
			reasons = append(reasons, &pb.SlowReason{
				Kind:    s.kind,
				Finding: protocol.Truncate(s.worstFinding.text, maxFindingBytes),
				Advice:  s.worstFinding.advice,
			})
		}
	}
	return reasons
}
