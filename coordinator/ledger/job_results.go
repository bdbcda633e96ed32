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

// spill moves the inline group of small outputs at a position into an object, if the inline group is full.
func (l *Ledger) spill(stage *stage, at model.Position) {
	if i := stage.durable.DoneRanges.FirstEndingAfter(at); i < len(stage.durable.DoneRanges.List) {
		l.spillOne(stage, stage.index, &stage.durable.DoneRanges.List[i], state.MaxInlineGroupBytes)
	}
}

// spillOne moves an inline group of small outputs into an object, if the inline group has at least the given size.
func (l *Ledger) spillOne(stage *stage, index int, x *state.OutputSpan, least int) {
	start := model.Range{Stage: index, From: x.From}
	if x.Value.GetObject() != "" || len(x.Value.GetData()) < max(least, 1) || stage.spilling[start] {
		return
	}
	if stage.spilling == nil {
		stage.spilling = map[model.Range]bool{}
	}
	stage.spilling[start] = true
	l.order(Spill{model.Range{Job: stage.job.ID, Stage: index, From: x.From, To: x.To}, x.Value.GetData()})
}

// spillRest moves the remaining inline outputs of an ended job into objects.
func (l *Ledger) spillRest(job *state.Job) {
	l.spillAll(job.ID, state.DeadLetterStage, &job.DeadLetters)
	if job.IsResumable {
		for i, durable := range job.Stages {
			l.spillAll(job.ID, i, durable)
		}
	} else if result, _ := job.NeedsResultOrDeadLetters(); result && job.ResultStage() != nil && !job.Settings.Once {
		l.spillAll(job.ID, job.ResultStageIndex(), job.ResultStage())
	}
}

// spillAll moves a stage's inline outputs into objects, if they exceed InlineBytes in total.
func (l *Ledger) spillAll(id model.JobID, index int, durable *state.Stage) {
	bytes := 0
	for i := range durable.DoneRanges.List {
		bytes += len(durable.DoneRanges.List[i].Value.GetData())
	}
	for i := range durable.DoneRanges.List {
		if x := &durable.DoneRanges.List[i]; len(x.Value.GetData()) > 0 && bytes > l.cfg.InlineBytes {
			l.order(Spill{model.Range{Job: id, Stage: index, From: x.From, To: x.To}, x.Value.GetData()})
		}
	}
}

// spillLetters moves a job's inline dead letters into objects, one object for each full inline group.
func (l *Ledger) spillLetters(job *job) {
	for i := job.DeadLetters.DoneRanges.FirstEndingAfter(job.lettersSpilled); i < len(job.DeadLetters.DoneRanges.List); i++ {
		if x := &job.DeadLetters.DoneRanges.List[i]; len(x.Value.GetData()) >= state.MaxInlineGroupBytes {
			job.lettersSpilled = x.To
			l.order(Spill{model.Range{Job: job.ID, Stage: state.DeadLetterStage, From: x.From, To: x.To}, x.Value.GetData()})
		}
	}
}

func (l *Ledger) outputSpilled(e OutputSpilled) {
	job := l.state.Job(e.Range.Job)
	if job == nil || !stillNeeds(job, e.Range) {
		l.deferOrder(DropObjects{[]string{e.Object}})
		return
	}
	// The new object is useless if the inline group has grown since it was spilled, or was spilled twice.
	if !bytes.Equal(job.InlineData(e.Range), e.Data) {
		if e.Range.Stage != state.DeadLetterStage && !l.state.ReferencesOutput(e.Range, e.Object) {
			l.deferOrder(DropObjects{[]string{e.Object}})
		}
		return
	}
	l.record(&facts.RangePacked{Range: e.Range.Proto(), Object: e.Object})
	if live := l.jobs[job.ID]; live != nil {
		for _, stage := range live.openStages {
			if stage.awaitsSpill {
				l.spillInputs(stage)
			}
		}
		l.requeue(live)
	}
}

// stillNeeds reports whether a job still needs the outputs of a range.
func stillNeeds(job *state.Job, r model.Range) bool {
	if r.Stage == state.DeadLetterStage {
		return job.DeadLetters.DoneRanges.Overlaps(r.From, r.To)
	}
	return !job.Phase.HasEnded() || job.IsResumable || job.ResultStageIndex() == r.Stage
}

// lettersDropped deletes a job's dead letters. It deletes objects by name and not by folder, because workers may
// be writing new letters.
func (l *Ledger) lettersDropped(e LettersDropped) AnswerCode {
	job := l.state.Job(e.Job)
	if job == nil {
		return AnswerNotFound
	}
	if len(job.DeadLetters.DoneRanges.List) > 0 {
		l.dropOutputs(job.DeadLetters.DoneRanges.List, 0, endOfInput)
		kept, _ := job.NeedsResultOrDeadLetters()
		// Also delete the outputs of the earlier stages, which were kept only for a retry of the dead letters.
		for i := range cmp.Or(job.ResultStageIndex(), len(job.Stages)) {
			forRetry := kept && job.Phase == state.PhaseDone && job.CanRetryDeadLetters()
			if forRetry && !job.KeepsOutputsForClient(i) {
				l.deferOrder(DropStage{job.ID, i})
			}
		}
		l.record(&facts.LettersDropped{Job: uint64(job.ID)})
	}
	return AnswerOK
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
		l.deferOrder(DropObjects{objects}) // delete in the store too: a shuffle server may have moved its objects there
	}
	l.dropHeld(list, from, to)
}

// resultSent records how much of a read-once result was sent. This resumes a job that was waiting for its reader.
func (l *Ledger) resultSent(e ResultSent) {
	if job := l.jobs[e.Job]; job != nil && e.To > job.sent {
		job.sent = e.To
		l.requeue(job)
	}
}

// resultConsumed deletes the part of a read-once result that its client has received.
func (l *Ledger) resultConsumed(e ResultConsumed) {
	job := l.state.Job(e.Job)
	if job == nil || !job.Settings.Once || job.ResultStage() == nil {
		return
	}
	// Ignore a repeated report, and a report that reaches beyond the finished part of the result.
	if e.To <= job.ResultReadPosition || e.To > job.ResultStage().DonePrefixEnd {
		return
	}
	if !job.IsResultConsumedOnRead() && job.ResultStage().OutputBytes < job.Settings.RetainBytes {
		l.retain(l.jobs[job.ID], e.To)
		return
	}
	l.dropOutputs(job.ResultStage().DoneRanges.List, 0, e.To)
	l.record(&facts.ResultRead{Range: model.Range{Job: job.ID, Stage: job.ResultStageIndex(), From: job.ResultReadPosition, To: e.To}.Proto()})
	if live := l.jobs[job.ID]; live != nil {
		l.requeue(live)
	}
}

// retain keeps the outputs of a live job that its client has already read. It spills small outputs into objects,
// because they would otherwise fill the memory.
func (l *Ledger) retain(job *job, to model.Position) {
	if job == nil || job.stageAt(job.ResultStageIndex()) == nil || to <= job.retained {
		return
	}
	stage := job.stageAt(job.ResultStageIndex())
	l.record(&facts.ResultRead{Range: model.Range{Job: job.ID, Stage: stage.index, From: job.retained, To: to}.Proto(), Retained: true})
	done := &stage.durable.DoneRanges
	for i := done.FirstEndingAfter(job.retained - 1); i < len(done.List) && done.List[i].To <= to; i++ {
		l.spillOne(stage, stage.index, &done.List[i], state.MaxInlineGroupBytes)
	}
	job.retained = to
}
