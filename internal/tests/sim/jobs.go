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
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// jobDef defines a job and its data. Records are numbered, and the definition alone determines what happens to
// each record. A record covers params.recordWidth positions, and belongs to the batch in which it begins.
type jobDef struct {
	number   int
	key      string
	settings *facts.JobSettings
	planOnly bool
	plan     *workpb.Plan // the plan, before an attempt gives it a unique name

	calls callsDef
	items itemKind
	// endless marks a stream that only occupies a slot until it is cancelled. Its driver is not simulated.
	endless bool
	// cost, if set, replaces perRecord. It returns the bytes that an attempt reads, and how long the attempt takes.
	cost func(*attempt) (int64, time.Duration)

	records   int
	grows     bool   // a file's length changes each time that the job is planned
	listed    bool   // its plan has a file list
	passing   int    // the percentage of records that reach the output
	bad       int    // skipped records per thousand
	flaws     []flaw // records that break their attempt, in order
	misfit    int    // the 1-based number of a record that needs a wider type than guessed; 0 for none
	remote    bool   // it needs a service that has outages
	fixed     bool   // its flaws were fixed before a retry
	memory    int    // the most records that fit in memory; 0 for no limit
	flaky     float64
	perRecord time.Duration
	padding   int    // extra bytes in each output
	needs     string // a program that only some workers have
	// Workers whose index modulo 4 equals hidden can't see the last file. If it is 0, all workers see it.
	hidden    int
	milliGPUs uint32 // the first stage's need for GPUs, in thousandths
	passed    []int  // passed[n] is how many of the first n records pass
	skipped   []int
	submitAt  moment
	cancelAt  moment // for both cancelAt and pauseAt, 0 means never
	pauseAt   moment
	ends      int // the record at which a serial stage ends; 0 means the last record
	sink      streamSink
	slotTime  time.Duration // the total slot time of the job's attempts
}

// flaw is a record that makes an attempt fail.
type flaw struct {
	record int
	kind   flawKind
}

// flawKind is the way in which a flawed record makes an attempt fail.
type flawKind uint8

const (
	fails   flawKind = iota
	badData          // fails on every worker
	hangs
	kills       // kills the worker's process
	needsMemory // runs out of memory with fewer than two slots
	flawKinds
)

// flawIn returns the first flaw in a range of records, or nil.
func (d *jobDef) flawIn(from, to int) *flaw {
	i := sort.Search(len(d.flaws), func(i int) bool { return d.flaws[i].record >= from })
	if i < len(d.flaws) && d.flaws[i].record < to {
		return &d.flaws[i]
	}
	return nil
}

// drawFlaws draws a job's flaws.
func (w *world) drawFlaws(records int) (list []flaw) {
	most := int(flawKinds)
	// Use no flaw that kills a worker, because the worker's other attempts would be lost too.
	if w.params.steady {
		most = int(kills)
	}
	kind := flawKind(w.IntN(most))
	for range w.maybeNumber(0.3, 1, 5) {
		list = append(list, flaw{w.IntN(records), kind})
		if w.chance(0.3) {
			kind = flawKind(w.IntN(most))
		}
	}
	slices.SortFunc(list, func(a, b flaw) int { return a.record - b.record })
	return slices.CompactFunc(list, func(a, b flaw) bool { return a.record == b.record })
}

// tool is a program that only some workers have.
const tool = "command:tool"

// drawJob draws a job.
func (w *world) drawJob(n int) *jobDef {
	d := &jobDef{
		number: n, key: fmt.Sprint("key-", n), planOnly: w.chance(0.05),
		records: w.pick(1, w.params.records), grows: w.chance(0.2), passing: one(w, []int{0, 10, 50, 100, 100}),
		bad: w.maybeNumber(0.2, 1, 100), memory: w.maybeNumber(0.15, 1, 40), remote: w.chance(0.3), hidden: w.maybeNumber(0.1, 1, 3),
		perRecord: w.between(time.Millisecond, 20*time.Millisecond), padding: w.params.padding,
		submitAt: w.between(0, 20*time.Second),
		cancelAt: w.maybeDuration(0.1, 30*time.Second),
		pauseAt:  w.maybeDuration(0.2, 20*time.Second),
	}
	d.flaws = w.drawFlaws(d.records)
	if w.chance(0.2) {
		d.flaky = 0.3 * w.Float64()
	}
	if w.chance(0.1) {
		d.needs = tool
	}
	d.settings = w.drawSettings()
	d.plan = &workpb.Plan{Fragments: w.drawFragments(d.records), Stages: w.drawStages(d)}
	if w.chance(0.35) {
		w.addCalls(d)
	} else if w.chance(0.5) {
		w.makeGraph(d)
	}
	if d.records%2 == 0 {
		sendInstead(d.plan)
	}
	if d.hangs() {
		d.settings.Limits.BatchTimeout = model.DurationOrNil(w.between(time.Second, 20*time.Second))
	}
	streams := 0.1
	if w.params.crowded {
		streams = 0.7
		d.settings.Priority = 0
		d.submitAt = d.submitAt / 4
	}
	if w.params.recordWidth == 1 && w.chance(streams) {
		w.makeSerial(d)
	}
	if w.params.faultless && len(d.flaws) == 0 && w.chance(0.25) {
		d.flaws = []flaw{{w.IntN(d.records), kills}}
	}
	if w.params.onlyOutages {
		d.remote = true
		d.settings.MaxAttempts = uint32(w.pick(1, 2))
	}
	w.makeLarge(d)
	d.addMisfit()
	w.addNeeds(d)
	d.count()
	return d
}

// hangs reports whether one of the job's records hangs.
func (d *jobDef) hangs() bool {
	return slices.ContainsFunc(d.flaws, func(f flaw) bool { return f.kind == hangs })
}

// kills reports whether one of the job's records kills a worker's process.
func (d *jobDef) kills() bool {
	return slices.ContainsFunc(d.flaws, func(f flaw) bool { return f.kind == kills })
}

// addMisfit turns half of the jobs without a program into pure SQL jobs. Most of these SQL jobs get a record that
// needs a wider type.
func (d *jobDef) addMisfit() {
	roll := dice(uint64(d.number), uint64(d.records), uint64(d.perRecord))
	d.settings.IsRestartable = roll%2 == 0 && d.needs == "" && !d.runsUsersCode() && !d.plan.Stages[0].Cut.GetSerial()
	if d.settings.IsRestartable && roll/2%4 > 0 {
		d.misfit = 1 + int(roll/8%uint64(d.records))
	}
}

// makeSerial turns a job into a stream. Its batches run one after another, and each continues from the previous
// batch's checkpoint.
func (w *world) makeSerial(d *jobDef) {
	d.records = w.pick(1, 30)
	d.flaws = nil
	d.bad = 0
	d.memory = 0
	d.hidden = 0
	d.settings.Limits.BatchTimeout = nil
	d.ends = w.maybeNumber(0.5, 1, d.records)
	// Usually make the records so slow that the stream gets executors.
	if w.chance(0.7) {
		d.perRecord = w.between(100*time.Millisecond, time.Second)
	}
	d.plan = &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(d.records)}},
		Stages: []*workpb.StagePlan{{
			Name: "serial", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
		}},
	}
}

// maybeNumber draws a number with probability p, and otherwise returns 0.
func (w *world) maybeNumber(p float64, low, high int) int {
	if w.chance(p) {
		return w.pick(low, high)
	}
	return 0
}

// maybeDuration draws a duration with probability p, and otherwise returns 0.
func (w *world) maybeDuration(p float64, longest time.Duration) time.Duration {
	if w.chance(p) {
		return w.between(1, longest)
	}
	return 0
}

// count computes the running totals of passed and skipped records.
func (d *jobDef) count() {
	d.passed = make([]int, 2*d.records+1)
	d.skipped = make([]int, 2*d.records+1)
	for r := range 2 * d.records {
		d.passed[r+1], d.skipped[r+1] = d.passed[r], d.skipped[r]
		switch {
		case int(dice(uint64(d.number), uint64(r), 1)%1000) < d.bad:
			d.skipped[r+1]++
		case int(dice(uint64(d.number), uint64(r), 2)%100) < d.passing:
			d.passed[r+1]++
		}
	}
}

func (w *world) drawAllowance() *facts.BadRecordLimit {
	if w.chance(0.2) {
		return &facts.BadRecordLimit{Fraction: one(w, []float64{0.01, 0.1, 0.5})}
	}
	return &facts.BadRecordLimit{MaxRecords: uint64(w.pick(0, one(w, []int{0, 3, 100, 100, 100})))}
}

// combiner returns a stage's combine step, or nil if it has none.
func combiner(has bool) *workpb.Step {
	if has {
		return &workpb.Step{}
	}
	return nil
}

func (w *world) drawSettings() *facts.JobSettings {
	s := &facts.JobSettings{
		Priority: int32(w.maybeNumber(0.5, -1, 1)), User: one(w, []string{"", "ann", "bob"}), ReadOnce: w.chance(0.2),
		StartDelay:  model.DurationOrNil(w.maybeDuration(0.2, 10*time.Second)),
		Retention:   model.DurationOrNil(w.maybeDuration(0.2, 10*time.Minute)),
		MaxAttempts: uint32(w.maybeNumber(0.3, 1, 6)), MaxBad: w.drawAllowance(),
		Limits: &pb.Limits{
			Deadline:    model.DurationOrNil(w.maybeDuration(0.1, time.Minute)),
			RetryBudget: uint64(w.maybeNumber(0.1, 1, 20)),
			Concurrency: uint32(w.maybeNumber(0.2, 1, 4)),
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
	unit := one(w, []workpb.Unit{workpb.Unit_UNIT_BYTES, workpb.Unit_UNIT_ROWS, workpb.Unit_UNIT_RECORDS})
	files := w.pick(1, min(records, one(w, []int{1, 1, 5, 5, 60, 60, records})))
	for i := range files {
		n := records*(i+1)/files - records*i/files
		f := &workpb.Fragment{Unit: unit, Extent: int64(n) * w.params.recordWidth, Whole: w.chance(0.1)}
		if unit != workpb.Unit_UNIT_RECORDS {
			f.SizeBytes = f.Extent
		}
		if w.chance(0.1) {
			for r := w.pick(1, 9); r < n; r += w.pick(1, 9) {
				f.Cuts = append(f.Cuts, int64(r)*w.params.recordWidth)
			}
		}
		list = append(list, f)
	}
	return list
}

// drawScan draws a stage that reads files.
func (w *world) drawScan(d *jobDef) *workpb.StagePlan {
	s := &workpb.StagePlan{Name: "scan", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW, Combine: combiner(w.chance(0.5))}
	s.Cut = &workpb.CutPolicy{
		Rule:       workpb.CutRule(w.pick(0, 5)),
		Size:       int64(w.pick(1, 30)),
		WholeFiles: w.chance(0.1),
		Seen:       w.chance(0.2),
		MaxFiles:   uint32(w.pick(0, 5)),
	}
	s.Cut.LeastBytes = int64(w.maybeNumber(0.1, 1, 50)) * w.params.recordWidth
	if s.Cut.GetRule().IsSize() {
		s.Cut.Size *= w.params.recordWidth
	}
	if w.chance(0.2) {
		limit := int64(w.pick(0, d.records))
		s.PrefixLimit = &limit
	}
	return s
}

// drawStages draws a source stage, up to three collect stages, and sometimes a commit.
func (w *world) drawStages(d *jobDef) []*workpb.StagePlan {
	first := w.drawScan(d)
	if d.needs != "" && w.chance(0.5) {
		// Declare the program in the plan. Without this, a missing program is noticed only when an attempt runs.
		first.Requires = []string{d.needs}
		if d.records%2 == 0 {
			d.settings.MaxAttempts = 1
		}
	}
	list := []*workpb.StagePlan{first}
	for i := range w.pick(0, 3) {
		list = append(list, &workpb.StagePlan{Name: fmt.Sprint("then-", i), Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_ARROW, Combine: combiner(w.chance(0.3))})
	}
	if w.chance(0.2) {
		list[len(list)-1].Output = workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED
		list = append(list,
			&workpb.StagePlan{Name: "list", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Commits: true},
			&workpb.StagePlan{Name: "place", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Commits: true})
	}
	return list
}

// sendInstead replaces the two commit stages of a plan, if it has them, with a send stage.
func sendInstead(p *workpb.Plan) {
	if n := len(p.Stages); p.Stages[n-1].Commits {
		step := &workpb.Step{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: workpb.CommitPhase_COMMIT_PHASE_SEND}}}
		p.Stages[n-3].Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		p.Stages = append(p.Stages[:n-2], &workpb.StagePlan{Name: "send", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Steps: []*workpb.Step{step}, Commits: true})
	}
}

// planned returns the plan that a planning attempt produces. The plan has a unique name, and records whether it
// was made with wider types.
func (d *jobDef) planned(w *world, attempt uint64, widened bool) *workpb.Plan {
	p := model.ShallowCopy(d.plan)
	if n := len(p.Fragments) - 1; d.grows && len(p.Fragments[n].Cuts) == 0 {
		last := model.ShallowCopy(p.Fragments[n])
		last.Extent += int64(dice(attempt)%uint64(d.records)) * w.params.recordWidth
		p.Fragments = append(p.Fragments[:n:n], last)
	}
	p.SinkMarker = fmt.Sprint(uint64(d.number)<<32 | dice(attempt)>>32)
	p.Mixed = widened
	return p
}

// isWidened reports whether a plan was made with wider types.
func isWidened(p *workpb.Plan) bool { return p.Mixed }

// planName returns the unique name of a plan.
func planName(p *workpb.Plan) uint64 { return number(p.SinkMarker) }

// number parses a decimal number. It returns 0 for "".
func number(text string) uint64 {
	n, _ := strconv.ParseUint(text, 10, 64)
	return n
}

// recordsOf returns the records that begin in a range of the source.
func (w *world) recordsOf(from, to model.Position) (int, int) {
	g := model.Position(w.params.recordWidth)
	return int((from + g - 1) / g), int((to + g - 1) / g)
}

// piece is one attempt's output for a range. A merged output is a list of pieces.
type piece struct {
	Read     uint64 // a hash of its input: the plan, and the outputs of other stages
	From, To uint32 // a range of records if the stage has records, or else of positions
	Attempt  uint64 // identifies the lease
	Padding  uint64
}

const pieceSize = 32

// encode returns a piece as an output of one frame.
func (p piece) encode() []byte {
	b := make([]byte, pieceSize+p.Padding)
	binary.BigEndian.PutUint64(b, p.Read)
	binary.BigEndian.PutUint32(b[8:], p.From)
	binary.BigEndian.PutUint32(b[12:], p.To)
	binary.BigEndian.PutUint64(b[16:], p.Attempt)
	binary.BigEndian.PutUint64(b[24:], p.Padding)
	return output.Append(output.Append(nil, b))
}

func decodePieces(b []byte) (list []piece) {
	const header = output.HeaderBytes // a header precedes each frame, and another ends each output
	for len(b) > 0 {
		b = b[header:]
		p := piece{
			binary.BigEndian.Uint64(b), binary.BigEndian.Uint32(b[8:]), binary.BigEndian.Uint32(b[12:]),
			binary.BigEndian.Uint64(b[16:]), binary.BigEndian.Uint64(b[24:]),
		}
		list = append(list, p)
		b = b[pieceSize+p.Padding+header:]
	}
	return list
}

// sumOf hashes a list of pieces.
func sumOf(list []piece) uint64 {
	h := uint64(len(list))
	for _, p := range list {
		h = dice(h, p.Read, uint64(p.From), uint64(p.To), p.Attempt)
	}
	return h
}
