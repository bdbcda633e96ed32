package sim

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sort"
	"strconv"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file generates random jobs. A jobDef contains the plan that planning will return, and the properties of the
// data: which records reach the output, which are skipped as bad, and which are poison records that make a whole
// attempt fail. Workers and the checker both derive their results from it, so no real data exists.
//
// Functions named draw… consume the world's random numbers. Adding or reordering a draw changes the world of every
// seed.

// jobDef defines a job and its data. Records are numbered, and the definition alone determines what happens to
// each record. A record covers worldParams.positionsPerRecord positions, and belongs to the batch in which it begins.
type jobDef struct {
	clientIndex   int
	submissionKey string
	settings      *facts.JobSettings
	planOnly      bool
	plan          *workpb.Plan // the plan, before an attempt gives it a unique name

	// shape is equal for jobs with the same plan and settings. It is empty outside SetupShapes.
	shape jobspec.Shape

	calls    callsDef
	itemKind itemKind
	// isPlaceholderStream marks a stream that only occupies a slot until it is cancelled. Its driver is not simulated.
	isPlaceholderStream bool
	// queues is set for a stream whose input and results the ledger keeps.
	queues *queueStream
	// attemptCost, if set, replaces timePerRecord. It returns the bytes that an attempt reads, and how long the attempt
	// takes.
	attemptCost func(*attempt) (int64, time.Duration)

	recordCount           int
	inputGrowsOnReplan    bool           // a file's length changes each time that the job is planned
	hasFileList           bool           // its plan has a file list
	outputRecordPercent   int            // the percentage of records that reach the output
	badRecordsPerThousand int            // skipped records per thousand
	poisonRecords         []poisonRecord // records that break their attempt, in order
	typeMismatchRecord    int            // the 1-based number of a record that needs a wider type than guessed; 0 for none
	usesRemoteService     bool           // it needs a service that has outages
	areFailuresFixed      bool           // its poison records and failing calls were fixed before a retry
	maxRecordsInMemory    int            // the most records that fit in memory; 0 for no limit
	randomFailureRate     float64
	timePerRecord         time.Duration
	outputPaddingBytes    int    // extra bytes in each output
	requiredProgram       string // a program that only some workers have
	// Workers whose index modulo 4 equals workerGroupLackingFile can't see the last file. If it is 0, all workers see
	// it.
	workerGroupLackingFile int
	milliGPUs              uint32 // the first stage's need for GPUs, in thousandths
	cumulativeOutputs      []int  // cumulativeOutputs[n] is how many of the first n records pass
	cumulativeSkips        []int
	submitAt               simTime
	cancelAt               simTime // for both cancelAt and pauseAt, 0 means never
	pauseAt                simTime
	streamEndRecord        int // the record at which a serial stage ends; 0 means the last record
	sink                   streamSink
	totalSlotTime          time.Duration // the total slot time of the job's attempts
}

// poisonRecord is a record that makes an attempt fail.
type poisonRecord struct {
	recordIndex int
	kind        poisonKind
}

// poisonKind is the way in which a poison record makes an attempt fail.
type poisonKind uint8

const (
	poisonRetryable poisonKind = iota
	poisonBadData              // fails on every worker
	poisonHangs
	poisonKillsWorker // kills the worker's process
	poisonOutOfMemory // runs out of memory with fewer than two slots
	poisonKindCount
)

// firstPoisonRecordIn returns the first poison record in a range of records, or nil.
func (d *jobDef) firstPoisonRecordIn(from, to int) *poisonRecord {
	i := sort.Search(len(d.poisonRecords), func(i int) bool { return d.poisonRecords[i].recordIndex >= from })
	if i < len(d.poisonRecords) && d.poisonRecords[i].recordIndex < to {
		return &d.poisonRecords[i]
	}
	return nil
}

// drawPoisonRecords draws up to five poison records, usually of the same kind, and returns them in order.
func (w *world) drawPoisonRecords(records int) (list []poisonRecord) {
	kindCount := int(poisonKindCount)
	// Use no record that kills a worker, because the worker's other attempts would be lost too.
	if w.params.hasSingleFaultKind {
		kindCount = int(poisonKillsWorker)
	}

	kind := poisonKind(w.IntN(kindCount))
	for range w.randIntOrZero(0.3, 1, 5) {
		list = append(list, poisonRecord{w.IntN(records), kind})
		if w.chance(0.3) {
			kind = poisonKind(w.IntN(kindCount))
		}
	}
	slices.SortFunc(list, func(a, b poisonRecord) int { return a.recordIndex - b.recordIndex })
	return slices.CompactFunc(list, func(a, b poisonRecord) bool { return a.recordIndex == b.recordIndex })
}

// optionalProgram is a program that only some workers have.
const optionalProgram = "command:tool"

// drawJob draws the job of client n: its data, its settings, its plan, and then the features of special jobs.
func (w *world) drawJob(n int) *jobDef {
	d := &jobDef{
		clientIndex: n, submissionKey: fmt.Sprint("key-", n), planOnly: w.chance(0.05),
		recordCount: w.randInt(1, w.params.maxRecordsPerJob), inputGrowsOnReplan: w.chance(0.2),
		outputRecordPercent:   randElement(w, []int{0, 10, 50, 100, 100}),
		badRecordsPerThousand: w.randIntOrZero(0.2, 1, 100), maxRecordsInMemory: w.randIntOrZero(0.15, 1, 40),
		usesRemoteService: w.chance(0.3), workerGroupLackingFile: w.randIntOrZero(0.1, 1, 3),
		timePerRecord: w.randDuration(time.Millisecond, 20*time.Millisecond), outputPaddingBytes: w.params.outputPaddingBytes,
		submitAt: w.randDuration(0, 20*time.Second),
		cancelAt: w.randDurationOrZero(0.1, 30*time.Second),
		pauseAt:  w.randDurationOrZero(0.2, 20*time.Second),
	}
	d.poisonRecords = w.drawPoisonRecords(d.recordCount)
	if w.chance(0.2) {
		d.randomFailureRate = 0.3 * w.Float64()
	}
	if w.chance(0.1) {
		d.requiredProgram = optionalProgram
	}

	d.settings = w.drawSettings()
	d.settings.AwaitsReader = w.chance(0.5)
	if d.prefersToWait() && d.recordCount%3 == 0 { // the job is forgotten while its result is still held
		d.settings.Retention = model.DurationOrNil(time.Second)
	}
	d.plan = &workpb.Plan{Fragments: w.drawFragments(d.recordCount), Stages: w.drawStages(d)}
	if w.chance(0.35) {
		w.addCallStage(d)
	} else if w.chance(0.5) {
		w.convertPlanToDAG(d)
	}
	if d.recordCount%2 == 0 {
		replaceCommitWithSendStage(d.plan)
	}
	if d.hasHangingRecord() {
		d.settings.Limits.BatchTimeout = model.DurationOrNil(w.randDuration(time.Second, 20*time.Second))
	}

	streamChance := 0.1
	if w.params.hasSlotContention {
		streamChance = 0.7
		d.settings.Priority = 0
		d.submitAt = d.submitAt / 4
	}
	if w.params.positionsPerRecord == 1 && w.chance(streamChance) {
		w.convertToStream(d)
	}

	// In a world with few kinds of fault, make the job more likely to suffer from them.
	if w.params.hasOnlyDataFaults && len(d.poisonRecords) == 0 && w.chance(0.25) {
		d.poisonRecords = []poisonRecord{{w.IntN(d.recordCount), poisonKillsWorker}}
	}
	if w.params.hasOnlyServiceOutages {
		d.usesRemoteService = true
		d.settings.MaxAttempts = uint32(w.randInt(1, 2))
	}

	w.maybeAddLargeJobTraits(d)
	d.maybeAddTypeMismatch()
	w.addRateAndResourceNeeds(d)
	d.computeCumulativeCounts()
	return d
}

// hasHangingRecord reports whether one of the job's records hangs.
func (d *jobDef) hasHangingRecord() bool {
	return slices.ContainsFunc(d.poisonRecords, func(f poisonRecord) bool { return f.kind == poisonHangs })
}

// hasWorkerKillingRecord reports whether one of the job's records kills a worker's process.
func (d *jobDef) hasWorkerKillingRecord() bool {
	return slices.ContainsFunc(d.poisonRecords, func(f poisonRecord) bool { return f.kind == poisonKillsWorker })
}

// maybeAddTypeMismatch turns half of the jobs without a program into pure SQL jobs. Most of these SQL jobs get a record
// that needs a wider type.
func (d *jobDef) maybeAddTypeMismatch() {
	roll := hashUint64s(uint64(d.clientIndex), uint64(d.recordCount), uint64(d.timePerRecord))
	d.settings.IsRestartable = roll%2 == 0 && d.requiredProgram == "" && !d.runsUserCode() && !d.plan.Stages[0].Cut.GetSerial()
	if d.settings.IsRestartable && roll/2%4 > 0 {
		d.typeMismatchRecord = 1 + int(roll/8%uint64(d.recordCount))
	}
}

// convertToStream turns a job into a stream. Its batches run one after another, and each continues from the previous
// batch's checkpoint.
func (w *world) convertToStream(d *jobDef) {
	d.recordCount = w.randInt(1, 30)
	d.poisonRecords = nil
	d.badRecordsPerThousand = 0
	d.maxRecordsInMemory = 0
	d.workerGroupLackingFile = 0
	d.settings.Limits.BatchTimeout = nil
	d.streamEndRecord = w.randIntOrZero(0.5, 1, d.recordCount)

	// Usually make the records so slow that the stream gets executors.
	if w.chance(0.7) {
		d.timePerRecord = w.randDuration(100*time.Millisecond, time.Second)
	}

	d.plan = &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(d.recordCount)}},
		Stages: []*workpb.StagePlan{{
			Name: "serial", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
		}},
	}
}

// randIntOrZero draws a number with probability p, and otherwise returns 0.
func (w *world) randIntOrZero(p float64, low, high int) int {
	if w.chance(p) {
		return w.randInt(low, high)
	}
	return 0
}

// randDurationOrZero draws a duration with probability p, and otherwise returns 0.
func (w *world) randDurationOrZero(p float64, longest time.Duration) time.Duration {
	if w.chance(p) {
		return w.randDuration(1, longest)
	}
	return 0
}

// computeCumulativeCounts computes the running totals of output and skipped records. They cover twice the job's
// records, because the input may grow when the job is planned again.
func (d *jobDef) computeCumulativeCounts() {
	d.cumulativeOutputs = make([]int, 2*d.recordCount+1)
	d.cumulativeSkips = make([]int, 2*d.recordCount+1)
	for r := range 2 * d.recordCount {
		d.cumulativeOutputs[r+1], d.cumulativeSkips[r+1] = d.cumulativeOutputs[r], d.cumulativeSkips[r]
		switch {
		case int(hashUint64s(uint64(d.clientIndex), uint64(r), 1)%1000) < d.badRecordsPerThousand:
			d.cumulativeSkips[r+1]++
		case int(hashUint64s(uint64(d.clientIndex), uint64(r), 2)%100) < d.outputRecordPercent:
			d.cumulativeOutputs[r+1]++
		}
	}
}

func (w *world) drawBadRecordLimit() *facts.BadRecordLimit {
	if w.chance(0.2) {
		return &facts.BadRecordLimit{Fraction: randElement(w, []float64{0.01, 0.1, 0.5})}
	}
	return &facts.BadRecordLimit{MaxRecords: uint64(w.randInt(0, randElement(w, []int{0, 3, 100, 100, 100})))}
}

// combineStepIf returns a stage's combine step, or nil if it has none.
func combineStepIf(has bool) *workpb.Step {
	if has {
		return &workpb.Step{}
	}
	return nil
}

func (w *world) drawSettings() *facts.JobSettings {
	s := &facts.JobSettings{
		Priority: int32(w.randIntOrZero(0.5, -1, 1)) * preemptingPriorityGap / 2,
		User:     randElement(w, []string{"", "ann", "bob"}), ReadOnce: w.chance(0.2),
		StartAfter:  model.DurationOrNil(w.randDurationOrZero(0.2, 10*time.Second)),
		Retention:   model.DurationOrNil(w.randDurationOrZero(0.2, 10*time.Minute)),
		MaxAttempts: uint32(w.randIntOrZero(0.3, 1, 6)), MaxBad: w.drawBadRecordLimit(),
		Limits: &pb.Limits{
			Deadline:    model.DurationOrNil(w.randDurationOrZero(0.1, time.Minute)),
			RetryBudget: uint64(w.randIntOrZero(0.1, 1, 20)),
			Concurrency: uint32(w.randIntOrZero(0.2, 1, 4)),
		},
	}

	if speculate := w.chance(0.5); w.chance(0.4) {
		s.Speculate = &speculate
	}
	if w.chance(0.5) {
		s.Weight = 0.1 + 4*w.Float64()
	}
	if w.chance(0.1) {
		s.RequiredLabels = map[string]string{"zone": "a"}
	}
	return s
}

// drawFragments draws files with a given total of records.
func (w *world) drawFragments(records int) (list []*workpb.Fragment) {
	unit := randElement(w, []workpb.Unit{workpb.Unit_UNIT_BYTES, workpb.Unit_UNIT_ROWS, workpb.Unit_UNIT_RECORDS})
	files := w.randInt(1, min(records, randElement(w, []int{1, 1, 5, 5, 60, 60, records})))
	for i := range files {
		n := records*(i+1)/files - records*i/files
		f := &workpb.Fragment{Unit: unit, Extent: int64(n) * w.params.positionsPerRecord, Whole: w.chance(0.1)}
		if unit != workpb.Unit_UNIT_RECORDS {
			f.SizeBytes = f.Extent
		}
		if w.chance(0.1) {
			for r := w.randInt(1, 9); r < n; r += w.randInt(1, 9) {
				f.Cuts = append(f.Cuts, int64(r)*w.params.positionsPerRecord)
			}
		}
		list = append(list, f)
	}
	return list
}

// drawScanStage draws a stage that reads files.
func (w *world) drawScanStage(d *jobDef) *workpb.StagePlan {
	s := &workpb.StagePlan{
		Name: "scan", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
		Combine: combineStepIf(w.chance(0.5)),
	}
	s.Cut = &workpb.CutPolicy{
		Rule:       workpb.CutRule(w.randInt(0, 5)),
		Size:       int64(w.randInt(1, 30)),
		WholeFiles: w.chance(0.1),
		Seen:       w.chance(0.2),
		MaxFiles:   uint32(w.randInt(0, 5)),
	}
	s.Cut.LeastBytes = int64(w.randIntOrZero(0.1, 1, 50)) * w.params.positionsPerRecord
	if s.Cut.GetRule().IsSize() {
		s.Cut.Size *= w.params.positionsPerRecord
	}
	if w.chance(0.2) {
		limit := int64(w.randInt(0, d.recordCount))
		s.PrefixLimit = &limit
	}
	return s
}

// drawStages draws a source stage, up to three stages that collect the previous one's output, and sometimes a commit.
func (w *world) drawStages(d *jobDef) []*workpb.StagePlan {
	first := w.drawScanStage(d)
	if d.requiredProgram != "" && w.chance(0.5) {
		// Declare the program in the plan. Without this, a missing program is noticed only when an attempt runs.
		first.Requires = []string{d.requiredProgram}
		if d.recordCount%2 == 0 {
			d.settings.MaxAttempts = 1
		}
	}
	list := []*workpb.StagePlan{first}
	for i := range w.randInt(0, 3) {
		list = append(list, &workpb.StagePlan{
			Name: fmt.Sprint("then-", i), Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
			Combine: combineStepIf(w.chance(0.3)),
		})
	}
	if w.chance(0.2) {
		list[len(list)-1].Output = workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED
		list = append(list,
			&workpb.StagePlan{Name: "list", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Commits: true},
			&workpb.StagePlan{Name: "place", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Commits: true})
	}
	return list
}

// replaceCommitWithSendStage replaces the two commit stages of a plan, if it has them, with a send stage.
func replaceCommitWithSendStage(p *workpb.Plan) {
	if n := len(p.Stages); p.Stages[n-1].Commits {
		step := &workpb.Step{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: workpb.CommitPhase_COMMIT_PHASE_SEND}}}
		p.Stages[n-3].Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		p.Stages = append(p.Stages[:n-2], &workpb.StagePlan{
			Name: "send", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Steps: []*workpb.Step{step}, Commits: true,
		})
	}
}

// buildPlanForAttempt returns the plan that a planning attempt produces. Each attempt's plan is unique, so that the
// checker notices work that was based on a plan which the log didn't accept. The simulation borrows two fields that it
// otherwise doesn't need: SinkMarker contains the plan's ID, and Mixed records whether its types were widened.
func (d *jobDef) buildPlanForAttempt(w *world, attempt uint64, widened bool) *workpb.Plan {
	p := model.ShallowCopy(d.plan)
	if n := len(p.Fragments) - 1; d.inputGrowsOnReplan && len(p.Fragments[n].Cuts) == 0 {
		last := model.ShallowCopy(p.Fragments[n])
		last.Extent += int64(hashUint64s(attempt)%uint64(d.recordCount)) * w.params.positionsPerRecord
		p.Fragments = append(p.Fragments[:n:n], last)
	}
	p.SinkMarker = fmt.Sprint(uint64(d.clientIndex)<<32 | hashUint64s(attempt)>>32)
	p.Mixed = widened
	return p
}

// isWidened reports whether a plan was made with wider types.
func isWidened(p *workpb.Plan) bool { return p.Mixed }

// uniquePlanID returns a plan's ID, whose upper 32 bits are the index of the job's client.
func uniquePlanID(p *workpb.Plan) uint64 { return parseUintOrZero(p.SinkMarker) }

// parseUintOrZero parses a decimal number. It returns 0 for "".
func parseUintOrZero(text string) uint64 {
	n, _ := strconv.ParseUint(text, 10, 64)
	return n
}

// sourceRecordRange returns the records that begin in a range of the source.
func (w *world) sourceRecordRange(from, to model.Position) (int, int) {
	g := model.Position(w.params.positionsPerRecord)
	return int((from + g - 1) / g), int((to + g - 1) / g)
}

// outputChunk is one attempt's output for a range. A merged output is a list of chunks.
type outputChunk struct {
	InputHash    uint64 // a hash of its input: the plan, and the outputs of other stages
	From, To     uint32 // a range of records if the stage has records, or else of positions
	AttemptID    uint64 // identifies the lease
	PaddingBytes uint64
}

const chunkHeaderBytes = 32

// encode returns a chunk as an output of one frame.
func (p outputChunk) encode() []byte {
	b := make([]byte, chunkHeaderBytes+p.PaddingBytes)
	binary.BigEndian.PutUint64(b, p.InputHash)
	binary.BigEndian.PutUint32(b[8:], p.From)
	binary.BigEndian.PutUint32(b[12:], p.To)
	binary.BigEndian.PutUint64(b[16:], p.AttemptID)
	binary.BigEndian.PutUint64(b[24:], p.PaddingBytes)
	return jobdata.AppendFrame(jobdata.AppendFrame(nil, b))
}

func decodeChunks(b []byte) (list []outputChunk) {
	const header = jobdata.ChunkHeaderBytes // a header precedes each frame, and another ends each output
	for len(b) > 0 {
		b = b[header:]
		p := outputChunk{
			binary.BigEndian.Uint64(b), binary.BigEndian.Uint32(b[8:]), binary.BigEndian.Uint32(b[12:]),
			binary.BigEndian.Uint64(b[16:]), binary.BigEndian.Uint64(b[24:]),
		}
		list = append(list, p)
		b = b[chunkHeaderBytes+p.PaddingBytes+header:]
	}
	return list
}

// hashChunks hashes a list of chunks.
func hashChunks(list []outputChunk) uint64 {
	h := uint64(len(list))
	for _, p := range list {
		h = hashUint64s(h, p.InputHash, uint64(p.From), uint64(p.To), p.AttemptID)
	}
	return h
}
