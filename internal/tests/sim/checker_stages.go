package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file is the checker's model of a plan's stages, and of their inputs.

// planned records a job's stages.
func (b *checker) planned(j *jobModel, f *facts.RangeDone) {
	if j.before != nil {
		again := model.ShallowCopy(f.Plan)
		again.Fragments = j.plan.Fragments
		again.FileList = nil
		j.plan = again
		return
	}
	if planName(f.Plan)>>32 != uint64(j.def.number) {
		b.fail("job %d has another job's plan", f.Range.Job)
	}
	j.plan = b.w.unlisted(f.Plan)
	j.stages = nil
	j.setTail(0, f.Plan.Stages)
}

// setTail keeps the first n stages, and replaces the rest with tail.
func (j *jobModel) setTail(n int, tail []*workpb.StagePlan) {
	p := model.ShallowCopy(j.plan)
	p.Stages = slices.Concat(p.Stages[:n], tail)
	j.plan = p
	j.stages = slices.Clone(j.stages[:n])
	for i, s := range tail {
		t := stageModel{width: model.Position(max(s.Partitions, 1))}
		if isFed(p, n+i+1) {
			t = stageModel{growing: true}
		} else if scans(p, n+i+1) {
			from, to := boundsOf(p, n+i+1)
			t.width = to - from
		}
		j.stages = append(j.stages, t)
		if s.PrefixLimit != nil {
			j.cutOff(n+i+1, *s.PrefixLimit)
		}
	}
}

// numberResults is called when a stage ends. If the next stage's positions are this stage's output records,
// numberResults sets the next stage's input and width.
func (j *jobModel) numberResults(stage int) {
	if overRecords(j.plan, stage+1) && !isFed(j.plan, stage+1) && j.stages[stage].width > 0 {
		j.stages[stage].input = j.def.resultsIn(j.outputsOf(j.plan.Stages[stage].Reads[0]))
		j.stages[stage].width = model.Position(max(len(j.stages[stage].input), 1))
	}
}

// hasDeadLettered reports whether the stage has dead-lettered records.
func (t stageModel) hasDeadLettered() bool {
	return slices.ContainsFunc(t.done, func(x doneRange) bool { return x.deadLettered })
}

// between returns the accepted outputs of a range, in order.
func (t *stageModel) between(from, to model.Position) (list []piece) {
	for _, x := range t.done {
		if x.from >= from && x.to <= to {
			list = append(list, x.pieces...)
		}
	}
	return list
}

func (t *stageModel) complete() bool {
	at := model.Position(0)
	for _, x := range t.done {
		if x.from != at {
			return false
		}
		at = x.to
	}
	return at == t.width && !t.growing
}

// cutOff looks for a prefix of done ranges that has enough records for the LIMIT. If it finds such a prefix, it
// drops the later ranges and returns true.
func (t *stageModel) cutOff(limit int64) bool {
	at := model.Position(0)
	records := int64(0)
	i := 0
	for ; i < len(t.done) && t.done[i].from == at; i++ {
		at = t.done[i].to
		records += t.done[i].records
	}
	if records >= limit {
		t.done = t.done[:i]
		t.width = at
		t.growing = false
	}
	return records >= limit
}

// scanned returns the done ranges of all scanning stages.
func (j *jobModel) scanned() (list []doneRange) {
	for i, t := range j.stages {
		if scans(j.plan, i+1) {
			list = append(list, t.done...)
		}
	}
	return list
}

// sending reports whether the job has finished all stages except the last, which sends the result.
func (j *jobModel) sending() bool {
	last := len(j.stages) - 1
	return last > 0 && j.completePrefix() == last && model.SendsResultToSink(j.plan.Stages[last])
}

// reopened updates the model for a retried job. It marks the dead-lettered ranges as not done, and resets the stages
// that depend on other stages.
func (b *checker) reopened(j *jobModel, committed bool) {
	j.over = false
	noInvocationSucceeded := note.NoInvocationSucceeded.In(j.causes) != nil
	lacksInvocations := noInvocationSucceeded || note.InvocationsMissing.In(j.causes) != nil
	adds := j.def.settings.Identity.GetIncremental()
	switch {
	case j.suspended != nil:
		b.w.note("continued retry")
		retry := j.suspended
		j.stages = retry.stages
		j.plan = retry.plan
		j.suspended = nil
		committed = false
		if adds || !slices.ContainsFunc(j.stages, stageModel.hasDeadLettered) {
			return
		}
	case j.done:
		j.before = j.stages
		j.planBefore = j.plan
		if adds {
			b.reopenedToAdd(j)
			return
		}
	// Part of the result may have been sent already, so the retry only continues sending.
	case j.sending() && !lacksInvocations:
		b.w.note("continued send")
		return
	// In these cases, the retry plans the job again.
	case j.needsHeld(), noInvocationSucceeded && j.plan.Stages[0].Invocations != nil,
		len(j.scanned()) == 0 && !slices.ContainsFunc(j.stages, func(t stageModel) bool { return t.wasUndone }):
		j.stages = nil
		return
	case !slices.ContainsFunc(j.stages, stageModel.hasDeadLettered):
		return
	}
	b.redoDeadLettered(j, committed)
}

// redoDeadLettered resets a job's stages for a retry of its dead-lettered ranges. It keeps the other ranges of the stages whose
// input is unchanged.
func (b *checker) redoDeadLettered(j *jobModel, committed bool) {
	old := j.stages
	beforeCommit := 0
	for i := range old {
		if !j.plan.Stages[i].Commits {
			beforeCommit++
		}
	}
	j.setTail(0, j.def.plan.Stages)
	for i, s := range j.plan.Stages {
		if s.Replans {
			break
		}
		// The stage's outputs were on workers and are gone, so the stage starts again.
		if old[i].held {
			continue
		}
		// The stage's input is kept, so the retry doesn't repeat the calls that have succeeded.
		if isFed(j.plan, i+1) || overRecords(j.plan, i+1) && !old[0].hasDeadLettered() {
			b.w.note("retry over records")
			beforeCommit--
		} else if !scans(j.plan, i+1) || len(s.Reads) > 0 {
			continue
		}
		t := stageModel{
			width: old[i].width,
			input: old[i].input,
			done:  slices.DeleteFunc(slices.Clone(old[i].done), func(x doneRange) bool { return x.deadLettered }),
		}
		t.wasUndone = old[i].wasUndone || old[i].hasDeadLettered()
		for n := range t.done {
			if committed && (beforeCommit == 1 || s.Output == workpb.OutputKind_OUTPUT_KIND_FILES) {
				// Drop the records that are already committed. A real plan with a LIMIT would keep them, because a
				// query follows the LIMIT.
				t.done[n].pieces = nil
				t.done[n].records = 0
			}
		}
		j.stages[i] = t
	}
}

// outputsOf returns the accepted outputs of the stages that r lists.
func (j *jobModel) outputsOf(r *workpb.StageRead) (list []piece) {
	for _, n := range r.Stages {
		list = append(list, j.stages[n-1].between(0, j.stages[n-1].width)...)
	}
	return list
}

// inputCount returns the largest number of outputs that one stage reads, among the stages that can run now. It
// counts the outputs as they were written, before any were joined or merged.
func (j *jobModel) inputCount() (most int) {
	for i := range j.stages {
		if j.stages[i].complete() || j.awaited(i+1) > 0 {
			continue
		}
		n := 0
		for _, r := range readsOf(j.plan, i+1) {
			n += len(j.outputsOf(r))
		}
		most = max(most, n)
	}
	return most
}

// inputHash returns the expected hash of the input of any attempt at a stage. The hash leaves out the input that
// differs between batches: files and forwarded outputs.
func (j *jobModel) inputHash(stage int) uint64 {
	h := stageHash(j.plan, stage)
	for _, r := range readsOf(j.plan, stage) {
		if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
			h = dice(h, sumOf(j.outputsOf(r)))
		}
	}
	return h
}

// checkStageEnd checks a stage that has just finished. If outputs were forwarded to the stage, each must have gone
// to exactly one batch, in order. It also checks that outputs are dropped in time: as soon as their last reader
// and all earlier stages are complete, unless a retry may need them.
func (b *checker) checkStageEnd(j *jobModel, r model.Range) {
	t := &j.stages[r.Stage-1]
	b.checkBounds(t, r)
	for i, read := range readsOf(j.plan, r.Stage) {
		whole := read.Mode == workpb.ReadMode_READ_MODE_FORWARD && !overRecords(j.plan, r.Stage)
		if !whole || j.plan.Stages[r.Stage-1].Output == workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED {
			continue
		}
		var got []piece
		for _, p := range t.between(0, t.width) {
			got = append(got, b.inputs[p.Attempt][i]...)
		}
		if want := j.outputsOf(read); !slices.Equal(got, want) {
			b.fail("stage %d of job %d got the forwarded outputs %v, want %v", r.Stage, r.Job, got, want)
		}
	}
	needed := map[int]bool{len(j.stages): true}
	front := j.completePrefix()
	for n := front + 1; n <= len(j.stages); n++ {
		for _, read := range readsOf(j.plan, n) {
			for _, from := range read.Stages {
				needed[int(from)] = true
			}
		}
	}
	job := b.durable.Job(r.Job)
	for n, g := range job.Stages[:front+1] {
		forRetry := hasRecords(j.plan, n) && (!job.BadRecordLimit().None() || j.hasInvocations())
		if g.OutputBytes > 0 && !needed[n] && !j.nextRoundReads(n) && !forRetry {
			b.fail("job %d keeps the outputs of stage %d after their last reader", r.Job, n)
		}
	}
}

// records returns the records that begin in a range of a stage.
func (b *checker) records(j *jobModel, stage int, from, to model.Position) (int, int) {
	if overRecords(j.plan, stage) {
		return int(from), min(int(to), len(j.stages[stage-1].input))
	}
	start, _ := boundsOf(j.plan, stage)
	return b.w.recordsOf(start+from, start+to)
}

// checkCounters checks that a job's counters and dead letters match the records in its done ranges. It also checks
// that the number of dead letters is within the job's limit.
func (b *checker) checkCounters(j *jobModel, id model.JobID) {
	job := b.durable.Job(id)
	bad := 0
	read := 0
	for i, t := range j.stages {
		if !hasRecords(j.plan, i+1) {
			continue
		}
		// Skip a job with a LIMIT, because its counters include batches that were discarded.
		if isLimited(j.plan, i+1) {
			return
		}
		var in, out, skipped int
		for _, x := range t.done {
			from, to := b.records(j, i+1, x.from, x.to)
			in += to - from
			if x.deadLettered {
				skipped += to - from
				continue
			}
			for _, p := range x.pieces {
				skipped += j.def.calls.skipped[p.Attempt]
			}
			out += j.def.passed[to] - j.def.passed[from]
			if scans(j.plan, i+1) {
				skipped += j.def.skipped[to] - j.def.skipped[from]
			}
		}
		if sum := job.Stages[i+1].Counters; sum.GetRecordsIn() != int64(in) ||
			sum.GetRecordsOut() != int64(out) || sum.GetRecordsSkipped() != int64(skipped) {
			b.fail("job %d has the counters %+v, want %d in, %d out, %d skipped", id, sum, in, out, skipped)
		}
		bad += skipped
		read += in
	}
	if letters := job.DeadLetters.DonePrefixRecords - int64(job.RetriedDeadLetters.PositionCount); letters != int64(bad) {
		b.fail("job %d has %d dead letters, want %d", id, letters, bad)
	}
	if job.BadRecordLimit().None() && j.hasInvocations() {
		b.checkFailedInvocations(j, job, bad)
		return
	}
	// A limit that is a share of all records can be checked only when the job is done.
	known := job.BadRecordLimit().Share == 0 || job.Phase == state.PhaseDone
	if most := job.BadRecordLimit().Of(float64(read)); known && uint64(bad) > most {
		b.fail("job %d has %d bad records, want at most %d", id, bad, most)
	}
}
