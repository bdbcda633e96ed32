package ledger

import (
	"bytes"
	"cmp"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// Small outputs are stored inline in facts. Neighbouring small outputs are joined into a pile. When a pile is
// full, it is packed, that is, moved into an object in the store. When a job with a large result ends, its
// remaining piles are packed too. This keeps the state small, and a million tiny batches need only a few objects.

// pack moves the pile of small outputs at a position into an object, if the pile is full.
func (l *Ledger) pack(k *stage, at plan.Position) {
	if i := k.durable.Done.After(at); i < len(k.durable.Done.List) {
		l.packOne(k, k.index, &k.durable.Done.List[i], state.FullPile)
	}
}

// packOne moves a pile of small outputs into an object, if the pile has at least the given size.
func (l *Ledger) packOne(k *stage, index int, x *state.Span, least int) {
	start := plan.Range{Stage: index, From: x.From}
	if x.Value.GetObject() != "" || len(x.Value.GetData()) < max(least, 1) || k.packing[start] {
		return
	}
	if k.packing == nil {
		k.packing = map[plan.Range]bool{}
	}
	k.packing[start] = true
	l.order(Pack{plan.Range{Job: k.job.ID, Stage: index, From: x.From, To: x.To}, x.Value.GetData()})
}

// packRest moves the remaining inline outputs of an ended job into objects.
func (l *Ledger) packRest(j *state.Job) {
	l.packAll(j.ID, state.LetterStage, &j.Letters)
	if j.Resumable {
		for i, g := range j.Stages {
			l.packAll(j.ID, i, g)
		}
	} else if result, _ := j.Keeps(); result && j.Result() != nil && !j.Settings.Once {
		l.packAll(j.ID, j.ResultStage(), j.Result())
	}
}

// packAll moves a stage's inline outputs into objects, if they exceed InlineBytes in total.
func (l *Ledger) packAll(id plan.JobID, index int, g *state.Stage) {
	bytes := 0
	for i := range g.Done.List {
		bytes += len(g.Done.List[i].Value.GetData())
	}
	for i := range g.Done.List {
		if x := &g.Done.List[i]; len(x.Value.GetData()) > 0 && bytes > l.cfg.InlineBytes {
			l.order(Pack{plan.Range{Job: id, Stage: index, From: x.From, To: x.To}, x.Value.GetData()})
		}
	}
}

// packLetters moves a job's inline dead letters into objects, one object for each full pile.
func (l *Ledger) packLetters(j *job) {
	for i := j.Letters.Done.After(j.lettersPacked); i < len(j.Letters.Done.List); i++ {
		if x := &j.Letters.Done.List[i]; len(x.Value.GetData()) >= state.FullPile {
			j.lettersPacked = x.To
			l.order(Pack{plan.Range{Job: j.ID, Stage: state.LetterStage, From: x.From, To: x.To}, x.Value.GetData()})
		}
	}
}

func (l *Ledger) outputPacked(e OutputPacked) {
	j := l.state.Job(e.Range.Job)
	if j == nil || !stillNeeds(j, e.Range) {
		l.promise(DropObjects{[]string{e.Object}})
		return
	}
	// The new object is useless if the pile has grown since it was packed, or was packed twice.
	if !bytes.Equal(j.Inline(e.Range), e.Data) {
		if e.Range.Stage != state.LetterStage && !l.state.Holds(e.Range, e.Object) {
			l.promise(DropObjects{[]string{e.Object}})
		}
		return
	}
	l.record(&facts.RangePacked{Range: e.Range.Proto(), Object: e.Object})
	if live := l.jobs[j.ID]; live != nil {
		for _, k := range live.openStages {
			if k.unpacked {
				l.packInputs(k)
			}
		}
		l.requeue(live)
	}
}

// stillNeeds reports whether a job still needs the outputs of a range.
func stillNeeds(j *state.Job, r plan.Range) bool {
	if r.Stage == state.LetterStage {
		return j.Letters.Done.Overlaps(r.From, r.To)
	}
	return !j.Phase.Over() || j.Resumable || j.ResultStage() == r.Stage
}

// lettersDropped deletes a job's dead letters. It deletes objects by name and not by folder, because workers may
// be writing new letters.
func (l *Ledger) lettersDropped(e LettersDropped) AnswerCode {
	j := l.state.Job(e.Job)
	if j == nil {
		return AnswerNotFound
	}
	if len(j.Letters.Done.List) > 0 {
		l.dropOutputs(j.Letters.Done.List, 0, endOfInput)
		kept, _ := j.Keeps()
		// Also delete the outputs of the earlier stages, which were kept only for a retry of the dead letters.
		for i := range cmp.Or(j.ResultStage(), len(j.Stages)) {
			forRetry := kept && j.Phase == state.PhaseDone && j.Retriable()
			if forRetry && !j.AwaitsClient(i) {
				l.promise(DropStage{j.ID, i})
			}
		}
		l.record(&facts.LettersDropped{Job: uint64(j.ID)})
	}
	return AnswerOK
}

// dropOutputs deletes the objects between two positions, once this step's facts are durable.
func (l *Ledger) dropOutputs(list []state.Span, from, to plan.Position) {
	var objects []string
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if object := list[i].Value.GetObject(); object != "" && list[i].From >= from {
			objects = append(objects, object)
		}
	}
	if len(objects) > 0 {
		l.promise(DropObjects{objects}) // delete in the store too: a holder may have moved its objects there
	}
	l.dropHeld(list, from, to)
}

// resultSent records how much of a read-once result was sent. This resumes a job that was waiting for its reader.
func (l *Ledger) resultSent(e ResultSent) {
	if j := l.jobs[e.Job]; j != nil && e.To > j.sent {
		j.sent = e.To
		l.requeue(j)
	}
}

// resultConsumed deletes the part of a read-once result that its client has received.
func (l *Ledger) resultConsumed(e ResultConsumed) {
	j := l.state.Job(e.Job)
	if j == nil || !j.Settings.Once || j.Result() == nil {
		return
	}
	// Ignore a repeated report, and a report that reaches beyond the finished part of the result.
	if e.To <= j.Read || e.To > j.Result().Front {
		return
	}
	if !j.Consumed() && j.Result().Bytes < j.Settings.RetainBytes {
		l.retain(l.jobs[j.ID], e.To)
		return
	}
	l.dropOutputs(j.Result().Done.List, 0, e.To)
	l.record(&facts.ResultRead{Range: plan.Range{Job: j.ID, Stage: j.ResultStage(), From: j.Read, To: e.To}.Proto()})
	if live := l.jobs[j.ID]; live != nil {
		l.requeue(live)
	}
}

// retain keeps the outputs of a live job that its client has already read. It packs small outputs into objects,
// because they would otherwise fill the memory.
func (l *Ledger) retain(j *job, to plan.Position) {
	if j == nil || j.stageAt(j.ResultStage()) == nil || to <= j.retained {
		return
	}
	k := j.stageAt(j.ResultStage())
	l.record(&facts.ResultRead{Range: plan.Range{Job: j.ID, Stage: k.index, From: j.retained, To: to}.Proto(), Retained: true})
	done := &k.durable.Done
	for i := done.After(j.retained - 1); i < len(done.List) && done.List[i].To <= to; i++ {
		l.packOne(k, k.index, &done.List[i], state.FullPile)
	}
	j.retained = to
}
