package ledger

import (
	"bytes"
	"cmp"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Small outputs are stored inline in facts, and neighbouring ones are joined into an inline group. To keep the state
// small, a full group is spilled, that is, moved into an object in the store. When a job with a large result ends, its
// remaining groups are spilled too. A million tiny batches therefore need only a few objects.
//
// A spill is asynchronous: the ledger emits SpillOutputs, and logs the new object when OutputSpilled arrives. The
// second half of this file deletes outputs that a client has consumed or dropped.

func (l *Ledger) spillInlineOutputsIfFull(stage *stage, at model.Position) {
	done := &stage.durable.DoneRanges
	if i := done.FirstEndingAfter(at); i < len(done.List) {
		l.spillInlineOutputs(stage, stage.index, &done.List[i], state.MaxInlineGroupBytes)
	}
}

// spillInlineOutputs spills an inline group if it has at least minBytes, and is not being spilled already.
func (l *Ledger) spillInlineOutputs(stage *stage, stageIndex int, span *state.OutputSpan, minBytes int) {
	start := model.Range{Stage: stageIndex, From: span.From}
	if span.Value.GetObject() != "" || len(span.Value.GetInlineData()) < max(minBytes, 1) || stage.outputSpillsInProgress[start] {
		return
	}
	if stage.outputSpillsInProgress == nil {
		stage.outputSpillsInProgress = map[model.Range]bool{}
	}
	stage.outputSpillsInProgress[start] = true
	l.emitSpillOutputsOrder(stage.job.ID, stageIndex, span)
}

// emitSpillOutputsOrder orders the shell to write a span's inline data to an object.
func (l *Ledger) emitSpillOutputsOrder(id model.JobID, stageIndex int, span *state.OutputSpan) {
	r := model.Range{Job: id, Stage: stageIndex, From: span.From, To: span.To}
	l.emit(SpillOutputs{Range: r, Data: span.Value.GetInlineData()})
}

// spillEndedJobOutputs moves the remaining inline outputs of an ended job into objects.
func (l *Ledger) spillEndedJobOutputs(job *state.Job) {
	l.spillStageOutputs(job.ID, state.DeadLetterStage, &job.DeadLetters)
	l.spillQueueIfLarge(job, state.InputQueue)
	l.spillQueueIfLarge(job, state.ResultsQueue)
	if job.IsResumable {
		for i, durable := range job.Stages {
			l.spillStageOutputs(job.ID, i, durable)
		}
		return
	}
	needsResult, _ := job.NeedsResultOrDeadLetters()
	if needsResult && job.ResultStage() != nil && !job.Settings.ReadOnce {
		l.spillStageOutputs(job.ID, job.ResultStageIndex(), job.ResultStage())
	}
}

// spillStageOutputs moves a stage's inline outputs into objects, if they exceed MaxInlineResultBytes in total.
func (l *Ledger) spillStageOutputs(id model.JobID, index int, durable *state.Stage) {
	spans := durable.DoneRanges.List
	inlineBytes := 0
	for i := range spans {
		inlineBytes += len(spans[i].Value.GetInlineData())
	}
	if inlineBytes <= l.cfg.MaxInlineResultBytes {
		return
	}
	for i := range spans {
		if span := &spans[i]; len(span.Value.GetInlineData()) > 0 {
			l.emitSpillOutputsOrder(id, index, span)
		}
	}
}

// spillDeadLetters moves a job's inline dead letters into objects, one object for each full inline group.
func (l *Ledger) spillDeadLetters(job *job) {
	done := &job.DeadLetters.DoneRanges
	for i := done.FirstEndingAfter(job.deadLettersSpilledUpTo); i < len(done.List); i++ {
		if span := &done.List[i]; len(span.Value.GetInlineData()) >= state.MaxInlineGroupBytes {
			job.deadLettersSpilledUpTo = span.To
			l.emitSpillOutputsOrder(job.ID, state.DeadLetterStage, span)
		}
	}
}

// handleOutputSpilled replaces an inline group by the object to which it was written, and resumes any stage that was
// waiting for that.
func (l *Ledger) handleOutputSpilled(e OutputSpilled) {
	if e.Range.Stage == state.InputQueue || e.Range.Stage == state.ResultsQueue {
		l.handleQueueSpilled(e)
		return
	}

	job := l.state.Job(e.Range.Job)
	if job == nil || !jobNeedsOutputs(job, e.Range) {
		l.emitWhenDurable(DropObjects{Objects: []string{e.Object}})
		return
	}

	// The new object is useless if the inline group has grown since it was spilled, or was spilled twice.
	if !bytes.Equal(job.InlineOutputData(e.Range), e.Data) {
		if e.Range.Stage != state.DeadLetterStage && !l.state.ReferencesOutput(e.Range, e.Object) {
			l.emitWhenDurable(DropObjects{Objects: []string{e.Object}})
		}
		return
	}

	l.logFact(&facts.OutputsPacked{Range: e.Range.Proto(), Object: e.Object})
	if live := l.liveJobs[job.ID]; live != nil {
		for _, stage := range live.openStages {
			if stage.awaitsInputSpill {
				l.spillOversizedInputs(stage)
			}
		}
		l.requeueJob(live)
	}
}

// jobNeedsOutputs reports whether a job still needs the outputs of a range.
func jobNeedsOutputs(job *state.Job, r model.Range) bool {
	if r.Stage == state.DeadLetterStage {
		return job.DeadLetters.DoneRanges.Overlaps(r.From, r.To)
	}
	return !job.Phase.HasEnded() || job.IsResumable || job.ResultStageIndex() == r.Stage
}

// handleDeadLettersDropped deletes a job's dead letters. It deletes objects by name and not by folder, because workers
// may be writing new dead letters.
func (l *Ledger) handleDeadLettersDropped(e DeadLettersDropped) ResponseCode {
	job := l.state.Job(e.Job)
	if job == nil {
		return ResponseJobNotFound
	}
	if len(job.DeadLetters.DoneRanges.List) == 0 {
		return ResponseOK
	}
	l.dropOutputs(job.DeadLetters.DoneRanges.List, 0, endOfInput)

	// Also delete the outputs of the earlier stages, if they were kept only for a retry of the dead letters.
	needsResult, _ := job.NeedsResultOrDeadLetters()
	if needsResult && job.Phase == state.PhaseDone && job.CanRetryDeadLetters() {
		for i := range cmp.Or(job.ResultStageIndex(), len(job.Stages)) {
			if !job.KeepsOutputsForClient(i) {
				l.emitWhenDurable(DropStageOutputs{Job: job.ID, Stage: i})
			}
		}
	}

	l.logFact(&facts.DeadLettersDropped{Job: uint64(job.ID)})
	return ResponseOK
}

// dropOutputs deletes the objects between two positions, once this step's facts are durable.
func (l *Ledger) dropOutputs(list []state.OutputSpan, from, to model.Position) {
	var objects []string
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if object := list[i].Value.GetObject(); object != "" && list[i].From >= from {
			objects = append(objects, object)
		}
	}
	if len(objects) > 0 {
		l.emitWhenDurable(DropObjects{Objects: objects}) // delete in the store too: a shuffle server may have moved its objects there
	}
	l.dropLocalOutputs(list, from, to)
}

// handleResultSent records how much of a read-once result was sent. This resumes a job that was waiting for its reader.
func (l *Ledger) handleResultSent(e ResultSent) {
	if job := l.liveJobs[e.Job]; job != nil && e.To > job.resultSentUpTo {
		job.resultSentUpTo = e.To
		l.requeueJob(job)
	}
}

// handleResultConsumed deletes the part of a read-once result that its client has received.
func (l *Ledger) handleResultConsumed(e ResultConsumed) {
	job := l.state.Job(e.Job)
	if job == nil || !job.Settings.ReadOnce || job.ResultStage() == nil {
		return
	}
	// Ignore a repeated report, and a report that reaches beyond the finished part of the result.
	if e.To <= job.ResultReadPosition || e.To > job.ResultStage().DonePrefixEnd {
		return
	}
	if !job.IsResultConsumedOnRead() && job.ResultStage().OutputBytes < job.Settings.RetainBytes {
		l.retainConsumedResult(l.liveJobs[job.ID], e.To)
		return
	}

	l.dropOutputs(job.ResultStage().DoneRanges.List, 0, e.To)
	consumed := model.Range{Job: job.ID, Stage: job.ResultStageIndex(), From: job.ResultReadPosition, To: e.To}
	l.logFact(&facts.ResultRead{Range: consumed.Proto()})
	if live := l.liveJobs[job.ID]; live != nil {
		l.requeueJob(live)
	}
}

// retainConsumedResult keeps the outputs of a live job that its client has already read. It spills small outputs into
// objects, because they would otherwise fill the memory.
func (l *Ledger) retainConsumedResult(job *job, to model.Position) {
	if job == nil {
		return
	}
	stage := job.openStageAt(job.ResultStageIndex())
	if stage == nil || to <= job.resultRetainedUpTo {
		return
	}

	consumed := model.Range{Job: job.ID, Stage: stage.index, From: job.resultRetainedUpTo, To: to}
	l.logFact(&facts.ResultRead{Range: consumed.Proto(), RetainsOutputs: true})

	done := &stage.durable.DoneRanges
	for i := done.FirstEndingAfter(job.resultRetainedUpTo - 1); i < len(done.List) && done.List[i].To <= to; i++ {
		l.spillInlineOutputs(stage, stage.index, &done.List[i], state.MaxInlineGroupBytes)
	}
	job.resultRetainedUpTo = to
}
