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

// A query is spread from the inside out:
//
//  1. WITH queries are inlined. Subqueries that aggregate, limit or unite become stages of their own,
//     and their results become tables (distribute_subqueries.go).
//  2. The rest is one SELECT with joins, windows and correlated subqueries. Package logicalplan lists the
//     valid ways to divide its tables, and the cheapest is taken (distribute_cost.go). If it needs several keys, parts of
//     its joins are stored first (subjoin_materialize.go).
//  3. Its own aggregates, DISTINCT, ORDER BY and LIMIT become partials and a merge, as in Derive. The
//     merge is a query over the partials, and is spread in turn.
//  4. A table that is divided by a key gets a stage that filters it and adds the key (distribute_exchange.go).

// stagePlanner holds the state of spreading one query.
type stagePlanner struct {
	*splitter
	cluster ClusterConfig
	stages  []*Stage
	// dividedByPlaceholder maps the name of each placeholder table to the division that it represents. Queries use placeholders
	// for their divided tables until emit turns them into stages.
	dividedByPlaceholder map[string]dividedTable
	generatedNameCount   int // the number of names generated so far
}

// maxStages limits the stages of one query.
const maxStages = 200

// Distribute divides a query into stages that run on many machines, with exchanges between them. The last stage gives
// the answer, with ResultColumns. The tables argument lists the input first, and then the other tables. If the
// query can't be spread, Spread returns no stages, and a reason.
func (p *SplitPlan) Distribute(ctx context.Context, q Querier, tables []*Relation, cluster ClusterConfig) (stages []*Stage, reason string, err error) {
	if p.rewritableSQL == "" {
		return nil, "", nil
	}
	distribute := func(copies bool) ([]*Stage, error) {
		cluster.ForcedStrategies.beginPlan()
		d := &splitter{querier: q, relationsByName: map[string]*Relation{}}
		return (&stagePlanner{splitter: d, cluster: cluster, dividedByPlaceholder: map[string]dividedTable{}}).planAllStages(ctx, p, tables, copies)
	}
	if stages, err = distribute(false); err == nil && cluster.MustScanOnce && !scansFilesOnce(stages) {
		stages, err = distribute(true)
	}
	_, refused := errors.AsType[*QueryError](err)
	if _, cannot := errors.AsType[unsplittableError](err); (cannot || refused) && ctx.Err() == nil {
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

// planAllStages returns all stages for a user's query. If the copies argument is true, the first stages store a copy of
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

// checkDistributable returns an error if a query must stay as written, and so can't be spread.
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

// planQuery returns the stage that outputs a query's answer. It adds the stages that must run before that stage to
// s.stages. The query must have no WITH clause, and the caller must not use it afterwards.
func (s *stagePlanner) planQuery(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLargeInput(query) {
		return s.buildOneBatchStage(ctx, query, s.explainSmallTables())
	}
	// Search the original query for subqueries to store. wrapSetOperation wraps a set operation in a SELECT, where the
	// whole operation would look like a subquery, and be stored as a part of itself.
	written := query
	query, err := s.wrapSetOperation(ctx, query)
	if err == nil {
		err = s.precomputeSubqueries(ctx, query)
	}
	for err == nil {
		stage, cannot := s.divideWithSubjoins(ctx, query, written)
		if _, ok := errors.AsType[unsplittableError](cannot); !ok {
			return stage, cannot
		}
		subquery := s.findLargeSubquery(ctx, written)
		if subquery == nil {
			return s.buildOneBatchStage(ctx, query, firstLine(cannot))
		}
		err = s.materialize(ctx, subquery)
	}
	return nil, err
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

// precomputeSubqueries adds stages for the subqueries of a SELECT that are always computed first, however the rest is divided.
func (s *stagePlanner) precomputeSubqueries(ctx context.Context, query node) error {
	if err := s.rewriteNotIn(ctx, query); err != nil {
		return err
	}
	if subquery := s.subqueryUnderGlobalAggregate(ctx, query); subquery != nil {
		r, err := s.materializeUnmeasured(ctx, subquery)
		if err == nil {
			replaceWithTableScan(subquery, r)
		}
		return err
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

// divideSelect plans a SELECT by the cheapest way of dividing its tables that works. It leaves the query unchanged, and
// adds no stages if it fails.
func (s *stagePlanner) divideSelect(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLargeInput(query) {
		return nil, unsplittableError(s.explainSmallTables())
	}
	strategies, whyNot := s.strategiesToTry(ctx, query)
	return s.tryStrategies(ctx, query, strategies, whyNot)
}

// tryStrategies tries the given ways of dividing a SELECT in order, and plans the SELECT with the first way that
// works. If the list is empty, it returns the error `cannot`.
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
		if _, ok := errors.AsType[unsplittableError](err); !ok {
			return stage, err
		}
		s.stages = s.stages[:before]
		failed[strategy.merge] = true
		whyNot = err
	}
	return nil, whyNot
}

// applyStrategy plans a SELECT with its tables divided as w says, and returns the last stage.
func (s *stagePlanner) applyStrategy(ctx context.Context, query node, strategy divisionStrategy) (*Stage, error) {
	columns, err := s.resultColumns(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	s.replaceDividedTables(query, strategy)
	if strategy.merge == noMerge {
		return s.buildStage(ctx, query, "")
	}
	split := s.splitNonAggregate
	if strategy.merge == mergeGroups {
		split = s.splitGroupBy
	}
	at := rootSplitPoint(query, strategy.plan)
	if strategy.merge == mergeGroups && at.boundSelect.GroupingKeyCount() > 0 {
		at.mergeMayBeLarge = (at.boundSelect.HasGroupingSets() || anyOutsideSubqueries(query, isDistinctCall)) && s.exceedsSlotMemory("large groups", s.totalTableBytes(query))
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
	if err == nil {
		last.castResultTo(columns)
	}
	return last, err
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
		renameTableRefs(query, partials.Name, s.addPlaceholderTable(dividedTable{TableRead: TableRead{Relation: partials, Mode: readModeRange, KeyDescription: splitPlan.sortTermsForDisplay}}))
		return s.buildStage(ctx, query, "each batch sorts one range of the key")
	case splitPlan.expandsGroupingSets:
		partials.holdsPartials = false
		if s.cluster.CanMeasureOutputs {
			partials.EstimatedBytes = s.requestSizeMeasurement(partials)
		}
		return s.planQuery(ctx, query)
	case splitPlan.aggregatesSubquery:
		return s.planQuery(ctx, query)
	case splitPlan.mergesByKey:
		stage, err := s.divideSelect(ctx, query)
		if _, ok := errors.AsType[unsplittableError](err); !ok {
			return stage, err
		}
		*producer = partials.producerWithoutKey
	}
	stage, err := s.buildOneBatchStage(ctx, query, "the partial results are merged")
	if err == nil && len(stage.OtherInputs) == 0 {
		producer.CombineQuery = splitPlan.CombineQuery
		producer.LeadingRowLimit = splitPlan.LeadingRowLimit
	}
	return stage, err
}

// castResultTo changes a stage so that it outputs the given columns. It renames and casts the stage's columns where they
// differ.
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

// addStagesWithWireTypes is like add, but first casts the stages' columns to types that Arrow can store without loss.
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
