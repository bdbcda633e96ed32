package derive

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func isQuery(n node) bool { return kind(n) == "SELECT_NODE" || kind(n) == "SET_OPERATION_NODE" }

func isUnion(n node) bool { return strings.HasPrefix(text(n, "setop_type"), "UNION") }

// subqueriesOf returns the queries directly inside a query, including the sides of a set operation.
func subqueriesOf(query node) (found []node) {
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

// replaceTable puts a subquery in the place of a table, with the table's alias and sample.
func replaceTable(table, query node) {
	ref := subqueryRef(query, alias(table))
	ref["column_name_alias"], ref["sample"] = table["column_name_alias"], table["sample"]
	overwrite(table, ref)
}

// inline replaces each reference to a WITH query with a subquery. The outer argument has the WITH queries of the
// enclosing scopes, by name. If a WITH query has several readers, inline stores its result so that it runs only
// once, unless it merely filters and projects one table.
func (s *spreader) inline(ctx context.Context, query node, outer map[string]node) error {
	scope := map[string]node{}
	maps.Copy(scope, outer)
	for len(withQueries(query)) > 0 {
		entry := withQueries(query)[0]
		query["cte_map"] = node{"map": listOf(withQueries(query)[1:])}
		name := lower(entry, "key")
		body := child(child(child(entry, "value"), "query"), "node")
		readers := len(find(query, func(n node) bool { return isTable(n) && tableName(n) == name }))
		if readers == 0 {
			continue
		}
		if err := s.inline(ctx, body, scope); err != nil {
			return err
		}
		plan, err := s.boundPlan(ctx, body)
		if plan == nil {
			return unsplittable("the WITH query " + name + " refers to the outer query")
		}
		tables := len(tablesBelow(body))
		costly := tables > 1 || tables == 1 && !plan.IsPlain()
		if readers > 1 && (costly || err != nil || plan.Varies()) {
			if err := s.store(ctx, body); err != nil {
				return err
			}
			// Don't let one reader sort the stored table by its exchange key, because another reader may depend on
			// the original order.
			s.relations[tableName(child(body, "from_table"))].awaitsKey = false
		}
		scope[name] = child(entry, "value")
	}
	var err error
	walk(query, func(n node) bool {
		switch entry := scope[tableName(n)]; {
		case err != nil:
		case isQuery(n) && !sameNode(n, query):
			err = s.inline(ctx, n, scope)
		case isTable(n) && entry != nil:
			own := list(n, "column_name_alias")
			given := list(entry, "aliases")
			n["column_name_alias"] = append(append([]any{}, own...), given[min(len(own), len(given)):]...)
			replaceTable(n, copyOf(child(child(entry, "query"), "node")))
		default:
			return true
		}
		return false
	})
	return err
}

// standsAlone reports whether a subquery has no reference to the queries around it.
func (s *spreader) standsAlone(ctx context.Context, query node) bool {
	_, err := s.describe(ctx, query, nil)
	return err == nil
}

// asSelect wraps a set operation, such as a UNION, in a SELECT, and moves the operation's DISTINCT, ORDER BY and
// LIMIT to that SELECT. It returns a query that already is a SELECT unchanged.
func (s *spreader) asSelect(ctx context.Context, query node) (node, error) {
	if kind(query) == "SELECT_NODE" {
		return query, nil
	}
	inner := query
	outer := selectNode([]any{star()}, subqueryRef(inner, "united"))
	outer["modifiers"] = inner["modifiers"]
	inner["modifiers"] = []any{}
	if isUnion(inner) && inner["setop_all"] != true {
		distinct := node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}}
		inner["setop_all"], outer["modifiers"] = true, append([]any{distinct}, list(outer, "modifiers")...)
	}
	if !s.standsAlone(ctx, outer) {
		return nil, unsplittable("the ORDER BY of its set operation is not understood")
	}
	return outer, nil
}

// storeSubqueries adds stages for the subqueries that are better computed once, or whose rows could differ from
// batch to batch. It leaves two things in place, because the enclosing query may be divided by the same key: the
// last layer of window functions, and INTERSECT or EXCEPT over large tables.
func (s *spreader) storeSubqueries(ctx context.Context, query node) error {
	for _, sub := range subqueriesOf(query) {
		do := s.storeSubqueries
		if s.isBetterStored(ctx, sub) {
			do = s.store
		}
		if err := do(ctx, sub); err != nil {
			return err
		}
	}
	return s.storeLayers(ctx, query)
}

// isBetterStored reports whether a subquery should be a stage of its own, and can be one.
func (s *spreader) isBetterStored(ctx context.Context, query node) bool {
	if !hasTables(query) {
		return false
	}
	plan, err := s.boundPlan(ctx, query)
	switch {
	case err != nil:
		return false
	case hasModifiers(query) || isUnion(query) || plan.Select().Records != nil:
		return true
	}
	return !s.readsLarge(query) && (!plan.IsPlain() || plan.Varies())
}

// hasModifiers reports whether a query has DISTINCT, ORDER BY or LIMIT.
func hasModifiers(query node) bool { return len(list(query, "modifiers")) > 0 }

// hasTables reports whether a query reads a table, which it must do to become a stage. For a union, both sides
// must read a table.
func hasTables(query node) bool {
	if isUnion(query) {
		return hasTables(child(query, "left")) && hasTables(child(query, "right"))
	}
	return len(tablesBelow(query)) > 0
}

// largeSubquery returns the outermost subquery that reads large tables and can become a stage, or nil if there is
// none.
func (s *spreader) largeSubquery(ctx context.Context, query node) node {
	for _, sub := range subqueriesOf(query) {
		if isBare(sub) || !s.readsLarge(sub) {
			continue
		}
		if hasTables(sub) && s.standsAlone(ctx, sub) {
			return sub
		}
		if inner := s.largeSubquery(ctx, sub); inner != nil {
			return inner
		}
	}
	return nil
}

// isBare reports whether a query does nothing but select columns from one table.
func isBare(query node) bool {
	table := child(query, "from_table")
	computes := slices.ContainsFunc(nodes(query, "select_list"), func(n node) bool { return !isColumns(n) && !isPadding(n) })
	return isTable(table) && !computes && encode(query) == encode(selectNode(list(query, "select_list"), table))
}

// isPadding reports whether a select item is CAST(NULL AS type), which readCopy writes for a missing column.
func isPadding(item node) bool {
	return class(item) == "CAST" && child(child(item, "child"), "value")["is_null"] == true
}

// isColumns reports whether a select item is a plain column, or a star without REPLACE.
func isColumns(item node) bool {
	return class(item) == "COLUMN_REF" || class(item) == "STAR" && len(list(item, "replace_list")) == 0
}

// store adds the stages that compute a subquery, and changes the subquery to read their output.
func (s *spreader) store(ctx context.Context, query node) error {
	r, err := s.storeUnmeasured(ctx, query)
	if err != nil {
		return err
	}
	if s.fleet.Measures && r.Bytes > s.fleet.Large {
		if plan, err := s.boundPlan(ctx, query); err == nil && plan.Reduces() {
			r.Bytes = s.measure(r)
		}
	}
	readStored(query, r)
	return nil
}

// readStored changes a subquery to read the table in which its result is stored.
func readStored(query node, r *Relation) {
	overwrite(query, selectNode([]any{star()}, tableRef(r.Name, "")))
}

// totalledSubquery returns the subquery in FROM if it should be stored and the SELECT only aggregates it into one
// row. Otherwise it returns nil. Such a subquery is not worth measuring, because the SELECT needs no exchange at any
// size, and the coordinator chooses the number of its batches from the actual size anyway. Aggregates with
// DISTINCT are excluded, because they do need an exchange.
func (s *spreader) totalledSubquery(ctx context.Context, query node) node {
	from := child(child(child(query, "from_table"), "subquery"), "node")
	hasDistinct := contains([]any{query["select_list"], query["having"], query["qualify"], query["modifiers"]}, isDistinctCall)
	if from == nil || len(subqueriesOf(query)) != 1 || hasDistinct {
		return nil
	}
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	if outer := plan.Select(); outer.Records == nil || outer.Keys() > 0 || !s.isBetterStored(ctx, from) {
		return nil
	}
	return from
}

// storeUnmeasured adds the stages that compute a subquery, and returns their output table. Unlike store, it keeps
// the estimated size of the table and doesn't ask for a measurement.
func (s *spreader) storeUnmeasured(ctx context.Context, query node) (*Relation, error) {
	columns, err := s.describe(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	if err := s.checkTyped(ctx, query, columns); err != nil {
		return nil, err
	}
	stages, bytes, err := s.branches(ctx, copyOf(query), columns)
	if err != nil {
		return nil, err
	}
	r, err := s.carry(columns, stages...)
	if err != nil {
		return nil, err
	}
	r.Bytes = bytes
	r.awaitsKey = len(stages) == 1
	return r, nil
}

// measure marks a table to be measured once its stages have run. It returns the table's size if the job has
// already measured it, and 0 otherwise.
func (s *spreader) measure(r *Relation) int64 {
	for _, table := range s.relations {
		// Forbid further changes to the existing stages. They run before the measurement, so they must not depend
		// on its result.
		table.awaitsKey = false
	}
	earlier := 0
	for _, stage := range s.stages {
		if stage.Measure != nil {
			earlier++
		}
	}
	r.Stages[len(r.Stages)-1].Measure = r
	if earlier < len(s.fleet.Measured) {
		return s.fleet.Measured[earlier]
	}
	return 0
}

// branches plans a query and returns its final stages, which output the given columns. A large UNION ALL gets one
// final stage for each side, and any other query gets just one. The second result is an upper bound on the total
// size of their outputs, or 0 if the query returns only a few rows.
func (s *spreader) branches(ctx context.Context, query node, columns []*workpb.Column) (stages []*Stage, bytes int64, err error) {
	if !isUnion(query) || query["setop_all"] != true || hasModifiers(query) || !hasTables(query) || !s.readsLarge(query) {
		if !s.givesFewRows(ctx, query) {
			bytes = s.bytesOf(query)
		}
		stage, err := s.plan(ctx, query)
		if err != nil {
			return nil, 0, err
		}
		stage.give(columns)
		return []*Stage{stage}, bytes, nil
	}
	for _, side := range []node{child(query, "left"), child(query, "right")} {
		own, err := s.describe(ctx, side, nil)
		if err != nil {
			return nil, 0, err
		}
		more, size, err := s.branches(ctx, side, own)
		if err != nil {
			return nil, 0, err
		}
		for _, stage := range more {
			if text(query, "setop_type") == "UNION_BY_NAME" {
				stage.giveByName(columns)
			}
			stage.give(columns)
		}
		stages = append(stages, more...)
		bytes += size
	}
	return stages, bytes, nil
}

// giveByName makes a stage output the given columns, matched by name. Columns that the stage lacks are NULL.
func (stage *Stage) giveByName(columns []*workpb.Column) {
	items := make([]string, len(columns))
	for i, c := range columns {
		value := "NULL"
		if hasColumn(stage.Result, c.GetName()) {
			value = quote(c.GetName())
		}
		items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", value, c.GetType(), quote(c.GetName()))
	}
	stage.Query = fmt.Sprintf("SELECT %s FROM (%s)", strings.Join(items, ", "), stage.Query)
	stage.Result = columns
}

// fewRows is the largest LIMIT for which a query's result counts as a small table.
const fewRows = 10_000

// givesFewRows reports whether a query has a small LIMIT, or aggregates all rows into one.
func (s *spreader) givesFewRows(ctx context.Context, query node) bool {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return false
	}
	outer := plan.Select()
	m, err := outer.Modifiers()
	return err == nil && m.Limit >= 0 && m.Limit <= fewRows || outer.Records != nil && outer.Keys() == 0
}

// copyAll adds a stage that copies each table of files that a query reads, and makes the query read the copies. A
// copy has only the columns that the query uses.
func (s *spreader) copyAll(ctx context.Context, query node) error {
	plan, err := s.boundPlan(ctx, query)
	if err != nil {
		return err
	}
	refs := tablesBelow(query)
	uses := plan.Uses()
	read := map[string][]int{}
	for i, ref := range refs {
		read[tableName(ref)] = append(read[tableName(ref)], uses.Read(i)...)
	}
	for _, ref := range refs {
		table := s.relations[tableName(ref)]
		if table == nil || table.isStored() {
			continue
		}
		used := slices.Compact(slices.Sorted(slices.Values(read[tableName(ref)])))
		stored, err := s.copyTable(ctx, table, used, "", nil)
		if err != nil {
			return err
		}
		s.relations[tableName(ref)] = stored
	}
	return nil
}
