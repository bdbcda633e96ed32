package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file is the checker's model of a plan's stages, and of their inputs. A stage is a range of positions that done
// ranges gradually cover. The positions are offsets in the input files for a scan, records for a stage that reads the
// scan's records, and partitions otherwise.
//
// The model changes its shape when a job is planned or replanned (replaceStagesAfter), reaches a LIMIT
// (truncateAtLimit) or is retried (reopenJobModel). From the accepted outputs, it predicts each later stage's input
// (expectedInputHash) and the job's counters (checkCounters).

// recordPlan starts the model of a job's stages from its plan. In a retry of dead letters, the model keeps its stages
// and its files, because the retry reads the same input.
func (ck *checker) recordPlan(j *jobModel, f *facts.RangeDone) {
	if j.stagesBeforeRetry != nil {
		again := model.ShallowCopy(f.Plan)
		again.Fragments = j.plan.Fragments
		again.FileList = nil
		j.plan = again
		return
	}

	ck.checkPlanOrigin(j, f)
	j.plan = ck.w.planWithInlineFragments(f.Plan)
	j.stages = nil
	j.replaceStagesAfter(0, f.Plan.Stages)
}

// replaceStagesAfter keeps the first n stages, and replaces the rest with tail.
func (j *jobModel) replaceStagesAfter(n int, tail []*workpb.StagePlan) {
	p := model.ShallowCopy(j.plan)
	p.Stages = slices.Concat(p.Stages[:n], tail)
	j.plan = p
	j.stages = slices.Clone(j.stages[:n])
	for i, s := range tail {
		t := stageModel{positionCount: model.Position(max(s.Partitions, 1))}
		if isPipelinedStage(p, n+i+1) {
			t = stageModel{isInputGrowing: true}
		} else if isScanStage(p, n+i+1) {
			from, to := scanPositionRange(p, n+i+1)
			t.positionCount = to - from
		}
		j.stages = append(j.stages, t)
		if s.PrefixLimit != nil {
			j.endStageAtLimit(n+i+1, *s.PrefixLimit)
		}
	}
}

// setNextStageInput is called when a stage ends. If the next stage's positions are this stage's output records,
// setNextStageInput sets the next stage's input and number of positions.
func (j *jobModel) setNextStageInput(stage int) {
	if hasRecordInput(j.plan, stage+1) && !isPipelinedStage(j.plan, stage+1) && j.stages[stage].positionCount > 0 {
		j.stages[stage].inputRecordHashes = j.def.outputRecordHashes(j.acceptedOutputsForRead(j.plan.Stages[stage].Reads[0]))
		j.stages[stage].positionCount = model.Position(max(len(j.stages[stage].inputRecordHashes), 1))
	}
}

// hasDeadLettered reports whether the stage has dead-lettered records.
func (s stageModel) hasDeadLettered() bool {
	return slices.ContainsFunc(s.doneRanges, func(x doneRange) bool { return x.isDeadLettered })
}

// outputsInRange returns the accepted outputs of a range, in order.
func (s *stageModel) outputsInRange(from, to model.Position) (list []outputChunk) {
	for _, x := range s.doneRanges {
		if x.from >= from && x.to <= to {
			list = append(list, x.outputChunks...)
		}
	}
	return list
}

func (s *stageModel) isComplete() bool {
	at := model.Position(0)
	for _, x := range s.doneRanges {
		if x.from != at {
			return false
		}
		at = x.to
	}
	return at == s.positionCount && !s.isInputGrowing
}

// truncateAtLimit looks for a prefix of done ranges that has enough records for the LIMIT. If it finds such a prefix,
// it drops the later ranges and returns true.
func (s *stageModel) truncateAtLimit(limit int64) bool {
	at := model.Position(0)
	records := int64(0)
	i := 0
	for ; i < len(s.doneRanges) && s.doneRanges[i].from == at; i++ {
		at = s.doneRanges[i].to
		records += s.doneRanges[i].outputRecordCount
	}

	if records >= limit {
		s.doneRanges = s.doneRanges[:i]
		s.positionCount = at
		s.isInputGrowing = false
	}
	return records >= limit
}

// doneScanRanges returns the done ranges of all scanning stages.
func (j *jobModel) doneScanRanges() (list []doneRange) {
	for i, t := range j.stages {
		if isScanStage(j.plan, i+1) {
			list = append(list, t.doneRanges...)
		}
	}
	return list
}

// isSendingResult reports whether the job has finished all stages except the last, which sends the result.
func (j *jobModel) isSendingResult() bool {
	last := len(j.stages) - 1
	return last > 0 && j.completePrefixLength() == last && model.SendsResultToSink(j.plan.Stages[last])
}

// reopenJobModel updates the model for a retried job. It marks the dead-lettered ranges as not done, and resets the
// stages that depend on other stages. committed means that the job has already committed the results of its good
// records.
func (ck *checker) reopenJobModel(j *jobModel, committed bool) {
	j.hasEnded = false
	noInvocationSucceeded := note.NoInvocationSucceeded.FindIn(j.failureNotes) != nil
	lacksInvocations := noInvocationSucceeded || note.InvocationsMissing.FindIn(j.failureNotes) != nil
	isIncremental := j.def.settings.Identity.GetIncremental()
	switch {
	// An earlier retry has failed, and this one continues from its progress.
	case j.suspendedRetry != nil:
		ck.w.recordEvent("continued retry")
		retry := j.suspendedRetry
		j.stages = retry.stages
		j.plan = retry.plan
		j.suspendedRetry = nil
		committed = false
		if isIncremental || !slices.ContainsFunc(j.stages, stageModel.hasDeadLettered) {
			return
		}
	// The job has succeeded with dead letters. Save its state, to which a failed retry rolls back.
	case j.hasSucceeded:
		j.stagesBeforeRetry = j.stages
		j.planBeforeRetry = j.plan
		if isIncremental {
			ck.reopenIncrementalJob(j)
			return
		}
	// Part of the result may have been sent already, so the retry only continues sending.
	case j.isSendingResult() && !lacksInvocations:
		ck.w.recordEvent("continued send")
		return
	// A stream keeps its plan, because it may have committed results before its first checkpoint.
	case j.def.settings.IsStream:
		return
	// In these cases, the retry plans the job again.
	case j.needsWorkerLocalOutputs(), noInvocationSucceeded && j.plan.Stages[0].Invocations != nil,
		len(j.doneScanRanges()) == 0 && !slices.ContainsFunc(j.stages, func(t stageModel) bool { return t.hasReopenedRanges }):
		j.stages = nil
		return
	case !slices.ContainsFunc(j.stages, stageModel.hasDeadLettered):
		return
	}
	ck.reopenDeadLetteredRanges(j, committed)
}

// reopenDeadLetteredRanges resets a job's stages for a retry of its dead-lettered ranges. It keeps the other ranges of
// the stages whose input is unchanged.
func (ck *checker) reopenDeadLetteredRanges(j *jobModel, committed bool) {
	old := j.stages
	beforeCommit := 0
	for i := range old {
		if !j.plan.Stages[i].Commits {
			beforeCommit++
		}
	}

	j.replaceStagesAfter(0, j.def.plan.Stages)
	for i, s := range j.plan.Stages {
		if s.Replans {
			break
		}
		// The stage's outputs were on workers and are gone, so the stage starts again.
		if old[i].hasWorkerLocalOutputs {
			continue
		}
		// The stage's input is kept, so the retry doesn't repeat the calls that have succeeded.
		if isPipelinedStage(j.plan, i+1) || hasRecordInput(j.plan, i+1) && !old[0].hasDeadLettered() {
			ck.w.recordEvent("retry over records")
			beforeCommit--
		} else if !isScanStage(j.plan, i+1) || len(s.Reads) > 0 {
			continue
		}

		t := stageModel{
			positionCount:     old[i].positionCount,
			inputRecordHashes: old[i].inputRecordHashes,
			doneRanges:        slices.DeleteFunc(slices.Clone(old[i].doneRanges), func(x doneRange) bool { return x.isDeadLettered }),
		}

		t.hasReopenedRanges = old[i].hasReopenedRanges || old[i].hasDeadLettered()
		for n := range t.doneRanges {
			if committed && (beforeCommit == 1 || s.Output == workpb.OutputKind_OUTPUT_KIND_FILES) {
				// Drop the records that are already committed. A real plan with a LIMIT would keep them, because a
				// query follows the LIMIT.
				t.doneRanges[n].outputChunks = nil
				t.doneRanges[n].outputRecordCount = 0
			}
		}
		j.stages[i] = t
	}
}

// acceptedOutputsForRead returns the accepted outputs of the stages that r lists.
func (j *jobModel) acceptedOutputsForRead(r *workpb.StageRead) (list []outputChunk) {
	for _, n := range r.Stages {
		list = append(list, j.stages[n-1].outputsInRange(0, j.stages[n-1].positionCount)...)
	}
	return list
}

// maxOutputsReadByStage returns the largest number of outputs that one stage reads, among the stages that can run now.
// It counts the outputs as they were written, before any were joined or merged.
func (j *jobModel) maxOutputsReadByStage() (maxCount int) {
	for i := range j.stages {
		if j.stages[i].isComplete() || j.firstBlockingStage(i+1) > 0 {
			continue
		}
		n := 0
		for _, r := range stageReads(j.plan, i+1) {
			n += len(j.acceptedOutputsForRead(r))
		}
		maxCount = max(maxCount, n)
	}
	return maxCount
}

// expectedInputHash returns the expected hash of the input of any attempt at a stage. The hash leaves out the input
// that differs between batches: files and forwarded outputs.
func (j *jobModel) expectedInputHash(stage int) uint64 {
	h := stageHash(j.plan, stage)
	for _, r := range stageReads(j.plan, stage) {
		if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
			h = hashUint64s(h, hashChunks(j.acceptedOutputsForRead(r)))
		}
	}
	return h
}

// checkStageEnd checks a stage that has just finished. If outputs were forwarded to the stage, each must have gone
// to exactly one batch, in order. It also checks that outputs are dropped in time: as soon as their last reader
// and all earlier stages are complete, unless a retry may need them.
func (ck *checker) checkStageEnd(j *jobModel, r model.Range) {
	t := &j.stages[r.Stage-1]
	ck.checkKeyBoundsAgree(t, r)
	for i, read := range stageReads(j.plan, r.Stage) {
		whole := read.Mode == workpb.ReadMode_READ_MODE_FORWARD && !hasRecordInput(j.plan, r.Stage)
		if !whole || j.plan.Stages[r.Stage-1].Output == workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED {
			continue
		}
		var got []outputChunk
		for _, p := range t.outputsInRange(0, t.positionCount) {
			got = append(got, ck.inputChunksByAttempt[p.AttemptID][i]...)
		}
		if want := j.acceptedOutputsForRead(read); !slices.Equal(got, want) {
			ck.reportViolation("stage %d of job %d got the forwarded outputs %v, want %v", r.Stage, r.Job, got, want)
		}
	}

	// An output is still needed if it is the result, or if a stage after the complete prefix reads it.
	needed := map[int]bool{len(j.stages): true}
	front := j.completePrefixLength()
	for n := front + 1; n <= len(j.stages); n++ {
		for _, read := range stageReads(j.plan, n) {
			for _, from := range read.Stages {
				needed[int(from)] = true
			}
		}
	}

	job := ck.durableState.Job(r.Job)
	for n, g := range job.Stages[:front+1] {
		forRetry := positionsMapToRecords(j.plan, n) && (!job.BadRecordLimit().AllowsNone() || j.hasInvocations())
		if g.OutputBytes > 0 && !needed[n] && !j.isReadByNextRound(n) && !forRetry {
			ck.reportViolation("job %d keeps the outputs of stage %d after their last reader", r.Job, n)
		}
	}
}

// recordRange returns the records that begin in a range of a stage.
func (ck *checker) recordRange(j *jobModel, stage int, from, to model.Position) (int, int) {
	if hasRecordInput(j.plan, stage) {
		return int(from), min(int(to), len(j.stages[stage-1].inputRecordHashes))
	}
	start, _ := scanPositionRange(j.plan, stage)
	return ck.w.sourceRecordRange(start+from, start+to)
}

// checkCounters checks that a job's counters and dead letters match the records in its done ranges. It also checks
// that the number of dead letters is within the job's limit.
func (ck *checker) checkCounters(j *jobModel, id model.JobID) {
	job := ck.durableState.Job(id)
	bad := 0
	read := 0
	for i, t := range j.stages {
		if !positionsMapToRecords(j.plan, i+1) {
			continue
		}
		// Skip a job with a LIMIT, because its counters include batches that were discarded.
		if canEndByLimit(j.plan, i+1) {
			return
		}

		var in, out, skipped int
		for _, x := range t.doneRanges {
			from, to := ck.recordRange(j, i+1, x.from, x.to)
			in += to - from
			if x.isDeadLettered {
				skipped += to - from
				continue
			}
			for _, p := range x.outputChunks {
				skipped += j.def.calls.skipCountByAttempt[p.AttemptID]
			}
			out += j.def.cumulativeOutputs[to] - j.def.cumulativeOutputs[from]
			if isScanStage(j.plan, i+1) {
				skipped += j.def.cumulativeSkips[to] - j.def.cumulativeSkips[from]
			}
		}

		if sum := job.Stages[i+1].Counters; sum.GetRecordsIn() != int64(in) ||
			sum.GetRecordsOut() != int64(out) || sum.GetRecordsSkipped() != int64(skipped) {
			ck.reportViolation("job %d has the counters %+v, want %d in, %d out, %d skipped", id, sum, in, out, skipped)
		}
		bad += skipped
		read += in
	}

	if deadLetters := job.DeadLetters.DonePrefixRecords - int64(job.RetriedDeadLetters.PositionCount); deadLetters != int64(bad) {
		ck.reportViolation("job %d has %d dead letters, want %d", id, deadLetters, bad)
	}
	if job.BadRecordLimit().AllowsNone() && j.hasInvocations() {
		ck.checkFailedInvocations(j, job, bad)
		return
	}

	// A limit that is a share of all records can be checked only when the job is done.
	known := job.BadRecordLimit().MaxFraction == 0 || job.Phase == state.PhaseDone
	if limit := job.BadRecordLimit().AllowedCount(float64(read)); known && uint64(bad) > limit {
		ck.reportViolation("job %d has %d bad records, want at most %d", id, bad, limit)
	}
}
