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

// A function may take a long time for each record, so its batches must be able to begin and end at any record.
// They can if the function reads the source directly. Otherwise the function's input is stored, and a new stage
// uses those records as its positions.

// caller describes a step that calls the user's code.
type caller struct {
	// records is the number of records in a call. It is 0 if a call gets a single record, or a whole batch.
	records uint32
	// wholeBatch means that the step can't end a batch early.
	wholeBatch bool
	// shared and timed have the same meaning as in workpb.Calls.
	shared, timed bool
	// program means that each call runs a program. Such a step doesn't share its stage with other calls.
	program bool
	// numbered means that a record's position must be the number of records before it, however large the
	// source is. Blank lines, comments and unreadable records count.
	numbered bool
	// oneCall has the same meaning as in workpb.Calls.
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

// readsSourceDirectly reports whether the next step gets the source's own records, and a worker can find each
// record by its position.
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

// joinsCalls reports whether a step can run in the same leases as the function before it. The step's input then
// need not be stored.
func (b *builder) joinsCalls(how caller) bool {
	first := b.current.GetCalls()
	if first == nil || b.isOneBatch() || how.program || !b.admitsNeeds() {
		return false
	}
	sameKind := !first.GetShared() && !how.shared && !protocol.CallsProgram(b.current)
	return sameKind && b.admitsLimits() && !b.wantsOwnLeases(how)
}

// wantsOwnLeases reports whether a Python function should run as a separate stage of a pipeline. A separate stage
// fills its calls completely, and holds no GPU or cores while the earlier steps run. Also, a failure in one stage
// doesn't repeat the paid calls of the other.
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

// storesResults reports whether a step of the current stage computes its results with one Python call per record.
// A step that adds a column to the format files doesn't count, because storing its results would read the content
// of each file.
func (b *builder) storesResults(step *workpb.Step) bool {
	options := step.GetPython().GetOptions()
	if step.GetPython() == nil || options.GetBatches() || options.GetFilter() {
		return false
	}
	return options.GetColumn() == "" || !scansInput(b.current) || b.plan.GetFormat() != pb.Format_FORMAT_FILES
}

// hasRate reports whether a step of the current stage has a rate limit.
func (b *builder) hasRate() bool { return b.limits().OfBatches(b.current).GetRate() != nil }

// manyShards is the number of WebDataset shards that keeps all slots busy with one shard per batch. From this
// number on, a function reads the shards directly, because a stored copy of their samples might not fit on any
// disk.
const manyShards = 32

// mayStoreInput reports whether the flow may be stored as the input of a new stage.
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

// batchesPerThread is the maximum number of concurrent query batches per core on one machine.
const batchesPerThread = 4

// isCrowded reports whether a machine may run far more batches of the current stage than it has cores.
func (b *builder) isCrowded() bool {
	isProgram := func(s *workpb.Step) bool { return s.GetCommand() != nil }
	usersCode := b.current.GetCalls() != nil || slices.ContainsFunc(b.current.GetSteps(), isProgram)
	slotsFollowJob := b.deps.FleetSlots == 0 || b.deps.ForHosts
	manySlots := slotsFollowJob && int(b.limits().OfBatches(b.current).GetConcurrency()) > batchesPerThread*max(b.deps.Threads, 1)
	return b.current.GetCalls().GetShared() || usersCode && manySlots
}

// leaveCrowdedStage begins a new stage if the current one is crowded. Otherwise each of the many concurrent
// batches would need its own instance of DuckDB, or write its own file.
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

// limitCalls makes a function's calls stop once the following query has enough records for its LIMIT. It handles
// the case in which the columns of those records are unknown.
func (b *builder) limitCalls(d *derive.Derivation) {
	switch {
	case b.flow.framed != nil && d.Limited: // the stage counts lines, but a record may span several lines
		b.addNote(note.LimitWaits.New())
	case b.current.GetCalls() == nil && !runsRowByRow(b.current), !mayEndEarly(b.current):
	case d.FirstRecords != nil:
		b.current.PrefixLimit = d.FirstRecords
	case d.Limited:
		b.addNote(planDetail("stage " + b.name + ": the LIMIT can stop the calls before it only if their columns are declared, " + columnsHint))
	}
}

// The planner counts the records of a text of up to countedBytes, which takes milliseconds. For calls with a fixed
// number of records, it counts up to countedBytesForSize. Without a count, batches are cut by bytes, and each
// would end with an undersized call.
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
	} else if b.assumesObjects() { // counting would open all objects
		exact = 0
	}
	perRecord, err := b.reader().Number(ctx, fragments, exact)
	for _, calls := range all {
		calls.Positions *= perRecord
	}
	if b.numbered && slices.ContainsFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 }) {
		// Drop the empty files, because each of them would take up a position.
		b.plan.Fragments = slices.DeleteFunc(fragments, func(f *workpb.Fragment) bool { return f.GetRecords() == 0 })
	}
	return err
}
