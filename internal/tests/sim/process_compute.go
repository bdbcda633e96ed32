package sim

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// start returns the position at which an attempt's first split begins, counted from the start of the plan's first
// file. A serial stage has no splits, so start returns the beginning of the attempt's range.
func (a *attempt) start() model.Position {
	if len(a.Splits) == 0 {
		return a.Range.From
	}
	return startOf(a.plan, a.Splits[0].Fragment) + model.Position(a.Splits[0].From)
}

// records returns the records that begin in an attempt's range. If the attempt stops early, it leaves out the
// records after that point.
func (a *attempt) records(w *world) (from, to int) {
	end := a.Range.To
	if a.stop != nil {
		end = model.Position(a.stop.Position)
	} else if a.returnsFrom > 0 {
		end = model.Position(a.returnsFrom)
	}
	switch {
	case !overRecords(a.plan, a.Range.Stage):
		return w.recordsOf(a.start(), a.start()+end-a.Range.From)
	case len(a.Inputs) == 0 || a.Inputs[0].Records == 0:
		return 0, 0
	}
	return int(a.Range.From), int(end)
}

// duration draws how long an attempt takes.
func (k *worker) duration(a *attempt) time.Duration {
	if a.Kind == model.KindExecute {
		return k.w.between(0, 8*time.Second)
	}
	n := 1
	if a.Kind == model.KindProcess && scans(a.plan, a.Range.Stage) {
		from, to := a.records(k.w)
		n += to - from
	}
	lasts := time.Duration(float64(a.def.perRecord) * float64(n) / k.speed * (0.5 + k.w.Float64()))
	switch {
	case a.def.items != 0 && a.Kind != model.KindProcess:
		lasts = time.Millisecond
	case a.def.items == programPerFile, a.def.items == unstoppableBatch:
		lasts = k.runWholeBatch(a)
	case a.calls() != nil:
		lasts = k.makeCalls(a)
	}
	a.reads = int64(a.Range.To - a.Range.From)
	if a.def.cost != nil {
		a.reads, lasts = a.def.cost(a)
	}
	a.lasts = lasts
	if f := a.flaw(k.w); f != nil && f.kind == hangs {
		from, to := a.records(k.w)
		done := float64(f.record-from) / float64(to-from)
		a.lasts = time.Duration(done * float64(lasts))
		a.reads = int64(done * float64(a.reads))
		lasts = 24 * time.Hour
	}
	if a.Timeout != nil {
		return min(lasts, a.Timeout.AsDuration())
	}
	return lasts
}

// flaw returns the first record that makes an attempt fail, or nil if there is none.
func (a *attempt) flaw(w *world) *flaw {
	if a.Kind != model.KindProcess || !scans(a.plan, a.Range.Stage) {
		return nil
	}
	return a.def.flawIn(a.records(w))
}

// dies reports whether an attempt kills its worker's process.
func (k *worker) dies(a *attempt) bool {
	f := a.flaw(k.w)
	return f != nil && f.kind == kills
}

// compute returns the outcome of an attempt.
func (k *worker) compute(a *attempt) *workpb.Outcome {
	d := a.def
	if d.needs != "" && !slices.Contains(k.processors, d.needs) {
		return failure(model.ClassIneligible, "there is no "+d.needs)
	}
	k.w.harmShuffleServer(a)
	switch missed := k.missedShuffleServers(a); {
	case missed != nil:
		k.w.checker.misses[a.Range.Job]++
		return &workpb.Outcome{Class: model.ClassReturned, UnreachableShuffleServers: missed}
	case a.Kind == model.KindExecute:
		return k.execute()
	case (a.Kind == model.KindBisect || a.Kind == model.KindDeadLetter) && k.w.fails(0.2):
		return failure(one(k.w, []model.OutcomeClass{model.ClassRetryable, model.ClassUnavailable}), "by chance")
	case a.Kind == model.KindBisect:
		return k.bisect(a)
	case a.Kind == model.KindDeadLetter:
		return k.deadLetter(a)
	case a.Timeout != nil && k.w.now-a.began >= a.Timeout.AsDuration():
		return failure(model.ClassKilledTime, "it takes too long")
	case k.w.down && d.remote && a.Kind == model.KindProcess && !a.calls().GetMayStop():
		return failure(model.ClassRetryable, "the service is down")
	case k.broken || k.w.chance(d.flaky):
		return failure(one(k.w, []model.OutcomeClass{model.ClassRetryable, model.ClassKilledTime, model.ClassKilledSignal, model.ClassUnavailable}), "by chance")
	case a.Kind == model.KindPlan:
		p := d.planned(k.w, a.attemptID(), a.widened)
		if d.listed {
			k.w.storeList(a, p)
		}
		return &workpb.Outcome{Class: model.ClassDone, Plan: p}
	case a.Kind == model.KindMerge:
		return k.merge(a)
	case overRecords(a.plan, a.Range.Stage):
		return k.callOnRecords(a)
	case !scans(a.plan, a.Range.Stage):
		return k.collect(a)
	}
	return k.scan(a)
}

// failure returns a failed outcome with a message.
func failure(class model.OutcomeClass, message string) *workpb.Outcome {
	return &workpb.Outcome{Class: class, Failure: &pb.Failure{Message: message}}
}

// bisect finds where to split a batch: around the flawed record if it is known, or in the middle.
func (k *worker) bisect(a *attempt) *workpb.Outcome {
	if k.lacksInput(a) {
		return failure(model.ClassInputMissing, "there is no such file")
	}
	from, to := a.records(k.w)
	o := &workpb.Outcome{Class: model.ClassDone}
	cuts := []int{(from + to + 1) / 2}
	if f := a.def.flawIn(from, to); f != nil && f.kind <= badData && a.def.number%2 == 0 {
		cuts = []int{f.record, f.record + 1}
	}
	for _, record := range cuts {
		if at := a.positionOf(k.w, record); at > int64(a.Range.From) && at < int64(a.Range.To) && record > from && record < to {
			o.SplitPoints = append(o.SplitPoints, at)
		}
	}
	return o
}

// deadLetter turns all records of a batch into dead letters.
func (k *worker) deadLetter(a *attempt) *workpb.Outcome {
	if k.lacksInput(a) {
		return failure(model.ClassInputMissing, "there is no such file")
	}
	from, to := a.records(k.w)
	if from == to {
		return failure(model.ClassFatal, "no record is to blame")
	}
	n := int64(to - from)
	o := &workpb.Outcome{Class: model.ClassDoneWithSkips, Failure: a.Failure, Counters: &pb.Counters{RecordsIn: n, RecordsSkipped: n}}
	k.addDeadLetters(a, o, from, to)
	return o
}

// addDeadLetters adds dead letters to an outcome.
func (k *worker) addDeadLetters(a *attempt, o *workpb.Outcome, from, to int) {
	p := piece{From: uint32(from), To: uint32(to), Attempt: a.attemptID()}
	o.DeadLetters = &workpb.Output{
		Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Records: o.Counters.GetRecordsSkipped(), InlineData: p.encode(),
	}
}

// attemptID encodes the lease's term and number.
func (a *attempt) attemptID() uint64 { return uint64(a.Fence.Term)<<32 | a.Fence.LeaseNumber }

// scan processes a range of the source.
func (k *worker) scan(a *attempt) *workpb.Outcome {
	d := a.def
	from, to := a.records(k.w)
	bad := d.skipped[to] - d.skipped[from]
	switch {
	case k.lacksInput(a):
		return failure(model.ClassInputMissing, "there is no such file")
	case k.full:
		return failure(model.ClassDiskFull, "the disk is full")
	case k.diskFull.contains(k.w.now):
		k.w.note("full disk")
		return failure(model.ClassDiskFull, "the disk is full")
	case a.failedInvocation:
		return a.invocationFailure()
	case d.memory > 0 && to-from > d.memory:
		return failure(model.ClassKilledMemory, "it is too large")
	case from < d.misfit && d.misfit <= to && !isWidened(a.plan):
		o := failure(model.ClassFatal, "misfit")
		if a.MayRestart {
			o.Failure.Widenings = []*pb.Widening{{Wider: "wider"}}
		}
		return o
	case uint64(bad) > a.DeadLetterBudget:
		return failure(model.ClassFatal, "too many bad records")
	}
	if f := d.flawIn(from, to); f != nil && (f.kind != needsMemory || a.Slots < 2) {
		class := [flawKinds]model.OutcomeClass{
			fails: model.ClassRetryable, badData: model.ClassBadData, needsMemory: model.ClassKilledMemory,
		}
		return failure(class[f.kind], fmt.Sprint("it breaks by harm", f.kind))
	}
	skippedInvocations := d.calls.skipped[a.attemptID()]
	bad += skippedInvocations
	o := &workpb.Outcome{Class: model.ClassDone, Counters: &pb.Counters{
		RecordsIn: int64(to - from), RecordsOut: int64(d.passed[to] - d.passed[from]), RecordsSkipped: int64(bad),
		Custom: map[string]int64{fmt.Sprint("batch-", a.Range.From%3): 1, "records": int64(to - from)},
	}}
	if bad > 0 {
		o.Class = model.ClassDoneWithSkips
		o.Failure = &pb.Failure{Message: "skipped"}
		if skippedInvocations > 0 {
			o.Failure.BadRecords = []*pb.BadRecord{{FailedInvocation: true}}
		}
		k.addDeadLetters(a, o, from, to)
	}
	read, exists := k.readInputs(a)
	if !exists {
		return failure(model.ClassFatal, "gone")
	}
	if len(a.Inputs) > 0 { // the previous batch's checkpoint
		before, exists := k.w.store.read(a.Inputs[0])
		// The missing checkpoint belonged to the job that this job replaces. That job has written a newer one
		// since.
		if !exists && a.Range.From == 0 {
			return failure(model.ClassRetryable, "the checkpoint is gone")
		}
		if !exists {
			k.w.checker.checkMissingInput(a, a.Inputs[0].Object)
			return failure(model.ClassFatal, "gone")
		}
		read = sumOf(before)
	}
	o.IsLast = d.ends > 0 && to == d.ends
	k.output(a, o, []piece{{Read: read, From: uint32(from), To: uint32(to), Attempt: a.attemptID(), Padding: uint64(d.padding)}})
	return o
}

// read returns the pieces of some outputs, and whether all of them exist.
func (k *worker) read(a *attempt, outputs []*workpb.Output) (all []piece, _ bool) {
	for i := range outputs {
		list, exists := k.w.store.read(outputs[i])
		if !exists {
			k.w.checker.checkMissingInput(a, outputs[i].Object)
			return nil, false
		}
		all = append(all, list...)
	}
	return all, true
}

// readInputs reads the outputs of other stages. It returns their hash, which the checker compares with
// jobModel.inputHash. It also reports whether all outputs exist.
func (k *worker) readInputs(a *attempt) (uint64, bool) {
	h := stageHash(a.plan, a.Range.Stage)
	tables := a.TableOutputs
	var inputs [][]piece
	for _, r := range readsOf(a.plan, a.Range.Stage) {
		outputs := a.Inputs
		if r.Table != "" {
			outputs = tables[0].Outputs
			tables = tables[1:]
		}
		if model.DividesRecordsByKey(r) {
			k.w.checker.noteBounds(a, outputs)
		}
		list, exists := k.read(a, outputs)
		if !exists {
			return 0, false
		}
		inputs = append(inputs, list)
		if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
			h = dice(h, sumOf(list))
		}
	}
	k.w.checker.inputs[a.attemptID()] = inputs
	return h, true
}

// merge concatenates neighbouring outputs.
func (k *worker) merge(a *attempt) *workpb.Outcome {
	list, exists := k.read(a, a.Inputs)
	if !exists {
		return failure(model.ClassFatal, "gone")
	}
	o := &workpb.Outcome{Class: model.ClassDone}
	k.output(a, o, list)
	return o
}

// collect runs a batch of a stage that reads only outputs. Each partition takes as much memory as one record.
func (k *worker) collect(a *attempt) *workpb.Outcome {
	if most := a.def.memory; most > 0 && int(a.Range.To-a.Range.From) > most {
		return failure(model.ClassKilledMemory, "it is too large")
	}
	read, exists := k.readInputs(a)
	if !exists {
		return failure(model.ClassFatal, "gone")
	}
	o := &workpb.Outcome{Class: model.ClassDone}
	if s := a.plan.Stages[a.Range.Stage-1]; model.RepeatStep(s) != nil {
		o.IsLast = k.w.chance(0.2)
	} else if s.Replans {
		o.Plan = k.w.drawTail(a)
	}
	k.output(a, o, []piece{{Read: read, From: uint32(a.Range.From), To: uint32(a.Range.To), Attempt: a.attemptID()}})
	return o
}

// maxInline is the size of the largest output that is sent in its outcome.
const maxInline = 64 << 10

// output stores an attempt's output, inline or as an object.
func (k *worker) output(a *attempt, o *workpb.Outcome, list []piece) {
	stage := a.plan.Stages[a.Range.Stage-1]
	if stage.Output == workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED {
		return
	}
	var data []byte
	for _, p := range list {
		data = append(data, p.encode()...)
	}
	out := &workpb.Output{Kind: stage.Output, Bytes: int64(len(data)), Records: o.Counters.GetRecordsOut()}
	if a.Kind == model.KindMerge {
		out.Records = 0
		for _, in := range a.Inputs {
			out.Records += in.Records
		}
	}
	// A merge by key always writes an object, because inline pieces would count as several outputs.
	sorted := a.Kind == model.KindMerge && model.HasKeySortedOutput(stage)
	if sorted || len(data) > maxInline || k.w.chance(k.w.params.large) {
		out.Object = output.Name(a.Lease.Range, a.Lease.Fence)
		out.ObjectBytes = int64(len(data))
		k.save(a, out, data)
	} else {
		out.InlineData = data
	}
	o.Output = out
}

// lacksLastFile reports whether a worker can't see a job's last file.
func (k *worker) lacksLastFile(d *jobDef) bool { return d.hidden > 0 && d.hidden == k.index%4 }

// lacksInput reports whether a lease reads a file that the worker can't see.
func (k *worker) lacksInput(a *attempt) bool {
	return k.lacksLastFile(a.def) && len(a.Splits) > 0 && int(a.Splits[len(a.Splits)-1].Fragment) == len(a.def.plan.Fragments)-1
}
