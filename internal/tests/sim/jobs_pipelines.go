package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file draws pipelines, and has the checker's model of their queues. In a pipeline, a stage consumes the previous
// stage's records while that stage is still running, so its number of positions grows until the previous stage is
// complete. A LIMIT therefore propagates backwards, and ends the stages that feed the limited one.

// setUpPipelineJobs replaces the jobs with pipelines, in which one or two stages of calls run at the same time as the
// scan.
func (w *world) setUpPipelineJobs() {
	for n, c := range w.clients {
		for !hasRecordInput(c.def.plan, 2) {
			c.def = w.drawJob(n)
		}
		p := c.def.plan
		scan := p.Stages[0]
		calls := p.Stages[1]
		scan.Feeds = true
		scan.PrefixLimit = nil
		calls.Invocations = nil
		calls.Cut = &workpb.CutPolicy{}

		// Half of the stages of calls run Python, and half of the pipelines get a second such stage.
		if w.chance(0.5) {
			calls.Steps = []*workpb.Step{{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}}}
		}
		if w.chance(0.5) {
			middle := model.ShallowCopy(calls)
			middle.Feeds = true
			middle.PrefixLimit = nil
			middle.Output = scan.Output
			calls.Reads = []*workpb.StageRead{{Stages: []uint32{2}, Mode: workpb.ReadMode_READ_MODE_FORWARD}}
			p.Stages = slices.Insert(p.Stages, 1, middle)
			// A slow record is now slow in both stages, so halve its time.
			for record := range c.def.calls.slowRecords {
				c.def.calls.slowRecords[record] /= 2
			}
		}
	}
}

// isPipelinedStage reports whether a stage reads the previous stage's records while that stage is still running.
func isPipelinedStage(p *workpb.Plan, stage int) bool { return stage > 1 && p.Stages[stage-2].Feeds }

// canEndByLimit reports whether a LIMIT can end a stage.
func canEndByLimit(p *workpb.Plan, stage int) bool {
	s := p.Stages[stage-1]
	return s.PrefixLimit != nil || s.Feeds && canEndByLimit(p, stage+1)
}

// maxFailedCallCount returns an upper bound on the number of records that have failed. The model doesn't know in which
// stage a record has failed, so it counts the record once for each stage of calls.
func (d *jobDef) maxFailedCallCount() (n int) {
	for _, s := range d.plan.Stages {
		if s.Calls != nil || s.Invocations != nil {
			n += len(d.calls.failedRecords)
		}
	}
	return n
}

// propagatePipelineRecords moves records from each stage of a pipeline to the next stage, exactly once. It takes only
// the done ranges that are contiguous from position 0.
func (j *jobModel) propagatePipelineRecords() {
	for i := 1; i < len(j.stages) && isPipelinedStage(j.plan, i+1); i++ {
		from, to := &j.stages[i-1], &j.stages[i]
		for n, at := 0, model.Position(0); n < len(from.doneRanges) && from.doneRanges[n].from == at; n++ {
			x := &from.doneRanges[n]
			more := j.def.outputRecordHashes(x.outputChunks)
			to.inputRecordHashes = append(slices.Clip(to.inputRecordHashes[:to.positionCount]), more...)
			to.positionCount += model.Position(len(more))
			x.outputChunks = nil
			at = x.to
		}
		to.isInputGrowing = !from.isComplete()
	}
}

// endStageAtLimit ends a stage that has reached its LIMIT. It also ends the stages that feed this stage.
func (j *jobModel) endStageAtLimit(stage int, limit int64) {
	if j.stages[stage-1].truncateAtLimit(limit) && isPipelinedStage(j.plan, stage) {
		j.endStageAtLimit(stage-1, 0)
	}
}

// checkFenceCoversPipelineInput checks that a lease requires the facts that gave its positions their records. So if all
// facts that it requires are in the log, these positions must be there too.
func (ck *checker) checkFenceCoversPipelineInput(l *leader, j *state.Job, g ledger.Grant) {
	r, logged := model.RangeFromProto(g.Lease.Range), ck.durableState
	if !isPipelinedStage(j.Plan, r.Stage) || l.term != logged.CurrentTerm() || g.Lease.Fence.RequiredFacts > logged.FactCount {
		return
	}
	if r.To > logged.Job(r.Job).Stages[r.Stage].PositionCount {
		ck.reportViolation("%v is leased, but its fence doesn't require the fact that added its records", r)
	}
}
