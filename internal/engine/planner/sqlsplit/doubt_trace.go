package sqlsplit

import (
	"context"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file finds out what a query does with doubtful columns, which it gets as VARCHAR or JSON. There are three cases:
//
//  1. The query binds. Its plan then shows which columns it orders, converts or copies (see logicalplan.TextUse).
//  2. It doesn't bind, as with month(c). An untyped NULL fits wherever any type does, so a column is at fault if
//     DuckDB's error changes when the column becomes such a NULL. A misspelled name gives the same error either way.
//     If the fault is a sum or an average of versions, the argument is cast to a number, and the query may then bind.
//  3. The plan can't be analyzed. The query is then assumed to compute with the columns that it names.

// DoubtfulColumn is a column of a query's table that holds text with two readings.
type DoubtfulColumn struct {
	// Table is the name of one of the job's tables, or empty for the query's input.
	Table string
	// Name is the column's name, or UnknownColumn.
	Name string
	// Field is set if the column is a STRUCT, and only this field holds the text.
	Field string
	Doubt Doubt
}

// ResultPart is a column of a query's result, or one field of it. Its members are those of DoubtfulColumn.
type ResultPart struct{ Name, Field string }

// UnknownColumn stands for the columns of a dynamic PIVOT, whose names are unknown until the job runs. Their text can't
// be followed any further, so whatever reads their table counts as computing with them.
const UnknownColumn = ""

// DoubtTrace says what a query does with its doubtful columns, which it identifies by their indexes.
type DoubtTrace struct {
	// Query is the query to run. It differs from the original if it has to sum a DoubtfulVersion.
	Query string
	// Summed lists the columns because of which Query differs. It is meaningful only if Query is valid.
	Summed []int
	// Computed lists the columns on whose reading the result depends.
	Computed []int
	// Spelled lists the columns in which the query may tell 3.1 from 3.10, apart from copying them to its result.
	Spelled []int
	// Suspected lists the columns that count as Computed if the query is valid. It is set if the query can't be
	// analyzed, which is usually because it has an error of its own.
	Suspected []int
	// CopiesByResult lists the columns whose text can appear in each part of the result.
	CopiesByResult map[ResultPart][]int
	// ResultNames lists columns that the result has, and that UnknownColumn therefore doesn't stand for.
	ResultNames []string
}

// doubtTracer holds the state of TraceDoubts.
type doubtTracer struct {
	*splitter
	// tables has the columns of the tables with doubtful columns. The input has the empty name.
	tables   map[string][]*workpb.Column
	doubtful []DoubtfulColumn
}

// TraceDoubts finds out what a query does with doubtful columns. The argument tables has the columns of the other
// tables that doubtful names. If the input's columns are unknown, in.Columns may be empty. TraceDoubts leaves it to
// Split to report an invalid query.
func TraceDoubts(
	ctx context.Context, q Querier, query string, in Input, tables map[string][]*workpb.Column, doubtful []DoubtfulColumn,
) (*DoubtTrace, error) {
	t := &doubtTracer{splitter: &splitter{querier: q, input: in}, tables: map[string][]*workpb.Column{}, doubtful: doubtful}
	maps.Copy(t.tables, tables)
	trace := &DoubtTrace{Query: query, CopiesByResult: map[ResultPart][]int{}}
	if err := t.trace(ctx, trace); err != nil {
		t.traceByName(ctx, trace)
	}
	for i, c := range doubtful {
		if c.Name == UnknownColumn {
			trace.Suspected = append(trace.Suspected, i)
		}
	}
	return trace, ctx.Err()
}

// trace fills in a DoubtTrace. It fails if it can't analyze the query.
func (t *doubtTracer) trace(ctx context.Context, trace *DoubtTrace) error {
	root, err := t.parseForBinding(ctx, trace.Query)
	if err != nil {
		return err
	}

	results, bindErr := t.bind(ctx, root, nil)
	if bindErr != nil {
		if sums := t.findSumsOfVersions(ctx, root); len(sums) > 0 {
			rewritten, err := t.rewriteSums(ctx, trace.Query, sums)
			if err != nil {
				return err
			}
			trace.Query = rewritten
			trace.Summed = t.findColumnsAtFault(ctx, root)
			root = withNumericArguments(root, sums, castToDouble)
			results, bindErr = t.bind(ctx, root, nil)
		}
	}
	if bindErr != nil {
		trace.Computed = t.findColumnsAtFault(ctx, root)
		return bindErr
	}
	if err := t.tracePlan(ctx, root, results, trace); err != nil {
		return err
	}
	return t.traceInnerPivots(ctx, root, trace)
}

// parseForBinding returns a tree of the query that bind accepts.
func (t *doubtTracer) parseForBinding(ctx context.Context, query string) (node, error) {
	queries, err := t.parseWithPivotQueries(ctx, query)
	if err != nil {
		return nil, err
	}
	// Check the query first, because binding it would open any files that it names.
	if _, _, err := checkAndCountReads(queries, t.input.OtherTables); err != nil {
		return nil, err
	}
	if err := checkExpandedSize(queries); err != nil {
		return nil, err
	}

	root := queries[len(queries)-1].(node)
	setDummyPivotValues(root)
	// Casting a sum or renaming a subquery's table must not rename a column, because later stages find it by its name.
	mayChange := func(n node) bool { return sumLocation(n) != "" || nodeClass(n) == "SUBQUERY" }
	if err := t.pinColumnNames(ctx, root, mayChange); err != nil {
		return nil, err
	}
	if len(t.input.Columns) == 0 {
		if anyNode(root, usesColumnPositions) {
			return nil, unsplittableError("the order of the input's columns is unknown")
		}
		t.input.Columns = t.assumeInputColumns(root)
	}
	if err := t.resolveVirtualColumns(ctx, []any{root}); err != nil {
		return nil, err
	}
	t.tables[""] = t.columns

	// Give the tables names that no WITH query has.
	for _, at := range findNodes(root, isTable) {
		for name := range t.tables {
			if refersToTable(at.node, name) && !at.refersToCTE() {
				at.node["alias"] = aliasOrName(at.node)
				at.node["table_name"] = tracedTableName(name)
			}
		}
	}
	return root, nil
}

// refersToTable reports whether a table reference has the given name, which is empty for the input.
func refersToTable(ref node, name string) bool {
	return name == "" && isInputTable(ref) || sameName(name, tableName(ref))
}

// pinColumnNames makes a column's default name its alias, if its expression has a node that mayChange accepts.
func (t *doubtTracer) pinColumnNames(ctx context.Context, root node, mayChange func(node) bool) error {
	var unnamed []node
	for n := range allNodes(root) {
		items := childNodes(n, "select_list")
		// A PIVOT leaves a single aggregate out of its column names, so an alias would change them.
		if aggregates := childNodes(n, "aggregates"); len(aggregates) > 1 {
			items = aggregates
		}
		for _, item := range items {
			if stringField(item, "alias") == "" && anyNode(item, mayChange) && !anyOutsideSubqueries(item, isClass("STAR")) {
				unnamed = append(unnamed, item)
			}
		}
	}

	names, err := DefaultColumnNames(ctx, t.querier, unnamed)
	if err != nil {
		return err
	}
	for i, item := range unnamed {
		setAlias(item, names[i])
	}
	return nil
}

func tracedTableName(name string) string { return "__traced " + foldCase(name) }

// assumeInputColumns returns columns for an input whose columns are unknown until the job runs: the doubtful ones, and
// an untyped one for every other name in the query.
func (t *doubtTracer) assumeInputColumns(root node) (columns []*workpb.Column) {
	add := func(name, typ string) {
		if !hasColumn(columns, name) {
			columns = append(columns, &workpb.Column{Name: name, Type: typ})
		}
	}
	for _, c := range t.doubtful {
		if c.Table == "" && c.Name != UnknownColumn {
			add(c.Name, "VARCHAR")
		}
	}
	tables := allTableRefs(root)
	for n := range allNodes(root) {
		isWholeRow := slices.ContainsFunc(tables, func(table node) bool { return sameName(aliasOrName(table), unqualifiedColumnName(n)) })
		if parts := columnRefParts(n); len(parts) > 0 && !isWholeRow {
			add(parts[len(parts)-1], untypedNull)
		}
	}
	add(unknownFieldPlaceholder, untypedNull)
	return columns
}

const untypedNull = `"NULL"`

// bind returns the columns of a query's result, if the doubtful columns that isUntyped accepts are untyped NULLs. The
// function isUntyped may be nil. The columns keep these types until the next call.
func (t *doubtTracer) bind(ctx context.Context, root node, isUntyped func(DoubtfulColumn) bool) ([]*workpb.Column, error) {
	t.relationsByName = map[string]*Relation{}
	for name, columns := range t.tables {
		t.relationsByName[tracedTableName(name)] = &Relation{Columns: slices.Clone(columns)}
	}
	for _, c := range t.doubtful {
		if i := t.columnIndex(c); i >= 0 && isUntyped != nil && isUntyped(c) {
			untyped := proto.CloneOf(t.tables[c.Table][i])
			untyped.Type = untypedNull
			t.relationsByName[tracedTableName(c.Table)].Columns[i] = untyped
		}
	}
	return t.resultColumns(ctx, root, nil)
}

// columnIndex returns the position of a doubtful column in its table, or -1.
func (t *doubtTracer) columnIndex(c DoubtfulColumn) int {
	return slices.IndexFunc(t.tables[c.Table], func(column *workpb.Column) bool { return sameName(column.GetName(), c.Name) })
}

// bindError is like bind, but returns the first line of the error, or "". Untyped NULLs and JSON appear in it as
// VARCHAR, so that two errors are equal if the change of types made no difference.
func (t *doubtTracer) bindError(ctx context.Context, root node, isUntyped func(DoubtfulColumn) bool) string {
	if _, err := t.bind(ctx, root, isUntyped); err != nil {
		return strings.NewReplacer(untypedNull, "VARCHAR", "JSON", "VARCHAR").Replace(firstLine(err))
	}
	return ""
}

// findColumnsAtFault returns the doubtful columns that keep a query from binding because they are text.
func (t *doubtTracer) findColumnsAtFault(ctx context.Context, root node) (atFault []int) {
	withoutText := t.bindError(ctx, root, func(DoubtfulColumn) bool { return true })
	if withoutText == t.bindError(ctx, root, nil) {
		return nil
	}
	for i, c := range t.doubtful {
		isOther := func(other DoubtfulColumn) bool { return other.Table != c.Table || !sameName(other.Name, c.Name) }
		if message := t.bindError(ctx, root, isOther); message != withoutText && strings.Contains(message, "VARCHAR") {
			atFault = append(atFault, i)
		}
	}
	return atFault
}
