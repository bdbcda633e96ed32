package planner

import (
	"context"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/formats"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/needs"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A function's records may be slow, so its batches must be able to begin and end at any record. That
// holds if the function reads the source directly. Otherwise its input is stored, and a new stage has
// those records as its positions.

// caller describes a step that calls the user's code.
type caller struct {
	// records is the number of records in a call; 0 for one, or for a whole batch.
	records uint32
	// wholeBatch means that the step can't end a batch early.
	wholeBatch bool
	// shared and timed are as in workpb.Calls.
	shared, timed bool
	// program means that each call is a run of a program. It gets a stage of calls to itself.
	program bool
	// numbered means that a record's position must be the number of records before it, however large the
	// source is. Blank lines, comments and unreadable records count.
	numbered bool
	// oneCall is as in workpb.Calls.
	oneCall bool
}

// prepareCalls makes the current stage ready for a step that calls the user's code. The flow must already
// be that step's input, and the step must be added next.
func (b *builder) prepareCalls(how caller) error {
	b.open()
	if b.spec.GetFollow() != nil {
		return b.separateNeeds()
	}
	direct := b.readsSourceDirectly() || b.current.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS && len(b.current.GetSteps()) == 0
	if !direct && !b.joinsCalls(how) && b.mayStoreInput(how) {
		if err := b.beginOverRecords(); err != nil {
			return err
		}
		direct = true
	}
	if err := b.separateNeeds(); err != nil {
		return err
	}
	stage := b.open()
	calls := stage.GetCalls()
	if calls == nil {
		divisible := direct && !b.isOneBatch()
		calls = &workpb.Calls{
			Step: uint32(len(stage.GetSteps())), MayStop: divisible && !how.wholeBatch, Retries: jobspec.CallRetries(jobspec.LimitsOf(b.spec, b.last.stage).Retries, how.program),
			Shared: how.shared, Timed: true, OneCall: how.oneCall,
		}
		stage.Calls, b.numbered = calls, b.numbered || how.numbered && scansInput(stage)
	}
	calls.Positions, calls.Timed = max(calls.GetPositions(), int64(how.records), 1), calls.GetTimed() && how.timed
	return nil
}

// readsSourceDirectly reports whether the next step gets the source's own records, each of which has a
// position that a worker can find.
func (b *builder) readsSourceDirectly() bool {
	if b.input != b.graph.source || !scansInput(b.current) || b.plan.GetDocuments() {
		return false
	}
	format := b.plan.GetFormat()
	return !slices.ContainsFunc(b.plan.GetFragments(), func(f *workpb.Fragment) bool {
		switch format {
		case pb.Format_FORMAT_CSV: // inline records have no offsets, and a header or a comment has a position too
			return f.Place() == "" && (!b.flow.source || len(b.spec.GetSource().GetLists()) == 0)
		case pb.Format_FORMAT_JSON: // only their own reader can count inline records
			return f.Place() == "" && !b.flow.source
		case pb.Format_FORMAT_PARQUET:
			return f.GetWhole()
		}
		return formats.Of(format).Decoded() && f.GetUnit() != workpb.Unit_UNIT_ROWS
	})
}

// joinsCalls reports whether a step shares the leases of the function before it, which saves storing its input.
func (b *builder) joinsCalls(how caller) bool {
	first := b.current.GetCalls()
	if first == nil || b.isOneBatch() || how.program || !b.admitsNeeds() {
		return false
	}
	sameKind := !first.GetShared() && !how.shared && !protocol.CallsProgram(b.current)
	return sameKind && b.admitsLimits() && !b.wantsOwnLeases(how)
}

// wantsOwnLeases reports whether a Python function is better off as the next stage of a pipeline. It then gets full
// calls, holds no GPU or cores for the earlier steps, and shares no failure with a paid call.
func (b *builder) wantsOwnLeases(how caller) bool {
	s, sum := b.last.stage, needs.Of(b.current)
	if s.GetPython() == "" || sum.Warm == 0 {
		return false
	}
	isPaid := b.hasRate() || jobspec.LimitsOf(b.spec, s).GetRate() != nil
	if sum.GPUs > 0 && s.GetGpus() > 0 { // see linkPipelines
		return isPaid
	}
	hasNeeds := sum.GPUs > 0 || s.GetGpus() > 0 || max(sum.CPUs, int(s.GetCpus())) > 1
	mayBePaid := isPaid || slices.ContainsFunc(b.current.GetSteps(), b.storesResults)
	return mayBePaid || hasNeeds || how.records > 1
}

// storesResults reports whether a step of the current stage makes its results by a Python call for each record. A new
// column of files doesn't count, because storing it would read the content of each file.
func (b *builder) storesResults(step *workpb.Step) bool {
	options := step.GetPython().GetOptions()
	if step.GetPython() == nil || options.GetBatches() || options.GetFilter() {
		return false
	}
	return options.GetColumn() == "" || !scansInput(b.current) || b.plan.GetFormat() != pb.Format_FORMAT_FILES
}

// hasRate reports whether a step of the current stage has a rate.
func (b *builder) hasRate() bool { return b.limits().OfBatches(b.current).GetRate() != nil }

// manyShards is how many WebDataset shards keep the slots busy as whole batches. A function then reads them itself,
// because a copy of their samples may fit no disk.
const manyShards = 32

// mayStoreInput reports whether a new stage may read the flow.
func (b *builder) mayStoreInput(how caller) bool {
	switch {
	case b.flow.kind() != workpb.OutputKind_OUTPUT_KIND_ARROW, len(b.current.GetSteps()) == 0 && !duckdb.Built:
		return false
	case !jobspec.Forwards(b.last.stage.GetExchange()): // the user has chosen the batches
		return false
	case b.keepsItems():
		return false
	}
	if how.program || b.next.GetCommandOptions().GetEachLine() {
		return true
	}
	if b.flow.source && b.plan.GetFormat() == pb.Format_FORMAT_WEBDATASET && len(b.plan.GetFragments()) >= manyShards {
		return false
	}
	programGetsFiles := b.next.GetCommand() != "" && scansInput(b.current) && !b.isOneBatch()
	return !programGetsFiles
}

// beginOverRecords ends the current stage, and begins one whose positions are its records.
func (b *builder) beginOverRecords() error {
	switch {
	case len(b.current.GetSteps()) > 0:
	case b.flow.source && b.flow.format == pb.Format_FORMAT_ARROW: // a query would change its types
		b.read(b.flow.columns)
	default:
		if err := b.copyAll(false); err != nil {
			return err
		}
	}
	if b.input.stage != nil {
		b.current.Name = b.input.name
	}
	b.begin(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.cut(), Reads: []*workpb.Read{b.forwarded()}}, b.flow)
	b.spreadAnswer = true
	return nil
}

// forwarded returns a read of the latest stage, in which each record goes to one batch.
func (b *builder) forwarded() *workpb.Read {
	return &workpb.Read{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
}

// batchesPerThread is how many batches with a query may share a core of one machine.
const batchesPerThread = 4

// isCrowded reports whether a machine may run far more batches of the current stage than it has cores.
func (b *builder) isCrowded() bool {
	isProgram := func(s *workpb.Step) bool { return s.GetCommand() != nil }
	usersCode := b.current.GetCalls() != nil || slices.ContainsFunc(b.current.GetSteps(), isProgram)
	slotsFollowJob := b.deps.FleetSlots == 0 || b.deps.ForHosts
	manySlots := slotsFollowJob && int(b.limits().OfBatches(b.current).GetConcurrency()) > batchesPerThread*max(b.deps.Threads, 1)
	return b.current.GetCalls().GetShared() || usersCode && manySlots
}

// leaveCrowdedStage begins a new stage after a crowded one. Each of its batches would otherwise need its
// own instance of DuckDB, or write its own file.
func (b *builder) leaveCrowdedStage() {
	keepsBatches := b.isOneBatch() || b.keepsItems() || b.spec.GetFollow() != nil
	if b.isCrowded() && !keepsBatches && len(b.flow.columns) > 0 {
		b.begin(b.partitioned(b.forwarded()), b.flow)
		b.spreadAnswer = true
	}
}

// mayEndEarly reports whether a stage can end when it has enough records. A stage over partitions can't.
func mayEndEarly(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE || stage.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// limitCalls ends a function's calls when the query after it has enough records, although the columns of
// those records are unknown.
func (b *builder) limitCalls(d *derive.Derivation) {
	switch {
	case b.flow.framed != nil && d.Limited: // its stage counts lines, and a record may have several
		b.addNote(note.LimitWaits.New())
	case b.current.GetCalls() == nil && !runsRowByRow(b.current), !mayEndEarly(b.current):
	case d.FirstRecords != nil:
		b.current.PrefixLimit = d.FirstRecords
	case d.Limited:
		b.addNote(planDetail("stage " + b.name + ": the LIMIT can stop the calls before it only if their columns are declared, " + columnsHint))
	}
}

// Text of up to countedBytes is counted during planning, which takes milliseconds. Calls of a fixed size
// are worth a longer count, because batches in bytes would each end with a smaller call.
const countedBytes, countedBytesForSize = 4 << 20, 64 << 20

// measureCalls prepares the source's text for the stages that call the user's code on it.
func (b *builder) measureCalls(ctx context.Context) error {
	var all []*workpb.Calls
	exact := int64(countedBytes)
	for _, stage := range b.stages {
		cut, calls := stage.GetCut(), stage.GetCalls()
		bySpeed := cut.GetRule() == workpb.CutRule_CUT_RULE_LATE && !cut.GetWholeFiles()
		if scansInput(stage) && calls != nil && (bySpeed || b.numbered) {
			if all = append(all, calls); calls.GetPositions() > 1 {
				exact = countedBytesForSize
			}
		}
	}
	fragments := b.plan.GetFragments()
	isText := formats.Of(b.plan.GetFormat()).Text && !b.plan.GetDocuments()
	if len(all) == 0 || b.planOnly || !isText || !slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetPath() != "" }) {
		return nil
	}
	if b.numbered {
		exact = math.MaxInt64
	} else if b.assumesObjects() { // a count would open them all
		exact = 0
	}
	perRecord, err := b.reader().Number(ctx, fragments, exact)
	for _, calls := range all {
		calls.Positions *= perRecord
	}
	if b.numbered && slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 }) {
		b.plan.Fragments = slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() == 0 }) // each would have a position
	}
	return err
}
