package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file plans a query that runs on a cluster with shuffles, which plans call exchanges. Package sqlsplit divides
// the query into sqlsplit.Stages. For example, a join of two large tables becomes two stages that partition a table
// each by the join key, and a third that joins matching partitions. A small table is instead broadcast, which means
// that every batch reads all of it.
//
// planDistributedQuery decides whether shuffles are worthwhile, and addDistributedQuery adds the resulting stages.

const (
	// largeTableBytes is the estimated size from which a table is worth a shuffle.
	largeTableBytes = 32 << 20
	// assumedSplitOutputBytes is the assumed size of the records that a function produces from a list of splits. The
	// real size can't be estimated from that list.
	assumedSplitOutputBytes = 1 << 30
	// minBatchToBroadcastRatio is how many times larger a batch should be than its broadcast tables, because each batch
	// rebuilds their hash tables.
	minBatchToBroadcastRatio = 10
	// minAssumedSlots is the minimum number of slots that the planner assumes for a job that sets its number of
	// partitions.
	minAssumedSlots = 64
	// testPartitionCount is the number of partitions if a test sets Deps.ForcedStrategy. It is small enough that joins
	// split partitions among batches, as they would for frequent keys.
	testPartitionCount = 31
)

// estimateDecodedBytes returns the estimated size of the decoded values in fragments, in bytes.
func estimateDecodedBytes(fragments []*workpb.Fragment) (bytes int64) {
	for _, f := range fragments {
		switch {
		case f.IsPrivate():
			bytes += f.GetSizeBytes()
		case f.Place() == "": // inline values or a range: assume 8 bytes per position, and avoid an overflow
			bytes += 8 * min(f.GetExtent(), 1<<40)
		case f.GetUnit() == workpb.Unit_UNIT_ROWS || jobspec.IsCompressed(f.GetCompression()):
			bytes += sql.DecompressionFactor * f.GetSizeBytes()
		default:
			bytes += f.GetSizeBytes()
		}
	}
	return bytes
}

// queryRelations returns a query's input, and then the other tables that it reads.
func (b *stageBuilder) queryRelations(split *sqlsplit.SplitPlan) []*sqlsplit.Relation {
	list := []*sqlsplit.Relation{{
		Columns: split.BatchColumns, EstimatedBytes: b.estimateNodeBytes(b.inputNode),
		IsColumnar: formats.Lookup(b.lastOutput.format).IsScannedByDuckDB, IsUpstreamOutput: !b.lastOutput.isUnreadSource,
	}}

	if b.lastOutput.isUnreadSource {
		b.addFileStatistics(list[0], b.source, b.plan)
	}

	for _, t := range b.tablesReadBy(split.WholeQuery) {
		fragments := t.GetFiles().GetFragments()
		stored := b.storedTablesByName[sqlname.FoldCase(t.GetName())] // zero for a table of files
		list = append(list, &sqlsplit.Relation{
			Name:             t.GetName(),
			Columns:          t.GetColumns(),
			EstimatedBytes:   estimateDecodedBytes(fragments) + stored.estimatedBytes,
			IsColumnar:       formats.Lookup(t.GetFiles().GetFormat()).IsScannedByDuckDB,
			CanBroadcast:     len(fragments) <= protocol.MaxInlineFiles,
			IsUpstreamOutput: t.GetOfStages(),
		})
		b.addFileStatistics(lastOf(list), b.tableInputsByName[t.GetName()], t.GetFiles())
	}
	return list
}

// addFileStatistics sets the fields of a relation from which the cost of a broadcast is estimated.
func (b *stageBuilder) addFileStatistics(r *sqlsplit.Relation, in *input, files *workpb.Plan) {
	r.IsRemote = b.isRemoteParquet(files)
	if in.isInferred() {
		r.KeyRanges = func(column string) []sqlsplit.KeyRange { return in.inferred.KeyRanges(files.GetFragments(), column) }
	}
}

func totalRelationBytes(tables []*sqlsplit.Relation) (bytes int64) {
	for _, t := range tables {
		bytes += t.EstimatedBytes
	}
	return bytes
}

// shuffleThresholdBytes returns the size from which a table is shuffled, instead of being read whole by each batch. It
// is 0 if the job sets its number of partitions, which forces shuffles.
func (p *planner) shuffleThresholdBytes() int64 {
	if p.spec.GetBatch().GetPartitions() > 0 {
		return 0
	}
	return largeTableBytes
}

// shufflePlan is the result of planDistributedQuery.
type shufflePlan struct {
	stages            []*sqlsplit.Stage // empty if the query runs without shuffles
	singleBatchReason string            // without stages, this may say why the query runs as one batch
}

// shouldTryShuffles reports whether shuffles may help a query. They don't on one machine, over small tables, or if each
// record is processed independently.
func (b *stageBuilder) shouldTryShuffles(split *sqlsplit.SplitPlan, tables []*sqlsplit.Relation) bool {
	if split.ReadsBatchTable || b.spec.GetFollow() != nil {
		return false
	}
	if slices.ContainsFunc(tables[1:], func(t *sqlsplit.Relation) bool { return !t.CanBroadcast }) {
		return true
	}

	threshold := b.shuffleThresholdBytes()
	isOneMachine := b.deps.ClusterSlots == 0 && threshold > 0
	if isOneMachine || b.isSingleBatchStage() || totalRelationBytes(tables) <= threshold {
		return false
	}
	if split.Kind == sqlsplit.PerBatch { // the input needs no shuffle, so only large joined tables justify one
		return totalRelationBytes(tables[1:]) > threshold && !b.hasOutputFilePerBatch
	}
	return true
}

// planDistributedQuery divides a query into stages with shuffles, if that helps. It adds no stage to the plan, but it
// may register the source as a table, and warn of large broadcasts.
func (b *stageBuilder) planDistributedQuery(
	ctx context.Context, split *sqlsplit.SplitPlan, tables []*sqlsplit.Relation,
) (shufflePlan, error) {
	if !b.shouldTryShuffles(split, tables) {
		return shufflePlan{}, nil
	}

	config := b.clusterConfig()
	if !config.MustScanOnce {
		b.exposeSourceAsTable(tables[0])
	}
	stages, reason, err := split.Distribute(ctx, b.sqlEngine, tables, config)
	if err != nil {
		return shufflePlan{}, err
	}

	// Without shuffles, only the input is split into batches, so each batch reads the other tables in full.
	if len(stages) == 0 && split.Kind != sqlsplit.OneBatch {
		for _, t := range tables[1:] {
			if t.EstimatedBytes > max(b.deps.SlotMemoryBytes, largeTableBytes) {
				b.warnOfLargeBroadcast(t)
			}
		}
	}
	if len(stages) == 1 && stages[0].IsOneBatch && stages[0].Input.Relation == tables[0] {
		return shufflePlan{singleBatchReason: stages[0].Reason}, nil
	}
	return shufflePlan{stages: stages, singleBatchReason: reason}, nil
}

// clusterConfig describes the cluster and the job's constraints to package sqlsplit.
func (b *stageBuilder) clusterConfig() sqlsplit.ClusterConfig {
	slots := b.deps.ClusterSlots
	if b.spec.GetBatch().GetPartitions() > 0 {
		slots = max(slots, minAssumedSlots)
	}
	partitions := uint32(defaultPartitions)
	if b.deps.ForcedStrategy != nil {
		partitions = testPartitionCount
	}

	// A second scan of the input would count its bad records twice.
	mustScanOnce := !jobspec.JobBadRecordLimit(b.spec).AllowsNone() || jobspec.UsesInvocationMode(b.spec, jobspec.InvokePerRecord)
	// Don't replan a job that may carry state between runs, because the bookmark's draft refers to stages by number.
	// A plan that a test has forced must be the one that runs.
	mayCarryState := b.incremental != nil && len(b.spec.GetStages()) > 1
	isPlanFixed := b.graph.hasLoop || mayCarryState || b.deps.ForcedStrategy != nil
	usedMeasurements := min(b.replanStageCount(), len(b.measuredResultBytes))

	return sqlsplit.ClusterConfig{
		Slots:               slots,
		SlotMemoryBytes:     b.deps.SlotMemoryBytes,
		Partitions:          partitions,
		LargeTableBytes:     b.shuffleThresholdBytes(),
		MustScanOnce:        mustScanOnce,
		ForcedStrategies:    b.deps.ForcedStrategy,
		CanMeasureOutputs:   !mustScanOnce && !isPlanFixed,
		MeasuredOutputBytes: b.measuredResultBytes[usedMeasurements:],
		TableNamePrefix:     fmt.Sprintf("__t%d_", len(b.stages)),
		IsIterative:         b.node.isInLoop,
	}
}

// exposeSourceAsTable lets stages read a query's whole input as a table, if the input is Parquet files. DuckDB then
// skips the data that a batch doesn't need, which is often faster than a shuffle.
func (b *stageBuilder) exposeSourceAsTable(input *sqlsplit.Relation) {
	t := b.plan.GetTable()
	fragments := b.plan.GetFragments()
	isWholeParquetSource := b.lastOutput.isUnreadSource && input.IsColumnar && len(input.Columns) == len(b.source.columns)
	if t == nil || !isWholeParquetSource || len(fragments) > protocol.MaxInlineFiles {
		return
	}

	input.Name = t.GetName()
	input.CanBroadcast = true
	if !slices.ContainsFunc(b.tables, func(known *workpb.Table) bool { return known.GetName() == t.GetName() }) {
		files := &workpb.Plan{
			Fragments:  fragments,
			Format:     b.plan.GetFormat(),
			Columns:    b.plan.GetColumns(),
			Mixed:      b.plan.GetMixed(),
			LakeSchema: b.plan.GetLakeSchema(),
		}
		b.tables = append(b.tables, &workpb.Table{
			Name:    t.GetName(),
			Source:  t.GetSource(),
			Columns: b.source.columns,
			Files:   proto.CloneOf(files),
		})
	}
}

// distributedQueryBuilder holds the builder's state while it adds the stages of a query that runs with shuffles.
type distributedQueryBuilder struct {
	*stageBuilder
	stageNumbers map[*sqlsplit.Stage]uint32
	// queryInput describes the query's input.
	queryInput stepOutput
	// inputStageTemplate is a stage without steps, which is cloned for each scan of the query's input. It is nil if
	// that input is the job's source.
	inputStageTemplate *workpb.StagePlan
}

// addDistributedQuery adds the stages of a query that runs with shuffles. The argument input describes the query's
// table `batch`.
func (b *stageBuilder) addDistributedQuery(
	ctx context.Context, split *sqlsplit.SplitPlan, stages []*sqlsplit.Stage, input *sqlsplit.Relation,
) error {
	s := &distributedQueryBuilder{stageBuilder: b, stageNumbers: map[*sqlsplit.Stage]uint32{}, queryInput: b.lastOutput}
	first := stages[0]
	readsInput := func(stage *sqlsplit.Stage) bool { return stage.Input.Relation == input }

	// The first stage can continue the current one, unless another stage must read the query's input too.
	hasSteps := len(b.currentStage.GetSteps()) > 0
	fused := hasSteps && readsInput(first) && !first.IsOneBatch && !slices.ContainsFunc(stages[1:], readsInput)
	switch {
	case fused, b.lastOutput.isUnreadSource && b.currentStage == nil: // no template is needed
	case b.currentStage != nil && !hasSteps:
		s.inputStageTemplate = b.currentStage
		b.stages = b.stages[:len(b.stages)-1]
	default:
		s.inputStageTemplate = b.newPartitionedStage(b.readOfLastStage())
	}

	for i, stage := range stages {
		if stage.OversizedBroadcast != nil {
			b.warnOfLargeBroadcast(stage.OversizedBroadcast)
		}
		if i > 0 || !fused {
			s.beginQueryStage(stage, readsInput(stage))
		}
		if err := s.addTableReads(ctx, stage); err != nil {
			return err
		}
		s.stageNumbers[stage] = uint32(len(b.stages))
		if i < len(stages)-1 {
			s.addIntermediateQuery(stage, split.Traits)
		}
	}

	last := lastOf(stages)
	b.hidesBatchBoundaries = split.Kind != sqlsplit.PerBatch
	return b.addResultQuery(last.Query, last.Input.Columns, split, last.Reason)
}

// warnOfLargeBroadcast warns if a table that every batch must read in full is larger than a slot's memory.
func (b *stageBuilder) warnOfLargeBroadcast(table *sqlsplit.Relation) {
	const maxNameLength = 200
	name := protocol.Truncate(cmp.Or(table.Name, b.plan.GetTable().GetName(), "input"), maxNameLength)
	if len(table.ProducerStages) > 0 {
		name = "a subquery or join"
	}
	b.addNote(note.LargeBroadcast.New("name", name))
}

// collectDistributedResult collects a query's result into one batch, if it is distributed over several. Call it before
// adding code that can see batch boundaries, so that the result doesn't depend on how the query was divided.
func (b *stageBuilder) collectDistributedResult() {
	if b.hidesBatchBoundaries {
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the stage gets the whole answer of the query before it")
	}
}

// beginQueryStage begins one stage of the query, and sets the stage's input. If ofInput is true, the stage scans the
// query's own input.
func (s *distributedQueryBuilder) beginQueryStage(stage *sqlsplit.Stage, ofInput bool) {
	b := s.stageBuilder
	in := stage.Input
	switch {
	case ofInput && s.inputStageTemplate == nil:
		b.beginSourceScan()
		b.lastOutput = s.queryInput
	case ofInput:
		b.beginStage(proto.CloneOf(s.inputStageTemplate), s.queryInput)
	case len(in.ProducerStages) > 0 || in.IsUpstreamOutput:
		b.beginStage(b.newPartitionedStage(s.toStageRead(in)), arrowOutput(in.Columns))
	default:
		b.beginTableScan(b.tables[slices.IndexFunc(b.tables, func(t *workpb.Table) bool { return t.GetName() == in.Name })])
	}
	if stage.IsOneBatch {
		s.makeCollectStage()
	}
}

// makeCollectStage makes the current stage run as one batch. If the stage reads only the previous stage, its Reads are
// cleared, which lets the coordinator combine the previous stage's outputs first.
func (s *distributedQueryBuilder) makeCollectStage() {
	s.makeStageSingleBatch()
	reads := s.currentStage.GetReads()
	previous := []uint32{uint32(len(s.stages) - 1)}
	if len(reads) == 1 && reads[0].GetTable() == "" && slices.Equal(reads[0].GetStages(), previous) {
		s.currentStage.Reads = nil
	}
}

// toStageRead returns the StageRead for a table whose records are the outputs of earlier stages.
func (s *distributedQueryBuilder) toStageRead(r sqlsplit.TableRead) *workpb.StageRead {
	writers := s.storedTablesByName[sqlname.FoldCase(r.Name)].writerStages
	read := &workpb.StageRead{Stages: slices.Clone(writers), Mode: r.Mode, Key: r.KeyDescription, MaySplit: r.MaySplitHotKeys}
	if len(r.ProducerStages) > 0 {
		read.Stages = nil
	}
	for _, stage := range r.ProducerStages {
		read.Stages = append(read.Stages, s.stageNumbers[stage])
	}
	return read
}

// addTableReads registers the tables that the current stage's query reads, and adds a StageRead for each partitioned
// table. The Reads for broadcast tables are added later, by addSQLStep.
func (s *distributedQueryBuilder) addTableReads(ctx context.Context, stage *sqlsplit.Stage) error {
	for _, r := range stage.OtherInputs {
		read := s.toStageRead(r)
		if _, known := s.storedTablesByName[r.Name]; len(r.ProducerStages) > 0 && !known {
			if err := s.registerStoredTable(ctx, r.Name, r.Columns, storedTable{read.GetStages(), r.EstimatedBytes}); err != nil {
				return err
			}
		}
		read.Table = r.Name
		if r.Mode != workpb.ReadMode_READ_MODE_ALL {
			s.currentStage.Reads = append(s.currentStage.Reads, read)
		}
	}
	if !stage.IsOneBatch {
		s.amortizeBroadcastCost(stage.BroadcastBytes)
	}
	return nil
}

// amortizeBroadcastCost records that every batch of the current stage reads tables of the given size in full. It raises
// the stage's minimum batch size, so that this cost is paid less often.
func (b *stageBuilder) amortizeBroadcastCost(bytes int64) {
	if bytes > smallSourceBytes {
		b.ensureStage().Cut.LeastBytes += minBatchToBroadcastRatio * bytes
	}
}

// addIntermediateQuery adds the query for one intermediate stage of a query with shuffles, and ends that stage.
func (s *distributedQueryBuilder) addIntermediateQuery(part *sqlsplit.Stage, traits sqlsplit.Traits) {
	step := &workpb.SqlStep{Query: part.Query, Columns: part.Input.Columns, Result: part.ResultColumns}
	stage := s.addSQLStep(step, traits, arrowOutput(part.ResultColumns))
	appendStageReason(stage, part.Reason)
	if part.HasExchangeKey {
		stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	}
	if part.OnlyCopiesColumns {
		s.repartitionKeysByStage[stage] = part.ExchangeKeyExpr
	}
	s.setCombinerAndLimit(part.CombineQuery, traits, part.LeadingRowLimit)
	if part.OutputToMeasure != nil {
		s.addReplanStage(s.toStageRead(sqlsplit.TableRead{Relation: part.OutputToMeasure, Mode: workpb.ReadMode_READ_MODE_ALL}))
	}
	s.endStage()
}
