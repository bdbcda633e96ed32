package derive

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Dependence lists the columns and settings that affect the answers of some queries.
type Dependence struct {
	// Inputs are the columns that the queries use. Each field of a STRUCT counts as a column.
	Inputs []*workpb.Column
	// Typed names the numeric inputs for which a wider type may change the answers.
	Typed []string
	// TimeZone means that the answers may depend on the job's time zone, and Clock that they may depend on the
	// job's time.
	TimeZone, Clock bool
}

// Add adds the dependencies of a query over `batch`. It ignores a column if its bound.Use is lower than `least`.
// If the query's plan is not understood, Add assumes that the query depends on all columns and on the time zone.
func (on *Dependence) Add(ctx context.Context, q Querier, query string, columns []*workpb.Column, least bound.Use) error {
	root, err := parseOne(ctx, q, query)
	if err != nil {
		return err
	}
	on.Clock = on.Clock || anywhere(root, isClock)
	plan, err := (&deriver{q: q, columns: columns}).boundPlan(ctx, root)
	if err != nil || len(find(root, isData)) != 1 {
		for _, c := range columns {
			on.addInput(c.GetName(), c.GetType(), true)
		}
		on.TimeZone = true
		return ctx.Err()
	}
	on.TimeZone = on.TimeZone || plan.UsesTimeZone()
	table := inputNumber(root)
	uses := plan.Uses()
	typed := plan.TypedUses()
	for i, c := range columns {
		eachField(c.GetType(), []string{c.GetName()}, func(typ string, path []string) {
			if uses.Of(table, i, path[1:]...) >= least {
				on.addInput(strings.Join(path, "."), typ, typed.Of(table, i, path[1:]...) != bound.Unread)
			}
		})
	}
	return nil
}

func (on *Dependence) addInput(name, typ string, isTyped bool) {
	on.Inputs = append(on.Inputs, &workpb.Column{Name: name, Type: typ})
	// A column with a time zone depends on the job's time zone, in which timestamps without an offset are parsed.
	on.TimeZone = on.TimeZone || strings.Contains(typ, "TIME ZONE")
	if isTyped {
		on.Typed = append(on.Typed, name)
	}
}

// eachField calls visit for each non-STRUCT field nested in typ, or for typ itself if it is not a STRUCT.
func eachField(typ string, path []string, visit func(typ string, path []string)) {
	n := reader.ParseNested(typ)
	if n.Kind != "STRUCT" {
		visit(typ, path)
		return
	}
	for i, part := range n.Types {
		eachField(part, append(slices.Clip(path), n.Name(i)), visit)
	}
}

// Lasting reports which result columns of a query over `batch` keep their values in later runs; see
// bound.Plan.Lasting. It returns nil if the `given` argument is nil, or if it can't tell.
func Lasting(ctx context.Context, q Querier, query string, columns []*workpb.Column, given []bool) []bool {
	d := &deriver{q: q, columns: columns}
	root := d.parseOverInput(ctx, query)
	if root == nil || given == nil {
		return nil
	}
	plan, err := d.boundPlan(ctx, root)
	if err != nil {
		return nil
	}
	return plan.Lasting(inputNumber(root), given, duckdb.IsClock)
}

// Lasting reports which result columns of a query with totals keep their values in later runs; see
// bound.Plan.Lasting. Grouping keys qualify, because a key is never removed from the state.
func (c *Carried) Lasting(ctx context.Context, q Querier) []bool {
	keys := make([]bool, len(c.Columns))
	for i, column := range c.Columns {
		keys[i] = IsKey(column)
	}
	return Lasting(ctx, q, c.Merge, c.Columns, keys)
}
