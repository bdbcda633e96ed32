package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file divides a query into stages that a cluster runs in parallel. Between two stages, an exchange (a shuffle)
// brings the rows with the same key into one batch. A stage either divides a table among its batches, by key or at
// arbitrary rows, or broadcasts it, so that every batch reads all of it. A query is distributed from the inside out:
//
//  1. WITH queries are inlined. Subqueries with an aggregate, a LIMIT or a UNION become stages of their own, and
//     their results become tables (distribute_subqueries.go).
//  2. The rest is one SELECT with joins, windows and correlated subqueries. Package logicalplan lists the valid
//     strategies for dividing its tables, and the cheapest is taken (distribute_cost.go). If the SELECT needs several
//     keys, some of its joins are materialized first (subjoin_materialize.go).
//  3. Its own aggregates, DISTINCT, ORDER BY and LIMIT become partials and a merge, as in Split. The merge is a query
//     over the partials, and is distributed in turn.
//  4. A table that is divided by a key gets a stage that filters it and adds the key (distribute_exchange.go).
//
// Planning backtracks. An unsplittableError means that the current attempt doesn't work, so the caller may discard the
// attempt's stages and try something else. Any other error ends the planning.

// stagePlanner holds the state of distributing one query.
type stagePlanner struct {
	*splitter
	cluster ClusterConfig
	stages  []*Stage // the stages planned so far; each comes after those whose output it reads
	// dividedByPlaceholder maps the name of each placeholder table to the division that it represents. Queries use
	// placeholders for their divided tables until buildStage turns them into stages.
	dividedByPlaceholder map[string]dividedTable
	generatedNameCount   int // the number of names generated so far
}

// maxStages limits the stages of one query.
const maxStages = 200

// Distribute divides a query into stages that run on many machines, with exchanges between them. The last stage gives
// the result, with ResultColumns. The tables argument lists the input first, and then the other tables. If the
// query can't be distributed, Distribute returns no stages, and a reason.
func (p *SplitPlan) Distribute(
	ctx context.Context, q Querier, tables []*Relation, cluster ClusterConfig,
) (stages []*Stage, reason string, err error) {
	if p.rewritableSQL == "" {
		return nil, "", nil
	}

	distribute := func(copyFilesFirst bool) ([]*Stage, error) {
		cluster.ForcedStrategies.beginPlan()
		s := &stagePlanner{
			splitter:             &splitter{querier: q, relationsByName: map[string]*Relation{}},
			cluster:              cluster,
			dividedByPlaceholder: map[string]dividedTable{},
		}
		return s.planAllStages(ctx, p, tables, copyFilesFirst)
	}
	stages, err = distribute(false)
	if err == nil && cluster.MustScanOnce && !scansFilesOnce(stages) {
		stages, err = distribute(true)
	}

	// The user's query is valid, so a QueryError concerns generated SQL, and one batch can still run the query.
	_, isInvalid := errors.AsType[*QueryError](err)
	if (isUnsplittable(err) || isInvalid) && ctx.Err() == nil {
		return nil, protocol.SingleBatchReasonPrefix + firstLine(err), nil
	}
	return stages, "", cmp.Or(err, ctx.Err())
}

// scansFilesOnce reports whether the stages scan each table of files at most once, and only in stages that read no
// other stage's output. ClusterConfig.MustScanOnce requires that.
func scansFilesOnce(stages []*Stage) bool {
	scanned := map[*Relation]bool{}
	for _, stage := range stages {
		if in := stage.Input.Relation; !in.isStageOutput() {
			if scanned[in] || slices.ContainsFunc(stage.OtherInputs, func(r TableRead) bool { return r.isStageOutput() }) {
				return false
			}
			scanned[in] = true
		}
	}
	return true
}

func firstLine(err error) string {
	line, _, _ := strings.Cut(err.Error(), "\n")
	return line
}

// planAllStages returns all stages for a user's query. If copyFilesFirst is true, the first stages store a copy of
// each table of files, so that the files are scanned only once.
func (s *stagePlanner) planAllStages(ctx context.Context, split *SplitPlan, tables []*Relation, copyFilesFirst bool) ([]*Stage, error) {
	root, err := parseQuery(ctx, s.querier, split.rewritableSQL)
	if err != nil {
		return nil, err
	}
	plan, err := (&splitter{querier: s.querier, columns: split.BatchColumns}).boundPlan(ctx, root)
	if plan == nil {
		return nil, err
	}
	if err := checkDistributable(root, plan); err != nil {
		return nil, err
	}

	input := s.cluster.TableNamePrefix + "input"
	for _, t := range tables[1:] {
		s.relationsByName[foldCase(t.Name)] = t
	}
	s.relationsByName[input] = tables[0]
	renameTableRefs(root, batchTableName, input)
	if copyFilesFirst {
		if err := s.addFileCopyStages(ctx, root); err != nil {
			return nil, err
		}
	}

	if err := s.inlineCTEs(ctx, root, nil); err != nil {
		return nil, err
	}
	last, err := s.planQuery(ctx, root)
	if err != nil {
		return nil, err
	}
	last.castResultTo(split.ResultColumns)
	return append(s.stages, last), nil
}

// maxInlinedTableRefs limits the number of table references that a query may have after its WITH queries are inlined.
const maxInlinedTableRefs = 300

// checkDistributable returns an error if a query must stay as written, and so can't be distributed.
func checkDistributable(root node, plan *logicalplan.Plan) error {
	switch {
	case anyNode(root, func(n node) bool { return nodeType(n) == "RECURSIVE_CTE_NODE" }):
		return unsplittableError("a recursive query needs all records at once")
	case anyNode(root, func(n node) bool { return nodeType(n) == "SHOW_REF" }):
		return unsplittableError("SUMMARIZE needs all records at once")
	case plan.HasCollation():
		return toUnsplittableError(logicalplan.ErrCollation)
	case countExpandedTableRefs(root, map[string]float64{}) > maxInlinedTableRefs:
		return unsplittableError(fmt.Sprintf("it reads tables in more than %d places", maxInlinedTableRefs))
	}
	return nil
}

// planQuery returns the stage that outputs a query's result. It adds the stages that must run before that stage to
// s.stages. The query must have no WITH clause, and the caller must not use it afterwards.
func (s *stagePlanner) planQuery(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLargeInput(query) {
		return s.buildOneBatchStage(ctx, query, s.explainSmallTables())
	}

	// Search the original query for subqueries to materialize. wrapSetOperation wraps a set operation in a SELECT,
	// where the whole operation would look like a subquery, and be materialized as a part of itself.
	written := query
	query, err := s.wrapSetOperation(ctx, query)
	if err != nil {
		return nil, err
	}
	if err := s.precomputeSubqueries(ctx, query); err != nil {
		return nil, err
	}

	// While the query can't be divided, simplify it by turning one large subquery into a table.
	for {
		stage, err := s.divideWithSubjoins(ctx, query, written)
		if !isUnsplittable(err) {
			return stage, err
		}
		subquery := s.findLargeSubquery(ctx, written)
		if subquery == nil {
			return s.buildOneBatchStage(ctx, query, firstLine(err))
		}
		if err := s.materialize(ctx, subquery); err != nil {
			return nil, err
		}
	}
}

// explainSmallTables returns the explanation for running a query over small tables as one batch.
func (s *stagePlanner) explainSmallTables() string {
	if slices.ContainsFunc(s.stages, func(stage *Stage) bool {
		return stage.OutputToMeasure != nil && stage.OutputToMeasure.EstimatedBytes == 0
	}) {
		return "its tables count as small, unless an earlier stage measures a large result and plans again"
	}
	return "its tables are small"
}

// precomputeSubqueries adds stages for the subqueries of a SELECT that are always computed first, however the rest is
// divided.
func (s *stagePlanner) precomputeSubqueries(ctx context.Context, query node) error {
	if err := s.rewriteNotIn(ctx, query); err != nil {
		return err
	}
	if subquery := s.subqueryUnderGlobalAggregate(ctx, query); subquery != nil {
		r, err := s.materializeUnmeasured(ctx, subquery)
		if err != nil {
			return err
		}
		replaceWithTableScan(subquery, r)
		return nil
	}
	return s.materializeSubqueries(ctx, query)
}

// exceedsSlotMemory reports whether data of the given size is too large for one batch. The caller then plans a feature,
// such as NOT IN, with additional stages. If ClusterConfig.LargeTableBytes is 0, every size is too large.
func (s *stagePlanner) exceedsSlotMemory(feature string, bytes int64) bool {
	if s.cluster.ForcedStrategies != nil {
		return s.cluster.ForcedStrategies.tryLargeDataPlan(feature)
	}
	return s.cluster.LargeTableBytes == 0 || bytes > s.cluster.SlotMemoryBytes
}

// divideSelect plans a SELECT with the cheapest strategy that works. It leaves the query unchanged, and adds no stages
// if it fails.
func (s *stagePlanner) divideSelect(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLargeInput(query) {
		return nil, unsplittableError(s.explainSmallTables())
	}
	strategies, whyNot := s.strategiesToTry(ctx, query)
	return s.tryStrategies(ctx, query, strategies, whyNot)
}

// tryStrategies plans a SELECT with the first of the given strategies that works. Once a strategy has failed, it skips
// the others with the same kind of merge. If the list is empty, it returns whyNot.
func (s *stagePlanner) tryStrategies(ctx context.Context, query node, strategies []divisionStrategy, whyNot error) (*Stage, error) {
	before := len(s.stages)
	failed := map[mergeKind]bool{}
	for _, strategy := range strategies {
		if failed[strategy.merge] {
			continue
		}
		stage, err := s.applyStrategy(ctx, cloneNode(query), strategy)
		if err == nil && strategy.oversizedBroadcast != nil {
			stage.OversizedBroadcast = strategy.oversizedBroadcast
		}
		if !isUnsplittable(err) {
			return stage, err
		}
		s.stages = s.stages[:before]
		failed[strategy.merge] = true
		whyNot = err
	}
	return nil, whyNot
}

// applyStrategy plans a SELECT with its tables divided according to a strategy, and returns the last stage.
func (s *stagePlanner) applyStrategy(ctx context.Context, query node, strategy divisionStrategy) (*Stage, error) {
	columns, err := s.resultColumns(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	s.replaceDividedTables(query, strategy)
	if strategy.merge == noMerge {
		return s.buildStage(ctx, query, "")
	}

	// Split the SELECT. This replaces query, in place, by the merge over the table `batch`.
	split := s.splitNonAggregate
	if strategy.merge == mergeGroups {
		split = s.splitGroupBy
	}
	at := rootSplitPoint(query, strategy.plan)
	if strategy.merge == mergeGroups && at.boundSelect.GroupingKeyCount() > 0 {
		hasLargePartials := at.boundSelect.HasGroupingSets() || anyOutsideSubqueries(query, isDistinctCall)
		at.mergeMayBeLarge = hasLargePartials && s.exceedsSlotMemory("large groups", s.totalTableBytes(query))
	}
	splitPlan, err := split(ctx, at, columns)
	if err != nil {
		return nil, err
	}

	partial, err := parseQuery(ctx, s.querier, splitPlan.PartialQuery)
	if err != nil {
		return nil, err
	}
	bytes := s.totalTableBytes(partial)
	stage, err := s.buildStage(ctx, partial, splitPlan.Reason)
	if err != nil {
		return nil, err
	}
	partials, err := s.addStages(splitPlan.mergeInputColumns, stage)
	if err != nil {
		return nil, err
	}
	partials.EstimatedBytes = bytes
	partials.holdsPartials = true

	renameTableRefs(query, batchTableName, partials.Name)
	last, err := s.planMerge(ctx, query, splitPlan, partials)
	if err != nil {
		return nil, err
	}
	last.castResultTo(columns)
	return last, nil
}

// planMerge plans the merge query, which reads the partial results of the previous stage. It returns the last stage.
func (s *stagePlanner) planMerge(ctx context.Context, query node, splitPlan *SplitPlan, partials *Relation) (*Stage, error) {
	producer := partials.ProducerStages[0]
	sorts := partials.canRangePartitionBy(splitPlan.sortTerms)
	limited := splitPlan.limitOffset.Limit >= 0 || splitPlan.limitOffset.Offset > 0

	switch {
	case sorts && limited && s.isLargeTopN(partials, splitPlan.limitOffset):
		return s.planDistributedLimit(ctx, partials, splitPlan.mergeInfo, len(listField(query, "select_list")))
	case sorts && !limited:
		partials.addRangePartitioning(splitPlan.sortTerms)
		ranges := TableRead{Relation: partials, Mode: readModeRange, KeyDescription: splitPlan.sortTermsForDisplay}
		renameTableRefs(query, partials.Name, s.addPlaceholderTable(dividedTable{TableRead: ranges}))
		return s.buildStage(ctx, query, "each batch sorts one range of the key")
	case splitPlan.expandsGroupingSets:
		// The merge may read the partials several times, by different keys, so they become an ordinary table.
		partials.holdsPartials = false
		if s.cluster.CanMeasureOutputs {
			partials.EstimatedBytes = s.requestSizeMeasurement(partials)
		}
		return s.planQuery(ctx, query)
	case splitPlan.aggregatesSubquery:
		return s.planQuery(ctx, query)
	case splitPlan.mergesByKey:
		stage, err := s.divideSelect(ctx, query)
		if !isUnsplittable(err) {
			return stage, err
		}
		*producer = partials.producerWithoutKey // undo any exchange key that the attempt has added
	}

	// One batch merges all partials. If it reads nothing else, they can be combined or cut short beforehand.
	stage, err := s.buildOneBatchStage(ctx, query, "the partial results are merged")
	if err == nil && len(stage.OtherInputs) == 0 {
		producer.CombineQuery = splitPlan.CombineQuery
		producer.LeadingRowLimit = splitPlan.LeadingRowLimit
	}
	return stage, err
}

// castResultTo changes a stage so that it outputs the given columns. It renames and casts the stage's columns where
// they differ.
func (stage *Stage) castResultTo(columns []*workpb.Column) {
	if !sameColumnTypes(stage.ResultColumns, columns) || !sameColumnNames(stage.ResultColumns, columns) {
		stage.Query = wrapWithCasts(stage.Query, stage.ResultColumns, columns)
	}
	stage.ResultColumns = columns
}

// addStages appends stages to the plan, and returns a new table that consists of their outputs. The stages must already
// output types that Arrow can store without loss.
func (s *stagePlanner) addStages(columns []*workpb.Column, stages ...*Stage) (*Relation, error) {
	s.stages = append(s.stages, stages...)
	if len(s.stages) >= maxStages {
		return nil, unsplittableError(fmt.Sprintf("it would need more than %d stages", maxStages))
	}
	r := &Relation{Name: s.newTableName(), Columns: columns, CanBroadcast: true, ProducerStages: stages, producerWithoutKey: *stages[0]}
	s.relationsByName[r.Name] = r
	return r, nil
}

// addStagesWithWireTypes is like addStages, but first casts the stages' columns to types that Arrow can store without
// loss.
func (s *stagePlanner) addStagesWithWireTypes(columns []*workpb.Column, stages ...*Stage) (*Relation, error) {
	columns = withUniqueNames(columns)
	wire, err := withWireTypes(columns)
	if err != nil {
		return nil, unsplittableError(err.Error())
	}
	for _, stage := range stages {
		stage.castResultTo(columns)
		stage.castResultTo(wire)
	}
	return s.addStages(columns, stages...)
}

func (s *stagePlanner) newTableName() string {
	s.generatedNameCount++
	return fmt.Sprint(s.cluster.TableNamePrefix, s.generatedNameCount)
}

// renameTableRefs changes a query's references to the table `from` so that they read the table `to`. They keep their
// aliases.
func renameTableRefs(query node, from, to string) {
	for _, t := range allTableRefs(query) {
		if tableName(t) == from {
			t["alias"] = aliasOrName(t)
			t["table_name"] = to
		}
	}
}

// allTableRefs returns all table references in a query, at any depth and in a fixed order.
func allTableRefs(query node) []node {
	return slices.DeleteFunc(slices.Collect(allNodes(query)), func(n node) bool { return !isTable(n) })
}

// totalTableBytes returns the size of all tables of a query.
func (s *stagePlanner) totalTableBytes(query node) (bytes int64) {
	for _, t := range allTableRefs(query) {
		if r := s.relationsByName[tableName(t)]; r != nil {
			bytes += r.EstimatedBytes
		}
	}
	return bytes
}

func (s *stagePlanner) readsLargeInput(query node) bool {
	return s.totalTableBytes(query) > s.cluster.LargeTableBytes
}
