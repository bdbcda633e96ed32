package sql

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// CheckParams returns a failure if a step's query would misread a parameter of the job or of a macro: an implicit cast
// would round or truncate it, or numbers would be ordered as text. It also checks the query as the user wrote it,
// because rewriting makes the casts of an INTERVAL explicit. A query whose columns are still unknown passes, and is
// checked when it runs.
func (p *Planner) CheckParams(ctx context.Context, step *workpb.SqlStep, userQuery string, params map[string]string) (err error) {
	if len(step.GetColumns()) == 0 || !hasParams(userQuery, params) {
		return nil
	}

	// Ignore the error of bindQuery, because a plan that package logicalplan doesn't understand can still run.
	_, _ = p.bindQuery(ctx, step, func() {
		userQueryErr := checkParams(ctx, p.Rows, userQuery, params)
		stepQueryErr := checkParams(ctx, p.Rows, step.GetQuery(), params)
		err = cmp.Or(userQueryErr, stepQueryErr)
	})
	if kind, ok := duckdb.KindOf(err); ok && kind == duckdb.KindQuery {
		return processor.Fatal("%v", err)
	}
	return err
}

// queryRowsFunc is the method Rows of a DuckDB instance.
type queryRowsFunc func(ctx context.Context, query string, args ...string) ([][]string, error)

// checkParams is like Planner.CheckParams, for an instance that already has the query's tables. Its error
// has the kind of a binder error, so that a row-by-row query goes on to try other types for a column of NULLs.
func checkParams(ctx context.Context, rows queryRowsFunc, query string, params map[string]string) error {
	if !hasParams(query, params) {
		return nil
	}

	plan, err := rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", query)
	if err != nil {
		return err
	}

	names := paramNamesByValue(query, params)
	for _, r := range logicalplan.FindLossyCasts(plan[0][0]) {
		if same := names[r.Constant]; len(same) > 0 {
			return queryErrorf("the parameter $%s would be rounded or truncated to fit the type %s: cast it explicitly, as in $%s%s",
				strings.Join(same, " or $"), r.TargetType, same[0], r.SuggestedCast)
		}
	}

	for _, values := range logicalplan.FindNumbersOrderedAsText(plan[0][0], func(value string) bool { return names[value] != nil }) {
		var ordered []string
		for _, value := range slices.Compact(values) {
			ordered = append(ordered, names[value]...)
		}
		slices.Sort(ordered)
		if len(ordered) > 1 {
			return queryErrorf("the parameters $%s look like numbers, but would be ordered as text, in which 10 comes before 9: "+
				"cast them explicitly, as in $%s::DOUBLE, or as in $%[2]s::VARCHAR if they are text", strings.Join(ordered, " and $"), ordered[0])
		}
	}

	if argument, parameter := logicalplan.FindLossyMacroArgument(plan[0][0], query); argument != "" {
		return queryErrorf("a macro's parameter has the type %s, which may round or truncate its argument of the type %s: "+
			"cast the argument explicitly, or change the parameter's type", parameter, argument)
	}
	return nil
}

func queryErrorf(format string, args ...any) error {
	return &duckdb.Error{Kind: duckdb.KindQuery, Message: fmt.Sprintf(format, args...)}
}

// hasParams reports whether a query may contain a parameter of the job, or the argument for a macro's typed parameter.
func hasParams(query string, params map[string]string) bool {
	return len(paramNamesByValue(query, params)) > 0 || strings.Contains(query, logicalplan.MacroArgumentCast)
}

// paramNamesByValue returns the names of the parameters in a query, keyed by value. Parameters have become text
// constants by now, so only their values identify them.
func paramNamesByValue(query string, params map[string]string) map[string][]string {
	names := map[string][]string{}
	for _, name := range slices.Sorted(maps.Keys(params)) {
		if value := params[name]; strings.Contains(query, duckdb.QuoteString(value)) {
			names[value] = append(names[value], name)
		}
	}
	return names
}
