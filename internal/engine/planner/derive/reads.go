package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The functions in this file determine which of the input's columns a query over `input` or `batch` reads. If
// DuckDB's plan doesn't show that, they assume that the query reads everything.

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

// Droppable returns the Unread columns if they can all be removed from the input without changing the query's
// meaning. Otherwise it returns nil. That happens if the query names one of these columns, or refers to a later
// column by position.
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

// another is the name of a placeholder column or field. It stands for any column or field that the data has but
// the sampled records lack. Its last byte distinguishes it from real names.
const another = "another member\x01"

// Members returns the columns that a query reads as a whole. If such a column is a STRUCT, the query would also
// read fields that the sampled records lack. The result includes the empty name if the query would also read
// columns that the sample lacks, as `*` does.
func Members(ctx context.Context, q Querier, query string, in Table) (names []string, err error) {
	columns := in.Columns
	wholes := make([][][]string, len(in.Columns))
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

// withAnother adds the placeholder field `another` to a STRUCT type and to its nested STRUCTs. It also returns the
// paths of these placeholders, and of lists and maps that contain STRUCTs. A query that reads one of these paths
// would also read unknown fields.
func withAnother(typ string) (probed string, paths [][]string) {
	n := reader.ParseNested(typ)
	if n.Kind != "STRUCT" {
		// A list or a map is always read whole, including any unknown fields of its STRUCTs.
		if strings.Contains(typ, "STRUCT(") {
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

// PassedOn returns the input columns that a chain of queries either ignores or only copies to its result. The
// types of these columns therefore don't affect the result's rows or its other columns. When in doubt, PassedOn
// leaves a column out.
func PassedOn(ctx context.Context, q Querier, queries []string, in Table) (names []string, err error) {
	use := (&deriver{q: q, in: in}).uses(ctx, queries...)
	for i, c := range in.Columns {
		if use(i) != bound.Computed {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// Feeds returns a function that reports whether an input column, or a field in it, contributes to the values of the
// named result columns of a chain of queries.
func Feeds(ctx context.Context, q Querier, queries []string, in Table, results []string) func(column int, fields ...string) bool {
	var list []string
	for _, name := range results {
		list = append(list, quote(name))
	}
	queries = append(slices.Clone(queries), "SELECT "+strings.Join(list, ", ")+" FROM input")
	use := (&deriver{q: q, in: in}).usesBy(ctx, (*bound.Plan).ValueUses, queries)
	return func(column int, fields ...string) bool { return use(column, fields...) != bound.Unread }
}

// uses returns a function that reports how a chain of queries uses an input column, or a field in it. If the
// chain's plan is not understood, all columns count as Computed.
func (d *deriver) uses(ctx context.Context, queries ...string) func(column int, fields ...string) bound.Use {
	return d.usesBy(ctx, (*bound.Plan).Uses, queries)
}

func (d *deriver) usesBy(ctx context.Context, trace func(*bound.Plan) *bound.Uses, queries []string) func(int, ...string) bound.Use {
	root, err := d.chain(ctx, queries)
	var plan *bound.Plan
	if err == nil {
		plan, err = d.boundPlan(ctx, root)
	}
	if err != nil {
		return func(int, ...string) bound.Use { return bound.Computed }
	}
	uses := trace(plan)
	tables := tablesBelow(root)
	return func(column int, fields ...string) (use bound.Use) {
		for i, table := range tables {
			if isData(table) {
				use = max(use, uses.Of(i, column, fields...))
			}
		}
		return use
	}
}

// chain combines a list of user queries into one. Each query in the list reads the answer of the previous one.
func (d *deriver) chain(ctx context.Context, queries []string) (root node, err error) {
	for _, query := range queries {
		parsed, err := parse(ctx, d.q, query)
		if err != nil {
			return nil, err
		}
		// Check the query first, because binding it would open any files that it names.
		if _, _, err := check(parsed, d.in.Others); err != nil {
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
