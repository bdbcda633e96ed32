package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Distinct describes how a stream runs a SELECT DISTINCT, with or without ON. The first row of each key is output.
type Distinct struct {
	// Keyed is the query without its DISTINCT. It has three extra columns: the record's time, the key encoded as
	// bytes, and the start of the record's window plus Lingers. The first and the third are NULL if Window is nil.
	Keyed string
	// Columns are the result columns of Keyed. Their names are unique, and their types can be stored in Arrow
	// without loss.
	Columns []*workpb.Column
	// Restore makes the query's answer from the rows of Keyed.
	Restore string
	// Window is the time window that limits how long a key is remembered. It comes from the first DISTINCT key
	// that is a time bucket, or from the time in the query's ORDER BY. It is nil if the query has neither.
	Window *Window
	// Lingers is how long a key is remembered after its window ends, so that it also suppresses duplicates in the
	// next window. It is 0 if the window is part of the key.
	Lingers time.Duration
}

// Distinct returns how a stream runs a query that has a DISTINCT and otherwise treats each record independently.
// It returns nil for any other query. The late argument is the job's follow.late, or 0. The `earlier` argument
// lists the stream's earlier stages, as Table.Earlier does. For the index Window.First, this query counts as one
// more stage at the end of that list.
func (of *Derivation) Distinct(ctx context.Context, q Querier, late time.Duration, earlier []Passage) (*Distinct, error) {
	root, err := parseOne(ctx, q, of.tree)
	modifiers := nodes(root, "modifiers")
	if err != nil || len(modifiers) == 0 || kind(modifiers[0]) != "DISTINCT_MODIFIER" {
		return nil, ctx.Err()
	}
	d := &deriver{q: q, columns: of.BatchColumns}
	root["modifiers"] = []any{}
	if !d.isIndependent(ctx, root) || len(modifiers) > 1 && of.Groups != nil {
		return nil, ctx.Err()
	}
	from, err := d.overFrom(ctx, root, earlier)
	if err != nil {
		return nil, err
	}
	s := newScope(root, from.columns)
	keys := findDistinctKeys(s, distinctTerms(modifiers[0], of.ResultColumns), of.ResultColumns)
	out := &Distinct{}
	if len(modifiers) > 1 {
		order := findDistinctKeys(s, ascendingTerm(modifiers[1:]), of.ResultColumns)
		out.Lingers = 2 * late
		out.Window, err = from.windowOfOrder(ctx, order.resolved, late)
	} else if found := from.candidates(ctx, keys.resolved); len(found) > 0 {
		out.Window = found[0].Window
	}
	if err != nil {
		return nil, err
	}
	times := []string{"NULL", "NULL"}
	if out.Window != nil {
		times = []string{out.Window.Time, fmt.Sprintf("%s + %d", out.Window.In, out.Lingers.Microseconds())}
	}
	for _, at := range times {
		e, err := expression(ctx, q, "CAST("+at+" AS BIGINT)")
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
	key, err := d.keyBytes(ctx, root, keys.columns, len(of.ResultColumns))
	if err != nil {
		return nil, err
	}
	return out, out.write(rows, of.ResultColumns, len(keys.added), key)
}

// rowsOfFrom returns a query that selects everything from the FROM clause of a SELECT.
func rowsOfFrom(root node) node {
	return prependWith(selectNode([]any{star()}, child(root, "from_table")), withQueries(root))
}

// describeFrom returns the columns that the FROM clause of a SELECT provides.
func (d *deriver) describeFrom(ctx context.Context, root node) ([]*workpb.Column, error) {
	return d.describe(ctx, rowsOfFrom(root), d.columns)
}

// overFrom returns a deriver whose input is the result of a SELECT's FROM clause.
func (d *deriver) overFrom(ctx context.Context, root node, earlier []Passage) (*deriver, error) {
	columns, err := d.describeFrom(ctx, root)
	if err != nil {
		return nil, err
	}
	query, err := printOne(ctx, d.q, rowsOfFrom(root))
	own := Passage{Query: query, Columns: d.columns, Filters: anywhere(root, dropsRecords)}
	return &deriver{q: d.q, in: Table{Earlier: append(slices.Clip(earlier), own)}, columns: columns}, err
}

// distinctTerms returns the terms of DISTINCT ON, or the numbers of all columns for a plain DISTINCT.
func distinctTerms(modifier node, result []*workpb.Column) []node {
	terms := nodes(modifier, "distinct_on_targets")
	if len(terms) == 0 {
		for i := range result {
			terms = append(terms, integer(i+1))
		}
	}
	return terms
}

// ascendingTerm returns the sort term if the modifiers consist of one ascending ORDER BY with a single term.
// Otherwise it returns nil.
func ascendingTerm(modifiers []node) []node {
	orders := nodes(modifiers[0], "orders")
	if len(modifiers) > 1 || len(orders) != 1 || kind(orders[0]) == "DESCENDING" {
		return nil
	}
	return []node{child(orders[0], "expression")}
}

// windowOfOrder returns a Window that divides the ORDER BY term into buckets of the given length. It returns a
// refusal unless there is exactly one term and that term is a time.
func (d *deriver) windowOfOrder(ctx context.Context, terms []node, length time.Duration) (*Window, error) {
	if len(terms) == 1 && length >= time.Microsecond {
		bucket, err := expression(ctx, d.q, fmt.Sprintf("time_bucket(to_microseconds(%d), ts)", length.Microseconds()))
		if err != nil {
			return nil, err
		}
		list(bucket, "children")[timeArgument] = terms[0]
		if w, _ := d.window(ctx, bucket); w != nil || ctx.Err() != nil {
			return w, ctx.Err()
		}
	}
	return nil, refuse("in a stream, DISTINCT writes the first row of each key as it arrives: leave out ORDER BY and LIMIT, " +
		"or order by the records' time and give --late to forget older keys; for the latest value of each key, use GROUP BY with arg_max")
}

// keyBytes returns an expression that encodes the key columns of a query as bytes. Two rows get the same bytes if
// DISTINCT considers their keys equal. The expression refers to the columns by their rowName.
func (d *deriver) keyBytes(ctx context.Context, root node, keys []int, shown int) (string, error) {
	columns, err := d.describe(ctx, root, d.columns)
	if err != nil {
		return "", err
	}
	distinct := selectNode([]any{star()}, subqueryRef(copyOf(root), "made"))
	distinct["modifiers"] = []any{node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}}}
	plan, err := d.boundPlan(ctx, distinct)
	if err != nil {
		return "", err
	}
	var arguments []string
	functions := plan.Normalizers()
	for _, at := range keys {
		value := withEqualIntervals(rowName(at, shown), columns[at].GetType())
		for _, function := range slices.Backward(functions[at]) {
			value = quote(function) + "(" + value + ")"
		}
		arguments = append(arguments, value, "'ASC NULLS LAST'")
	}
	return SortKey(arguments...), nil
}

// withEqualIntervals normalizes the intervals in a value, at any depth, so that equal intervals have the same
// form.
func withEqualIntervals(value, typ string) string {
	switch n := reader.ParseNested(typ); {
	case typ == "INTERVAL":
		return normalizers[typ] + "(" + value + ")"
	case n.Kind == "" || !strings.Contains(typ, "INTERVAL"):
		return value
	case n.Kind == "LIST":
		return fmt.Sprintf("list_transform(%s, lambda e: %s)", value, withEqualIntervals("e", n.Types[0]))
	case n.Kind == "MAP":
		return withEqualIntervals("map_entries("+value+")", fmt.Sprintf("STRUCT(k %s, v %s)[]", n.Types[0], n.Types[1]))
	default:
		fields := []string{value + " IS NULL"}
		for i, part := range n.Types {
			fields = append(fields, withEqualIntervals(fmt.Sprintf("struct_extract_at(%s, %d)", value, i+1), part))
		}
		return "row(" + strings.Join(fields, ", ") + ")"
	}
}

// isIndependent reports whether a query treats each record independently.
func (d *deriver) isIndependent(ctx context.Context, root node) bool {
	plan, err := d.boundPlan(ctx, root)
	return err == nil && plan.CheckSplit(inputNumber(root)) == nil
}

// distinctKeys are the keys of a DISTINCT.
type distinctKeys struct {
	// columns holds the index of each key. The indexes count the answer's columns first, and then the entries of
	// `added`.
	columns  []int
	added    []node // the expressions that must be appended to the select list
	resolved []node // the keys as expressions over the FROM clause, where these are known
}

// findDistinctKeys resolves the terms of DISTINCT ON. As in ORDER BY, a number or a name may refer to a column of
// the answer.
func findDistinctKeys(s *scope, terms []node, result []*workpb.Column) (keys distinctKeys) {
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
			at = slices.IndexFunc(result, func(c *workpb.Column) bool { return fold(c.GetName()) == plainName(term) })
		}
		if at < 0 || at >= len(result) {
			at = len(result) + len(keys.added)
			keys.added, keys.resolved = append(keys.added, term), append(keys.resolved, s.resolve(term))
		} else if len(s.items) == len(result) {
			keys.resolved = append(keys.resolved, s.item(at))
		} else if item, named := s.aliases[fold(result[at].GetName())]; named { // with a star, items and columns don't line up, so use the alias
			keys.resolved = append(keys.resolved, s.item(item))
		} else if s.base[plainName(term)] {
			keys.resolved = append(keys.resolved, term)
		}
		keys.columns = append(keys.columns, at)
	}
	return keys
}

// write fills in the queries of a Distinct. The query `rows` selects the answer's columns followed by the added
// items. The last two added items are times.
func (out *Distinct) write(rows string, result []*workpb.Column, added int, key string) (err error) {
	n := len(result)
	names := make([]string, n+added)
	for i := range names {
		names[i] = rowName(i, n)
	}
	keyed := fmt.Sprintf("SELECT %s, %s, %s, %s FROM (%s) AS made(%s)",
		strings.Join(names[:n], ", "), names[len(names)-2], key, names[len(names)-1], rows, strings.Join(names, ", "))
	columns := distinctNames(append(slices.Clone(result),
		&workpb.Column{Name: "__key_time", Type: "BIGINT"}, &workpb.Column{Name: "__key", Type: "BLOB"}, &workpb.Column{Name: "__key_window", Type: "BIGINT"}))
	out.Columns, err = wired(columns)
	if err != nil {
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
