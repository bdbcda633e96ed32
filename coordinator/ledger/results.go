package ledger

import (
	"bytes"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// Small outputs ride in facts, and neighbours pile up. A full pile goes into an
// object, and so does what is left of a result when its job is done, if it is more
// than a little: so the state stays small, and a million tiny batches cost few
// objects.

// pack has the pile of a stage that a position is in put into an object, if it is
// full.
func (l *Ledger) pack(k *work, at plan.Position) {
	if i := k.durable.Done.After(at); i < len(k.durable.Done.List) {
		l.packOne(k, k.stage, &k.durable.Done.List[i], state.FullPile)
	}
}

// packOne has a pile of a stage put into an object, if it has so many bytes.
func (l *Ledger) packOne(k *work, stage int, x *cut.Span[plan.Output], least int) {
	if x.Value.Object != "" || len(x.Value.Data) < max(least, 1) || k.packing[x.From] {
		return
	}
	if k.packing == nil {
		k.packing = map[plan.Position]bool{}
	}
	k.packing[x.From] = true
	l.order(Pack{plan.Range{Job: k.job.ID, Stage: stage, From: x.From, To: x.To}, x.Value.Data})
}

// packInputs has all that a stage reads put into objects, if it is too much for a
// lease to bring along.
func (l *Ledger) packInputs(k *work) {
	if k.stage < 2 {
		return
	}
	list := k.job.Stages[k.stage-1].Done.List
	k.inline = 0
	for i := range list {
		k.inline += len(list[i].Value.Data)
	}
	for i := range list {
		if k.inline > l.cfg.MaxInline {
			l.packOne(k, k.stage-1, &list[i], 1)
		}
	}
}

// packRest puts what an ended job keeps into objects.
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

// packAll puts all that is done of a stage into objects, if it is more than a little.
func (l *Ledger) packAll(id plan.JobID, stage int, g *state.Stage) {
	bytes := 0
	for i := range g.Done.List {
		bytes += len(g.Done.List[i].Value.Data)
	}
	for i := range g.Done.List {
		if x := &g.Done.List[i]; len(x.Value.Data) > 0 && bytes > l.cfg.InlineBytes {
			l.order(Pack{plan.Range{Job: id, Stage: stage, From: x.From, To: x.To}, x.Value.Data})
		}
	}
}

// packLetters has the records that a job has set aside put into an object, once they
// are many.
func (l *Ledger) packLetters(j *job) {
	for i := j.Letters.Done.After(j.filed); i < len(j.Letters.Done.List); i++ {
		if x := &j.Letters.Done.List[i]; len(x.Value.Data) >= state.FullPile {
			j.filed = x.To
			l.order(Pack{plan.Range{Job: j.ID, Stage: state.LetterStage, From: x.From, To: x.To}, x.Value.Data})
		}
	}
}

func (l *Ledger) outputPacked(e OutputPacked) {
	j := l.state.Job(e.Range.Job)
	if j == nil || !wants(j, e.Range) {
		l.promise(DropObjects{[]string{e.Object}})
		return
	}
	if !bytes.Equal(j.Inline(e.Range), e.Data) { // others were merged with it meanwhile, or it was packed twice
		if e.Range.Stage != state.LetterStage && !l.state.Holds(e.Range, e.Object) {
			l.promise(DropObjects{[]string{e.Object}})
		}
		return
	}
	l.fact(&state.RangePacked{Range: e.Range, Object: e.Object})
	if live := l.jobs[j.ID]; live != nil {
		l.packInputs(live.work)
		l.touch(live)
	}
}

// wants says whether a job still needs what a pile holds that was put into an object.
func wants(j *state.Job, r plan.Range) bool {
	if r.Stage == state.LetterStage {
		return j.Letters.Done.Overlaps(r.From, r.To)
	}
	return !j.Phase.Over() || j.Resumable || j.ResultStage() == r.Stage
}

// lettersDropped gives up the records that a job has set aside. Workers may be writing
// down others: only the objects go that are known.
func (l *Ledger) lettersDropped(e LettersDropped) {
	j := l.state.Job(e.Job)
	if j == nil {
		l.answer(e.Request, AnswerNotFound, e.Job)
		return
	}
	if len(j.Letters.Done.List) > 0 {
		l.giveUp(&j.Letters, j.Letters.Width)
		for i := range j.ResultStage() { // which were there to try them again
			if j.Phase == state.PhaseDone && j.Retriable() {
				l.promise(DropStage{j.ID, i})
			}
		}
		l.fact(&state.LettersDropped{Job: j.ID})
	}
	l.answer(e.Request, AnswerOK, e.Job)
}

// giveUp has the objects deleted that hold what was done up to a position, once the
// facts of this step say that nobody needs them.
func (l *Ledger) giveUp(g *state.Stage, to plan.Position) {
	var objects []string
	for i := 0; i < len(g.Done.List) && g.Done.List[i].To <= to; i++ {
		if object := g.Done.List[i].Value.Object; object != "" {
			objects = append(objects, object)
		}
	}
	if len(objects) > 0 {
		l.promise(DropObjects{objects})
	}
}

// resultSent has a job go on that waits for its reader.
func (l *Ledger) resultSent(e ResultSent) {
	if j := l.jobs[e.Job]; j != nil && e.To > j.sent {
		j.sent = e.To
		l.touch(j)
	}
}

// resultConsumed gives up what a client has read of a result that goes as it is
// read.
func (l *Ledger) resultConsumed(e ResultConsumed) {
	j := l.state.Job(e.Job)
	if j == nil || !j.Settings.Once || j.Result() == nil || e.To <= j.Read || e.To > j.Result().Front {
		return
	}
	l.giveUp(j.Result(), e.To)
	l.fact(&state.ResultRead{Range: plan.Range{Job: j.ID, Stage: j.ResultStage(), From: j.Read, To: e.To}})
	if live := l.jobs[j.ID]; live != nil {
		l.touch(live)
	}
}
