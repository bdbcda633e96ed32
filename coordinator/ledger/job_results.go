package ledger

import (
	"bytes"
	"cmp"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Small outputs are stored inline in facts. Neighbouring small outputs are joined into an inline group. When an inline group is
// full, it is spilled, that is, moved into an object in the store. When a job with a large result ends, its
// remaining inline groups are spilled too. This keeps the state small, and a million tiny batches need only a few objects.

// spillGroupIfFull moves the inline group of small outputs at a position into an object, if the inline group is full.
func (l *Ledger) spillGroupIfFull(stage *stage, at model.Position) {
	if i := stage.durable.DoneRanges.FirstEndingAfter(at); i < len(stage.durable.DoneRanges.List) {
		l.spillInlineGroup(stage, stage.index, &stage.durable.DoneRanges.List[i], state.MaxInlineGroupBytes)
	}
}

// spillInlineGroup moves an inline group of small outputs into an object, if the inline group has at least the given size.
func (l *Ledger) spillInlineGroup(stage *stage, stageIndex int, span *state.OutputSpan, minBytes int) {
	start := model.Range{Stage: stageIndex, From: span.From}
	if span.Value.GetObject() != "" || len(span.Value.GetInlineData()) < max(minBytes, 1) || stage.spillsInProgress[start] {
		return
	}
	if stage.spillsInProgress == nil {
		stage.spillsInProgress = map[model.Range]bool{}
	}
	stage.spillsInProgress[start] = true
	l.emit(SpillOutputs{model.Range{Job: stage.job.ID, Stage: stageIndex, From: span.From, To: span.To}, span.Value.GetInlineData()})
}

// spillEndedJobOutputs moves the remaining inline outputs of an ended job into objects.
func (l *Ledger) spillEndedJobOutputs(job *state.Job) {
	l.spillStageOutputs(job.ID, state.DeadLetterStage, &job.DeadLetters)
	if job.IsResumable {
		for i, durable := range job.Stages {
			l.spillStageOutputs(job.ID, i, durable)
		}
	} else if result, _ := job.NeedsResultOrDeadLetters(); result && job.ResultStage() != nil && !job.Settings.ReadOnce {
		l.spillStageOutputs(job.ID, job.ResultStageIndex(), job.ResultStage())
	}
}

// spillStageOutputs moves a stage's inline outputs into objects, if they exceed MaxInlineResultBytes in total.
func (l *Ledger) spillStageOutputs(id model.JobID, index int, durable *state.Stage) {
	bytes := 0
	for i := range durable.DoneRanges.List {
		bytes += len(durable.DoneRanges.List[i].Value.GetInlineData())
	}
	for i := range durable.DoneRanges.List {
		if span := &durable.DoneRanges.List[i]; len(span.Value.GetInlineData()) > 0 && bytes > l.cfg.MaxInlineResultBytes {
			l.emit(SpillOutputs{model.Range{Job: id, Stage: index, From: span.From, To: span.To}, span.Value.GetInlineData()})
		}
	}
}

// spillDeadLetters moves a job's inline dead letters into objects, one object for each full inline group.
func (l *Ledger) spillDeadLetters(job *job) {
	for i := job.DeadLetters.DoneRanges.FirstEndingAfter(job.deadLettersSpilledUpTo); i < len(job.DeadLetters.DoneRanges.List); i++ {
		if span := &job.DeadLetters.DoneRanges.List[i]; len(span.Value.GetInlineData()) >= state.MaxInlineGroupBytes {
			job.deadLettersSpilledUpTo = span.To
			l.emit(SpillOutputs{model.Range{Job: job.ID, Stage: state.DeadLetterStage, From: span.From, To: span.To}, span.Value.GetInlineData()})
		}
	}
}

func (l *Ledger) handleOutputSpilled(e OutputSpilled) {
	job := l.state.Job(e.Range.Job)
	if job == nil || !jobNeedsOutputs(job, e.Range) {
		l.emitWhenDurable(DropObjects{[]string{e.Object}})
		return
	}
	// The new object is useless if the inline group has grown since it was spilled, or was spilled twice.
	if !bytes.Equal(job.InlineData(e.Range), e.Data) {
		if e.Range.Stage != state.DeadLetterStage && !l.state.ReferencesOutput(e.Range, e.Object) {
			l.emitWhenDurable(DropObjects{[]string{e.Object}})
		}
		return
	}
	l.logFact(&facts.OutputsPacked{Range: e.Range.Proto(), Object: e.Object})
	if live := l.liveJobs[job.ID]; live != nil {
		for _, stage := range live.openStages {
			if stage.awaitsSpill {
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

// handleDeadLettersDropped deletes a job's dead letters. It deletes objects by name and not by folder, because workers may
// be writing new letters.
func (l *Ledger) handleDeadLettersDropped(e DeadLettersDropped) ResponseCode {
	job := l.state.Job(e.Job)
	if job == nil {
		return ResponseJobNotFound
	}
	if len(job.DeadLetters.DoneRanges.List) > 0 {
		l.dropOutputs(job.DeadLetters.DoneRanges.List, 0, endOfInput)
		kept, _ := job.NeedsResultOrDeadLetters()
		// Also delete the outputs of the earlier stages, which were kept only for a retry of the dead letters.
		for i := range cmp.Or(job.ResultStageIndex(), len(job.Stages)) {
			forRetry := kept && job.Phase == state.PhaseDone && job.CanRetryDeadLetters()
			if forRetry && !job.KeepsOutputsForClient(i) {
				l.emitWhenDurable(DropStageOutputs{job.ID, i})
			}
		}
		l.logFact(&facts.DeadLettersDropped{Job: uint64(job.ID)})
	}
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
		l.emitWhenDurable(DropObjects{objects}) // delete in the store too: a shuffle server may have moved its objects there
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
	l.logFact(&facts.ResultRead{Range: model.Range{Job: job.ID, Stage: job.ResultStageIndex(), From: job.ResultReadPosition, To: e.To}.Proto()})
	if live := l.liveJobs[job.ID]; live != nil {
		l.requeueJob(live)
	}
}

// retainConsumedResult keeps the outputs of a live job that its client has already read. It spills small outputs into objects,
// because they would otherwise fill the memory.
func (l *Ledger) retainConsumedResult(job *job, to model.Position) {
	if job == nil || job.openStageAt(job.ResultStageIndex()) == nil || to <= job.resultRetainedUpTo {
		return
	}
	stage := job.openStageAt(job.ResultStageIndex())
	l.logFact(&facts.ResultRead{Range: model.Range{Job: job.ID, Stage: stage.index, From: job.resultRetainedUpTo, To: to}.Proto(), RetainsOutputs: true})
	done := &stage.durable.DoneRanges
	for i := done.FirstEndingAfter(job.resultRetainedUpTo - 1); i < len(done.List) && done.List[i].To <= to; i++ {
		l.spillInlineGroup(stage, stage.index, &done.List[i], state.MaxInlineGroupBytes)
	}
	job.resultRetainedUpTo = to
}
