package sqlsplit

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The functions in this file determine which of the input's columns a query over `input` or `batch` reads. If
// DuckDB's plan doesn't show that, they assume that the query reads everything.

// UnreadColumns returns the columns on which a query's result doesn't depend.
func UnreadColumns(ctx context.Context, q Querier, query string, in Input) (names []string, err error) {
	use := (&splitter{querier: q, input: in}).columnUses(ctx, query)
	for i, c := range in.Columns {
		if use(i) == logicalplan.UseNone {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// ReferencedNames returns the case-folded names in a query's column references and USING clauses, including their
// qualifiers. It returns nil if the query doesn't parse.
func ReferencedNames(ctx context.Context, q Querier, query string) (names []string) {
	statements, _ := parseStatements(ctx, q, query)
	walk(statements, func(n node) bool {
		for _, name := range slices.Concat(columnRefParts(n), listFieldOf[string](n, "using_columns")) {
			names = append(names, foldCase(name))
		}
		return true
	})
	return names
}

// DroppableColumns returns the UnreadColumns if they can all be removed from the input without changing the query's
// meaning. Otherwise it returns nil. That happens if the query names one of these columns, or refers to a later
// column by position.
func DroppableColumns(ctx context.Context, q Querier, query string, in Input) ([]string, error) {
	unread, err := UnreadColumns(ctx, q, query, in)
	if len(unread) == 0 || len(unread) == len(in.Columns) || err != nil {
		return nil, err
	}

	sp := &splitter{querier: q, input: in}
	root, err := sp.composeQueries(ctx, []string{query})
	if err != nil {
		return nil, ctx.Err()
	}
	plan, err := sp.boundPlan(ctx, root)
	if err != nil {
		return nil, ctx.Err()
	}

	// Remove the unread columns from the input, and check that the query's plan stays the same.
	var kept []any
	for _, c := range sp.columns {
		if !slices.Contains(unread, c.GetName()) {
			kept = append(kept, columnRef(c.GetName()))
		}
	}
	for _, table := range findNodes(root, isInputTable) {
		replaceTableWithSubquery(table.node, selectNode(kept, tableRef(batchTableName, "")))
	}
	if narrowed, err := sp.boundPlan(ctx, root); err != nil || !narrowed.IsEquivalent(plan) {
		return nil, ctx.Err()
	}
	return unread, nil
}

// unknownFieldPlaceholder is the name of a placeholder column or field. It stands for any column or field that the data
// has but the sampled records lack. Its last byte distinguishes it from real names.
const unknownFieldPlaceholder = "another member\x01"

// ColumnsReadInFull returns the columns that a query reads as a whole. If such a column is a STRUCT, the query would
// also read fields that the sampled records lack. The result includes the empty name if the query would also read
// columns that the sample lacks, as `*` does.
func ColumnsReadInFull(ctx context.Context, q Querier, query string, in Input) (names []string, err error) {
	// Add a placeholder to every STRUCT and to the table itself. A query that reads a placeholder, which it can't have
	// named, reads whatever is there.
	columns := in.Columns
	placeholderPaths := make([][][]string, len(in.Columns))
	in.Columns = nil
	for i, c := range columns {
		probed := &workpb.Column{Name: c.GetName()}
		probed.Type, placeholderPaths[i] = withPlaceholderField(c.GetType())
		in.Columns = append(in.Columns, probed)
	}
	in.Columns = append(in.Columns, &workpb.Column{Name: unknownFieldPlaceholder, Type: "INTEGER"})

	use := (&splitter{querier: q, input: in}).columnUses(ctx, query)
	if use(len(columns)) != logicalplan.UseNone {
		names = []string{""}
	}
	for i, c := range columns {
		isRead := func(path []string) bool { return use(i, path...) != logicalplan.UseNone }
		isScalar := len(placeholderPaths[i]) == 0
		if isScalar && isRead(nil) || slices.ContainsFunc(placeholderPaths[i], isRead) {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// withPlaceholderField adds unknownFieldPlaceholder to a STRUCT type and to its nested STRUCTs. It also returns the
// paths of these placeholders, and of lists and maps that contain STRUCTs. A query that reads one of these paths
// would also read unknown fields.
func withPlaceholderField(typ string) (probed string, paths [][]string) {
	n := textreader.ParseNestedType(typ)
	if n.Kind != "STRUCT" {
		// A list or a map is always read whole, including any unknown fields of its STRUCTs.
		if strings.Contains(typ, "STRUCT(") {
			paths = [][]string{nil}
		}
		return typ, paths
	}

	var fields []string
	for i, typ := range n.ChildTypes {
		typ, below := withPlaceholderField(typ)
		fields = append(fields, quoteName(n.FieldName(i))+" "+typ)
		for _, path := range below {
			paths = append(paths, append([]string{n.FieldName(i)}, path...))
		}
	}
	probed = fmt.Sprintf("STRUCT(%s, %s INTEGER)", strings.Join(fields, ", "), quoteName(unknownFieldPlaceholder))
	return probed, append(paths, []string{unknownFieldPlaceholder})
}

// PassThroughColumns returns the input columns that a chain of queries either ignores or only copies to its result. The
// types of these columns therefore don't affect the result's rows or its other columns. When in doubt,
// PassThroughColumns leaves a column out.
func PassThroughColumns(ctx context.Context, q Querier, queries []string, in Input) (names []string, err error) {
	use := (&splitter{querier: q, input: in}).columnUses(ctx, queries...)
	for i, c := range in.Columns {
		if use(i) != logicalplan.UseComputed {
			names = append(names, c.GetName())
		}
	}
	return names, ctx.Err()
}

// TraceResultInputs returns a function that reports whether an input column, or a field in it, contributes to the
// values of the named result columns of a chain of queries.
func TraceResultInputs(
	ctx context.Context, q Querier, queries []string, in Input, results []string,
) func(column int, fields ...string) bool {
	var list []string
	for _, name := range results {
		list = append(list, quoteName(name))
	}
	queries = append(slices.Clone(queries), "SELECT "+strings.Join(list, ", ")+" FROM input")
	use := (&splitter{querier: q, input: in}).traceColumnUses(ctx, (*logicalplan.Plan).ResultValueColumnUses, queries)
	return func(column int, fields ...string) bool { return use(column, fields...) != logicalplan.UseNone }
}

// columnUses returns a function that reports how a chain of queries uses an input column, or a field in it. If the
// chain's plan is not understood, all columns count as UseComputed.
func (sp *splitter) columnUses(ctx context.Context, queries ...string) func(column int, fields ...string) logicalplan.UseKind {
	return sp.traceColumnUses(ctx, (*logicalplan.Plan).ColumnUses, queries)
}

// traceColumnUses is like columnUses, but the function trace chooses which uses in the plan count.
func (sp *splitter) traceColumnUses(
	ctx context.Context, trace func(*logicalplan.Plan) *logicalplan.ColumnUses, queries []string,
) func(int, ...string) logicalplan.UseKind {
	usesEverything := func(int, ...string) logicalplan.UseKind { return logicalplan.UseComputed }
	root, err := sp.composeQueries(ctx, queries)
	if err != nil {
		return usesEverything
	}
	plan, err := sp.boundPlan(ctx, root)
	if err != nil {
		return usesEverything
	}

	uses := trace(plan)
	tables := allTableRefs(root)
	return func(column int, fields ...string) (use logicalplan.UseKind) {
		for i, table := range tables {
			if isInputTable(table) {
				use = max(use, uses.KindOfUse(i, column, fields...))
			}
		}
		return use
	}
}

// composeQueries combines a list of user queries into one. Each query in the list reads the result of the previous one.
func (sp *splitter) composeQueries(ctx context.Context, queries []string) (root node, err error) {
	for _, query := range queries {
		parsed, err := parseStatements(ctx, sp.querier, query)
		if err != nil {
			return nil, err
		}
		// Check the query first, because binding it would open any files that it names.
		if _, _, err := checkAndCountReads(parsed, sp.input.OtherTables); err != nil {
			return nil, err
		}
		if err := checkExpandedSize(parsed); err != nil {
			return nil, err
		}

		switch tables := findNodes(parsed, isInputTable); {
		case root == nil:
			err = sp.resolveVirtualColumns(ctx, parsed)
		case len(tables) == 1:
			replaceTableWithSubquery(tables[0].node, root)
		default:
			err = unsplittableError("the chain would double with each query")
		}
		if err != nil {
			return nil, err
		}
		root = parsed[0].(node)
	}
	return root, nil
}
