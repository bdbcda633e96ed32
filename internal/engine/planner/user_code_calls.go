package planner

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A function may take a long time for each record, so its batches must be able to begin and end at any record.
// That is possible if the function reads the source directly. Otherwise the function's input is stored, and a new
// stage reads it with one position per record.

// callOptions describes a step that calls the user's code.
type callOptions struct {
	// recordsPerCall is the number of records in a call. It is 0 if a call gets a single record, or a whole batch.
	recordsPerCall uint32
	// needsWholeBatch means that the step can't end a batch early.
	needsWholeBatch bool
	// sharesProcess and hasCallTimeout correspond to Shared and Timed in workpb.CallTraits.
	sharesProcess, hasCallTimeout bool
	// runsProgram means that each call runs a program. Such a step doesn't share its stage with other calls.
	runsProgram bool
	// needsRecordNumbers means that a record's position must equal the number of records before it, even if that
	// requires counting a large source. Blank lines, comments and unreadable records are counted too.
	needsRecordNumbers bool
	// isOneCallPerBatch corresponds to OneCall in workpb.CallTraits.
	isOneCallPerBatch bool
	// hasState means that the step needs all records in one batch.
	hasState bool
}

// prepareStageForCalls makes the current stage ready for a step that calls the user's code. The steps so far must
// already produce that step's input, and the caller must add the step next.
func (b *stageBuilder) prepareStageForCalls(options callOptions) error {
	b.ensureStage()
	if b.spec.GetFollow() != nil {
		return b.splitStageIfIncompatible()
	}

	// direct means that the stage's positions are those of the step's own input records.
	startsRecordStage := b.currentStage.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS && len(b.currentStage.GetSteps()) == 0
	direct := b.readsSourceDirectly() || startsRecordStage
	if !direct && !b.canShareStageWithCalls(options) && b.canMaterializeInput(options) {
		if err := b.beginRecordStage(); err != nil {
			return err
		}
		direct = true
	}
	if err := b.splitStageIfIncompatible(); err != nil {
		return err
	}

	stage := b.ensureStage()
	calls := stage.GetCalls()
	if calls == nil {
		divisible := direct && !b.isSingleBatchStage()
		calls = &workpb.CallTraits{
			Step:    uint32(len(stage.GetSteps())),
			MayStop: divisible && !options.needsWholeBatch,
			Retries: jobspec.CallRetries(jobspec.EffectiveLimits(b.spec, b.node.stage).Retries, options.runsProgram),
			Shared:  options.sharesProcess, Timed: true, OneCall: options.isOneCallPerBatch,
		}
		stage.Calls = calls
		if options.needsRecordNumbers && scansJobSource(stage) {
			b.needsRecordNumbers = true
		}
	}
	calls.Positions = max(calls.GetPositions(), int64(options.recordsPerCall), 1)
	calls.Timed = calls.GetTimed() && options.hasCallTimeout
	return nil
}

// readsSourceDirectly reports whether the next step gets the source's own records, and a worker can find each
// record by its position.
func (b *stageBuilder) readsSourceDirectly() bool {
	if b.inputNode != b.graph.source || !scansJobSource(b.currentStage) || b.plan.GetDocuments() {
		return false
	}
	format := b.plan.GetFormat()
	return !slices.ContainsFunc(b.plan.GetFragments(), func(f *workpb.Fragment) bool {
		switch format {
		// A worker may not find inline CSV records by position: they have no offsets, and a header or a comment
		// takes a position too.
		case pb.Format_FORMAT_CSV:
			return f.Place() == "" && (!b.lastOutput.isUnreadSource || len(b.spec.GetSource().GetLists()) == 0)
		// Inline JSON records can be counted only by the step that reads them, so no other step may come first.
		case pb.Format_FORMAT_JSON:
			return f.Place() == "" && !b.lastOutput.isUnreadSource
		case pb.Format_FORMAT_PARQUET:
			return f.GetWhole()
		}
		return formats.Lookup(format).IsDecodedToArrow() && f.GetUnit() != workpb.Unit_UNIT_ROWS
	})
}

// canShareStageWithCalls reports whether a step can run in the same leases as the function before it. The step's input
// then need not be stored.
func (b *stageBuilder) canShareStageWithCalls(options callOptions) bool {
	first := b.currentStage.GetCalls()
	if first == nil || b.isSingleBatchStage() || options.runsProgram || !b.hasCompatibleResources() {
		return false
	}
	sameKind := !first.GetShared() && !options.sharesProcess && !protocol.RunsProgramPerItem(b.currentStage)
	return sameKind && b.hasCompatibleLimits() && !b.needsOwnPipelineStage(options)
}

// needsOwnPipelineStage reports whether a Python function should run as a separate stage of a pipeline. In a separate
// stage, each call gets its full number of records, and the function holds no GPU or cores while the earlier steps
// run. Also, a failure in one stage then doesn't repeat the other stage's calls, which may cost money.
func (b *stageBuilder) needsOwnPipelineStage(options callOptions) bool {
	s := b.node.stage
	stageResources := b.plannedTotals(b.currentStage)
	if s.GetPython() == "" || stageResources.WarmProcessCount == 0 {
		return false
	}
	isPaid := b.hasRateLimit() || b.stepLimits().ForStep(&workpb.Step{JobStage: b.jobStageNumber(s)}).GetRate() != nil
	// Both need GPUs. A pipeline has at most one stage with GPUs (see markPipelinedStages), so separate them only for a
	// rate limit.
	if stageResources.GPUs > 0 && s.GetGpus() > 0 {
		return isPaid
	}
	hasNeeds := stageResources.GPUs > 0 || s.GetGpus() > 0 || max(stageResources.CPUs, int(b.plannedNeeds(s).GetCpus())) > 1
	mayBePaid := isPaid || slices.ContainsFunc(b.currentStage.GetSteps(), b.hasCostlyResults)
	return mayBePaid || hasNeeds || options.recordsPerCall > 1
}

// hasCostlyResults reports whether a step of the current stage computes its results with one Python call per record,
// so that they are worth storing. It is false for a step that adds a column to a source of the format "files",
// because storing those records would read the content of each file.
func (b *stageBuilder) hasCostlyResults(step *workpb.Step) bool {
	options := step.GetPython().GetOptions()
	if step.GetPython() == nil || options.GetBatches() || options.GetFilter() {
		return false
	}
	return options.GetColumn() == "" || !scansJobSource(b.currentStage) || b.plan.GetFormat() != pb.Format_FORMAT_FILES
}

// hasRateLimit reports whether a step of the current stage has a rate limit.
func (b *stageBuilder) hasRateLimit() bool {
	return b.stepLimits().CombinedForBatch(b.currentStage).GetRate() != nil
}

// minShardsForDirectRead is enough WebDataset shards to keep all slots busy with one shard per batch. With at least
// this many shards, a function reads them directly, because a stored copy of their samples might not fit on any disk.
const minShardsForDirectRead = 32

// canMaterializeInput reports whether the output of the steps so far may be stored, to become the input of a new stage.
func (b *stageBuilder) canMaterializeInput(options callOptions) bool {
	switch {
	case b.lastOutput.outputKind() != workpb.OutputKind_OUTPUT_KIND_ARROW, len(b.currentStage.GetSteps()) == 0 && !b.deps.hasSQL():
		return false
	// The user has chosen how this input is divided into batches, and a new stage would change that.
	case !jobspec.IsForwardExchange(b.node.stage.GetExchange()):
		return false
	case b.mustStayInSameBatch(), options.hasState:
		return false
	}

	if options.runsProgram || b.nextUserStage.GetCommandOptions().GetEachLine() {
		return true
	}
	isWebDataset := b.lastOutput.isUnreadSource && b.plan.GetFormat() == pb.Format_FORMAT_WEBDATASET
	if isWebDataset && len(b.plan.GetFragments()) >= minShardsForDirectRead {
		return false
	}
	programGetsFiles := b.nextUserStage.GetCommand() != "" && scansJobSource(b.currentStage) && !b.isSingleBatchStage()
	return !programGetsFiles
}

// beginRecordStage ends the current stage. It begins a new stage that reads the old stage's output, with one
// position per record.
func (b *stageBuilder) beginRecordStage() error {
	switch {
	case len(b.currentStage.GetSteps()) > 0:
	// Copy an Arrow source with a read step, because a query would change its types.
	case b.lastOutput.isUnreadSource && b.lastOutput.format == pb.Format_FORMAT_ARROW:
		b.addDecodeStep(b.lastOutput.columns)
	default:
		if err := b.addIdentityQuery(false); err != nil {
			return err
		}
	}

	if b.inputNode.stage != nil {
		b.currentStage.Name = b.inputNode.name
	}
	b.beginStage(&workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.batchingPolicy(), Reads: []*workpb.StageRead{b.readOfLastStage()},
	}, b.lastOutput)
	b.hidesBatchBoundaries = true
	return nil
}

// readOfLastStage returns a StageRead of the latest stage's output that sends each record to exactly one batch.
func (b *stageBuilder) readOfLastStage() *workpb.StageRead {
	return &workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
}

// maxBatchesPerThread is the maximum number of concurrent query batches per core on one machine.
const maxBatchesPerThread = 4

// oversubscribesCores reports whether a machine may run far more batches of the current stage than it has cores.
func (b *stageBuilder) oversubscribesCores() bool {
	isProgram := func(s *workpb.Step) bool { return s.GetCommand() != nil }
	hasUserCode := b.currentStage.GetCalls() != nil || slices.ContainsFunc(b.currentStage.GetSteps(), isProgram)
	// Outside a cluster, the job's concurrency determines the number of slots.
	slotsFollowJob := b.deps.ClusterSlots == 0 || b.deps.RunsOnSSHHosts
	maxBatches := maxBatchesPerThread * max(b.deps.Threads, 1)
	hasManySlots := slotsFollowJob && int(b.stepLimits().CombinedForBatch(b.currentStage).GetConcurrency()) > maxBatches
	return b.currentStage.GetCalls().GetShared() || hasUserCode && hasManySlots
}

// splitOversubscribedStage begins a new stage if a machine may run far more batches of the current stage than it has
// cores. Otherwise each of those concurrent batches would need its own instance of DuckDB, or write its own file.
func (b *stageBuilder) splitOversubscribedStage() {
	keepsBatches := b.isSingleBatchStage() || b.mustStayInSameBatch() || b.spec.GetFollow() != nil
	if b.oversubscribesCores() && !keepsBatches && len(b.lastOutput.columns) > 0 {
		b.beginStage(b.newPartitionedStage(b.readOfLastStage()), b.lastOutput)
		b.hidesBatchBoundaries = true
	}
}

// canStopEarly reports whether a stage can stop as soon as it has produced enough records. A stage that reads
// partitions can't.
func canStopEarly(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE || stage.GetInput() == workpb.StageInput_STAGE_INPUT_RECORDS
}

// pushLimitIntoCalls makes a function's calls stop once the following query has enough records for its LIMIT. It is
// used when the function's result columns are unknown.
func (b *stageBuilder) pushLimitIntoCalls(split *sqlsplit.SplitPlan) {
	switch {
	// The calls can't stop early here, because the stage counts lines, but a record may span several lines.
	case b.lastOutput.framedOutput != nil && split.HasUnorderedLimit:
		b.addNote(note.LimitWaits.New())
	case b.currentStage.GetCalls() == nil && !startsWithRowWiseQuery(b.currentStage), !canStopEarly(b.currentStage):
	case split.LeadingRecordsNeeded != nil:
		b.currentStage.PrefixLimit = split.LeadingRecordsNeeded
	case split.HasUnorderedLimit:
		b.addNote(note.NewPlanDetail("stage " + b.stageName + ": the LIMIT can stop the calls before it only if their columns are declared, " + declareColumnsHint))
	}
}

// The planner counts the records of a text source if the source has at most maxExactCountBytes. That takes
// milliseconds. If each call gets a fixed number of records, the limit is maxBatchedCallCountBytes instead. Without a
// count, batches are cut by bytes, and each batch would end with a call that is not full.
const maxExactCountBytes, maxBatchedCallCountBytes = 4 << 20, 64 << 20
