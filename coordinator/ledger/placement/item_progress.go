package placement

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ItemProgress is a job's progress in files, invocations or records. Total is 0 if it is unknown.
type ItemProgress struct {
	Unit        string
	Done, Total int64
	PerSecond   float64 // see MeasureSpeed

	stage int // the stage whose records are counted; 0 for the job's input
}

// CountItemProgress returns the job's progress in files, invocations or records. It counts the job's input until a later
// stage begins to call the user's code, and from then on the records of that stage, even after the job has ended. layout
// is the first stage's layout, or nil if that stage is not running.
func (v *JobView) CountItemProgress(layout *batching.Layout, running map[int]RunningWork) ItemProgress {
	current, _ := v.FirstIncompleteStage()
	for n, stage := range slices.Backward(v.Stages) {
		hasBegun := n <= current || stage.BatchCount > 0 || running[n].Batches > 0
		// Skip a stage whose input is still growing, because only its producer knows the total.
		if !callsOnUpstreamOutput(v.Job, n) || !hasBegun || stage.InputStillGrowing {
			continue
		}
		items := ItemProgress{Unit: protocol.UnitRecord, Done: stage.Counters.GetRecordsIn() + running[n].Records, stage: n}
		if stage.IsComplete() {
			items.Total = items.Done
		} else if stage.PositionCount > 1 && !model.ReadsShufflePartitions(v.StagePlan(n)) {
			items.Total = int64(stage.PositionCount)
		}
		return items
	}

	items := v.countFinishedInputItems(layout)
	for n := range v.ScanStages() {
		if items.Unit != protocol.UnitFile || v.StagePlan(n).Calls != nil && v.RecordsAreFiles() {
			items.Done += running[n].Records
		}
	}
	return items
}

// countFinishedInputItems counts the files, invocations or records of the job's input that are in finished batches.
func (v *JobView) countFinishedInputItems(layout *batching.Layout) ItemProgress {
	items := ItemProgress{Unit: protocol.UnitRecord, Done: v.Stats.Counters.RecordsIn}
	if v.Plan == nil || v.Plan.Stages[0].Scan != nil || v.Plan.Stages[0].Cut.GetSerial() {
		return items
	}

	stagePlan := v.Plan.Stages[0]
	stage := v.Stages[1] // the same stage, because v.Stages begins with planning
	runsPerRecord := len(stagePlan.Steps) > 0 && stagePlan.Steps[0].GetCommand().GetEach()
	runsProgram := slices.ContainsFunc(stagePlan.Steps, func(step *workpb.Step) bool { return step.GetCommand() != nil })
	switch {
	case v.RecordsAreFiles():
		items.Unit = protocol.UnitFile
		items.Total = int64(v.FragmentCount)
	case runsProgram && stagePlan.Cut.GetWholeFiles() && !runsPerRecord:
		items = ItemProgress{Unit: protocol.UnitFile, Done: v.finishedFileCount(layout), Total: int64(v.FragmentCount)}
	case runsPerRecord:
		items.Unit = protocol.UnitInvocation
		items.Total = v.inputRecordCount()
	default:
		items.Total = v.inputRecordCount()
	}

	// The stage may have finished without reading all input, so make the total match the count.
	if stage.IsComplete() {
		items.Total = items.Done
	}
	return items
}

// RecordsAreFiles reports whether each file of the input is one record.
func (v *JobView) RecordsAreFiles() bool { return v.Plan.GetFormat() == pb.Format_FORMAT_FILES }

// finishedFileCount counts the files that the job's first stage has finished. The batches of that stage must consist of
// whole files.
func (v *JobView) finishedFileCount(layout *batching.Layout) (n int64) {
	stagePlan := v.Plan.Stages[0]
	stage := v.Stages[1]
	switch {
	case stage.IsComplete() && stagePlan.PrefixLimit == nil:
		return int64(v.FragmentCount)
	case layout == nil: // an ended job has no layout, so estimate the count from the number of batches
		return min(stage.BatchCount*int64(max(stagePlan.Cut.GetMaxFiles(), 1)), int64(v.FragmentCount))
	}

	for _, done := range stage.DoneRanges.List {
		n += int64(layout.CountFragmentsEndingIn(done.From, done.To))
	}
	return n
}

// inputRecordCount returns the number of records in the input, or 0 if the plan doesn't know that number.
func (v *JobView) inputRecordCount() (n int64) {
	if len(v.Plan.Fragments) != v.FragmentCount { // the plan keeps its files in a separate list
		return 0
	}
	for _, f := range v.Plan.Fragments {
		if f.Records < 0 {
			return 0
		}
		n += f.Records
	}
	return n
}
