package state

import (
	"cmp"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which of a job's objects must stay in the store. An intermediate output is dropped once its last
// reader is complete, unless a retry of dead letters may read it again. The state only forgets outputs; the ledger
// orders their deletion.

// NeededObjects yields the objects in the store that a job still needs: its spec, its file list, its result, its dead
// letters, a stream's queues, and the inputs of the stages that may still run. It doesn't yield the job's uploads.
func (job *Job) NeededObjects() iter.Seq[*workpb.Output] {
	return func(yield func(*workpb.Output) bool) {
		// Any job with a plan keeps its spec, because the job can still be shown and replayed.
		needsSpec := job.NeedsUploads() || job.Plan != nil
		if o := job.LargeSpecFieldsObject(); o != nil && needsSpec && !yield(&workpb.Output{Object: o.Object, ObjectBytes: o.ObjectBytes}) {
			return
		}
		if list := job.Plan.GetFileList(); list != nil && !yield(&workpb.Output{Object: list.Object, ObjectBytes: list.ObjectBytes}) {
			return
		}

		for _, x := range slices.Concat(job.DeadLetters.DoneRanges.List, job.StreamInput.Entries.List, job.StreamResults.Entries.List) {
			if x.Value.GetObject() != "" && !yield(x.Value) {
				return
			}
		}

		for i, stage := range slices.Concat(job.Stages, job.FailedRetryProgress.stagesOrNil()) {
			if i < len(job.Stages) && !job.needsStageOutputs(i) {
				continue
			}
			for _, x := range stage.InputQueue.List {
				if x.Value.GetObject() != "" && !yield(x.Value) {
					return
				}
			}
			for _, x := range stage.DoneRanges.List {
				consumed := i == job.ResultStageIndex() && x.To <= job.ResultReadPosition
				isStored := x.Value.GetObject() != "" && x.Value.ShuffleServer == nil
				if isStored && !consumed && !yield(x.Value) {
					return
				}
			}
		}
	}
}

// StoredBytes returns the total size of the job's NeededObjects.
func (job *Job) StoredBytes() (n int64) {
	for o := range job.NeededObjects() {
		n += o.GetObjectBytes()
	}
	return n
}

// NeedsResultOrDeadLetters reports which objects an ended job still needs in the store. The first value is true if the
// job needs its result or its progress. The second value is true if it has dead letters.
func (job *Job) NeedsResultOrDeadLetters() (result, deadLetters bool) {
	hasResult := job.Phase == PhaseDone && job.ResultStageIndex() > 0 || job.needsScanOutputs()
	hasQueuedData := job.StreamInput.Len() > 0 || job.StreamResults.Len() > 0
	hasProgress := job.IsResumable || job.FailedRetryProgress != nil || job.LatestCheckpoint() != nil
	return hasResult || hasQueuedData || hasProgress, len(job.DeadLetters.DoneRanges.List) > 0
}

// needsScanOutputs reports whether a done job keeps the outputs of its scans. A retry of its dead letters may need to
// read these outputs, or to combine them with new outputs.
func (job *Job) needsScanOutputs() bool {
	if job.Phase != PhaseDone || !job.CanRetryDeadLetters() {
		return false
	}
	return job.RetryRunsMultipleStages() || job.firstRetryStage(job.Stages) > 1 || job.IsPipelineProducer(1)
}

// needsStageOutputs reports whether the store must still have a stage's outputs.
func (job *Job) needsStageOutputs(index int) bool {
	switch {
	case job.Stages[index].OutputsDropped:
		return false
	case !job.Phase.HasEnded() || job.IsResumable || job.LatestCheckpoint() != nil:
		return true // this job, a retry or a successor may still read the outputs
	case job.Phase == PhaseDone && job.KeepsOutputsForClient(index):
		return true
	}
	return job.needsScanOutputs() && (job.retryMayReuseBatches(index) || index <= job.firstRetryStage(job.Stages))
}

// NeedsUploads reports whether the job's uploads are complete, and a batch may still read them.
func (job *Job) NeedsUploads() bool { return !job.AwaitsUploads && job.mayStillRun() }

// dropUnneededOutputs drops the outputs that no remaining stage will read. It looks only at the stages before the index
// current. It keeps the outputs of the last stage, and the outputs that a retry of dead letters may reuse.
func (job *Job) dropUnneededOutputs(current int) {
	// Find the outputs that a remaining stage, a retry or another round will read.
	willBeRead := make([]bool, len(job.Stages))
	firstRerunStage := current
	if from := job.firstRetryStage(job.Stages); from > 1 && job.CanRetryDeadLetters() {
		firstRerunStage = min(from, current)
		willBeRead[from] = true
	}
	for n := firstRerunStage; n < len(job.Stages); n++ {
		for _, r := range model.StageReads(job.Plan, n) {
			for _, from := range r.Stages {
				// A retry of dead letters recomputes all stages from firstRerunStage on, so it needs only the outputs
				// of the stages before that one.
				if n >= current || int(from) < firstRerunStage {
					willBeRead[from] = true
				}
			}
		}
	}
	job.markStagesReadByLaterRounds(willBeRead)

	mayRetry := job.CanRetryDeadLetters() || job.mayDeadLetter()
	for n := 1; n < min(current, len(job.Stages)-1); n++ {
		stage := job.Stages[n]
		keptForRetry := mayRetry && job.retryMayReuseBatches(n) && !stage.HasLocalOutputs
		needed := willBeRead[n] || keptForRetry
		if !stage.OutputsDropped && !needed && !job.KeepsOutputsForClient(n) {
			job.recordDroppedOutputs(n, stage)
			stage.dropOutputs()
			stage.OutputsDropped = true
		}
	}
}

// DroppedOutputs holds the outputs of one stage that the job no longer needs.
type DroppedOutputs struct {
	Stage   int
	Outputs []OutputSpan
}

// LastDroppedOutputs returns the outputs that were dropped by the job's latest RangeDone fact, grouped by stage.
func (job *Job) LastDroppedOutputs() []DroppedOutputs { return job.lastDroppedOutputs }

// recordDroppedOutputs adds the outputs of a stage to LastDroppedOutputs.
func (job *Job) recordDroppedOutputs(index int, stage *Stage) {
	job.lastDroppedOutputs = append(job.lastDroppedOutputs, DroppedOutputs{Stage: index, Outputs: stage.DoneRanges.List})
}

// ReferencesOutput reports whether the job still refers to an object as the output of a done range. Outputs from before
// a running retry are included, because the job needs them again if the retry fails. So are the outputs of a failed
// retry that may be continued (Job.FailedRetryProgress).
func (s *State) ReferencesOutput(r model.Range, object string) bool {
	if stage := s.findStage(r); stage != nil && stage.referencesOutput(r.From, object) {
		return true
	}

	job := s.Job(r.Job)
	if job == nil {
		return false
	}
	step := model.EnclosingIteration(job.Plan, r.Stage)
	if step != nil && job.Stages[step.Before].referencesOutput(r.From, object) {
		return true // the output has become the input of the iteration's next round
	}

	savedStages := cmp.Or(job.ProgressBeforeRetry, job.FailedRetryProgress).stagesOrNil()
	if isObjectInStageInputQueue(job.Stages, object) || isObjectInStageInputQueue(savedStages, object) {
		return true
	}
	return r.Stage < len(savedStages) && savedStages[r.Stage].referencesOutput(r.From, object)
}

func (stage *Stage) referencesOutput(at model.Position, object string) bool {
	i := stage.DoneRanges.FirstEndingAfter(at)
	return object != "" && i < len(stage.DoneRanges.List) && stage.DoneRanges.List[i].Value.GetObject() == object
}

// ReferencesDeadLetterObject reports whether the job still keeps dead letters in the given object.
func (s *State) ReferencesDeadLetterObject(id model.JobID, object string) bool {
	job := s.jobsByID[id]
	if job == nil || object == "" {
		return false
	}
	return slices.ContainsFunc(job.DeadLetters.DoneRanges.List, func(x OutputSpan) bool { return x.Value.GetObject() == object })
}
