package ledger

import (
	"iter"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A stage reads the outputs of complete stages, or its queue. Packing moves outputs into objects, but their
// order and sizes stay the same. So every leader gives a range the same inputs.

// scans reports whether the stage's batches read fragments.
func (k *work) scans() bool { return k.runsSteps() && plan.Scans(k.plan) }

// overRecords reports whether the stage's positions are the records of earlier stages.
func (k *work) overRecords() bool { return k.runsSteps() && plan.OverRecords(k.plan) }

// hasRecords reports whether the stage's positions locate records.
func (k *work) hasRecords() bool { return k.scans() || k.overRecords() }

// partitioned reports whether the stage's batches are ranges of partitions.
func (k *work) partitioned() bool { return k.runsSteps() && plan.Partitioned(k.plan) }

// repeats reports whether the work is part of a round of an iteration.
func (k *work) repeats() bool {
	step := plan.IterationOf(k.job.Plan, k.opens)
	return step != nil && k.opens >= int(step.First)
}

// outputs yields the ranges that have an output for a read, each with its stage.
func (j *job) outputs(r *workpb.Read) iter.Seq2[int, *state.Span] {
	return func(yield func(int, *state.Span) bool) {
		for _, stage := range r.Stages {
			if j.Feeds(int(stage)) { // its outputs are read from a queue
				continue
			}
			list := j.Stages[stage].Done.List
			for i := range list {
				if list[i].Value != nil && !yield(int(stage), &list[i]) {
					return
				}
			}
		}
	}
}

// inputOf sums the outputs that a stage reads, and counts them.
func (j *job) inputOf(stage int) (input cut.Exchange, count int) {
	input = cut.Exchange{Cut: j.StagePlan(stage).Cut, Width: j.Stages[stage].Width}
	for _, r := range plan.Reads(j.Plan, stage) {
		sum := &input.Shared
		if plan.Divided(r) {
			sum = &input.Divided
		}
		input.Keyed = input.Keyed || plan.ByKey(r)
		for _, x := range j.outputs(r) {
			if count++; count > mostCounted {
				return input, count
			}
			*sum += cut.OutputBytes(x.Value)
		}
	}
	return input, count
}

// mostCounted bounds the time and the sums of inputOf. It is above MaxOutputs, because merges may follow.
const mostCounted = 1 << 22

// measureInputs notes the size of a stage's reads. If they have too many outputs, the job fails in jobDue.
func (l *Ledger) measureInputs(k *work) {
	input, count := k.job.inputOf(k.stage)
	if k.reads, k.input = plan.Reads(k.job.Plan, k.stage), input; count > l.cfg.MaxOutputs {
		k.reads, k.tooManyInputs = nil, true
		l.scheduleJob(k.job, l.now, l.jobDue)
	}
}

// sharedInlineDivisor lowers MaxInline for a stage with many batches, because every lease carries a copy of the
// inline inputs. It also applies in an iteration, because a large lease is stored as an object, and the rounds
// never delete such objects.
const sharedInlineDivisor = 32

// packInputs packs a stage's inline inputs if they are too large for a lease.
func (l *Ledger) packInputs(k *work) {
	inline, limit := 0, l.cfg.MaxInline
	if k.hasRecords() || k.partitioned() || k.repeats() {
		limit /= sharedInlineDivisor
	}
	for _, r := range k.reads {
		for _, x := range k.job.outputs(r) {
			inline += len(x.Value.GetData())
		}
	}
	if k.unpacked = inline > limit; !k.unpacked {
		return
	}
	for _, r := range k.reads {
		for stage, x := range k.job.outputs(r) {
			l.packOne(k, stage, x, 1)
		}
	}
}

// numberInputs assigns positions to the input records of a stage over records. If there are no records, the
// stage's single position gets an empty output, which supplies the columns.
func (k *work) numberInputs() {
	k.layout = cut.OfRecords(k.plan.Cut, k.durable.Width, k.input.Divided)
	var last *state.Span
	for _, last = range k.job.outputs(k.plan.Reads[0]) {
		if at, n := k.numbered.Size, state.RecordsOf(last.Value); n > 0 {
			k.numbered.Put(at, at+n, last)
		}
	}
	if k.numbered.Size == 0 && last != nil {
		k.numbered.Put(0, 1, last)
	}
}

// numberedInputs returns the outputs that contain the records of a batch, and the position of the first record in
// those outputs.
func (t *task) numberedInputs() (list []*workpb.Output, from int64) {
	if t.work.isFed() {
		return inputsAt(t, &t.work.durable.Queue, func(o *workpb.Output) *workpb.Output { return o })
	}
	return inputsAt(t, &t.work.numbered, func(x *state.Span) *workpb.Output { return x.Value })
}

func inputsAt[T any](t *task, all *cut.Spans[T], outputOf func(T) *workpb.Output) (list []*workpb.Output, from int64) {
	for _, x := range all.List[all.After(t.from):] {
		if x.From >= t.to {
			break
		}
		if list = append(list, outputOf(x.Value)); len(list) == 1 {
			from = int64(x.From)
		}
	}
	return list, from
}

// inputs returns the outputs that a batch receives from the read r.
func (t *task) inputs(r *workpb.Read) (list []*workpb.Output) {
	j := t.work.job
	if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
		for _, x := range j.outputs(r) {
			list = append(list, x.Value)
		}
		return list
	}
	size := func(x *state.Span) int64 { return max(cut.OutputBytes(x.Value), 1) }
	var before, total int64
	for _, x := range j.outputs(r) {
		total += size(x)
	}
	for _, x := range j.outputs(r) {
		if at := cut.Forwarded(before, size(x), total, t.work.durable.Width); t.from <= at && at < t.to {
			list = append(list, x.Value)
		}
		before += size(x)
	}
	return list
}

// dropReleased deletes the outputs that the job no longer needs after its latest finished batch. During a retry of
// dead letters, it deletes only the outputs of an iteration's rounds, because the earlier result is in the same
// folders.
func (l *Ledger) dropReleased(j *job) {
	l.dropOutputs(j.Spent(), 0, endOfInput)
	for _, r := range j.Released() {
		switch {
		case j.Before != nil && plan.IterationOf(j.Plan, r.Stage) == nil:
		case j.Rewrites(r.Stage): // a late deletion of the folder would hit the next run's outputs
			l.dropOutputs(r.Outputs, 0, endOfInput)
		default:
			l.promise(DropStage{j.ID, r.Stage})
			l.dropHeld(r.Outputs, 0, endOfInput)
		}
	}
}
