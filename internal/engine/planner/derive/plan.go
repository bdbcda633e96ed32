package derive

import (
	"cmp"
	"context"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// unsplittable is an error that says why a query must run as one batch.
type unsplittable string

func (u unsplittable) Error() string { return string(u) }

// because converts an error of package bound to an unsplittable. It returns nil if err is nil.
func because(err error) error {
	if err == nil {
		return nil
	}
	return unsplittable(firstLine(err))
}

// boundPlan returns the bound plan of a query, with tables numbered as in tablesBelow. If the query doesn't bind,
// it returns an unsplittable error. If the plan is only partly understood, it returns both the plan and an
// unsplittable error. The plan is cached, so callers must not modify it.
func (d *deriver) boundPlan(ctx context.Context, query node) (*bound.Plan, error) {
	printed, err := d.printOver(ctx, query, func(i int, table node) string {
		if r := d.relations[tableName(table)]; r != nil {
			return standIn(i, table, r.Columns)
		} else if isData(table) {
			return standIn(i, table, d.columns)
		}
		return ""
	})
	if err != nil {
		return nil, err
	}
	return d.plans.get(printed, func() (*bound.Plan, error) {
		rows, err := d.q.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", printed)
		if err != nil {
			return nil, refusal(err)
		}
		plan, err := bound.Read(rows[0][0], len(tablesBelow(query)))
		return plan, cmp.Or(because(err), checkArguments(query))
	})
}

// standIn returns the SQL that takes the place of a table while DuckDB binds the query; see bound.StandIn. It also
// sets the column names on the table's node.
func standIn(number int, table node, columns []*workpb.Column) string {
	values := make([]string, len(columns))
	names := make([]any, len(columns))
	for i, c := range columns {
		values[i] = "CAST(NULL AS " + c.GetType() + ")"
		names[i] = c.GetName()
	}
	copy(names, list(table, "column_name_alias"))
	table["column_name_alias"] = names
	return bound.StandIn(number, values)
}

// inputNumber returns the table number of `input` or `batch` in a query's bound plan.
func inputNumber(query node) int { return slices.IndexFunc(tablesBelow(query), isData) }

// checkArguments returns an unsplittable error if an argument of a table function calls a volatile function. The
// plan can't reveal such a call, because DuckDB replaces the argument with a constant while it binds the query.
func checkArguments(query node) error {
	for n := range objects(query) {
		if kind(n) == "TABLE_FUNCTION" && anywhere(n, isVolatile) {
			return unsplittable(volatileCalls(n)[0] + "() " + bound.ErrVaries.Error())
		}
	}
	return nil
}

func isVolatile(n node) bool { return class(n) == "FUNCTION" && bound.IsVolatile(functionName(n)) }

// volatileCalls returns the sorted names of the volatile functions in v.
func volatileCalls(v any) (names []string) {
	for n := range objects(v) {
		if isVolatile(n) {
			names = append(names, functionName(n))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
