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

// CheckParamRounding returns a failure if an implicit cast in a step's query would round or truncate a parameter. It
// also checks the query as the user wrote it, because rewriting makes the casts of an INTERVAL explicit. A query whose
// columns are still unknown passes, and is checked when it runs.
func (p *Planner) CheckParamRounding(ctx context.Context, step *workpb.SqlStep, userQuery string, params map[string]string) (err error) {
	if len(step.GetColumns()) == 0 || len(paramNamesByValue(userQuery, params)) == 0 {
		return nil
	}

	// Ignore the error of bindQuery, because a plan that package logicalplan doesn't understand can still run.
	_, _ = p.bindQuery(ctx, step, func() {
		userQueryErr := checkParamRounding(ctx, p.Rows, userQuery, params)
		stepQueryErr := checkParamRounding(ctx, p.Rows, step.GetQuery(), params)
		err = cmp.Or(userQueryErr, stepQueryErr)
	})
	if kind, ok := duckdb.KindOf(err); ok && kind == duckdb.KindQuery {
		return processor.Fatal("%v", err)
	}
	return err
}

// queryRowsFunc is the method Rows of a DuckDB instance.
type queryRowsFunc func(ctx context.Context, query string, args ...string) ([][]string, error)

// checkParamRounding is like Planner.CheckParamRounding, for an instance that already has the query's tables. Its error
// has the kind of a binder error, so that a row-by-row query goes on to try other types for a column of NULLs.
func checkParamRounding(ctx context.Context, rows queryRowsFunc, query string, params map[string]string) error {
	names := paramNamesByValue(query, params)
	if len(names) == 0 {
		return nil
	}

	plan, err := rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", query)
	if err != nil {
		return err
	}
	for _, r := range logicalplan.FindLossyCasts(plan[0][0]) {
		if same := names[r.Constant]; len(same) > 0 {
			return &duckdb.Error{Kind: duckdb.KindQuery, Message: fmt.Sprintf(
				"the parameter $%s would be rounded or truncated to fit the type %s: cast it explicitly, as in $%s%s",
				strings.Join(same, " or $"), r.TargetType, same[0], r.SuggestedCast)}
		}
	}
	return nil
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
