package sim

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file computes what a simulated attempt does. simulateAttemptTiming runs when the attempt starts, and decides how
// long it takes and whether it stops early. computeOutcome runs when that time has passed: it first applies the faults,
// and then dispatches on the kind of lease. The checker recognizes some failures by their messages.
//
// A successful attempt writes a chunk with a hash of its input, from which the checker can tell which outputs it has
// read.

// sourceStartPosition returns the position at which an attempt's first split begins, counted from the start of the
// plan's first file. A serial stage has no splits, so the result is the beginning of the attempt's range.
func (a *attempt) sourceStartPosition() model.Position {
	if len(a.Splits) == 0 {
		return a.Range.From
	}
	return fileStartPosition(a.plan, a.Splits[0].Fragment) + model.Position(a.Splits[0].From)
}

// recordRange returns the records that begin in an attempt's range. If the attempt stops early, it leaves out the
// records after that point.
func (a *attempt) recordRange(w *world) (from, to int) {
	end := a.Range.To
	if a.earlyStop != nil {
		end = model.Position(a.earlyStop.Position)
	} else if a.returnRangeFrom > 0 {
		end = model.Position(a.returnRangeFrom)
	}

	switch {
	case !hasRecordInput(a.plan, a.Range.Stage):
		return w.sourceRecordRange(a.sourceStartPosition(), a.sourceStartPosition()+end-a.Range.From)
	case len(a.Inputs) == 0 || a.Inputs[0].Records == 0:
		return 0, 0
	}
	return int(a.Range.From), int(end)
}

// simulateAttemptTiming draws how long an attempt takes. It also records in the attempt how much it reads and where its
// calls stop, so it must run before the checker sees the attempt.
func (k *worker) simulateAttemptTiming(a *attempt) time.Duration {
	if a.Kind == model.KindExecute {
		return k.w.randDuration(0, 8*time.Second)
	}
	n := 1
	if a.Kind == model.KindProcess && isScanStage(a.plan, a.Range.Stage) {
		from, to := a.recordRange(k.w)
		n += to - from
	}

	duration := time.Duration(float64(a.def.timePerRecord) * float64(n) / k.speedFactor * (0.5 + k.w.Float64()))
	switch {
	case a.def.itemKind != 0 && a.Kind != model.KindProcess:
		duration = time.Millisecond
	case a.def.itemKind == programPerFile, a.def.itemKind == unstoppableBatch:
		duration = k.simulateUnstoppableBatch(a)
	case a.callTraits() != nil:
		duration = k.simulateCalls(a)
	}

	a.totalBytesToRead = int64(a.Range.To - a.Range.From)
	if a.def.attemptCost != nil {
		a.totalBytesToRead, duration = a.def.attemptCost(a)
	}
	a.readDuration = duration

	// An attempt with a hanging record reads up to that record, and then makes no progress.
	if f := a.firstPoisonRecord(k.w); f != nil && f.kind == poisonHangs {
		from, to := a.recordRange(k.w)
		done := float64(f.recordIndex-from) / float64(to-from)
		a.readDuration = time.Duration(done * float64(duration))
		a.totalBytesToRead = int64(done * float64(a.totalBytesToRead))
		duration = 24 * time.Hour
	}

	if a.Timeout != nil {
		return min(duration, a.Timeout.AsDuration())
	}
	return duration
}

// firstPoisonRecord returns the first record that makes an attempt fail, or nil if there is none.
func (a *attempt) firstPoisonRecord(w *world) *poisonRecord {
	if a.Kind != model.KindProcess || !isScanStage(a.plan, a.Range.Stage) {
		return nil
	}
	return a.def.firstPoisonRecordIn(a.recordRange(w))
}

// isKilledByAttempt reports whether an attempt kills its worker's process.
func (k *worker) isKilledByAttempt(a *attempt) bool {
	f := a.firstPoisonRecord(k.w)
	return f != nil && f.kind == poisonKillsWorker
}

// computeOutcome returns the outcome of an attempt.
func (k *worker) computeOutcome(a *attempt) *workpb.Outcome {
	d := a.def
	if d.requiredProgram != "" && !slices.Contains(k.processors, d.requiredProgram) {
		return failedOutcome(model.ClassIneligible, "there is no "+d.requiredProgram)
	}

	k.w.maybeDisruptInputServer(a)
	switch missed := k.unreachableInputServers(a); {
	case missed != nil:
		k.w.checker.shuffleMissesByJob[a.Range.Job]++
		return &workpb.Outcome{Class: model.ClassReturned, UnreachableShuffleServers: missed}
	case a.Kind == model.KindExecute:
		return k.drawExecutorOutcome()
	case (a.Kind == model.KindBisect || a.Kind == model.KindDeadLetter) && k.w.faultOccurs(0.2):
		return failedOutcome(randElement(k.w, []model.OutcomeClass{model.ClassRetryable, model.ClassUnavailable}), "by chance")
	case a.Kind == model.KindBisect:
		return k.bisectBatch(a)
	case a.Kind == model.KindDeadLetter:
		return k.deadLetterBatch(a)
	case a.Timeout != nil && k.w.now-a.startedAt >= a.Timeout.AsDuration():
		return failedOutcome(model.ClassKilledTime, "it takes too long")
	case k.w.isRemoteServiceDown && d.usesRemoteService && a.Kind == model.KindProcess && !a.callTraits().GetMayStop():
		return failedOutcome(model.ClassRetryable, "the service is down")
	case k.failsAllAttempts || k.w.chance(d.randomFailureRate):
		return failedOutcome(randElement(k.w, []model.OutcomeClass{
			model.ClassRetryable, model.ClassKilledTime, model.ClassKilledSignal, model.ClassUnavailable,
		}), "by chance")
	case a.Kind == model.KindPlan:
		p := d.buildPlanForAttempt(k.w, a.attemptID(), a.hasWidenedTypes)
		if d.hasFileList {
			k.w.storeFileList(a, p)
		}
		return &workpb.Outcome{Class: model.ClassDone, Plan: p}
	case a.Kind == model.KindMerge:
		return k.mergeOutputs(a)
	case hasRecordInput(a.plan, a.Range.Stage):
		return k.runRecordInputBatch(a)
	case !isScanStage(a.plan, a.Range.Stage):
		return k.runDownstreamBatch(a)
	}
	return k.runScanBatch(a)
}

// failedOutcome returns a failed outcome with a message.
func failedOutcome(class model.OutcomeClass, message string) *workpb.Outcome {
	return &workpb.Outcome{Class: class, Failure: &pb.Failure{Message: message}}
}

// bisectBatch finds where to split a batch: around the poison record if it is known, or in the middle.
func (k *worker) bisectBatch(a *attempt) *workpb.Outcome {
	if k.lacksInput(a) {
		return failedOutcome(model.ClassInputMissing, "there is no such file")
	}
	from, to := a.recordRange(k.w)
	o := &workpb.Outcome{Class: model.ClassDone}
	cuts := []int{(from + to + 1) / 2}
	if f := a.def.firstPoisonRecordIn(from, to); f != nil && f.kind <= poisonBadData && a.def.clientIndex%2 == 0 {
		cuts = []int{f.recordIndex, f.recordIndex + 1}
	}

	for _, record := range cuts {
		if at := a.recordPosition(k.w, record); at > int64(a.Range.From) && at < int64(a.Range.To) && record > from && record < to {
			o.SplitPoints = append(o.SplitPoints, at)
		}
	}
	return o
}

// deadLetterBatch turns all records of a batch into dead letters.
func (k *worker) deadLetterBatch(a *attempt) *workpb.Outcome {
	if k.lacksInput(a) {
		return failedOutcome(model.ClassInputMissing, "there is no such file")
	}
	from, to := a.recordRange(k.w)
	if from == to {
		return failedOutcome(model.ClassFatal, "no record is to blame")
	}
	n := int64(to - from)
	o := &workpb.Outcome{Class: model.ClassDoneWithSkips, Failure: a.Failure, Counters: &pb.Counters{RecordsIn: n, RecordsSkipped: n}}
	k.addDeadLetters(a, o, from, to)
	return o
}

// addDeadLetters adds dead letters to an outcome.
func (k *worker) addDeadLetters(a *attempt, o *workpb.Outcome, from, to int) {
	p := outputChunk{From: uint32(from), To: uint32(to), AttemptID: a.attemptID()}
	o.DeadLetters = &workpb.Output{
		Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Records: o.Counters.GetRecordsSkipped(), InlineData: p.encode(),
	}
}

func (a *attempt) attemptID() uint64 { return attemptIDOfFence(a.Fence) }

// attemptIDOfFence encodes a lease's term and number, so that a later lease has a higher ID.
func attemptIDOfFence(f model.Fence) uint64 { return uint64(f.Term)<<32 | f.LeaseNumber }

// runScanBatch processes a range of the source.
func (k *worker) runScanBatch(a *attempt) *workpb.Outcome {
	d := a.def
	from, to := a.recordRange(k.w)
	bad := d.cumulativeSkips[to] - d.cumulativeSkips[from]
	switch {
	case k.lacksInput(a):
		return failedOutcome(model.ClassInputMissing, "there is no such file")
	case k.isDiskFull:
		return failedOutcome(model.ClassDiskFull, "the disk is full")
	case k.diskFullPeriod.contains(k.w.now):
		k.w.recordEvent("full disk")
		return failedOutcome(model.ClassDiskFull, "the disk is full")
	case a.hasFailedInvocation:
		return a.failedInvocationOutcome()
	case d.maxRecordsInMemory > 0 && to-from > d.maxRecordsInMemory:
		return failedOutcome(model.ClassKilledMemory, "it is too large")
	case from < d.typeMismatchRecord && d.typeMismatchRecord <= to && !isWidened(a.plan):
		o := failedOutcome(model.ClassFatal, "misfit")
		if a.MayRestart {
			o.Failure.Widenings = []*pb.Widening{{Wider: "wider"}}
		}
		return o
	case uint64(bad) > a.DeadLetterBudget:
		return failedOutcome(model.ClassFatal, "too many bad records")
	}

	if f := d.firstPoisonRecordIn(from, to); f != nil && (f.kind != poisonOutOfMemory || a.Slots < 2) {
		class := [poisonKindCount]model.OutcomeClass{
			poisonRetryable: model.ClassRetryable, poisonBadData: model.ClassBadData, poisonOutOfMemory: model.ClassKilledMemory,
		}
		return failedOutcome(class[f.kind], fmt.Sprint("it breaks by harm", f.kind))
	}

	skippedInvocations := d.calls.skipCountByAttempt[a.attemptID()]
	bad += skippedInvocations
	o := &workpb.Outcome{Class: model.ClassDone, Counters: &pb.Counters{
		RecordsIn: int64(to - from), RecordsOut: int64(d.cumulativeOutputs[to] - d.cumulativeOutputs[from]), RecordsSkipped: int64(bad),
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

	read, exists := k.readAndHashInputs(a)
	if !exists {
		return failedOutcome(model.ClassFatal, "gone")
	}
	if len(a.Inputs) > 0 { // the previous batch's checkpoint
		before, exists := k.w.store.readChunks(a.Inputs[0])
		// The missing checkpoint belonged to the job that this job replaces. That job has written a newer one
		// since.
		if !exists && a.Range.From == 0 {
			return failedOutcome(model.ClassRetryable, "the checkpoint is gone")
		}
		if !exists {
			k.w.checker.checkMissingInput(a, a.Inputs[0].Object)
			return failedOutcome(model.ClassFatal, "gone")
		}
		read = hashChunks(before)
	}
	o.IsLast = d.streamEndRecord > 0 && to == d.streamEndRecord
	if d.queues != nil {
		if k.w.faultOccurs(0.05) {
			return failedOutcome(model.ClassFatal, brokenDriverMessage)
		}
		d.queues.driversByAttempt[a.attemptID()].checkpoint(o)
	}
	k.writeOutput(a, o, []outputChunk{{
		InputHash: read, From: uint32(from), To: uint32(to), AttemptID: a.attemptID(), PaddingBytes: uint64(d.outputPaddingBytes),
	}})
	return o
}

// readOutputChunks returns the chunks of some outputs, and whether all of them exist.
func (k *worker) readOutputChunks(a *attempt, outputs []*workpb.Output) (all []outputChunk, _ bool) {
	for i := range outputs {
		list, exists := k.w.store.readChunks(outputs[i])
		if !exists {
			k.w.checker.checkMissingInput(a, outputs[i].Object)
			return nil, false
		}
		all = append(all, list...)
	}
	return all, true
}

// readAndHashInputs reads the outputs of other stages. It returns their hash, which the checker compares with
// jobModel.expectedInputHash. It also reports whether all outputs exist.
func (k *worker) readAndHashInputs(a *attempt) (uint64, bool) {
	h := stageHash(a.plan, a.Range.Stage)
	tables := a.TableOutputs
	var inputs [][]outputChunk
	for _, r := range stageReads(a.plan, a.Range.Stage) {
		outputs := a.Inputs
		if r.Table != "" {
			outputs = tables[0].Outputs
			tables = tables[1:]
		}
		if model.DividesRecordsByKey(r) {
			k.w.checker.recordKeyBoundsHash(a, outputs)
		}
		list, exists := k.readOutputChunks(a, outputs)
		if !exists {
			return 0, false
		}
		inputs = append(inputs, list)
		if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
			h = hashUint64s(h, hashChunks(list))
		}
	}
	k.w.checker.inputChunksByAttempt[a.attemptID()] = inputs
	return h, true
}

// mergeOutputs concatenates neighbouring outputs.
func (k *worker) mergeOutputs(a *attempt) *workpb.Outcome {
	list, exists := k.readOutputChunks(a, a.Inputs)
	if !exists {
		return failedOutcome(model.ClassFatal, "gone")
	}
	o := &workpb.Outcome{Class: model.ClassDone}
	k.writeOutput(a, o, list)
	return o
}

// runDownstreamBatch runs a batch of a stage that reads only outputs. Each partition takes as much memory as one
// record.
func (k *worker) runDownstreamBatch(a *attempt) *workpb.Outcome {
	if limit := a.def.maxRecordsInMemory; limit > 0 && int(a.Range.To-a.Range.From) > limit {
		return failedOutcome(model.ClassKilledMemory, "it is too large")
	}
	read, exists := k.readAndHashInputs(a)
	if !exists {
		return failedOutcome(model.ClassFatal, "gone")
	}

	o := &workpb.Outcome{Class: model.ClassDone}
	if s := a.plan.Stages[a.Range.Stage-1]; model.RepeatStep(s) != nil {
		o.IsLast = k.w.chance(0.2)
	} else if s.Replans {
		o.Plan = k.w.drawReplannedStages(a)
	}
	k.writeOutput(a, o, []outputChunk{{InputHash: read, From: uint32(a.Range.From), To: uint32(a.Range.To), AttemptID: a.attemptID()}})
	return o
}

// maxInlineOutputBytes is the size of the largest output that is sent in its outcome.
const maxInlineOutputBytes = 64 << 10

// writeOutput stores an attempt's output, inline or as an object.
func (k *worker) writeOutput(a *attempt, o *workpb.Outcome, list []outputChunk) {
	stage := a.plan.Stages[a.Range.Stage-1]
	if stage.Output == workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED {
		return
	}

	var data []byte
	for _, p := range list {
		data = append(data, p.encode()...)
	}

	out := &workpb.Output{Kind: stage.Output, Bytes: int64(len(data)), Records: o.Counters.GetRecordsOut(), BatchCount: int64(len(list))}
	if a.Kind == model.KindMerge {
		out.Records = 0
		for _, in := range a.Inputs {
			out.Records += in.Records
		}
	}

	// A merge by key always writes an object, because inline chunks would count as several outputs.
	sorted := a.Kind == model.KindMerge && model.HasKeySortedOutput(stage)
	if sorted || len(data) > maxInlineOutputBytes || k.w.chance(k.w.params.objectOutputChance) && !a.def.hasOnlyInlineOutputs() {
		out.Object = jobdata.OutputName(a.Lease.Range, a.Lease.Fence)
		out.ObjectBytes = int64(len(data))
		k.saveOutputObject(a, out, data)
	} else {
		out.InlineData = data
	}
	o.Output = out
}

// lacksLastFile reports whether a worker can't see a job's last file.
func (k *worker) lacksLastFile(d *jobDef) bool {
	return d.workerGroupLackingFile > 0 && d.workerGroupLackingFile == k.index%4
}

// lacksInput reports whether a lease reads a file that the worker can't see.
func (k *worker) lacksInput(a *attempt) bool {
	return k.lacksLastFile(a.def) && len(a.Splits) > 0 && int(a.Splits[len(a.Splits)-1].Fragment) == len(a.def.plan.Fragments)-1
}
