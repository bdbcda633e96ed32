package bottleneck

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A detector checks a stage's evidence for one sign of slowness. If the sign is present, it returns a finding with an
// estimate of the time lost, a description and advice. Otherwise it returns the zero finding.

// detectors lists all reasons why a job can be slow. A cause comes before its symptoms. docs/reference/monitoring.md
// has the same table.
var detectors = []struct {
	kind         string
	appliesTo    func(*workpb.StagePlan) bool
	detect       func(*stageEvidence) finding
	suppressedBy []string // the sign is skipped if a sign of one of these kinds was found
}{
	{slowLinkKind, isNonStreamStage, detectSlowNetworkLink, nil},
	{"full_disk", isNonStreamStage, detectFullDisk, nil},
	{"no_slot", isNonStreamStage, detectSlotShortage, []string{slowLinkKind}},
	{"rate", isAnyStage, detectRateLimit, nil},
	{"delay", isNonStreamProcessingStage, detectDelay, nil},
	{"retries", isAnyStage, detectRetryOverhead, []string{slowLinkKind}},
	{"reader", isNonStreamProcessingStage, detectSlowResultReader, nil},
	{"concurrency", isNonStreamProcessingStage, detectConcurrencyLimit, []string{slowLinkKind, "rate", "reader"}},
	{"skew", model.ReadsShufflePartitions, detectKeySkew, nil},
	{"one_batch", isNonStreamProcessingStage, detectSingleBatchStage, []string{"rate"}},
	{"large_file", isNonStreamProcessingStage, detectUnsplittableFile, []string{"rate", "one_batch"}},
	{"slow_worker", isNonStreamProcessingStage, detectSlowWorker, []string{slowLinkKind, "rate"}},
	{"straggler", isNonStreamProcessingStage, detectStraggler, []string{slowLinkKind, "rate", "skew", "large_file", "slow_worker"}},
	{"few_batches", isNonStreamProcessingStage, detectTooFewBatches, []string{"rate", "delay", "skew", "large_file", "straggler"}},
	{"small_batches", isNonStreamProcessingStage, detectSmallBatches, []string{slowLinkKind, "rate", "delay", "retries", "slow_worker"}},
	{"small_files", isNonStreamProcessingStage, detectSmallFiles, []string{"rate", "delay", "retries", "small_batches"}},
	{"stream_lag", isStreamStage, detectStreamLag, nil},
	{"watermark", isStreamStage, detectLaggingWatermark, nil},
}

func isAnyStage(*workpb.StagePlan) bool                   { return true }
func isStreamStage(s *workpb.StagePlan) bool              { return s.GetCut().GetSerial() }
func isNonStreamStage(s *workpb.StagePlan) bool           { return !isStreamStage(s) }
func isNonStreamProcessingStage(s *workpb.StagePlan) bool { return s != nil && isNonStreamStage(s) }

// The thresholds at which the signs of slowness are reported.
const (
	// The shares of a stage's time that may go to idle slots, to retries, and to waiting for a limit or the network.
	idleShareThreshold, retryShareThreshold, waitShareThreshold = 0.3, 0.1, 0.5

	// A batch is an outlier if it takes this many times as long as the average batch.
	stragglerTimeRatio = 5
	// A batch is skewed if it has this many times the expected number of records. The factor can be small, because
	// the batches of an exchange have equal sizes unless one key is very frequent.
	skewRecordRatio = 2
	// A batch is worth splitting if it runs for longBatchDuration, or has a size of largeFileBytes. A frequent key is
	// worth splitting if its batch has at least minSkewedRecords records.
	longBatchDuration, largeFileBytes, minSkewedRecords = 10 * time.Second, 1 << 20, 1000
	// A worker is slow if its speed is below slowWorkerSpeedRatio times the speed of the other workers. The comparison
	// needs at least minBatchesToCompare batches on each side.
	slowWorkerSpeedRatio, minBatchesToCompare = 0.5, 3
	// Startup overhead matters only if a stage has at least minStartsForOverhead batches or files. A batch or a file
	// counts as short if it takes less than shortWorkDuration, and a file counts as small if it has fewer than
	// smallFileBytes.
	minStartsForOverhead, shortWorkDuration, smallFileBytes = 200, 50 * time.Millisecond, 100_000
	// watermarkLagThreshold is how far one partition's event time may lag behind the newest partition before the lag is
	// reported.
	watermarkLagThreshold = time.Minute
)

func detectFullDisk(e *stageEvidence) finding {
	cost := e.timeLostToFailures(e.diskFullTime, WaitForDiskSpace)
	if durationShare(cost, e.activeTime+e.timeLostByReason[WaitForDiskSpace]) <= retryShareThreshold {
		return finding{}
	}
	return finding{
		timeLost: cost,
		text:     fmt.Sprintf("The job waited %v for room: %s.", placement.RoundForDisplay(cost), trimForUseInMessage(e.lastDiskFullError)),
		advice:   "Make room on that disk, or use a larger one.",
	}
}

func detectSlotShortage(e *stageEvidence) finding {
	waited := e.timeLostByReason[WaitForSlot] + e.timeLostByReason[WaitForOtherJobs]
	if durationShare(waited, waited+e.activeTime) <= idleShareThreshold {
		return finding{}
	}

	advice := "Add workers that can run it."
	if e.timeLostByReason[WaitForOtherJobs] > waited/2 {
		advice = "Add workers that can run it, or raise its --priority, because other jobs held the slots."
	}
	return finding{timeLost: waited, text: fmt.Sprintf("The job waited %v for a slot.", placement.RoundForDisplay(waited)), advice: advice}
}

func detectRateLimit(e *stageEvidence) finding {
	// Calls wait for the rate either in a slot, or before they get one.
	waited := max(durationShare(e.rateLimitWait, e.attemptTime), durationShare(e.timeLostByReason[WaitForRateLimit], e.activeTime))
	if waited <= waitShareThreshold {
		return finding{}
	}
	rate := jobspec.FormatScalarMessage(e.Limits.GetRate())
	return finding{
		timeLost: scaleDuration(e.activeTime, waited),
		text:     fmt.Sprintf("Calls waited %s of their time for the rate of %s.", formatPercent(waited), rate),
		advice:   "Raise --rate if the service allows it; more workers won't help.",
	}
}

func detectDelay(e *stageEvidence) finding {
	waited := e.timeLostByReason[WaitForDelay]
	if durationShare(waited, e.activeTime) <= waitShareThreshold {
		return finding{}
	}
	return finding{
		timeLost: waited,
		text:     fmt.Sprintf("Batches waited %v for the delay of %v between them.", placement.RoundForDisplay(waited), e.Delay),
		advice:   "To go faster, shorten --delay; more workers won't help.",
	}
}

func detectRetryOverhead(e *stageEvidence) finding {
	cost := e.timeLostToFailures(e.retryTime, WaitForBackoff)
	share := durationShare(cost, e.activeTime+e.timeLostByReason[WaitForBackoff])
	if share <= retryShareThreshold {
		return finding{}
	}

	text := fmt.Sprintf("Failures and retries took %s of the time", formatPercent(share))
	advice := "`millrace logs` shows what happened to the attempts and their workers."
	if e.MostFrequentErrorCount != 0 {
		times := english.Plural(int(e.MostFrequentErrorCount), "time", "times")
		text += fmt.Sprintf("; the most frequent error (%s): %s", times, trimForUseInMessage(e.MostFrequentError))
		advice = "Fix the error's cause; if a service is overloaded, lower -j or set --rate."
	}
	return finding{timeLost: cost, text: text + ".", advice: advice}
}

func detectSlowResultReader(e *stageEvidence) finding {
	waited := e.timeLostByReason[WaitForReader]
	if durationShare(waited, e.activeTime) <= idleShareThreshold {
		return finding{}
	}
	return finding{
		timeLost: waited,
		text:     fmt.Sprintf("The workers waited %v for the result to be read.", placement.RoundForDisplay(waited)),
		advice:   "Read the result faster, or let the workers write it with -o FOLDER/.",
	}
}

func detectConcurrencyLimit(e *stageEvidence) finding {
	waited := durationShare(e.timeLostByReason[WaitForConcurrencyLimit], e.activeTime)
	if waited <= waitShareThreshold {
		return finding{}
	}
	return finding{
		timeLost: e.timeLostByReason[WaitForConcurrencyLimit] / 2, // the time that doubling the limit would save
		text: fmt.Sprintf("The job was at its limit of %d at once for %s of the time, while slots were free.",
			e.Limits.GetConcurrency(), formatPercent(waited)),
		advice: "Raise -j.",
	}
}

// detectKeySkew finds a batch that has received far more than its share of an exchange's records.
func detectKeySkew(e *stageEvidence) finding {
	b := e.longestBatch
	keyed := slices.IndexFunc(e.stagePlan.Reads, func(r *workpb.StageRead) bool { return r.Mode.IsKeyed() })
	if keyed < 0 || e.totalsWithoutLongestBatch.batches == 0 || b.Records < minSkewedRecords {
		return finding{}
	}
	perPartition := float64(e.totalsWithoutLongestBatch.records) / float64(e.totalsWithoutLongestBatch.positions)
	if float64(b.Records) <= skewRecordRatio*perPartition*float64(b.To-b.From) {
		return finding{}
	}

	key := "key"
	// Name the key, unless it is an internal column of the planner, which would mean nothing to the user.
	if name := e.stagePlan.Reads[keyed].Key; name != "" && !strings.Contains(name, "__") {
		key += " (" + trimForUseInMessage(name) + ")"
	}
	share := float64(b.Records) / float64(b.Records+e.totalsWithoutLongestBatch.records)
	return finding{
		timeLost: e.timeLostToLongestBatch(),
		text:     fmt.Sprintf("A frequent %s put %s of the records of stage %s into one batch.", key, formatPercent(share), e.stageLabel()),
		advice:   "Filter that key out (often it is empty or NULL), aggregate earlier, or use a finer key.",
	}
}

// detectSingleBatchStage finds a long stage that can't be divided, and so leaves most slots idle.
func detectSingleBatchStage(e *stageEvidence) finding {
	b := e.longestBatch
	isOneBatch := model.HasIndivisibleBatches(e.stagePlan) || e.stagePlan.Input == workpb.StageInput_STAGE_INPUT_COLLECT
	idleShare := 1 - float64(b.Slots)/float64(max(e.AvailableSlots, 1))
	if !isOneBatch || b.WorkTime < longBatchDuration || idleShare <= idleShareThreshold {
		return finding{}
	}

	text := fmt.Sprintf("Stage %s ran for %v as one batch, on %d of %d slots",
		e.stageLabel(), placement.RoundForDisplay(b.WorkTime), b.Slots, e.AvailableSlots)
	if e.stagePlan.Reason != "" {
		text += ": " + trimForUseInMessage(strings.TrimPrefix(e.stagePlan.Reason, protocol.SingleBatchReasonPrefix))
	}
	return finding{
		timeLost: scaleDuration(b.WorkTime, idleShare),
		text:     text + ".",
		advice:   "Filter or aggregate before this stage; more workers won't help.",
	}
}

// detectUnsplittableFile finds a large file that one batch must process alone while other slots are idle.
func detectUnsplittableFile(e *stageEvidence) finding {
	b := e.longestBatch
	if !e.readsFiles() || !e.didLongestBatchLeaveSlotsIdle() {
		return finding{}
	}

	split := e.Layout.FirstAndLastSplit(b.From, b.To)[0]
	f := e.fragmentForSplit(split)
	bytes := cmp.Or(f.GetSizeBytes(), e.Layout.EstimateBytes(b.From, b.To))
	others := e.totalsWithoutLongestBatch
	worthSplitting := bytes >= largeFileBytes || b.WorkTime >= longBatchDuration && others.batches == 0
	isTypicalSize := others.batches >= int64(max(e.AvailableSlots, 1)) && int64(b.To-b.From) < 2*others.positions/others.batches
	if !worthSplitting || isTypicalSize || !e.Layout.IsUnsplittableFile(b.From, b.To) {
		return finding{}
	}

	cause := "can't be split"
	advice := "Divide it into several files."
	switch {
	case jobspec.IsCompressed(f.GetCompression()):
		cause = "is compressed and can't be split"
		advice = "Decompress it, divide it into several files, or convert it to Parquet."
	case e.stagePlan.Cut.GetWholeFiles() && !f.GetWhole():
		cause = "is processed as a whole"
		advice = "Divide it into several files, or set --batch 64MB if its records are independent."
	}
	return finding{
		timeLost: e.timeLostToLongestBatch(),
		text:     fmt.Sprintf("The file %s (%s) %s, so %s.", e.displayFileName(split), humanize.Bytes(uint64(bytes)), cause, e.formatIdleSlotShare()),
		advice:   advice,
	}
}

// detectSlowWorker compares the slowest worker with all the others together.
func detectSlowWorker(e *stageEvidence) finding {
	// Partitions differ in size, so the workers' speeds can't be compared in such a stage.
	if !model.PositionsIdentifyRecords(e.stagePlan) {
		return finding{}
	}

	var name model.WorkerID
	var all, slowest batchTotals
	for id, w := range e.totalsByWorker {
		all = all.plus(w.otherBatches)
		// Ties are broken by name, so that the result doesn't depend on the map's order.
		bySpeed := cmp.Compare(w.otherBatches.positionsPerSecond(), slowest.positionsPerSecond())
		isSlower := name == "" || cmp.Or(bySpeed, cmp.Compare(id, name)) < 0
		if isSlower && w.otherBatches.batches >= minBatchesToCompare {
			name = id
			slowest = w.otherBatches
		}
	}

	rest := all.minus(slowest)
	canCompare := name != "" && rest.batches >= minBatchesToCompare
	if !canCompare || slowest.positionsPerSecond() >= slowWorkerSpeedRatio*rest.positionsPerSecond() {
		return finding{}
	}

	relativeSpeed := slowest.positionsPerSecond() / rest.positionsPerSecond()
	workTime := slowest.elapsed + e.totalsByWorker[name].longestBatch.elapsed
	cost := e.toWallClockTime(scaleDuration(workTime, 1-relativeSpeed))
	if e.longestBatch.Worker == name {
		cost = max(cost, e.timeLostToLongestBatch())
	} else if cost < e.timeLostToLongestBatch() {
		return finding{} // a batch on another worker delays the stage more, so don't blame this worker
	}
	return finding{
		timeLost: cost,
		text:     fmt.Sprintf("Worker %s took %.1f times as long as the others for the same work.", name, 1/relativeSpeed),
		advice:   "Check that machine's load, disk and network, or drain it.",
	}
}

// detectStraggler finds a batch that takes much longer than the others.
func detectStraggler(e *stageEvidence) finding {
	b := e.longestBatch
	meanTime := e.totalsWithoutLongestBatch.meanBatchTime()
	if e.totalsWithoutLongestBatch.batches == 0 || b.WorkTime <= max(longBatchDuration, stragglerTimeRatio*meanTime) {
		return finding{}
	}

	verb := "ran"
	location := ""
	if b.IsRunning {
		verb = "has run"
	}
	switch {
	case b.SlowCallRecordName != "":
		location = ", at " + trimForUseInMessage(b.SlowCallRecordName)
	case b.InputName != "":
		location = ", in " + trimForUseInMessage(b.InputName)
	case e.readsFiles():
		split := e.Layout.FirstAndLastSplit(b.From, b.To)[0]
		location = fmt.Sprintf(", in the file %s from offset %d", e.displayFileName(split), split.From)
	}

	excessPerSlot := (b.WorkTime - meanTime) / time.Duration(max(e.AvailableSlots, 1))
	return finding{
		timeLost: max(e.timeLostToLongestBatch(), excessPerSlot),
		text: fmt.Sprintf("Batch %d %s for %v instead of the usual %v, on worker %s%s.",
			b.Number, verb, placement.RoundForDisplay(b.WorkTime), placement.RoundForDisplay(meanTime), b.Worker, location),
		advice: "Look at that input and that worker. " + note.HungWorkAdvice,
	}
}

func detectTooFewBatches(e *stageEvidence) finding {
	divisible := e.longestBatch.To-e.longestBatch.From > 1 && e.longestBatch.WorkTime >= longBatchDuration
	if !e.hasFixedBatchSize() || !divisible || !e.didLongestBatchLeaveSlotsIdle() {
		return finding{}
	}
	return finding{
		timeLost: e.timeLostToLongestBatch(),
		text:     fmt.Sprintf("Stage %s has too few batches for %d slots, so %s.", e.stageLabel(), e.AvailableSlots, e.formatIdleSlotShare()),
		advice:   "Ask for more or smaller batches, or leave their size to Millrace.",
	}
}

func detectSmallBatches(e *stageEvidence) finding {
	if e.finishedBatchTotals.batches < minStartsForOverhead || e.finishedBatchTotals.meanBatchTime() >= shortWorkDuration {
		return finding{}
	}

	var advice string
	switch {
	case e.stagePlan.GetByItem():
		return finding{} // the user can't change the size of these batches
	case e.hasFixedBatchSize():
		advice = "Ask for larger batches, or leave their size to Millrace."
	case e.stagePlan.Cut.GetMaxFiles() > 0 && e.readsFiles():
		advice = "Put more files into each batch, as with --batch 100files, or join them."
	default:
		return finding{}
	}

	meanTime := e.finishedBatchTotals.meanBatchTime().Round(100 * time.Microsecond)
	return finding{
		timeLost: e.activeTime / 2,
		text:     fmt.Sprintf("%d batches took only %v each, so much of the time went into starting them.", e.finishedBatchTotals.batches, meanTime),
		advice:   advice,
	}
}

func detectSmallFiles(e *stageEvidence) finding {
	if !e.readsFiles() || e.stagePlan.Calls != nil || e.finishedBatchTotals.batches == 0 {
		return finding{}
	}

	width := e.Layout.PositionCount()
	files := int64(e.Layout.CountFragmentsEndingIn(0, width))
	meanBytes := e.Layout.EstimateBytes(0, width) / files
	secondsEach := float64(width) / float64(files) / e.finishedBatchTotals.positionsPerSecond()
	if files < minStartsForOverhead || meanBytes >= smallFileBytes || secondsEach >= shortWorkDuration.Seconds() {
		return finding{}
	}
	return finding{
		timeLost: e.activeTime / 2,
		text:     fmt.Sprintf("%d files have only %s each, so much of the time went into opening them.", files, humanize.Bytes(uint64(meanBytes))),
		advice:   "Join them into files of 10 MB or more.",
	}
}

func detectStreamLag(e *stageEvidence) finding {
	lag := e.StreamStatus.GetLag().AsDuration()
	target := e.StreamStatus.GetTarget().AsDuration()
	return finding{
		timeLost: lag - target, // the finding is ignored unless this is positive
		text:     fmt.Sprintf("The results are %v behind the input, and the target is %v.", placement.RoundForDisplay(lag), target),
		advice:   streamLagAdvice(e.StreamStatus),
	}
}

// streamLagAdvice says which part of a stream is the bottleneck, and what the user can do about it.
func streamLagAdvice(s *pb.StreamStatus) string {
	switch s.GetLimit() {
	case pb.StreamLimit_STREAM_LIMIT_STEPS:
		if s.WantedSlots > s.Executors {
			return fmt.Sprintf("The steps are the limit, with %d of the %d slots that they want. Add workers, or raise -j or --priority.",
				s.Executors, s.WantedSlots)
		}
		return "The steps are the limit. Check -j and --rate, the workers' CPU, and the services that the steps call."
	case pb.StreamLimit_STREAM_LIMIT_DRIVER:
		return "SQL and state are the limit, and they use one slot. Simplify the query, or divide the input among several streams."
	case pb.StreamLimit_STREAM_LIMIT_SINK:
		return "The sink is the limit. Make it faster, or write fewer results."
	}
	return "If that doesn't shrink, check that the source and the sink can be reached, " +
		"how old the records are when they arrive, and how long one takes."
}

// detectLaggingWatermark finds an input partition whose old event times keep a stream's windows from closing.
func detectLaggingWatermark(e *stageEvidence) finding {
	var held, newest time.Time
	for _, p := range e.StreamStatus.GetPartitions() {
		at := p.GetEventTime().AsTime()
		if at.After(newest) {
			newest = at
		}
		if p.EventTime != nil && p.Name == e.StreamStatus.HeldBackBy {
			held = at
		}
	}

	gap := newest.Sub(held)
	if held.IsZero() || gap < watermarkLagThreshold {
		return finding{}
	}
	return finding{
		timeLost: gap,
		text: fmt.Sprintf("Windows wait for %s, whose records are %v behind the newest.",
			trimForUseInMessage(e.StreamStatus.HeldBackBy), placement.RoundForDisplay(gap)),
		advice: "Check its writer and that machine's clock; --idle limits the wait for a silent input.",
	}
}
