package planner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A column is doubtful if its text has two readings, as 01/02/2026 has. Such a column may be copied as text, but a job
// must not compute with it.
//
// What a job does with a column is known only in the build phase, when each stage's tables have their types. So
// inference first reads every doubtful column as text, and the builder follows the text through the stages. If a query,
// a function or the output needs the value, the builder records that use, and planning starts over. Inference then
// settles the doubt, or refuses the job. Each new try knows the use of at least one more column, so the tries end.

// errNeedsDoubtfulValue ends a try at planning that has recorded a new use of a doubtful column.
var errNeedsDoubtfulValue = errors.New("the job computes with a column whose text has two readings")

// inputColumn identifies a column of a table. The job's source has the empty name.
type inputColumn struct{ table, name string }

// doubtfulCopy is a column of a node's records that holds the text of an input's doubtful column.
type doubtfulCopy struct {
	name string
	// field is set if only this field of the column's STRUCT holds the text.
	field  string
	origin inputColumn
	doubt  sqlsplit.Doubt
	// isInherited means that an earlier plan has already checked the uses of the origin. See addInheritedDoubts.
	isInherited bool
}

// findDoubtfulUse implements infer.Request.FindDoubtfulUse with the uses that earlier tries have recorded. It leaves the
// other columns to the builder.
func (p *planner) findDoubtfulUse(in *input, column string, doubt sqlsplit.Doubt) sqlsplit.Use {
	c := doubtfulCopy{name: column, origin: inputColumn{in.tableName, column}, doubt: doubt}
	if p.doubtfulUses[c.origin] == sqlsplit.UsedAsText && !slices.Contains(in.doubtfulColumns, c) {
		in.doubtfulColumns = append(in.doubtfulColumns, c)
	}
	return p.doubtfulUses[c.origin]
}

// addInheritedDoubts adds the doubtful columns that inference has left unchecked, because an unchanged stream takes them
// from an earlier plan, or because that plan doesn't record their kind of doubt. They cause no refusal. An unknown kind
// counts as versions, so that the sums which the earlier plan has converted are converted again.
func (in *input) addInheritedDoubts() {
	for _, c := range in.scanPlan.GetColumns() {
		isKnown := slices.ContainsFunc(in.doubtfulColumns, func(known doubtfulCopy) bool { return known.name == c.GetName() })
		if c.GetDoubtful() && !isKnown {
			doubt := cmp.Or(sqlsplit.Doubt(c.GetDoubt()), sqlsplit.DoubtfulVersion)
			in.doubtfulColumns = append(in.doubtfulColumns, doubtfulCopy{
				name: c.GetName(), origin: inputColumn{in.tableName, c.GetName()}, doubt: doubt, isInherited: true,
			})
		}
	}
}

// doubtfulColumnsOf returns the doubtful columns in a node's records. An input has none until its types are inferred.
func (p *planner) doubtfulColumnsOf(n *jobNode) []doubtfulCopy {
	if n.stage != nil {
		return n.doubtfulColumns
	}
	if n.table == nil {
		return p.source.doubtfulColumns
	}
	if in := p.tableInputsByName[n.table.GetName()]; in != nil {
		return in.doubtfulColumns
	}
	return nil
}

// recordValueUses records what the job does with doubtful columns. It returns errNeedsDoubtfulValue unless the function
// `use` finds that all of them are UsedAsText.
func (p *planner) recordValueUses(columns []doubtfulCopy, use func(doubtfulCopy) sqlsplit.Use) (err error) {
	for _, c := range columns {
		if found := use(c); found > p.doubtfulUses[c.origin] && !c.isInherited {
			p.doubtfulUses[c.origin] = found
			p.hasNewDoubtfulUses = true
			err = errNeedsDoubtfulValue
		}
	}
	return err
}

func alwaysComputed(doubtfulCopy) sqlsplit.Use { return sqlsplit.Computed }

// traceQueryDoubts follows the doubtful columns through the current node's query, and returns the query to run. It also
// returns the columns that count as computed with if the query turns out to be valid.
func (b *stageBuilder) traceQueryDoubts(ctx context.Context, query string) (_ string, suspected []doubtfulCopy, _ error) {
	var copies []doubtfulCopy
	var doubtful []sqlsplit.DoubtfulColumn
	addTable := func(name string, n *jobNode) {
		for _, c := range b.doubtfulColumnsOf(n) {
			copies = append(copies, c)
			doubtful = append(doubtful, sqlsplit.DoubtfulColumn{Table: name, Name: c.name, Field: c.field, Doubt: c.doubt})
		}
	}
	addTable("", b.inputNode)
	tables := map[string][]*workpb.Column{}
	for _, t := range b.tablesReadBy(query) {
		if n := b.graph.nodesByName[sqlname.FoldCase(t.GetName())]; n != nil {
			tables[t.GetName()] = t.GetColumns()
			addTable(t.GetName(), n)
		}
	}
	if len(doubtful) == 0 {
		return query, nil, nil
	}

	if err := b.ensureSQLEngine(ctx); err != nil {
		return "", nil, err
	}
	trace, err := sqlsplit.TraceDoubts(ctx, b.sqlEngine, query, b.currentInputTable(), tables, doubtful)
	if err != nil {
		return "", nil, err
	}
	pick := func(indexes []int) (picked []doubtfulCopy) {
		for _, i := range indexes {
			picked = append(picked, copies[i])
		}
		return picked
	}
	// Totals that earlier runs have saved fit only a query that still reads the column as a number.
	if trace.Query != query && b.incremental != nil && len(trace.Computed) == 0 {
		err := b.recordValueUses(copies, func(c doubtfulCopy) sqlsplit.Use {
			saved := format.FindColumn(b.incremental.savedSchema.GetColumns(), c.origin.name)
			if c.origin.table == "" && c.doubt == sqlsplit.DoubtfulVersion && sqltype.IsNumber(saved.GetType()) {
				return sqlsplit.ReadAsNumber
			}
			return sqlsplit.UsedAsText
		})
		if err != nil {
			return "", nil, err
		}
	}
	b.tracedQueries[query] = trace.Query
	b.node.tracedNames = trace.ResultNames
	for part, indexes := range trace.CopiesByResult {
		for _, c := range pick(indexes) {
			c.name, c.field = part.Name, part.Field
			if !slices.Contains(b.node.doubtfulColumns, c) {
				b.node.doubtfulColumns = append(b.node.doubtfulColumns, c)
			}
		}
	}
	return trace.Query, pick(trace.Suspected), b.recordValueUses(pick(trace.Computed), alwaysComputed)
}

// tracePythonDoubts checks the arguments of the current node's Python function, and follows the doubtful columns that
// pass by it. A function may do anything with its arguments, so it must not get a doubtful date, or a number such as
// 1.500. It gets other doubtful numbers as strings, which lets it handle markers such as N/A and versions itself.
func (b *stageBuilder) tracePythonDoubts(o *pb.PythonOptions) error {
	var arguments []doubtfulCopy
	for _, c := range b.doubtfulColumnsOf(b.inputNode) {
		if len(o.GetInputs()) == 0 || slices.Contains(o.GetInputs(), c.name) || c.name == sqlsplit.UnknownColumn {
			arguments = append(arguments, c)
		}
		isReplaced := o.GetColumn() != "" && sqlname.Equal(c.name, o.GetColumn())
		if jobspec.PassesRecordsThrough(o) && !isReplaced {
			b.node.doubtfulColumns = append(b.node.doubtfulColumns, c)
		}
	}

	// A table that a query reads may be meant only for that query.
	for _, t := range b.declaredTables {
		if !slices.Contains(b.tables, t) && !b.isSourceTable(t) {
			arguments = append(arguments, b.doubtfulColumnsOf(&jobNode{table: t})...)
		}
	}
	return b.recordValueUses(arguments, func(c doubtfulCopy) sqlsplit.Use {
		if c.doubt == sqlsplit.DoubtfulDate || c.doubt == sqlsplit.DoubtfulSeparator {
			return sqlsplit.Computed
		}
		return sqlsplit.UsedAsText
	})
}

// checkLoopKeepsDoubts stops a loop whose round moves a doubtful text into another column of the state. The round is
// planned only once, so its next run could compute with that column unnoticed.
func (p *planner) checkLoopKeepsDoubts(state, result *jobNode) error {
	return p.recordValueUses(result.doubtfulColumns, func(c doubtfulCopy) sqlsplit.Use {
		isSamePlace := func(s doubtfulCopy) bool { return sqlname.Equal(s.name, c.name) && sqlname.Equal(s.field, c.field) }
		if slices.ContainsFunc(state.doubtfulColumns, isSamePlace) {
			return sqlsplit.UsedAsText
		}
		return sqlsplit.Computed
	})
}

// checkDoubtsFit checks the doubtful columns of a node whose records are converted to the given columns, such as the
// fields of a Go struct. A target that holds numbers shows that a column's values aren't versions.
func (p *planner) checkDoubtsFit(n *jobNode, targets []*workpb.Column) error {
	mayConvertUnknown := slices.ContainsFunc(targets, func(c *workpb.Column) bool {
		isKnown := slices.ContainsFunc(n.tracedNames, func(name string) bool { return sqlname.Equal(name, c.GetName()) })
		return !isKnown && (sqltype.IsNumber(c.GetType()) || isDateOrTimestamp(c.GetType()))
	})
	return p.recordValueUses(p.doubtfulColumnsOf(n), func(c doubtfulCopy) sqlsplit.Use {
		switch typ := format.FindColumn(targets, c.name).GetType(); {
		case c.name == sqlsplit.UnknownColumn && mayConvertUnknown:
			return sqlsplit.Computed
		case sqltype.IsNumber(typ) && c.doubt == sqlsplit.DoubtfulVersion:
			return sqlsplit.ReadAsNumber
		case sqltype.IsNumber(typ), isDateOrTimestamp(typ) && c.doubt != sqlsplit.UnconvertedDate:
			return sqlsplit.Computed
		}
		return sqlsplit.UsedAsText
	})
}

func isDateOrTimestamp(typ string) bool { return typ == "DATE" || strings.HasPrefix(typ, "TIMESTAMP") }

// checkDoubtsFitExistingFiles is like checkDoubtsFit, for the result and the files to which a step adds it.
func (b *stageBuilder) checkDoubtsFitExistingFiles(step *workpb.EncodeStep) error {
	var targets []*workpb.Column
	if !formats.Lookup(step.GetFormat()).IsText {
		targets = slices.Clone(step.GetExisting().GetColumns())
	}
	for _, c := range step.GetExisting().GetPartitions() {
		// A folder such as v=3.9 only looks like a number.
		if !c.GetGuessed() || isDateOrTimestamp(c.GetType()) {
			targets = append(targets, c)
		}
	}
	return b.checkDoubtsFit(b.node, targets)
}

// typedTable is a sink that converts values to the types of its table's columns.
type typedTable interface {
	// NumberAndDateColumns returns the table's columns of numbers as DOUBLE, and those of dates and timestamps as
	// TIMESTAMP. It returns none if the table doesn't exist.
	NumberAndDateColumns(context.Context) ([]*workpb.Column, error)
}

// checkDoubtsFitOutputTable is like checkDoubtsFit, for the result and the existing table that receives it, if any.
func (b *stageBuilder) checkDoubtsFitOutputTable(ctx context.Context) (err error) {
	if !slices.ContainsFunc(b.node.doubtfulColumns, func(c doubtfulCopy) bool { return !c.isInherited }) {
		return nil
	}

	var targets []*workpb.Column
	if to, ok := b.outputSink.(typedTable); ok && !b.deps.IsDryRun {
		if targets, err = to.NumberAndDateColumns(ctx); err != nil {
			return b.wrapAsStreamOutage(err)
		}
	} else if b.plan.GetOutputTable().GetId() != "" && !b.outputTableTarget().OverwritesSchema() {
		for _, f := range b.plan.GetOutputTable().GetColumns() {
			targets = append(targets, &workpb.Column{Name: f.GetName(), Type: f.GetType()})
		}
	}
	return b.checkDoubtsFit(b.node, targets)
}
