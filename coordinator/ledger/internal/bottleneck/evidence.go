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

// stageEvidence is the data that is checked for signs of slowness. It is a copy of a stage's measurements, except that
// its longest batch may be a batch that is still running.
type stageEvidence struct {
	StageMetrics
	LiveStatus
	stagePlan                 *workpb.StagePlan // nil unless the stage processes records
	totalsWithoutLongestBatch batchTotals       // only finished batches count
}

func newStageEvidence(s StageMetrics, live LiveStatus) *stageEvidence {
	s.SetWaitState(live.Now, NotWaiting, 0) // brings the totals of this copy up to date
	e := &stageEvidence{StageMetrics: s, LiveStatus: live, totalsWithoutLongestBatch: s.finishedBatchTotals}
	if s.StageNumber > 0 {
		e.stagePlan = s.Plan.Stages[s.StageNumber-1]
	}

	if live.OldestRunningBatch.WorkTime >= s.longestBatch.WorkTime {
		e.longestBatch = live.OldestRunningBatch
	} else {
		e.totalsWithoutLongestBatch = s.finishedBatchTotals.minus(s.longestBatch.workTimeTotals())
	}
	return e
}

// toWallClockTime estimates how much wall-clock time corresponds to a part of the attempts' total time. For example,
// half of the attempts' time gives half of the stage's wall-clock time.
func (e *stageEvidence) toWallClockTime(part time.Duration) time.Duration {
	return scaleDuration(e.activeTime, durationShare(part, e.attemptTime+e.OldestRunningBatch.WorkTime))
}

// timeLostToFailures returns the wall-clock time of some failed attempts, and of the waits that followed them. Attempts
// also run during such a wait, so the sum is limited to the stage's own time.
func (e *stageEvidence) timeLostToFailures(attemptTime time.Duration, wait WaitReason) time.Duration {
	return min(e.toWallClockTime(attemptTime)+e.timeLostByReason[wait], e.wallTime)
}

// timeLostToLongestBatch is the time that idle slots have spent waiting for the longest batch.
func (e *stageEvidence) timeLostToLongestBatch() time.Duration {
	return min(e.timeLostByReason[WaitForLastBatches], e.longestBatch.WorkTime)
}

// didLongestBatchLeaveSlotsIdle reports whether many slots were idle while they waited for the longest batch.
func (e *stageEvidence) didLongestBatchLeaveSlotsIdle() bool {
	return durationShare(e.timeLostToLongestBatch(), e.activeTime) > idleShareThreshold
}

func (e *stageEvidence) formatIdleSlotShare() string {
	return formatPercent(durationShare(e.timeLostToLongestBatch(), e.activeTime)) + " of the slots' time went unused"
}

// readsFiles reports whether the stage reads the content of files.
func (e *stageEvidence) readsFiles() bool {
	if e.Layout == nil || e.Layout.PositionCount() == 0 || e.Plan.Format == pb.Format_FORMAT_FILES {
		return false
	}
	hasNamedFiles := len(e.Plan.Fragments) > 0 && e.Plan.Fragments[0].Path != ""
	return e.Plan.FileList != nil || hasNamedFiles
}

// hasFixedBatchSize reports whether the user has set the size of the stage's batches.
func (e *stageEvidence) hasFixedBatchSize() bool { return e.stagePlan.Cut.GetRule().IsFixed() }

// fragmentForSplit returns a split's file, or nil if the plan keeps its files in the store.
func (e *stageEvidence) fragmentForSplit(s *workpb.Split) *workpb.Fragment {
	if int(s.Fragment) >= len(e.Plan.Fragments) {
		return nil
	}
	return e.Plan.Fragments[s.Fragment]
}

func (e *stageEvidence) displayFileName(s *workpb.Split) string {
	f := e.fragmentForSplit(s)
	if f == nil {
		return fmt.Sprintf("number %d", s.Fragment+1)
	}
	name, _, _ := strings.Cut(cmp.Or(f.Name, f.Path), "?") // drop a URL's query, which may be secret
	return trimForUseInMessage(path.Base(name))
}

func (e *stageEvidence) stageLabel() string {
	return trimForUseInMessage(model.StageLabel(e.Plan, e.StageNumber))
}

// trimForUseInMessage prepares external text, such as an error or a record, for use in a sentence. It doesn't shorten
// errors and records: secrets in them are masked later, and masking would miss a secret that was cut in half.
func trimForUseInMessage(text string) string {
	return protocol.Truncate(strings.TrimRight(text, ".\n"), protocol.MaxProgressTextBytes)
}

func formatPercent(share float64) string { return fmt.Sprintf("%.0f%%", 100*share) }
