package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream runs SELECT DISTINCT by remembering the keys that it has seen, and dropping the rows that repeat one. This
// file writes the two queries around that step: one computes each row with its key and time, and the other restores the
// user's columns. A time window, if the query has one, lets the stream forget old keys.

// StreamDistinct describes how a stream runs a SELECT DISTINCT, with or without ON. The first row of each key is
// output.
type StreamDistinct struct {
	// KeyTypes are the types in which the keys are encoded. Keys from two plans are comparable if these types are equal.
	KeyTypes []string
	// KeyedRowsQuery is the query without its DISTINCT. It has three extra columns: the record's time, the key encoded
	// as bytes, and the start of the record's window plus KeyRetention. The first and the third are NULL if Window is
	// nil.
	KeyedRowsQuery string
	// KeyedRowsColumns are the result columns of KeyedRowsQuery. Their names are unique, and their types can be stored
	// in Arrow without loss.
	KeyedRowsColumns []*workpb.Column
	// ResultQuery makes the query's result from the rows of KeyedRowsQuery.
	ResultQuery string
	// Window is the time window that limits how long a key is remembered. It comes from the first DISTINCT key
	// that is a time bucket, or from the time in the query's ORDER BY. It is nil if the query has neither.
	Window *TimeWindow
	// KeyRetention is how long a key is remembered after its window ends, so that it also suppresses duplicates in the
	// next window. It is 0 if the window is part of the key.
	KeyRetention time.Duration
}

// PlanStreamDistinct returns how a stream runs a query that has a DISTINCT and otherwise treats each record
// independently. It returns nil for any other query. The late argument is the job's follow.late, or 0. The upstream
// argument lists the stream's earlier stages, as Input.UpstreamStages does. For the index TimeWindow.TimeOrigin, this
// query counts as one more stage at the end of that list.
func (p *SplitPlan) PlanStreamDistinct(
	ctx context.Context, q Querier, late time.Duration, upstream []UpstreamStage,
) (*StreamDistinct, error) {
	root, err := parseQuery(ctx, q, p.rewritableSQL)
	modifiers := childNodes(root, "modifiers")
	if err != nil || len(modifiers) == 0 || nodeType(modifiers[0]) != "DISTINCT_MODIFIER" {
		return nil, ctx.Err()
	}

	sp := &splitter{querier: q, columns: p.BatchColumns}
	root["modifiers"] = []any{}
	if !sp.isRowWise(ctx, root) || len(modifiers) > 1 && p.StreamGrouping != nil {
		return nil, ctx.Err()
	}

	// Find the keys, and the window that limits how long they are remembered.
	from, err := sp.splitterForFromClause(ctx, root, upstream)
	if err != nil {
		return nil, err
	}
	s := newSelectScope(root, from.columns)
	keys := findDistinctKeys(s, distinctTerms(modifiers[0], p.ResultColumns), p.ResultColumns)
	out := &StreamDistinct{}
	if len(modifiers) > 1 {
		order := findDistinctKeys(s, soleAscendingTerm(modifiers[1:]), p.ResultColumns)
		out.KeyRetention = 2 * late
		out.Window, err = from.windowFromOrderBy(ctx, order.resolvedExprs, late)
	} else if found := from.findWindowCandidates(ctx, keys.resolvedExprs); len(found) > 0 {
		out.Window = found[0].TimeWindow
	}
	if err != nil {
		return nil, err
	}

	// Append the record's time and its window to the select list.
	times := []string{"NULL", "NULL"}
	if out.Window != nil {
		times = []string{out.Window.EventTimeExpr, fmt.Sprintf("%s + %d", out.Window.RecordWindowStartExpr, out.KeyRetention.Microseconds())}
	}
	for _, at := range times {
		e, err := parseExpr(ctx, q, "CAST("+at+" AS BIGINT)")
		if err != nil {
			return nil, err
		}
		keys.extraSelectItems = append(keys.extraSelectItems, e)
	}
	root["select_list"] = append(listField(root, "select_list"), toAnySlice(keys.extraSelectItems)...)
	if !sp.isRowWise(ctx, root) || anyOutsideSubqueries(toAnySlice(keys.extraSelectItems), isClass("STAR")) {
		return nil, ctx.Err()
	}

	rows, err := printQuery(ctx, q, root)
	if err != nil {
		return nil, err
	}
	key, keyTypes, err := sp.encodeKeyExpr(ctx, root, keys.columnIndexes, len(p.ResultColumns))
	if err != nil {
		return nil, err
	}
	out.KeyTypes = keyTypes
	return out, out.buildQueries(rows, p.ResultColumns, len(keys.extraSelectItems), key)
}

// selectAllOfFromClause returns a query that selects everything from the FROM clause of a SELECT.
func selectAllOfFromClause(root node) node {
	return prependCTEs(selectNode([]any{starNode()}, child(root, "from_table")), cteEntries(root))
}

// fromClauseColumns returns the columns that the FROM clause of a SELECT provides.
func (sp *splitter) fromClauseColumns(ctx context.Context, root node) ([]*workpb.Column, error) {
	return sp.resultColumns(ctx, selectAllOfFromClause(root), sp.columns)
}

// splitterForFromClause returns a splitter whose input is the result of a SELECT's FROM clause.
func (sp *splitter) splitterForFromClause(ctx context.Context, root node, upstream []UpstreamStage) (*splitter, error) {
	columns, err := sp.fromClauseColumns(ctx, root)
	if err != nil {
		return nil, err
	}
	query, err := printQuery(ctx, sp.querier, selectAllOfFromClause(root))
	own := UpstreamStage{Query: query, InputColumns: sp.columns, MayDropRecords: anyNode(root, mayDropRecords)}
	return &splitter{querier: sp.querier, input: Input{UpstreamStages: append(slices.Clip(upstream), own)}, columns: columns}, err
}

// distinctTerms returns the terms of DISTINCT ON, or the numbers of all columns for a plain DISTINCT.
func distinctTerms(modifier node, result []*workpb.Column) []node {
	terms := childNodes(modifier, "distinct_on_targets")
	if len(terms) == 0 {
		for i := range result {
			terms = append(terms, integerNode(i+1))
		}
	}
	return terms
}

// soleAscendingTerm returns the sort term if the modifiers consist of one ascending ORDER BY with a single term.
// Otherwise it returns nil.
func soleAscendingTerm(modifiers []node) []node {
	orders := childNodes(modifiers[0], "orders")
	if len(modifiers) > 1 || len(orders) != 1 || nodeType(orders[0]) == "DESCENDING" {
		return nil
	}
	return []node{child(orders[0], "expression")}
}

// windowFromOrderBy returns a TimeWindow that divides the ORDER BY term into buckets of the given length. It returns a
// *QueryError unless there is exactly one term and that term is a time.
func (sp *splitter) windowFromOrderBy(ctx context.Context, terms []node, length time.Duration) (*TimeWindow, error) {
	if len(terms) == 1 && length >= time.Microsecond {
		bucket, err := parseExpr(ctx, sp.querier, fmt.Sprintf("time_bucket(to_microseconds(%d), ts)", length.Microseconds()))
		if err != nil {
			return nil, err
		}
		listField(bucket, "children")[bucketTimeArgIndex] = terms[0]
		if w, _ := sp.windowFromBucketCall(ctx, bucket); w != nil || ctx.Err() != nil {
			return w, ctx.Err()
		}
	}
	return nil, queryErrorf("in a stream, DISTINCT writes the first row of each key as it arrives: leave out ORDER BY and LIMIT, " +
		"or order by the records' time and give --late to forget older keys; for the latest value of each key, use GROUP BY with arg_max")
}

// encodeKeyExpr returns an expression that encodes the key columns of a query as bytes. Two rows get the same bytes if
// DISTINCT considers their keys equal. The expression refers to the columns by their positionalColumnName.
//
// If a stream has widened a key from BIGINT, whole numbers keep their earlier encoding, because the stream remembers only
// digests of its keys. Any other number counts as NULL in that encoding, and is appended as text.
func (sp *splitter) encodeKeyExpr(ctx context.Context, root node, keys []int, resultColumnCount int) (_ string, types []string, _ error) {
	columns, err := sp.resultColumns(ctx, root, sp.columns)
	if err != nil {
		return "", nil, err
	}
	initial := sp.resultColumnsBeforeWidening(ctx, root)

	// The plan of a DISTINCT shows which functions DuckDB applies before it compares a column, such as a collation's.
	distinct := selectNode([]any{starNode()}, subqueryRef(cloneNode(root), "made"))
	distinct["modifiers"] = []any{node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}}}
	plan, err := sp.boundPlan(ctx, distinct)
	if err != nil {
		return "", nil, err
	}

	var arguments, fractions []string
	functions := plan.DistinctNormalizers()
	for _, at := range keys {
		typ := columns[at].GetType()
		value := normalizeIntervalsExpr(positionalColumnName(at, resultColumnCount), typ)
		for _, function := range slices.Backward(functions[at]) {
			value = quoteName(function) + "(" + value + ")"
		}
		if isWider := typ == "DOUBLE" || typ == "HUGEINT"; isWider && at < len(initial) && initial[at].GetType() == "BIGINT" {
			whole := fmt.Sprintf("CASE WHEN TRY_CAST(%[1]s AS BIGINT) = %[1]s THEN TRY_CAST(%[1]s AS BIGINT) END", value)
			fractions = append(fractions, fmt.Sprintf("CASE WHEN (%s) IS NULL THEN ' %d:' || CAST(%s AS VARCHAR) END", whole, at, value))
			value = whole
			typ = "BIGINT"
		}
		arguments = append(arguments, value, "'ASC NULLS LAST'")
		types = append(types, typ)
	}
	if len(fractions) == 0 {
		return SortKeyExpr(arguments...), types, nil
	}
	return SortKeyExpr(arguments...) + " || encode(concat(" + strings.Join(fractions, ", ") + "))", types, nil
}

// resultColumnsBeforeWidening returns the columns that a query had before a stream widened its input. It returns nil if
// no column was widened, or if the query doesn't fit the earlier types.
func (sp *splitter) resultColumnsBeforeWidening(ctx context.Context, root node) []*workpb.Column {
	var initial []*workpb.Column
	for _, c := range sp.columns {
		initial = append(initial, &workpb.Column{Name: c.GetName(), Type: cmp.Or(c.GetInitialType(), c.GetType())})
	}
	if !slices.ContainsFunc(sp.columns, func(c *workpb.Column) bool { return c.GetInitialType() != "" }) {
		return nil
	}
	columns, _ := sp.resultColumns(ctx, root, initial)
	return columns
}

// normalizeIntervalsExpr normalizes the intervals in a value, at any depth, so that equal intervals have the same
// form.
func normalizeIntervalsExpr(value, typ string) string {
	switch n := textreader.ParseNestedType(typ); {
	case typ == "INTERVAL":
		return sortNormalizerByType[typ] + "(" + value + ")"
	case n.Kind == "" || !strings.Contains(typ, "INTERVAL"):
		return value
	case n.Kind == "LIST":
		return fmt.Sprintf("list_transform(%s, lambda e: %s)", value, normalizeIntervalsExpr("e", n.ChildTypes[0]))
	case n.Kind == "MAP":
		return normalizeIntervalsExpr("map_entries("+value+")", fmt.Sprintf("STRUCT(k %s, v %s)[]", n.ChildTypes[0], n.ChildTypes[1]))
	default:
		fields := []string{value + " IS NULL"}
		for i, part := range n.ChildTypes {
			fields = append(fields, normalizeIntervalsExpr(fmt.Sprintf("struct_extract_at(%s, %d)", value, i+1), part))
		}
		return "row(" + strings.Join(fields, ", ") + ")"
	}
}

// isRowWise reports whether a query treats each record independently.
func (sp *splitter) isRowWise(ctx context.Context, root node) bool {
	plan, err := sp.boundPlan(ctx, root)
	return err == nil && plan.CheckArbitrarySplit(inputTableIndex(root)) == nil
}

// distinctKeys are the keys of a DISTINCT.
type distinctKeys struct {
	// columnIndexes holds the index of each key. The indexes count the result's columns first, and then the entries of
	// extraSelectItems.
	columnIndexes    []int
	extraSelectItems []node // the expressions that must be appended to the select list
	resolvedExprs    []node // the keys as expressions over the FROM clause, where these are known
}

// findDistinctKeys resolves the terms of DISTINCT ON. As in ORDER BY, a number or a name may refer to a column of
// the result.
func findDistinctKeys(s *selectScope, terms []node, result []*workpb.Column) (keys distinctKeys) {
	for _, term := range terms {
		at := -1 // the result column that the term refers to, if any
		if nodeClass(term) == "CONSTANT" {
			at = toInt(child(term, "value")["value"]) - 1
		} else if nodeClass(term) == "POSITIONAL_REFERENCE" {
			at = toInt(term["index"]) - 1
		} else if item, named := s.itemIndexByAlias[unqualifiedColumnName(term)]; named && len(s.selectItems) == len(result) {
			at = item
		} else if named {
			term = s.resolvedItem(item)
		} else {
			at = slices.IndexFunc(result, func(c *workpb.Column) bool { return foldCase(c.GetName()) == unqualifiedColumnName(term) })
		}

		// Select a key that the result lacks, and find the key's expression over the FROM clause.
		if at < 0 || at >= len(result) {
			at = len(result) + len(keys.extraSelectItems)
			keys.extraSelectItems = append(keys.extraSelectItems, term)
			keys.resolvedExprs = append(keys.resolvedExprs, s.resolveAliases(term))
		} else if len(s.selectItems) == len(result) {
			keys.resolvedExprs = append(keys.resolvedExprs, s.resolvedItem(at))
		} else if item, named := s.itemIndexByAlias[foldCase(result[at].GetName())]; named {
			// With a star, items and columns don't line up, so use the alias.
			keys.resolvedExprs = append(keys.resolvedExprs, s.resolvedItem(item))
		} else if s.fromColumns[unqualifiedColumnName(term)] {
			keys.resolvedExprs = append(keys.resolvedExprs, term)
		}
		keys.columnIndexes = append(keys.columnIndexes, at)
	}
	return keys
}

// buildQueries fills in the queries of a StreamDistinct. The query `rows` selects the result's columns followed by the
// added items. The last two added items are times.
func (sd *StreamDistinct) buildQueries(rows string, result []*workpb.Column, added int, key string) (err error) {
	n := len(result)
	names := make([]string, n+added)
	for i := range names {
		names[i] = positionalColumnName(i, n)
	}

	keyed := fmt.Sprintf("SELECT %s, %s, %s, %s FROM (%s) AS made(%s)",
		strings.Join(names[:n], ", "), names[len(names)-2], key, names[len(names)-1], rows, strings.Join(names, ", "))
	columns := withUniqueNames(append(slices.Clone(result),
		&workpb.Column{Name: "__key_time", Type: "BIGINT"}, &workpb.Column{Name: "__key", Type: "BLOB"},
		&workpb.Column{Name: "__key_window", Type: "BIGINT"}))
	sd.KeyedRowsColumns, err = withWireTypes(columns)
	if err != nil {
		return queryErrorf("DISTINCT in a stream: %v", err)
	}

	var own []string
	for _, name := range format.ColumnNames(columns[:n]) {
		own = append(own, quoteName(name))
	}
	sd.KeyedRowsQuery = wrapWithCasts(keyed, columns, sd.KeyedRowsColumns)
	sd.ResultQuery = wrapWithCasts("SELECT "+strings.Join(own, ", ")+" FROM batch", sd.KeyedRowsColumns[:n], result)
	return nil
}
