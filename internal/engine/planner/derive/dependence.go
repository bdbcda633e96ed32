package derive

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Dependence lists the columns and settings that affect the answers of some queries.
type Dependence struct {
	// Inputs are the columns that they use. Each field of a STRUCT counts as a column.
	Inputs []*workpb.Column
	// Typed names the inputs whose numbers may give other answers in a wider type.
	Typed []string
	// TimeZone and Clock mean that they may depend on the job's time zone, and on its time.
	TimeZone, Clock bool
}

// Add adds a query over `batch`. It leaves out the columns with less than some use. If the query's plan
// is not understood, the query depends on all columns and on the time zone.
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
	table, uses, typed := inputNumber(root), plan.Uses(), plan.TypedUses()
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
	on.TimeZone = on.TimeZone || strings.Contains(typ, "TIME ZONE") // a text without an offset is read in the job's zone
	if isTyped {
		on.Typed = append(on.Typed, name)
	}
}

// eachField visits a value that is no STRUCT, or else each such field in it.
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

// Lasting is bound.Plan.Lasting for a query over `batch`. It returns nil if given is nil, and when in doubt.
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

// Lasting says which columns of the answer of totals are lasting, since a state never loses a key.
func (c *Carried) Lasting(ctx context.Context, q Querier) []bool {
	keys := make([]bool, len(c.Columns))
	for i, column := range c.Columns {
		keys[i] = IsKey(column)
	}
	return Lasting(ctx, q, c.Merge, c.Columns, keys)
}
