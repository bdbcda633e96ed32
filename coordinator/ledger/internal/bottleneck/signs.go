package bottleneck

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// signs lists all reasons why a job can be slow. A cause comes before its symptoms. docs/reference/monitoring.md has
// the same table.
var signs = []struct {
	kind      string
	appliesTo func(*workpb.StagePlan) bool
	find      func(*evidence) finding
	unless    []string // the sign is skipped if a sign of one of these kinds was found
}{
	{linkKind, finite, slowLink, nil},
	{"full_disk", finite, fullDisk, nil},
	{"no_slot", finite, noSlot, []string{linkKind}},
	{"rate", anyStage, rateLimit, nil},
	{"retries", anyStage, retries, []string{linkKind}},
	{"reader", batched, slowReader, nil},
	{"concurrency", batched, concurrencyLimit, []string{linkKind, "rate", "reader"}},
	{"skew", model.Partitioned, skew, nil},
	{"one_batch", batched, oneBatch, []string{"rate"}},
	{"large_file", batched, largeFile, []string{"rate", "one_batch"}},
	{"slow_worker", batched, slowWorker, []string{linkKind, "rate"}},
	{"straggler", batched, straggler, []string{linkKind, "rate", "skew", "large_file", "slow_worker"}},
	{"few_batches", batched, fewBatches, []string{"rate", "skew", "large_file", "straggler"}},
	{"small_batches", batched, smallBatches, []string{linkKind, "rate", "retries", "slow_worker"}},
	{"small_files", batched, smallFiles, []string{"rate", "retries", "small_batches"}},
	{"stream_lag", stream, streamLag, nil},
	{"watermark", stream, heldWatermark, nil},
}

func anyStage(*workpb.StagePlan) bool  { return true }
func stream(s *workpb.StagePlan) bool  { return s.GetCut().GetSerial() }
func finite(s *workpb.StagePlan) bool  { return !stream(s) }
func batched(s *workpb.StagePlan) bool { return s != nil && finite(s) }

// The thresholds at which the signs of slowness are reported.
const (
	idleShare, retryShare, limitShare = 0.3, 0.1, 0.5

	// A batch is an outlier if it takes this many times as long as the average batch.
	outlier = 5
	// A batch is skewed if it has this many times the expected number of records. The factor can be small, because
	// the batches of an exchange have equal sizes unless one key is very frequent.
	skewed = 2
	// A batch is worth splitting if it runs for longBatch, or has a size of largeBytes. A frequent key is worth
	// splitting if its batch has at least manyRecords records.
	longBatch, largeBytes, manyRecords = 10 * time.Second, 1 << 20, 1000
	// A worker is slow if its speed is below slowSpeed times the speed of the other workers. The comparison needs
	// at least leastBatches batches on each side.
	slowSpeed, leastBatches = 0.5, 3
	// Startup overhead matters only if a stage has at least manyStarts batches or files. A batch or a file counts
	// as short if it takes less than shortStart, and a file counts as small if it has fewer than smallBytes.
	manyStarts, shortStart, smallBytes = 200, 50 * time.Millisecond, 100_000
	// watermarkGap is how far one partition's event time may lag behind the newest partition before the lag is
	// reported.
	watermarkGap = time.Minute
)

func fullDisk(e *evidence) finding {
	cost := e.wallTime(e.withoutRoom) + e.lost[Room]
	if share(cost, e.active+e.lost[Room]) <= retryShare {
		return finding{}
	}
	return finding{cost, fmt.Sprintf("The job waited %v for room: %s.", placement.Shown(cost), quote(e.fullDisk)),
		"Make room on that disk, or use a larger one."}
}

func noSlot(e *evidence) finding {
	if share(e.lost[Slot], e.lost[Slot]+e.active) <= idleShare {
		return finding{}
	}
	return finding{e.lost[Slot], fmt.Sprintf("The job waited %v for a slot.", placement.Shown(e.lost[Slot])),
		"Add workers that can run it. If other jobs hold the slots, raise its --priority."}
}

func rateLimit(e *evidence) finding {
	// Calls wait for the rate either in a slot, or before they get one.
	waited := max(share(e.rateWait, e.busy), share(e.lost[Rate], e.active))
	if waited <= limitShare {
		return finding{}
	}
	return finding{scale(e.active, waited), fmt.Sprintf("Calls waited %s of their time for the rate of %s.", percent(waited), jobspec.FormatValue(e.Limits.GetRate())),
		"Raise --rate if the service allows it; more workers won't help."}
}

func retries(e *evidence) finding {
	cost := e.wallTime(e.retrying) + e.lost[Backoff]
	part := share(cost, e.active+e.lost[Backoff])
	if part <= retryShare {
		return finding{}
	}
	text := fmt.Sprintf("Failures and retries took %s of the time", percent(part))
	if e.Failures == 0 {
		return finding{cost, text + ".", "`millrace logs` shows what happened to the attempts and their workers."}
	}
	text += fmt.Sprintf("; the most frequent error (%s): %s", placement.Count(int(e.Failures), "time", "times"), quote(e.Error))
	return finding{cost, text + ".", "Fix the error's cause; if a service is overloaded, lower -j or set --rate."}
}

func slowReader(e *evidence) finding {
	if share(e.lost[Reader], e.active) <= idleShare {
		return finding{}
	}
	return finding{e.lost[Reader], fmt.Sprintf("The workers waited %v for the result to be read.", placement.Shown(e.lost[Reader])),
		"Read the result faster, or let the workers write it with -o FOLDER/."}
}

func concurrencyLimit(e *evidence) finding {
	waited := share(e.lost[Limit], e.active)
	if waited <= limitShare {
		return finding{}
	}
	return finding{e.lost[Limit] / 2, // the time that doubling the limit would save
		fmt.Sprintf("The job was at its limit of %d at once for %s of the time, while slots were free.", e.Limits.GetConcurrency(), percent(waited)),
		"Raise -j."}
}

func skew(e *evidence) finding {
	b := e.longest
	keyed := slices.IndexFunc(e.stage.Reads, func(r *workpb.Read) bool { return r.Mode.IsKeyed() })
	if keyed < 0 || e.others.batches == 0 || b.Records < manyRecords {
		return finding{}
	}
	perPartition := float64(e.others.records) / float64(e.others.positions)
	if float64(b.Records) <= skewed*perPartition*float64(b.To-b.From) {
		return finding{}
	}
	key := "key"
	// Name the key, unless it is an internal column of the planner, which would mean nothing to the user.
	if name := e.stage.Reads[keyed].Key; name != "" && !strings.Contains(name, "__") {
		key += " (" + quote(name) + ")"
	}
	part := float64(b.Records) / float64(b.Records+e.others.records)
	return finding{e.heldUp(), fmt.Sprintf("A frequent %s put %s of the records of stage %s into one batch.", key, percent(part), e.label()),
		"Filter that key out (often it is empty or NULL), aggregate earlier, or use a finer key."}
}

func oneBatch(e *evidence) finding {
	b := e.longest
	single := model.Whole(e.stage) || e.stage.Input == workpb.StageInput_STAGE_INPUT_COLLECT
	unused := 1 - float64(b.Slots)/float64(max(e.Slots, 1))
	if !single || b.Took < longBatch || unused <= idleShare {
		return finding{}
	}
	text := fmt.Sprintf("Stage %s ran for %v as one batch, on %d of %d slots", e.label(), placement.Shown(b.Took), b.Slots, e.Slots)
	if e.stage.Reason != "" {
		text += ": " + quote(strings.TrimPrefix(e.stage.Reason, protocol.OneBatchLabel))
	}
	return finding{scale(b.Took, unused), text + ".", "Filter or aggregate before this stage; more workers won't help."}
}

func largeFile(e *evidence) finding {
	b := e.longest
	if !e.readsFiles() || !e.leavesSlotsIdle() {
		return finding{}
	}
	split := e.Layout.Ends(b.From, b.To)[0]
	bytes := e.Layout.SizeOf(b.From, b.To)
	f := e.file(split)
	bytes = cmp.Or(f.GetSizeBytes(), bytes)
	worthSplitting := bytes >= largeBytes || b.Took >= longBatch && e.others.batches == 0
	usualSize := e.others.batches >= int64(max(e.Slots, 1)) && int64(b.To-b.From) < 2*e.others.positions/e.others.batches
	if !worthSplitting || usualSize || !e.Layout.IsWholeFile(b.From, b.To) {
		return finding{}
	}
	cause := "can't be split"
	advice := "Divide it into several files."
	switch {
	case jobspec.Compresses(f.GetCompression()):
		cause = "is compressed and can't be split"
		advice = "Decompress it, divide it into several files, or convert it to Parquet."
	case e.stage.Cut.GetWholeFiles() && !f.GetWhole():
		cause = "is processed as a whole"
		advice = "Divide it into several files, or set --batch 64MB if its records are independent."
	}
	return finding{e.heldUp(), fmt.Sprintf("The file %s (%s) %s, so %s.", e.fileName(split), size(bytes), cause, e.idleSlots()), advice}
}

func slowWorker(e *evidence) finding {
	// Partitions differ in size, so the workers' speeds can't be compared in such a stage.
	if !model.HasRecords(e.stage) {
		return finding{}
	}
	var name model.WorkerID
	var all, slowest total
	for id, w := range e.workers {
		all = all.plus(w.usual)
		slower := name == "" || cmp.Or(cmp.Compare(w.usual.speed(), slowest.speed()), cmp.Compare(id, name)) < 0
		if slower && w.usual.batches >= leastBatches {
			name = id
			slowest = w.usual
		}
	}
	rest := all.minus(slowest)
	if name == "" || rest.batches < leastBatches || slowest.speed() >= slowSpeed*rest.speed() {
		return finding{}
	}
	speed := slowest.speed() / rest.speed()
	cost := e.wallTime(scale(slowest.took+e.workers[name].longest.took, 1-speed))
	if e.longest.Worker == name {
		cost = max(cost, e.heldUp())
	} else if cost < e.heldUp() { // a batch on another worker delays the stage more, so don't blame this worker
		return finding{}
	}
	return finding{cost, fmt.Sprintf("Worker %s took %.1f times as long as the others for the same work.", name, 1/speed),
		"Check that machine's load, disk and network, or drain it."}
}

func straggler(e *evidence) finding {
	b := e.longest
	usual := e.others.meanTime()
	if e.others.batches == 0 || b.Took <= max(longBatch, outlier*usual) {
		return finding{}
	}
	verb := "ran"
	place := ""
	if b.Running {
		verb = "has run"
	}
	switch {
	case b.SlowRecord != "":
		place = ", at " + quote(b.SlowRecord)
	case b.Input != "":
		place = ", in " + quote(b.Input)
	case e.readsFiles():
		split := e.Layout.Ends(b.From, b.To)[0]
		place = fmt.Sprintf(", in the file %s from offset %d", e.fileName(split), split.From)
	}
	return finding{max(e.heldUp(), (b.Took-usual)/time.Duration(max(e.Slots, 1))),
		fmt.Sprintf("Batch %d %s for %v instead of the usual %v, on worker %s%s.", b.Number, verb, placement.Shown(b.Took), placement.Shown(usual), b.Worker, place),
		"Look at that input and that worker; --timeout stops work that hangs."}
}

func fewBatches(e *evidence) finding {
	divisible := e.longest.To-e.longest.From > 1 && e.longest.Took >= longBatch
	if !e.fixedSize() || !divisible || !e.leavesSlotsIdle() {
		return finding{}
	}
	return finding{e.heldUp(), fmt.Sprintf("Stage %s has too few batches for %d slots, so %s.", e.label(), e.Slots, e.idleSlots()),
		"Ask for more or smaller batches, or leave their size to Millrace."}
}

func smallBatches(e *evidence) finding {
	if e.done.batches < manyStarts || e.done.meanTime() >= shortStart {
		return finding{}
	}
	text := fmt.Sprintf("%d batches took only %v each, so much of the time went into starting them.", e.done.batches, e.done.meanTime().Round(100*time.Microsecond))
	switch {
	case e.stage.GetByItem(): // give no advice, because the user can't change the size of these batches
	case e.fixedSize():
		return finding{e.active / 2, text, "Ask for larger batches, or leave their size to Millrace."}
	case e.stage.Cut.GetMaxFiles() > 0 && e.readsFiles():
		return finding{e.active / 2, text, "Put more files into each batch, as with --batch 100files, or join them."}
	}
	return finding{}
}

func smallFiles(e *evidence) finding {
	if !e.readsFiles() || e.stage.Calls != nil || e.done.batches == 0 {
		return finding{}
	}
	width := e.Layout.Total()
	files := int64(e.Layout.Finished(0, width))
	meanBytes := e.Layout.SizeOf(0, width) / files
	secondsEach := float64(width) / float64(files) / e.done.speed()
	if files < manyStarts || meanBytes >= smallBytes || secondsEach >= shortStart.Seconds() {
		return finding{}
	}
	return finding{e.active / 2, fmt.Sprintf("%d files have only %s each, so much of the time went into opening them.", files, size(meanBytes)),
		"Join them into files of 10 MB or more."}
}

func streamLag(e *evidence) finding {
	lag := e.Stream.GetLag().AsDuration()
	target := e.Stream.GetTarget().AsDuration()
	return finding{lag - target, fmt.Sprintf("The results are %v behind the input, and the target is %v.", placement.Shown(lag), target),
		lagAdvice(e.Stream)}
}

// lagAdvice says which part of a stream is the bottleneck, and what the user can do about it.
func lagAdvice(s *pb.StreamStatus) string {
	switch s.GetLimit() {
	case pb.StreamLimit_STREAM_LIMIT_STEPS:
		if s.WantedSlots > s.Executors {
			return fmt.Sprintf("The steps are the limit, with %d of the %d slots that they want. Add workers, or raise -j or --priority.", s.Executors, s.WantedSlots)
		}
		return "The steps are the limit. Check -j and --rate, the workers' CPU, and the services that the steps call."
	case pb.StreamLimit_STREAM_LIMIT_DRIVER:
		return "SQL and state are the limit, and they use one slot. Simplify the query, or divide the input among several streams."
	case pb.StreamLimit_STREAM_LIMIT_SINK:
		return "The sink is the limit. Make it faster, or write fewer results."
	}
	return "If that doesn't shrink, check that the source and the sink can be reached, how old the records are when they arrive, and how long one takes."
}

func heldWatermark(e *evidence) finding {
	var held, newest time.Time
	for _, p := range e.Stream.GetPartitions() {
		at := p.GetEventTime().AsTime()
		if at.After(newest) {
			newest = at
		}
		if p.EventTime != nil && p.Name == e.Stream.HeldBackBy {
			held = at
		}
	}
	gap := newest.Sub(held)
	if held.IsZero() || gap < watermarkGap {
		return finding{}
	}
	return finding{gap, fmt.Sprintf("Windows wait for %s, whose records are %v behind the newest.", quote(e.Stream.HeldBackBy), placement.Shown(gap)),
		"Check its writer and that machine's clock; --idle limits the wait for a silent input."}
}
