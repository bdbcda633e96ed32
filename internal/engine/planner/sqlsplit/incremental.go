package sqlsplit

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// PreviousStateTable is the name of the table that holds the state from an incremental job's earlier runs.
const PreviousStateTable = "__earlier"

// IncrementalPlan describes a query whose state an incremental job keeps between runs. If the query computes totals,
// the state is one partial result over all input so far, and each run outputs the whole result. If the query is a
// DISTINCT, the state is the set of keys seen so far, and each run outputs the rows with new keys.
type IncrementalPlan struct {
	// PartialQuery, CombineQuery and MergeQuery are as in SplitPlan, except that MergeQuery reads the result of the
	// update query (see StateUpdateQueries).
	PartialQuery, CombineQuery, MergeQuery string
	// PartialColumns are the columns of the partials and of the update query's result.
	PartialColumns []*workpb.Column
	// StateColumns lists the state's columns with their original types. StoredStateColumns lists the same columns with
	// the types in which they are stored in Arrow.
	StateColumns, StoredStateColumns []*workpb.Column
	// SourceQuery is the query over `batch` from which the state is computed.
	SourceQuery string

	distinctKeyColumns []string // the columns of the partials that a DISTINCT compares; nil for totals
}

// OutputsFullResult reports whether each run gives the whole result.
func (p *IncrementalPlan) OutputsFullResult() bool { return p.distinctKeyColumns == nil }

// IsStateKey reports whether a column of a state is part of the key that identifies the state's rows.
func IsStateKey(c *workpb.Column) bool {
	return !partialColumnPattern.MatchString(c.GetName()) && c.GetName() != "__n"
}

// PlanIncremental returns the queries with which an incremental job keeps this query's state between runs. The query
// must not be PerBatch. If its state can't be kept, it returns nil and the reason.
func (p *SplitPlan) PlanIncremental(ctx context.Context, q Querier) (_ *IncrementalPlan, reason string, _ error) {
	sp := &splitter{querier: q, columns: p.BatchColumns}
	reason = strings.TrimPrefix(p.Reason, protocol.SingleBatchReasonPrefix)
	root := sp.parseIfReadsInputOnce(ctx, p.rewritableSQL)
	if root == nil {
		return nil, reason, ctx.Err()
	}

	switch c, err := sp.planIncrementalDistinct(ctx, cloneNode(root), p.ResultColumns); {
	case err != nil:
		return nil, firstLine(err), ctx.Err()
	case c != nil:
		return c, "", nil
	case p.uncastPartialQuery != "": // the query aggregates, so its partials are the state
		return &IncrementalPlan{
			PartialQuery: p.PartialQuery, CombineQuery: p.CombineQuery, MergeQuery: p.MergeQuery, SourceQuery: p.uncastPartialQuery,
			PartialColumns: p.PartialColumns, StateColumns: p.originalTypeColumns, StoredStateColumns: p.PartialColumns,
		}, "", nil
	}

	// For a PartialMerge, p.Reason describes the split and doesn't say why the query needs all records. Get that
	// explanation from the plan.
	if plan, err := sp.boundPlan(ctx, root); err == nil && p.Kind == PartialMerge {
		reason = fmt.Sprint(plan.CheckArbitrarySplit(inputTableIndex(root)))
	}
	return nil, reason, ctx.Err()
}

// parseIfReadsInputOnce returns the parse tree of a query that names its input exactly once, or nil for any other
// query.
func (sp *splitter) parseIfReadsInputOnce(ctx context.Context, query string) node {
	if root, err := parseQuery(ctx, sp.querier, query); err == nil && len(findNodes(root, isInputTable)) == 1 {
		return root
	}
	return nil
}

// removeSoleModifier removes a query's modifier, such as DISTINCT or ORDER BY, and returns it. It must be the only
// modifier and of the given kind, and the rest of the query must treat each record independently. Otherwise
// removeSoleModifier returns nil, and the caller must discard the tree.
func (sp *splitter) removeSoleModifier(ctx context.Context, root node, modifierType string) node {
	modifiers := childNodes(root, "modifiers")
	if len(modifiers) != 1 || nodeType(modifiers[0]) != modifierType {
		return nil
	}
	root["modifiers"] = []any{}
	if !sp.isRowWise(ctx, root) {
		return nil
	}
	return modifiers[0]
}

// OnlySorts reports whether the query has an ORDER BY, and otherwise treats each record independently.
func (p *SplitPlan) OnlySorts(ctx context.Context, q Querier) bool {
	sp := &splitter{querier: q, columns: p.BatchColumns}
	return len(p.sortTerms) > 0 && sp.removeSoleModifier(ctx, sp.parseIfReadsInputOnce(ctx, p.rewritableSQL), "ORDER_MODIFIER") != nil
}

// planIncrementalDistinct returns the IncrementalPlan for a query that has a DISTINCT and otherwise treats each record
// independently. It returns nil for any other query.
func (sp *splitter) planIncrementalDistinct(ctx context.Context, root node, result []*workpb.Column) (*IncrementalPlan, error) {
	modifier := sp.removeSoleModifier(ctx, root, "DISTINCT_MODIFIER")
	if modifier == nil {
		return nil, nil
	}

	base, err := sp.fromClauseColumns(ctx, root)
	if err != nil {
		return nil, err
	}
	keys := findDistinctKeys(newSelectScope(root, base), distinctTerms(modifier, result), result)
	if anyOutsideSubqueries(toAnySlice(keys.extraSelectItems), isClass("STAR")) {
		return nil, unsplittableError("DISTINCT ON doesn't list its keys")
	}
	root["select_list"] = append(listField(root, "select_list"), toAnySlice(keys.extraSelectItems)...)

	plan, err := sp.boundPlan(ctx, root)
	if err != nil {
		return nil, err
	}
	columns, err := sp.resultColumns(ctx, root, sp.columns)
	if err != nil {
		return nil, err
	}
	if err := plan.CheckArbitrarySplit(inputTableIndex(root)); err != nil {
		return nil, err
	}
	if err := plan.CheckResultHasNoCollation(); err != nil {
		return nil, err
	}

	rows, err := printQuery(ctx, sp.querier, root)
	if err != nil {
		return nil, err
	}
	return newIncrementalDistinct(rows, columns, result, keys.columnIndexes)
}

// newIncrementalDistinct builds the queries of an incremental DISTINCT. The query `rows` selects the result's columns,
// followed by any keys that the result lacks.
func newIncrementalDistinct(rows string, columns, result []*workpb.Column, keys []int) (plan *IncrementalPlan, err error) {
	for i, column := range columns {
		column.Name = positionalColumnName(i, len(result))
	}
	plan = &IncrementalPlan{}
	plan.PartialColumns, err = withWireTypes(columns)
	if err != nil {
		return nil, err
	}
	for i, at := range keys {
		plan.distinctKeyColumns = append(plan.distinctKeyColumns, columns[at].GetName())
		plan.StateColumns = append(plan.StateColumns, &workpb.Column{Name: keyColumnName(i), Type: columns[at].GetType()})
		stored := &workpb.Column{Name: keyColumnName(i), Type: plan.PartialColumns[at].GetType()}
		plan.StoredStateColumns = append(plan.StoredStateColumns, stored)
	}

	made := fmt.Sprintf("(%s) AS made(%s)", rows, duckdb.ColumnNamesSQL(columns))
	own := plan.PartialColumns[:len(result)]
	plan.SourceQuery = fmt.Sprintf("SELECT %s FROM %s", strings.Join(plan.distinctKeyColumns, ", "), made)
	plan.PartialQuery = plan.firstRowPerKeyQuery(made, columns)
	plan.CombineQuery = plan.firstRowPerKeyQuery("(SELECT "+castSelectList(plan.PartialColumns, columns)+" FROM batch)", columns)
	plan.MergeQuery = wrapWithCasts("SELECT "+duckdb.ColumnNamesSQL(own)+" FROM batch", own, result)
	return plan, nil
}

// firstRowPerKeyQuery returns a partial query for a DISTINCT, which keeps the first row of each key. DuckDB's own
// DISTINCT ON may keep any row.
func (p *IncrementalPlan) firstRowPerKeyQuery(from string, columns []*workpb.Column) string {
	items := castSelectList(columns, p.PartialColumns)
	if slices.Equal(p.distinctKeyColumns, format.ColumnNames(columns)) {
		return fmt.Sprintf("SELECT %s FROM (SELECT DISTINCT * FROM %s)", items, from)
	}
	return fmt.Sprintf("SELECT %s FROM (FROM (SELECT *, row_number() OVER () AS __row FROM %s) "+
		"QUALIFY row_number() OVER (PARTITION BY %s ORDER BY __row) = 1)", items, from, strings.Join(p.distinctKeyColumns, ", "))
}

// StateUpdateQueries returns the two queries that add a run to the state. The update query reads the run's partials and
// the old state, which is in the table PreviousStateTable. The old state's column types may differ from those in
// p.StateColumns. The second query, `next`, computes the new state from the update query's result and the old state. It
// is empty if that result already is the new state.
func (p *IncrementalPlan) StateUpdateQueries(
	ctx context.Context, q Querier, previousColumns []*workpb.Column,
) (update, next string, err error) {
	var items, matches []string
	for i, column := range p.StateColumns {
		items = append(items, castStateColumn(previousColumns[i], column))
	}
	state := fmt.Sprintf("(SELECT %s FROM %s)", strings.Join(items, ", "), PreviousStateTable)
	stored := fmt.Sprintf("SELECT %s FROM %s", castSelectList(p.StateColumns, p.StoredStateColumns), state)

	if p.OutputsFullResult() {
		update, err = (&splitter{querier: q}).substituteInput(ctx, p.CombineQuery, stored+" UNION ALL FROM batch")
		return update, "", err
	}

	// For a DISTINCT, output the rows whose keys are not in the state, and then add those keys to it.
	for i, name := range format.ColumnNames(p.StateColumns) {
		matches = append(matches, fmt.Sprintf("CAST(%s AS %s) IS NOT DISTINCT FROM %s", p.distinctKeyColumns[i], p.StateColumns[i].GetType(), name))
	}
	update = fmt.Sprintf("FROM (%s) AS made ANTI JOIN %s AS earlier ON %s", p.CombineQuery, state, strings.Join(matches, " AND "))
	return update, fmt.Sprintf("%s UNION ALL SELECT %s FROM batch", stored, strings.Join(p.distinctKeyColumns, ", ")), nil
}

// castStateColumn returns a select item that casts a column of the earlier state to its new type. The item raises an
// SQL error if the cast changes the value of a key. If the new type isn't wider than the old one, it raises the error
// for every value except NULL.
func castStateColumn(from, to *workpb.Column) string {
	name := quoteName(to.GetName())
	old := from.GetType()
	typ := to.GetType()
	fits := "true"
	switch {
	case old == typ:
		return name
	case !IsWiderNumberType(old, typ):
		fits = name + " IS NULL"
	case IsStateKey(to):
		fits = fmt.Sprintf("TRY_CAST(CAST(%s AS %s) AS %s) IS NOT DISTINCT FROM %[1]s", name, typ, old)
	}

	message := fmt.Sprintf("a value of earlier runs doesn't fit the new type %.60s: keep %.60s with --types, or use --overwrite, "+
		"which deletes the earlier result and reads all input again", typ, old)
	return fmt.Sprintf("CASE WHEN %s THEN CAST(%s AS %s) ELSE error(%s) END AS %[2]s", fits, name, typ, quoteString(message))
}

// IsWiderNumberType reports whether `to` is a wider number type than `from`, so that a cast keeps the meaning of the
// values. An exact number may become a DOUBLE: a total is then rounded as in a single run, and castStateColumn checks
// each key.
func IsWiderNumberType(from, to string) bool {
	if to == "DOUBLE" {
		return sqltype.IsExactNumeric(from)
	}
	areIntegers := sqltype.IsInteger(from) && sqltype.IsInteger(to)
	return areIntegers && from != to && sqltype.CastCompatibility(to, from) == sqltype.AlwaysFits
}
