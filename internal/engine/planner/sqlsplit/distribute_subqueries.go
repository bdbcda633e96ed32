package sqlsplit

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which subqueries of a distributed query are materialized. To materialize a subquery is to compute
// it in stages of its own, and to replace it, in the parse tree, by a scan of their output. A subquery that aggregates,
// sorts or limits is materialized, because the enclosing query could rarely be divided along with it. A subquery that
// only filters, projects and joins stays in place, which saves writing its rows.

func isQuery(n node) bool { return nodeType(n) == "SELECT_NODE" || nodeType(n) == "SET_OPERATION_NODE" }

func isUnion(n node) bool { return strings.HasPrefix(stringField(n, "setop_type"), "UNION") }

// directSubqueries returns the queries directly inside a query, including the sides of a set operation.
func directSubqueries(query node) (found []node) {
	walk(query, func(n node) bool {
		inside := isQuery(n) && !sameNode(n, query)
		if inside {
			found = append(found, n)
		}
		return !inside
	})
	return found
}

func tableRef(name, alias string) node {
	return node{
		"type": "BASE_TABLE", "alias": alias, "sample": nil, "schema_name": "", "catalog_name": "", "table_name": name,
		"column_name_alias": []any{}, "at_clause": nil,
	}
}

// replaceTableWithSubquery puts a subquery in the place of a table, with the table's alias and sample.
func replaceTableWithSubquery(table, query node) {
	ref := subqueryRef(query, aliasOrName(table))
	ref["column_name_alias"], ref["sample"] = table["column_name_alias"], table["sample"]
	overwriteNode(table, ref)
}

// inlineCTEs replaces each reference to a WITH query with a subquery. The outer argument has the WITH queries of the
// enclosing scopes, by name. If a WITH query has several readers, inlineCTEs materializes its result so that it runs
// only once, unless it merely filters and projects one table.
func (s *stagePlanner) inlineCTEs(ctx context.Context, query node, outer map[string]node) error {
	scope := map[string]node{}
	maps.Copy(scope, outer)

	for len(cteEntries(query)) > 0 {
		entry := cteEntries(query)[0]
		query["cte_map"] = node{"map": toAnySlice(cteEntries(query)[1:])}
		name := lowerCaseField(entry, "key")
		body := child(child(child(entry, "value"), "query"), "node")
		readers := len(findNodes(query, func(n node) bool { return isTable(n) && tableName(n) == name }))
		if readers == 0 {
			continue
		}

		if err := s.inlineCTEs(ctx, body, scope); err != nil {
			return err
		}
		plan, err := s.boundPlan(ctx, body)
		if plan == nil {
			return unsplittableError("the WITH query " + name + " refers to the outer query")
		}

		tables := len(allTableRefs(body))
		costly := tables > 1 || tables == 1 && !plan.IsSelectProjectJoin()
		mayDifferPerReader := err != nil || plan.IsNondeterministic()
		if readers > 1 && (costly || mayDifferPerReader) {
			if err := s.materialize(ctx, body); err != nil {
				return err
			}
			// Don't let one reader sort the stored table by its exchange key, because another reader may depend on
			// the original order.
			s.relationsByName[tableName(child(body, "from_table"))].canAddExchangeKey = false
		}
		scope[name] = child(entry, "value")
	}

	// Replace the references. The column aliases of a reference take precedence over those of the WITH query.
	var err error
	walk(query, func(n node) bool {
		switch entry := scope[tableName(n)]; {
		case err != nil:
		case isQuery(n) && !sameNode(n, query):
			err = s.inlineCTEs(ctx, n, scope)
		case isTable(n) && entry != nil:
			own := listField(n, "column_name_alias")
			cteAliases := listField(entry, "aliases")
			n["column_name_alias"] = append(append([]any{}, own...), cteAliases[min(len(own), len(cteAliases)):]...)
			replaceTableWithSubquery(n, cloneNode(child(child(entry, "query"), "node")))
		default:
			return true
		}
		return false
	})
	return err
}

// isUncorrelated reports whether a subquery has no reference to the queries around it.
func (s *stagePlanner) isUncorrelated(ctx context.Context, query node) bool {
	_, err := s.resultColumns(ctx, query, nil)
	return err == nil
}

// wrapSetOperation wraps a set operation, such as a UNION, in a SELECT, and moves the operation's DISTINCT, ORDER BY
// and LIMIT to that SELECT. It returns a query that already is a SELECT unchanged.
func (s *stagePlanner) wrapSetOperation(ctx context.Context, query node) (node, error) {
	if nodeType(query) == "SELECT_NODE" {
		return query, nil
	}
	inner := query
	outer := selectNode([]any{starNode()}, subqueryRef(inner, "united"))
	outer["modifiers"] = inner["modifiers"]
	inner["modifiers"] = []any{}
	if isUnion(inner) && inner["setop_all"] != true {
		// A UNION without ALL is a DISTINCT over a UNION ALL, whose sides can run independently.
		distinct := node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}}
		inner["setop_all"], outer["modifiers"] = true, append([]any{distinct}, listField(outer, "modifiers")...)
	}
	if !s.isUncorrelated(ctx, outer) {
		return nil, unsplittableError("the ORDER BY of its set operation is not understood")
	}
	return outer, nil
}

// materializeSubqueries adds stages for the subqueries that are better computed once, or whose rows could differ from
// batch to batch. It leaves two things in place, because the enclosing query may be divided by the same key: the
// last layer of window functions, and INTERSECT or EXCEPT over large tables.
func (s *stagePlanner) materializeSubqueries(ctx context.Context, query node) error {
	for _, sub := range directSubqueries(query) {
		do := s.materializeSubqueries
		if s.shouldMaterialize(ctx, sub) {
			do = s.materialize
		}
		if err := do(ctx, sub); err != nil {
			return err
		}
	}
	return s.materializeWindowLayers(ctx, query)
}

// shouldMaterialize reports whether a subquery should be a stage of its own, and can be one.
func (s *stagePlanner) shouldMaterialize(ctx context.Context, query node) bool {
	if !readsTables(query) {
		return false
	}
	plan, err := s.boundPlan(ctx, query)
	switch {
	case err != nil:
		return false
	case hasDistinctOrderOrLimit(query) || isUnion(query) || plan.OutermostSelect().AggregateInput != nil:
		return true
	}

	// Compute a small subquery once, so that every batch doesn't repeat its work or get different rows from it.
	return !s.readsLargeInput(query) && (!plan.IsSelectProjectJoin() || plan.IsNondeterministic())
}

// hasDistinctOrderOrLimit reports whether a query has DISTINCT, ORDER BY or LIMIT.
func hasDistinctOrderOrLimit(query node) bool { return len(listField(query, "modifiers")) > 0 }

// readsTables reports whether a query reads a table, which it must do to become a stage. For a union, both sides
// must read a table.
func readsTables(query node) bool {
	if isUnion(query) {
		return readsTables(child(query, "left")) && readsTables(child(query, "right"))
	}
	return len(allTableRefs(query)) > 0
}

// findLargeSubquery returns the outermost subquery that reads large tables and can become a stage, or nil if there is
// none.
func (s *stagePlanner) findLargeSubquery(ctx context.Context, query node) node {
	for _, sub := range directSubqueries(query) {
		if isSimpleProjection(sub) || !s.readsLargeInput(sub) {
			continue
		}
		if readsTables(sub) && s.isUncorrelated(ctx, sub) {
			return sub
		}
		if inner := s.findLargeSubquery(ctx, sub); inner != nil {
			return inner
		}
	}
	return nil
}

// isSimpleProjection reports whether a query does nothing but select columns from one table.
func isSimpleProjection(query node) bool {
	table := child(query, "from_table")
	computes := slices.ContainsFunc(childNodes(query, "select_list"), func(n node) bool { return !isColumnOrStar(n) && !isNullCast(n) })
	return isTable(table) && !computes && encodeTree(query) == encodeTree(selectNode(listField(query, "select_list"), table))
}

// isNullCast reports whether a select item is CAST(NULL AS type), which redirectToCopy writes for a missing column.
func isNullCast(item node) bool {
	return nodeClass(item) == "CAST" && child(child(item, "child"), "value")["is_null"] == true
}

// isColumnOrStar reports whether a select item is a plain column, or a star without REPLACE.
func isColumnOrStar(item node) bool {
	return nodeClass(item) == "COLUMN_REF" || nodeClass(item) == "STAR" && len(listField(item, "replace_list")) == 0
}

// materialize adds the stages that compute a subquery, and changes the subquery to read their output.
func (s *stagePlanner) materialize(ctx context.Context, query node) error {
	r, err := s.materializeUnmeasured(ctx, query)
	if err != nil {
		return err
	}
	// After an aggregate, DISTINCT or LIMIT, the estimate may be far too high, so have the real size measured.
	if s.cluster.CanMeasureOutputs && r.EstimatedBytes > s.cluster.LargeTableBytes {
		if plan, err := s.boundPlan(ctx, query); err == nil && plan.HasAggregateOrModifier() {
			r.EstimatedBytes = s.requestSizeMeasurement(r)
		}
	}
	replaceWithTableScan(query, r)
	return nil
}

// replaceWithTableScan changes a subquery to read the table in which its result is stored.
func replaceWithTableScan(query node, r *Relation) {
	overwriteNode(query, selectNode([]any{starNode()}, tableRef(r.Name, "")))
}

// subqueryUnderGlobalAggregate returns the subquery in FROM if it should be stored and the SELECT only aggregates it
// into one row. Otherwise it returns nil. Such a subquery is not worth measuring, because the SELECT needs no exchange
// at any size, and the coordinator chooses the number of its batches from the actual size anyway. Aggregates with
// DISTINCT are excluded, because they do need an exchange.
func (s *stagePlanner) subqueryUnderGlobalAggregate(ctx context.Context, query node) node {
	from := child(child(child(query, "from_table"), "subquery"), "node")
	hasDistinct := anyOutsideSubqueries([]any{query["select_list"], query["having"], query["qualify"], query["modifiers"]}, isDistinctCall)
	if from == nil || len(directSubqueries(query)) != 1 || hasDistinct {
		return nil
	}

	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	if outer := plan.OutermostSelect(); outer.AggregateInput == nil || outer.GroupingKeyCount() > 0 || !s.shouldMaterialize(ctx, from) {
		return nil
	}
	return from
}

// materializeUnmeasured adds the stages that compute a subquery, and returns their output table. Unlike materialize, it
// keeps the estimated size of the table and doesn't request a measurement.
func (s *stagePlanner) materializeUnmeasured(ctx context.Context, query node) (*Relation, error) {
	columns, err := s.resultColumns(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	if err := s.checkNoUntypedNulls(ctx, query, columns); err != nil {
		return nil, err
	}

	stages, bytes, err := s.planUnionBranches(ctx, cloneNode(query), columns)
	if err != nil {
		return nil, err
	}

	r, err := s.addStagesWithWireTypes(columns, stages...)
	if err != nil {
		return nil, err
	}
	r.EstimatedBytes = bytes
	r.canAddExchangeKey = len(stages) == 1
	return r, nil
}

// requestSizeMeasurement marks a table to be measured once its stages have run. It returns the table's size if the job
// has already measured it, and 0 otherwise.
func (s *stagePlanner) requestSizeMeasurement(r *Relation) int64 {
	for _, table := range s.relationsByName {
		// Forbid further changes to the existing stages. They run before the measurement, so they must not depend
		// on its result.
		table.canAddExchangeKey = false
	}

	// Measurements are matched by position: the nth request of a plan gets the nth measured size.
	earlier := 0
	for _, stage := range s.stages {
		if stage.OutputToMeasure != nil {
			earlier++
		}
	}
	r.ProducerStages[len(r.ProducerStages)-1].OutputToMeasure = r
	if earlier < len(s.cluster.MeasuredOutputBytes) {
		return s.cluster.MeasuredOutputBytes[earlier]
	}
	return 0
}

// planUnionBranches plans a query and returns its final stages, which output the given columns. A large UNION ALL gets
// one final stage for each side, and any other query gets just one. The second result is an upper bound on the total
// size of their outputs, or 0 if the query returns only a few rows.
func (s *stagePlanner) planUnionBranches(
	ctx context.Context, query node, columns []*workpb.Column,
) (stages []*Stage, bytes int64, err error) {
	isPlainUnionAll := isUnion(query) && query["setop_all"] == true && !hasDistinctOrderOrLimit(query)
	if !isPlainUnionAll || !readsTables(query) || !s.readsLargeInput(query) {
		if !s.returnsFewRows(ctx, query) {
			bytes = s.totalTableBytes(query)
		}
		stage, err := s.planQuery(ctx, query)
		if err != nil {
			return nil, 0, err
		}
		stage.castResultTo(columns)
		return []*Stage{stage}, bytes, nil
	}

	for _, side := range []node{child(query, "left"), child(query, "right")} {
		own, err := s.resultColumns(ctx, side, nil)
		if err != nil {
			return nil, 0, err
		}
		more, size, err := s.planUnionBranches(ctx, side, own)
		if err != nil {
			return nil, 0, err
		}
		for _, stage := range more {
			if stringField(query, "setop_type") == "UNION_BY_NAME" {
				stage.castResultByName(columns)
			}
			stage.castResultTo(columns)
		}
		stages = append(stages, more...)
		bytes += size
	}
	return stages, bytes, nil
}

// castResultByName makes a stage output the given columns, matched by name. Columns that the stage lacks are NULL.
func (stage *Stage) castResultByName(columns []*workpb.Column) {
	items := make([]string, len(columns))
	for i, c := range columns {
		value := "NULL"
		if hasColumn(stage.ResultColumns, c.GetName()) {
			value = quoteName(c.GetName())
		}
		items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", value, c.GetType(), quoteName(c.GetName()))
	}
	stage.Query = fmt.Sprintf("SELECT %s FROM (%s)", strings.Join(items, ", "), stage.Query)
	stage.ResultColumns = columns
}

// maxSmallResultRows is the largest LIMIT for which a query's result counts as a small table.
const maxSmallResultRows = 10_000

// returnsFewRows reports whether a query has a small LIMIT, or aggregates all rows into one.
func (s *stagePlanner) returnsFewRows(ctx context.Context, query node) bool {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return false
	}
	outer := plan.OutermostSelect()
	m, err := outer.Modifiers()
	hasSmallLimit := err == nil && m.Limit >= 0 && m.Limit <= maxSmallResultRows
	return hasSmallLimit || outer.AggregateInput != nil && outer.GroupingKeyCount() == 0
}

// addFileCopyStages adds a stage that copies each table of files that a query reads, and makes the query read the
// copies. A copy has only the columns that the query uses.
func (s *stagePlanner) addFileCopyStages(ctx context.Context, query node) error {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return err
	}
	refs := allTableRefs(query)
	uses := plan.ColumnUses()
	read := map[string][]int{}
	for i, ref := range refs {
		read[tableName(ref)] = append(read[tableName(ref)], uses.UsedColumnIndexes(i)...)
	}

	for _, ref := range refs {
		table := s.relationsByName[tableName(ref)]
		if table == nil || table.isStageOutput() {
			continue
		}
		used := slices.Compact(slices.Sorted(slices.Values(read[tableName(ref)])))
		stored, err := s.addCopyStage(ctx, table, used, "", nil)
		if err != nil {
			return err
		}
		s.relationsByName[tableName(ref)] = stored
	}
	return nil
}
