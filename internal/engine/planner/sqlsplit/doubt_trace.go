package sqlsplit

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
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
	Table, Name string
	Doubt       Doubt
}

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
	// CopiesByResult lists the columns whose text can appear in a column of the result, by the name of that column.
	CopiesByResult map[string][]int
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
	trace := &DoubtTrace{Query: query, CopiesByResult: map[string][]int{}}
	if err := t.trace(ctx, trace); err != nil {
		t.traceByName(ctx, trace)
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
			root = withNumericArguments(root, sums)
			results, bindErr = t.bind(ctx, root, nil)
		}
	}
	if bindErr != nil {
		trace.Computed = t.findColumnsAtFault(ctx, root)
		return bindErr
	}
	return t.tracePlan(ctx, root, results, trace)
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
	if len(t.input.Columns) == 0 {
		t.input.Columns = t.assumeInputColumns(root)
	}
	if err := t.resolveVirtualColumns(ctx, []any{root}); err != nil {
		return nil, err
	}
	t.tables[""] = t.columns

	// Give the tables names that no WITH query has.
	for _, at := range findNodes(root, isTable) {
		for name := range t.tables {
			isMatch := name == "" && isInputTable(at.node) || sameName(name, tableName(at.node))
			if isMatch && !at.refersToCTE() {
				at.node["alias"] = aliasOrName(at.node)
				at.node["table_name"] = tracedTableName(name)
			}
		}
	}
	return root, nil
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
		if c.Table == "" {
			add(c.Name, "VARCHAR")
		}
	}
	for n := range allNodes(root) {
		if parts := columnRefParts(n); len(parts) > 0 {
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

// summingFunctions are the aggregates that may read a DoubtfulVersion as a number, because nobody adds up versions.
var summingFunctions = []string{"sum", "fsum", "kahan_sum", "sumkahan", "avg", "favg", "mean"}

// sumLocation identifies a call of a summing function in every parse tree of a query. It is empty for other nodes.
func sumLocation(n node) string {
	if !slices.Contains(summingFunctions, functionName(n)) || len(listField(n, "children")) != 1 {
		return ""
	}
	return fmt.Sprint(n["query_location"])
}

// findSumsOfVersions returns the locations of the sums that don't bind because their argument is a DoubtfulVersion.
func (t *doubtTracer) findSumsOfVersions(ctx context.Context, root node) (found []string) {
	isAny := func(DoubtfulColumn) bool { return true }
	isNoVersion := func(c DoubtfulColumn) bool { return c.Doubt != DoubtfulVersion }
	if !slices.ContainsFunc(t.doubtful, func(c DoubtfulColumn) bool { return !isNoVersion(c) }) {
		return nil
	}

	var sums []string
	for n := range allNodes(root) {
		if at := sumLocation(n); at != "" {
			sums = append(sums, at)
		}
	}

	// Cast the arguments of all sums, and see which casts are needed only as long as the versions are text.
	allCast := withNumericArguments(root, sums)
	withVersions, withoutVersions := t.bindError(ctx, allCast, isNoVersion), t.bindError(ctx, allCast, isAny)
	for i, at := range sums {
		othersCast := withNumericArguments(root, slices.Delete(slices.Clone(sums), i, i+1))
		if t.bindError(ctx, othersCast, isNoVersion) != withVersions && t.bindError(ctx, othersCast, isAny) == withoutVersions {
			found = append(found, at)
		}
	}
	return found
}

// withNumericArguments returns a copy of a query in which the sums at the given locations cast their argument.
func withNumericArguments(root node, sums []string) node {
	root = cloneNode(root)
	for n := range allNodes(root) {
		if slices.Contains(sums, sumLocation(n)) {
			n["children"] = []any{castNode(childNodes(n, "children")[0], "DOUBLE")}
		}
	}
	return root
}

// rewriteSums is like withNumericArguments, for a query's text. The columns keep their names.
func (t *doubtTracer) rewriteSums(ctx context.Context, query string, sums []string) (string, error) {
	root, err := parseQuery(ctx, t.querier, query)
	if err != nil {
		return "", err
	}

	var unnamed []node
	isRewritten := func(n node) bool { return slices.Contains(sums, sumLocation(n)) }
	for n := range allNodes(root) {
		for _, item := range childNodes(n, "select_list") {
			if stringField(item, "alias") == "" && anyNode(item, isRewritten) && !anyOutsideSubqueries(item, isClass("STAR")) {
				unnamed = append(unnamed, item)
			}
		}
	}
	names, err := DefaultColumnNames(ctx, t.querier, unnamed)
	if err != nil {
		return "", err
	}
	for i, item := range unnamed {
		setAlias(item, names[i])
	}

	return printQuery(ctx, t.querier, withNumericArguments(root, sums))
}

// tracePlan fills in a DoubtTrace for a query that binds, and has the given result.
func (t *doubtTracer) tracePlan(ctx context.Context, root node, results []*workpb.Column, trace *DoubtTrace) error {
	root = markExplicitCasts(cloneNode(root))
	plan, err := t.boundPlan(ctx, root)
	if err != nil {
		return err
	}
	if plan.ResultColumnCount() != len(results) {
		return unsplittableError("its result is not understood")
	}

	tables := allTableRefs(root)
	matching := func(isMatch func(d Doubt, table, column int) bool) (found []int) {
		for i, c := range t.doubtful {
			column := t.columnIndex(c)
			for number, table := range tables {
				if column >= 0 && tableName(table) == tracedTableName(c.Table) && isMatch(c.Doubt, number, column) {
					found = append(found, i)
					break
				}
			}
		}
		return found
	}

	uses := plan.TextUses()
	trace.Computed = matching(func(d Doubt, table, column int) bool { return uses.TextUse(table, column)&computingUses(d) != 0 })
	trace.Spelled = matching(func(_ Doubt, table, column int) bool { return uses.ReadsSpelling(table, column) })
	for i, name := range textreader.DeduplicateNames(format.ColumnNames(results)) {
		if typ := strings.TrimRight(results[i].GetType(), "[]"); typ != "VARCHAR" && typ != "JSON" {
			continue
		}
		origins := plan.CopiesInResultColumn(i)
		copies := matching(func(_ Doubt, table, column int) bool {
			return origins.TextUse(table, column)&logicalplan.TextCopied != 0
		})
		if len(copies) > 0 {
			trace.CopiesByResult[name] = copies
		}
	}
	return nil
}

// computingUses returns the uses whose result depends on how a doubtful text is read. A version may be compared with
// '3.10', because the quotes ask for exactly that version.
func computingUses(d Doubt) logicalplan.TextUse {
	switch d {
	case DoubtfulDate, UnconvertedDate:
		return logicalplan.TextInterpreted | logicalplan.TextComparedWithDate
	case DoubtfulNumber:
		return logicalplan.TextInterpreted | logicalplan.TextComparedWithNumber
	}
	return logicalplan.TextInterpreted
}

// markExplicitCasts turns a query's casts into TRY_CAST, which distinguishes them from implicit casts in the plan.
// DuckDB drops a cast from VARCHAR to VARCHAR, so the operand of such a cast also passes through a text function.
func markExplicitCasts(root node) node {
	for _, at := range findNodes(root, isClass("CAST")) {
		at.node["try_cast"] = true
		operand := child(at.node, "child")
		if stringField(child(at.node, "cast_type"), "id") == "VARCHAR" && nodeClass(operand) != "CONSTANT" {
			asText := castNode(operand, "VARCHAR")
			asText["try_cast"] = true
			at.node["child"] = callNode("concat", asText)
		}
	}
	return root
}

// traceByName fills in a DoubtTrace for a query that can't be analyzed. A column that the query doesn't name can reach
// its result only through `*`.
func (t *doubtTracer) traceByName(ctx context.Context, trace *DoubtTrace) {
	statements, _ := parseStatements(ctx, t.querier, trace.Query)
	named := ReferencedNames(ctx, t.querier, trace.Query)
	namesAll := anyNode(statements, func(n node) bool { return n["columns"] == true || nodeClass(n) == "POSITIONAL_REFERENCE" })
	for i, c := range t.doubtful {
		if namesAll || slices.Contains(named, foldCase(c.Name)) {
			trace.Suspected = append(trace.Suspected, i)
		} else if anyNode(statements, isClass("STAR")) {
			trace.Spelled = append(trace.Spelled, i)
			trace.CopiesByResult[c.Name] = append(trace.CopiesByResult[c.Name], i)
		}
	}
}
