package planner

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A function may take a long time for each record, so its batches must be able to begin and end at any record.
// That is possible if the function reads the source directly. Otherwise the function's input is stored, and a new
// stage reads it with one position per record.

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
	// numbered means that a record's position must equal the number of records before it, even if that requires
	// counting a large source. Blank lines, comments and unreadable records are counted too.
	numbered bool
	// oneCall has the same meaning as in workpb.Calls.
	oneCall bool
	// hasState means that the step needs all records in one batch.
	hasState bool
}

// prepareCalls makes the current stage ready for a step that calls the user's code. The steps so far must already
// produce that step's input, and the caller must add the step next.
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
		calls = &workpb.CallTraits{
			Step:    uint32(len(stage.GetSteps())),
			MayStop: divisible && !how.wholeBatch,
			Retries: jobspec.CallRetries(jobspec.LimitsOf(b.spec, b.last.stage).Retries, how.program),
			Shared:  how.shared, Timed: true, OneCall: how.oneCall,
		}
		stage.Calls, b.numbered = calls, b.numbered || how.numbered && scansInput(stage)
	}
	calls.Positions = max(calls.GetPositions(), int64(how.records), 1)
	calls.Timed = calls.GetTimed() && how.timed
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
		// A worker may not find inline CSV records by position: they have no offsets, and a header or a comment
		// takes a position too.
		case pb.Format_FORMAT_CSV:
			return f.Place() == "" && (!b.flow.source || len(b.spec.GetSource().GetLists()) == 0)
		// Inline JSON records can be counted only by the step that reads them, so no other step may come first.
		case pb.Format_FORMAT_JSON:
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

// wantsOwnLeases reports whether a Python function should run as a separate stage of a pipeline. In a separate
// stage, each call gets its full number of records, and the function holds no GPU or cores while the earlier steps
// run. Also, a failure in one stage then doesn't repeat the other stage's calls, which may cost money.
func (b *builder) wantsOwnLeases(how caller) bool {
	s := b.last.stage
	sum := needs.Of(b.current)
	if s.GetPython() == "" || sum.Warm == 0 {
		return false
	}
	isPaid := b.hasRate() || jobspec.LimitsOf(b.spec, s).GetRate() != nil
	// Both need GPUs. A pipeline has at most one stage with GPUs (see linkPipelines), so separate them only for a
	// rate limit.
	if sum.GPUs > 0 && s.GetGpus() > 0 {
		return isPaid
	}
	hasNeeds := sum.GPUs > 0 || s.GetGpus() > 0 || max(sum.CPUs, int(s.GetCpus())) > 1
	mayBePaid := isPaid || slices.ContainsFunc(b.current.GetSteps(), b.storesResults)
	return mayBePaid || hasNeeds || how.records > 1
}

// storesResults reports whether a step of the current stage computes its results with one Python call per record,
// so that they are worth storing. It is false for a step that adds a column to a source of the format "files",
// because storing those records would read the content of each file.
func (b *builder) storesResults(step *workpb.Step) bool {
	options := step.GetPython().GetOptions()
	if step.GetPython() == nil || options.GetBatches() || options.GetFilter() {
		return false
	}
	return options.GetColumn() == "" || !scansInput(b.current) || b.plan.GetFormat() != pb.Format_FORMAT_FILES
}

// hasRate reports whether a step of the current stage has a rate limit.
func (b *builder) hasRate() bool { return b.limits().OfBatches(b.current).GetRate() != nil }

// manyShards is enough WebDataset shards to keep all slots busy with one shard per batch. With at least this many
// shards, a function reads them directly, because a stored copy of their samples might not fit on any disk.
const manyShards = 32

// mayStoreInput reports whether the output of the steps so far may be stored, to become the input of a new stage.
func (b *builder) mayStoreInput(how caller) bool {
	switch {
	case b.flow.kind() != workpb.OutputKind_OUTPUT_KIND_ARROW, len(b.current.GetSteps()) == 0 && !b.deps.hasSQL():
		return false
	// The user has chosen how this input is divided into batches, and a new stage would change that.
	case !jobspec.Forwards(b.last.stage.GetExchange()):
		return false
	case b.keepsItems(), how.hasState:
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

// beginOverRecords ends the current stage. It begins a new stage that reads the old stage's output, with one
// position per record.
func (b *builder) beginOverRecords() error {
	switch {
	case len(b.current.GetSteps()) > 0:
	// Copy an Arrow source with a read step, because a query would change its types.
	case b.flow.source && b.flow.format == pb.Format_FORMAT_ARROW:
		b.read(b.flow.columns)
	default:
		if err := b.copyAll(false); err != nil {
			return err
		}
	}
	if b.input.stage != nil {
		b.current.Name = b.input.name
	}
	b.begin(&workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.cut(), Reads: []*workpb.StageRead{b.forwarded()},
	}, b.flow)
	b.spreadAnswer = true
	return nil
}

// forwarded returns a Read of the latest stage's output that sends each record to exactly one batch.
func (b *builder) forwarded() *workpb.StageRead {
	return &workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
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

// leaveCrowdedStage begins a new stage if a machine may run far more batches of the current stage than it has
// cores. Otherwise each of those concurrent batches would need its own instance of DuckDB, or write its own file.
func (b *builder) leaveCrowdedStage() {
	keepsBatches := b.isOneBatch() || b.keepsItems() || b.spec.GetFollow() != nil
	if b.isCrowded() && !keepsBatches && len(b.flow.columns) > 0 {
		b.begin(b.partitioned(b.forwarded()), b.flow)
		b.spreadAnswer = true
	}
}

// mayEndEarly reports whether a stage can stop as soon as it has produced enough records. A stage that reads
// partitions can't.
func mayEndEarly(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE || stage.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// limitCalls makes a function's calls stop once the following query has enough records for its LIMIT. It is used
// when the function's result columns are unknown.
func (b *builder) limitCalls(d *derive.Derivation) {
	switch {
	// The calls can't stop early here, because the stage counts lines, but a record may span several lines.
	case b.flow.framed != nil && d.Limited:
		b.addNote(note.LimitWaits.New())
	case b.current.GetCalls() == nil && !runsRowByRow(b.current), !mayEndEarly(b.current):
	case d.FirstRecords != nil:
		b.current.PrefixLimit = d.FirstRecords
	case d.Limited:
		b.addNote(note.Detail("stage " + b.name + ": the LIMIT can stop the calls before it only if their columns are declared, " + columnsHint))
	}
}

// The planner counts the records of a text source if the source has at most countedBytes. That takes milliseconds.
// If each call gets a fixed number of records, the limit is countedBytesForSize instead. Without a count, batches
// are cut by bytes, and each batch would end with a call that is not full.
const countedBytes, countedBytesForSize = 4 << 20, 64 << 20
