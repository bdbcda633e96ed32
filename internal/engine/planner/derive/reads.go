package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The functions in this file say what a query over input or batch reads of the input's columns. Where DuckDB's plan
// can't tell, it reads everything.

// Unread returns the columns on which a query's answer doesn't depend.
func Unread(ctx context.Context, q Querier, query string, in Table) (names []string, err error) {
	use := (&deriver{q: q, in: in}).uses(ctx, query)
	for i, c := range in.Columns {
		if use(i) == bound.Unread {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// Droppable returns the Unread columns if the query means the same without them. It doesn't if it names one of
// them, or counts on the position of a later column.
func Droppable(ctx context.Context, q Querier, query string, in Table) ([]string, error) {
	unread, err := Unread(ctx, q, query, in)
	if len(unread) == 0 || len(unread) == len(in.Columns) || err != nil {
		return nil, err
	}
	d := &deriver{q: q, in: in}
	root, err := d.chain(ctx, []string{query})
	if err != nil {
		return nil, ctx.Err()
	}
	plan, err := d.boundPlan(ctx, root)
	if err != nil {
		return nil, ctx.Err()
	}
	var kept []any
	for _, c := range d.columns {
		if !slices.Contains(unread, c.GetName()) {
			kept = append(kept, column(c.GetName()))
		}
	}
	for _, table := range find(root, isData) {
		replaceTable(table.node, selectNode(kept, tableRef(microBatch, "")))
	}
	if narrowed, err := d.boundPlan(ctx, root); err != nil || !narrowed.Same(plan) {
		return nil, ctx.Err()
	}
	return unread, nil
}

// another is the name of a placeholder for any column or field that the sample lacks. Its last byte keeps it apart
// from real names.
const another = "another member\x01"

// Members returns the columns that a query reads whole: it would also read a field of a STRUCT that the sample didn't
// have. They include the empty name if it would read another column, as `*` does.
func Members(ctx context.Context, q Querier, query string, in Table) (names []string, err error) {
	columns, wholes := in.Columns, make([][][]string, len(in.Columns))
	in.Columns = nil
	for i, c := range columns {
		probed := &workpb.Column{Name: c.GetName()}
		probed.Type, wholes[i] = withAnother(c.GetType())
		in.Columns = append(in.Columns, probed)
	}
	in.Columns = append(in.Columns, &workpb.Column{Name: another, Type: "INTEGER"})
	use := (&deriver{q: q, in: in}).uses(ctx, query)
	if use(len(columns)) != bound.Unread {
		names = []string{""}
	}
	for i, c := range columns {
		isRead := func(path []string) bool { return use(i, path...) != bound.Unread }
		if len(wholes[i]) == 0 && isRead(nil) || slices.ContainsFunc(wholes[i], isRead) {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// withAnother adds the field another to a STRUCT and to its nested STRUCTs. It also returns the paths through
// which a query would read an unknown field.
func withAnother(typ string) (probed string, paths [][]string) {
	n := reader.ParseNested(typ)
	if n.Kind != "STRUCT" {
		if strings.Contains(typ, "STRUCT(") { // a list or a map is read whole
			paths = [][]string{nil}
		}
		return typ, paths
	}
	var fields []string
	for i, typ := range n.Types {
		typ, below := withAnother(typ)
		fields = append(fields, quote(n.Name(i))+" "+typ)
		for _, path := range below {
			paths = append(paths, append([]string{n.Name(i)}, path...))
		}
	}
	return fmt.Sprintf("STRUCT(%s, %s INTEGER)", strings.Join(fields, ", "), quote(another)), append(paths, []string{another})
}

// PassedOn returns those of the input's columns that a chain of queries at most copies to its result: no value
// or row of the result depends on their types. When in doubt, it leaves a column out.
func PassedOn(ctx context.Context, q Querier, queries []string, in Table) (names []string, err error) {
	use := (&deriver{q: q, in: in}).uses(ctx, queries...)
	for i, c := range in.Columns {
		if use(i) != bound.Computed {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// uses returns how a chain of queries uses a column of the input, or a field in it. If the chain has no plan that
// is understood, it computes with all columns.
func (d *deriver) uses(ctx context.Context, queries ...string) func(column int, fields ...string) bound.Use {
	root, err := d.chain(ctx, queries)
	var plan *bound.Plan
	if err == nil {
		plan, err = d.boundPlan(ctx, root)
	}
	if err != nil {
		return func(int, ...string) bound.Use { return bound.Computed }
	}
	uses, tables := plan.Uses(), tablesBelow(root)
	return func(column int, fields ...string) (use bound.Use) {
		for i, table := range tables {
			if isData(table) {
				use = max(use, uses.Of(i, column, fields...))
			}
		}
		return use
	}
}

// chain returns one query for a list of the user's, each of which reads the answer of the one before it.
func (d *deriver) chain(ctx context.Context, queries []string) (root node, err error) {
	for _, query := range queries {
		parsed, err := parse(ctx, d.q, query)
		if err != nil {
			return nil, err
		}
		if _, _, err := check(parsed, d.in.Others); err != nil { // binding would open the files that it names
			return nil, err
		}
		if err := checkSize(parsed); err != nil {
			return nil, err
		}
		switch tables := find(parsed, isData); {
		case root == nil:
			err = d.reach(ctx, parsed)
		case len(tables) == 1:
			replaceTable(tables[0].node, root)
		default:
			err = unsplittable("the chain would double with each query")
		}
		if err != nil {
			return nil, err
		}
		root = parsed[0].(node)
	}
	return root, nil
}
