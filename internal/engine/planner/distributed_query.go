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

const (
	// largeTableBytes is the estimated size from which a table is worth an exchange.
	largeTableBytes = 32 << 20
	// assumedSplitOutputBytes is the assumed size of the records that a function produces from a list of splits. The real size
	// can't be estimated from that list.
	assumedSplitOutputBytes = 1 << 30
	// minBatchToBroadcastRatio is how many times larger a batch should be than its broadcast tables, because each batch
	// rebuilds their hash tables.
	minBatchToBroadcastRatio = 10
	// minAssumedSlots is the minimum number of slots that the planner assumes for a job that sets its number of
	// partitions.
	minAssumedSlots = 64
	// testPartitionCount is the number of partitions if a test sets Deps.ForcedStrategy. It is small enough that joins split
	// partitions among batches, as they would for frequent keys.
	testPartitionCount = 31
)

// estimateDecodedBytes returns the estimated size of the decoded values in fragments, in bytes.
func estimateDecodedBytes(fragments []*workpb.Fragment) (bytes int64) {
	for _, f := range fragments {
		switch {
		case f.IsPrivate():
			bytes += f.GetSizeBytes()
		case f.Place() == "":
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
func (b *stageBuilder) queryRelations(d *sqlsplit.SplitPlan) []*sqlsplit.Relation {
	list := []*sqlsplit.Relation{{
		Columns: d.BatchColumns, EstimatedBytes: b.estimateNodeBytes(b.inputNode),
		IsColumnar: formats.Lookup(b.lastOutput.format).IsScannedByDuckDB, IsUpstreamOutput: !b.lastOutput.isUnreadSource,
	}}
	if b.lastOutput.isUnreadSource {
		b.addFileStatistics(list[0], b.source, b.plan)
	}
	for _, t := range b.tablesReadBy(d.WholeQuery) {
		fragments := t.GetFiles().GetFragments()
		list = append(list, &sqlsplit.Relation{
			Name: t.GetName(), Columns: t.GetColumns(), EstimatedBytes: estimateDecodedBytes(fragments) + b.storedTablesByName[sqlname.FoldCase(t.GetName())].estimatedBytes,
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

// shuffleThresholdBytes returns the size from which a table goes through an exchange, instead of being read whole by each batch.
func (p *planner) shuffleThresholdBytes() int64 {
	if p.spec.GetBatch().GetPartitions() > 0 {
		return 0
	}
	return largeTableBytes
}

// planDistributedQuery returns the stages that run a query with exchanges. It returns no stages if exchanges wouldn't help: on
// one machine, over small tables, or if each record is processed independently. The result reason may then say why
// the query runs as one batch.
func (b *stageBuilder) planDistributedQuery(
	ctx context.Context, d *sqlsplit.SplitPlan, tables []*sqlsplit.Relation,
) (stages []*sqlsplit.Stage, reason string, err error) {
	needed := slices.ContainsFunc(tables[1:], func(t *sqlsplit.Relation) bool { return !t.CanBroadcast })
	wanted := (b.deps.ClusterSlots > 0 || b.shuffleThresholdBytes() == 0) && !b.isSingleBatchStage() && totalRelationBytes(tables) > b.shuffleThresholdBytes()
	if d.Kind == sqlsplit.PerBatch {
		wanted = wanted && totalRelationBytes(tables[1:]) > b.shuffleThresholdBytes() && !b.hasOutputFilePerBatch
	}
	if !needed && !wanted || d.ReadsBatchTable || b.spec.GetFollow() != nil {
		return nil, "", nil
	}
	mustReadInputOnce := !jobspec.JobBadRecordLimit(b.spec).AllowsNone() || jobspec.UsesInvocationMode(b.spec, jobspec.InvokePerRecord)
	if !mustReadInputOnce {
		b.exposeSourceAsTable(tables[0])
	}
	slots := b.deps.ClusterSlots
	if b.spec.GetBatch().GetPartitions() > 0 {
		slots = max(slots, minAssumedSlots)
	}
	partitions := uint32(defaultPartitions)
	if b.deps.ForcedStrategy != nil {
		partitions = testPartitionCount
	}
	// Don't measure and replan a job that may carry state between runs, because the bookmark's draft refers to
	// stages by number.
	mayCarry := b.incremental != nil && len(b.spec.GetStages()) > 1
	// Don't replan if a test has forced the plan either, because that plan must be the one that runs.
	isFixed := b.graph.hasLoop || mayCarry || b.deps.ForcedStrategy != nil
	measures := !mustReadInputOnce && !isFixed
	stages, reason, err = d.Distribute(ctx, b.sqlEngine, tables, sqlsplit.ClusterConfig{
		Slots: slots, SlotMemoryBytes: b.deps.SlotMemoryBytes, Partitions: partitions, LargeTableBytes: b.shuffleThresholdBytes(), MustScanOnce: mustReadInputOnce, ForcedStrategies: b.deps.ForcedStrategy,
		CanMeasureOutputs: measures, MeasuredOutputBytes: b.measuredResultBytes[min(b.replanStageCount(), len(b.measuredResultBytes)):], TableNamePrefix: fmt.Sprintf("__t%d_", len(b.stages)),
		IsIterative: b.isInLoopBody,
	})
	// Without exchanges, only the input is split into batches, so each batch reads the other tables in full.
	if len(stages) == 0 && d.Kind != sqlsplit.OneBatch {
		for _, t := range tables[1:] {
			if t.EstimatedBytes > max(b.deps.SlotMemoryBytes, largeTableBytes) {
				b.warnOfLargeBroadcast(t)
			}
		}
	}
	if len(stages) == 1 && stages[0].IsOneBatch && stages[0].Input.Relation == tables[0] {
		return nil, stages[0].Reason, err
	}
	return stages, reason, err
}

// exposeSourceAsTable lets stages read a query's whole input as a table, if the input is Parquet files. DuckDB then
// skips the data that a batch doesn't need, which is often faster than an exchange.
func (b *stageBuilder) exposeSourceAsTable(input *sqlsplit.Relation) {
	t := b.plan.GetTable()
	fragments := b.plan.GetFragments()
	hasAllColumns := len(input.Columns) == len(b.source.columns)
	if t == nil || !b.lastOutput.isUnreadSource || !input.IsColumnar || len(fragments) > protocol.MaxInlineFiles || !hasAllColumns {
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

// distributedQueryBuilder holds the builder's state while it adds the stages of a query that runs with exchanges.
type distributedQueryBuilder struct {
	*stageBuilder
	stageNumbers map[*sqlsplit.Stage]uint32
	// queryInput describes the query's input. The field reader is a stage without steps, which is cloned for each scan
	// of that input. If the input is the job's source, reader is nil.
	queryInput         stepOutput
	inputStageTemplate *workpb.StagePlan
}

// addDistributedQuery adds the stages of a query that runs with exchanges. The argument input describes the query's table
// `batch`.
func (b *stageBuilder) addDistributedQuery(ctx context.Context, d *sqlsplit.SplitPlan, stages []*sqlsplit.Stage, input *sqlsplit.Relation) error {
	s := &distributedQueryBuilder{stageBuilder: b, stageNumbers: map[*sqlsplit.Stage]uint32{}, queryInput: b.lastOutput}
	first := stages[0]
	readsInput := func(stage *sqlsplit.Stage) bool { return stage.Input.Relation == input }
	fused := len(b.currentStage.GetSteps()) > 0 && readsInput(first) && !first.IsOneBatch && !slices.ContainsFunc(stages[1:], readsInput)
	switch {
	case fused, b.lastOutput.isUnreadSource && b.currentStage == nil:
	case b.currentStage != nil && len(b.currentStage.GetSteps()) == 0:
		s.inputStageTemplate = b.currentStage
		b.stages = b.stages[:len(b.stages)-1]
	default:
		s.inputStageTemplate = b.newPartitionedStage(&workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_FORWARD})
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
			s.addIntermediateQuery(stage)
		}
	}
	last := lastOf(stages)
	b.hidesBatchBoundaries = d.Kind != sqlsplit.PerBatch
	return b.addResultQuery(last.Query, last.Input.Columns, d, last.Reason)
}

// warnOfLargeBroadcast warns if a table that every batch must read in full is larger than a slot's memory.
func (b *stageBuilder) warnOfLargeBroadcast(table *sqlsplit.Relation) {
	const longest = 200
	name := protocol.Truncate(cmp.Or(table.Name, b.plan.GetTable().GetName(), "input"), longest)
	if len(table.ProducerStages) > 0 {
		name = "a subquery or join"
	}
	b.addNote(note.LargeBroadcast.New("name", name))
}

// collectDistributedResult collects a query's answer into one batch, if it is spread over several. Call it before adding code that
// can see batch boundaries, so that the result doesn't depend on how the query was divided.
func (b *stageBuilder) collectDistributedResult() {
	if b.hidesBatchBoundaries {
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the stage gets the whole answer of the query before it")
	}
}

// beginQueryStage begins one stage of the query, and sets the stage's input. If ofInput is true, the stage scans the query's
// own input.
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
	if reads := s.currentStage.GetReads(); len(reads) == 1 && reads[0].GetTable() == "" && slices.Equal(reads[0].GetStages(), []uint32{uint32(len(s.stages) - 1)}) {
		s.currentStage.Reads = nil
	}
}

// toStageRead returns the Read for a table whose records are the outputs of earlier stages.
func (s *distributedQueryBuilder) toStageRead(r sqlsplit.TableRead) *workpb.StageRead {
	read := &workpb.StageRead{Stages: slices.Clone(s.storedTablesByName[sqlname.FoldCase(r.Name)].writerStages), Mode: r.Mode, Key: r.KeyDescription, MaySplit: r.MaySplitHotKeys}
	if len(r.ProducerStages) > 0 {
		read.Stages = nil
	}
	for _, stage := range r.ProducerStages {
		read.Stages = append(read.Stages, s.stageNumbers[stage])
	}
	return read
}

// addTableReads registers the tables that the current stage's query reads, and adds a Read for each partitioned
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

// amortizeBroadcastCost records that every batch of the current stage reads tables of the given size in full. It raises the
// stage's minimum batch size, so that this cost is paid less often.
func (b *stageBuilder) amortizeBroadcastCost(bytes int64) {
	if bytes > smallSourceBytes {
		b.ensureStage().Cut.LeastBytes += minBatchToBroadcastRatio * bytes
	}
}

// addIntermediateQuery adds the query for one intermediate stage of a query with exchanges, and ends that stage.
func (s *distributedQueryBuilder) addIntermediateQuery(part *sqlsplit.Stage) {
	stage := s.addSQLStep(&workpb.SqlStep{Query: part.Query, Columns: part.Input.Columns, Result: part.ResultColumns}, arrowOutput(part.ResultColumns))
	appendStageReason(stage, part.Reason)
	if part.HasExchangeKey {
		stage.Output = workpb.OutputKind_OUTPUT_KIND_KEYED
	}
	if part.OnlyCopiesColumns {
		s.repartitionKeysByStage[stage] = part.ExchangeKeyExpr
	}
	s.setCombinerAndLimit(part.CombineQuery, part.LeadingRowLimit)
	if part.OutputToMeasure != nil {
		s.addReplanStage(s.toStageRead(sqlsplit.TableRead{Relation: part.OutputToMeasure, Mode: workpb.ReadMode_READ_MODE_ALL}))
	}
	s.endStage()
}
