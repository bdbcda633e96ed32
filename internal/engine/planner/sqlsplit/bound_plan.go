package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A bound plan is DuckDB's logical plan of a query, in which all names and types are resolved. This package uses it to
// decide where a query may be split, and to confirm that a rewrite has kept the query's meaning. The input doesn't
// exist during planning, so each table is replaced by a placeholder with the same columns before DuckDB binds the
// query.

// unsplittableError is an error that says why a query must run as one batch.
type unsplittableError string

func (u unsplittableError) Error() string { return string(u) }

// isUnsplittable reports whether err is or wraps an unsplittableError.
func isUnsplittable(err error) bool {
	_, ok := errors.AsType[unsplittableError](err)
	return ok
}

// toUnsplittableError converts an error of package logicalplan to an unsplittableError. It returns nil if err is nil.
func toUnsplittableError(err error) error {
	if err == nil {
		return nil
	}
	return unsplittableError(firstLine(err))
}

// boundPlan returns the bound plan of a query, with tables numbered as in allTableRefs. If the query doesn't bind,
// it returns an unsplittableError. If the plan is only partly understood, it returns both the plan and an
// unsplittable error. The plan is cached, so callers must not modify it.
func (sp *splitter) boundPlan(ctx context.Context, query node) (*logicalplan.Plan, error) {
	printed, err := sp.printReplacingTables(ctx, query, func(i int, table node) string {
		if r := sp.relationsByName[tableName(table)]; r != nil {
			return bindingPlaceholderSQL(i, table, r.Columns)
		} else if isInputTable(table) {
			return bindingPlaceholderSQL(i, table, sp.columns)
		}
		return ""
	})
	if err != nil {
		return nil, err
	}

	return sp.planCache.getOrCompute(printed, func() (*logicalplan.Plan, error) {
		rows, err := sp.querier.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", printed)
		if err != nil {
			return nil, toQueryError(err)
		}
		plan, err := logicalplan.Parse(rows[0][0], len(allTableRefs(query)))
		return plan, cmp.Or(toUnsplittableError(err), checkTableFunctionArgs(query))
	})
}

// bindingPlaceholderSQL returns the SQL that takes the place of a table while DuckDB binds the query; see
// logicalplan.PlaceholderTableSQL. It also sets the column names on the table's node.
func bindingPlaceholderSQL(number int, table node, columns []*workpb.Column) string {
	values := make([]string, len(columns))
	names := make([]any, len(columns))
	for i, c := range columns {
		values[i] = "CAST(NULL AS " + c.GetType() + ")"
		names[i] = c.GetName()
	}
	copy(names, listField(table, "column_name_alias"))
	table["column_name_alias"] = names
	return logicalplan.PlaceholderTableSQL(number, values)
}

// inputTableIndex returns the table number of `input` or `batch` in a query's bound plan.
func inputTableIndex(query node) int { return slices.IndexFunc(allTableRefs(query), isInputTable) }

// checkTableFunctionArgs returns an unsplittableError if an argument of a table function calls a volatile function. The
// plan can't reveal such a call, because DuckDB replaces the argument with a constant while it binds the query.
func checkTableFunctionArgs(query node) error {
	for n := range allNodes(query) {
		if nodeType(n) == "TABLE_FUNCTION" && anyNode(n, isVolatile) {
			return unsplittableError(volatileCalls(n)[0] + "() " + logicalplan.ErrNondeterministic.Error())
		}
	}
	return nil
}

// isVolatile reports whether n calls a function, such as random, that may return a different value each time.
func isVolatile(n node) bool {
	return nodeClass(n) == "FUNCTION" && logicalplan.IsVolatile(functionName(n))
}

// volatileCalls returns the sorted names of the volatile functions in v.
func volatileCalls(v any) (names []string) {
	for n := range allNodes(v) {
		if isVolatile(n) {
			names = append(names, functionName(n))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
