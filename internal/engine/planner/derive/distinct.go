package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// Distinct is a SELECT DISTINCT, with or without ON, as a stream runs it: the first row of each key passes.
type Distinct struct {
	// Keyed is the query without DISTINCT. Three columns follow its own: the record's time, the key as bytes,
	// and the start of the key's window. Both times are NULL without a window.
	Keyed string
	// Columns are those of Keyed, with distinct names. Arrow carries their values unchanged.
	Columns []*pb.Column
	// Restore makes the query's answer from the rows of Keyed.
	Restore string
	// Window is the first key that is a time bucket; nil if there is none.
	Window *Window
}

// Distinct returns nil unless a query would treat each record independently without its DISTINCT.
func (of *Derivation) Distinct(ctx context.Context, q Querier) (*Distinct, error) {
	root, err := parseOne(ctx, q, of.tree)
	modifiers := nodes(root, "modifiers")
	if err != nil || len(modifiers) == 0 || kind(modifiers[0]) != "DISTINCT_MODIFIER" {
		return nil, ctx.Err()
	}
	d := &deriver{q: q, columns: of.BatchColumns}
	root["modifiers"] = []any{}
	switch independent := d.isIndependent(ctx, root); {
	case !independent, len(modifiers) > 1 && of.Groups != nil:
		return nil, ctx.Err()
	case len(modifiers) > 1:
		return nil, refuse("in a stream, DISTINCT writes the first row of each key as it arrives: leave out ORDER BY and LIMIT; " +
			"for the latest value of each key, use GROUP BY with arg_max")
	}
	base, err := d.describe(ctx, prependWith(selectNode([]any{star()}, child(root, "from_table")), withQueries(root)), d.columns)
	if err != nil {
		return nil, err
	}
	keys := findDistinctKeys(newScope(root, base), nodes(modifiers[0], "distinct_on_targets"), of.ResultColumns)
	out := &Distinct{}
	times := []string{"NULL", "NULL"}
	if i := slices.IndexFunc(keys.resolved, isBucket); i >= 0 {
		if out.Window, err = (&deriver{q: q, columns: base}).window(ctx, keys.resolved[i], -1, bound.Keyed{}); err != nil {
			return nil, err
		} else if out.Window != nil {
			times = []string{out.Window.Time, out.Window.In}
		}
	}
	for _, time := range times {
		e, err := expression(ctx, q, "CAST("+time+" AS BIGINT)")
		if err != nil {
			return nil, err
		}
		keys.added = append(keys.added, e)
	}
	root["select_list"] = append(list(root, "select_list"), listOf(keys.added)...)
	if !d.isIndependent(ctx, root) || contains(listOf(keys.added), isClass("STAR")) {
		return nil, ctx.Err()
	}
	rows, err := printOne(ctx, q, root)
	if err != nil {
		return nil, err
	}
	return out, out.write(rows, of.ResultColumns, keys)
}

// isIndependent reports whether a query treats each record independently.
func (d *deriver) isIndependent(ctx context.Context, root node) bool {
	plan, err := d.boundPlan(ctx, root)
	return err == nil && plan.CheckSplit(inputNumber(root)) == nil
}

// distinctKeys are the keys of a DISTINCT.
type distinctKeys struct {
	columns  []int  // their indexes among the answer's columns, followed by the added ones
	added    []node // the items that the select list lacks
	resolved []node // the keys whose expression over the FROM is known
}

// findDistinctKeys reads the terms of ON like those of ORDER BY: a number or a name may mean a column of the answer.
func findDistinctKeys(s *scope, terms []node, result []*pb.Column) (keys distinctKeys) {
	if len(terms) == 0 {
		for i := range result {
			terms = append(terms, integer(i+1))
		}
	}
	for _, term := range terms {
		at := -1
		if class(term) == "CONSTANT" {
			at = number(child(term, "value")["value"]) - 1
		} else if class(term) == "POSITIONAL_REFERENCE" {
			at = number(term["index"]) - 1
		} else if item, named := s.aliases[plainName(term)]; named && len(s.items) == len(result) {
			at = item
		} else if named {
			term = s.item(item)
		} else {
			at = slices.IndexFunc(result, func(c *pb.Column) bool { return fold(c.GetName()) == plainName(term) })
		}
		if at < 0 || at >= len(result) {
			at = len(result) + len(keys.added)
			keys.added, keys.resolved = append(keys.added, term), append(keys.resolved, s.resolve(term))
		} else if len(s.items) == len(result) {
			keys.resolved = append(keys.resolved, s.item(at))
		} else if item, named := s.aliases[fold(result[at].GetName())]; named { // a star has shifted the items
			keys.resolved = append(keys.resolved, s.item(item))
		}
		keys.columns = append(keys.columns, at)
	}
	return keys
}

// write sets the queries. Rows selects the answer's columns and the added items, of which the last two are times.
func (out *Distinct) write(rows string, result []*pb.Column, keys distinctKeys) (err error) {
	n := len(result)
	names := make([]string, n+len(keys.added))
	for i := range names {
		names[i] = rowName(i, n)
	}
	terms := []string{"'', 'ASC NULLS LAST'"} // without a text, a short sort key is a BIGINT
	for _, at := range keys.columns {
		terms = append(terms, names[at]+", 'ASC NULLS LAST'")
	}
	keyed := fmt.Sprintf("SELECT %s, %s, create_sort_key(%s), %s FROM (%s) AS made(%s)",
		strings.Join(names[:n], ", "), names[len(names)-2], strings.Join(terms, ", "), names[len(names)-1], rows, strings.Join(names, ", "))
	columns := distinctNames(append(slices.Clone(result),
		&pb.Column{Name: "__key_time", Type: "BIGINT"}, &pb.Column{Name: "__key", Type: "BLOB"}, &pb.Column{Name: "__key_window", Type: "BIGINT"}))
	if out.Columns, err = wired(columns); err != nil {
		return refuse("DISTINCT in a stream: %v", err)
	}
	var own []string
	for _, name := range format.NamesOf(columns[:n]) {
		own = append(own, quote(name))
	}
	out.Keyed = cast(keyed, columns, out.Columns)
	out.Restore = cast("SELECT "+strings.Join(own, ", ")+" FROM batch", out.Columns[:n], result)
	return nil
}
