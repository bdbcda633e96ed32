package tables

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fitter converts records to the columns of a table. It matches columns by name, and changes no value. Records may
// change the columns; see sink_alter.go.
type fitter struct {
	table   *Table
	base    []lake.Field   // the columns that records may extend; for a new table, nil until the first records arrive
	columns []lake.Field   // base, with the fields that records have added
	tell    func(*pb.Note) // gets the notes; may be nil
	// replaces means that the columns of the next records replace the table's.
	replaces bool

	own, fitted *arrow.Schema // the last batch's schema before and after conversion
	shown       []arrow.Field // the last batch's shownFields
	from        []int         // each table column's index in the schema own; -1 if the records lack it
}

// newFitter returns a fitter for the planned columns.
func (t *Table) newFitter() *fitter {
	planned := fromProto(t.planned.GetColumns())
	return &fitter{table: t, base: planned, columns: planned}
}

func (f *fitter) note(n *pb.Note) {
	if f.tell != nil {
		f.tell(n)
	}
}

// Fit implements sink.TableTarget. For an append, it returns the table's columns without the result's new ones. The
// attempts add those, so that a result without rows adds none.
func (t *Table) Fit(result []*workpb.Column, mayBeNull func(typ string) bool, tell func(*pb.Note)) ([]*workpb.LakeField, error) {
	f := t.newFitter()
	isAppend := f.columns != nil && !t.TakesResultColumns()
	if !isAppend {
		f.replaces = true
		f.tell = tell
	}
	own := format.SchemaOf(result)
	if err := f.match(own, distinctFields(own)); err != nil {
		return nil, err
	}
	for i, at := range f.from {
		if at >= 0 && !format.MayConvert(f.own.Field(at), f.fitted.Field(i)) && !mayBeNull(result[at].GetType()) {
			return nil, f.misfit(i, "")
		}
	}
	if isAppend {
		return t.planned.GetColumns(), nil
	}
	return toProto(f.columns), nil
}

// match prepares the fitter for records with the given schema, whose values show the given fields.
func (f *fitter) match(own *arrow.Schema, shown []arrow.Field) (err error) {
	fields := distinctFields(own)
	before := f.columns
	switch {
	case f.base == nil:
		f.columns, err = f.table.newColumns(fields)
		f.base = f.columns
	case f.replaces:
		err = f.replaceColumns(shown)
		f.base = f.columns
	default:
		err = f.extendColumns(shown)
	}
	if err == nil && !lake.Same(before, f.columns) {
		err = f.table.checkNames(f.columns, "", map[string]string{})
	}
	if err != nil {
		return err
	}
	f.replaces = false
	f.shown = shown
	from := make([]int, len(f.columns))
	fitted := make([]arrow.Field, len(f.columns))
	for i, c := range f.columns {
		fitted[i] = arrowField(c)
		from[i] = slices.IndexFunc(fields, func(field arrow.Field) bool { return sqlname.Equal(field.Name, c.Name) })
		if from[i] >= 0 {
			continue
		}
		if c.Required || f.table.isPartition(c.Name) {
			return f.errLacks(c.Name)
		}
		f.noteChange(c.Name, "is in the table, but not in the result, so it is NULL in the new rows")
	}
	f.own = own
	f.fitted = arrow.NewSchema(fitted, nil)
	f.from = from
	return checkPartitions(f.columns, f.table.partitionBy())
}

func (f *fitter) errLacks(column string) error {
	return processor.Fatal("the result lacks the column %.100q, which the table %s needs: select it", column, f.table.name)
}

func errColumnsDiffer() error {
	return processor.Fatal("the result's columns differ from batch to batch, and a table has one schema: declare the last stage's columns, as with --columns")
}

// misfit returns the error for a result type that doesn't fit column i. The argument detail describes the
// offending value.
func (f *fitter) misfit(i int, detail string) error {
	column := f.columns[i]
	own := f.own.Field(f.from[i])
	remedies := fmt.Sprintf("to round or cut the values, select CAST(%s AS %s) AS %[1]s", duckdb.QuoteName(column.Name), typeName(column))
	if widening := f.table.widening(column, own); widening != "" {
		remedies = widening + note.LineBreak + "or " + remedies
	}
	return processor.Fatal("the column %.60q is %s in the table %s, but %.200s in the result%s%s",
		column.Name, typeName(column), f.table.name, format.FieldType(own), detail, note.LineBreak+remedies)
}

// fit converts a batch. The caller releases the result.
func (f *fitter) fit(batch arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	shown := shownFields(batch)
	isMatched := f.own != nil && format.SameSchema(f.own, batch.Schema()) && slices.EqualFunc(f.shown, shown, arrow.Field.Equal)
	if !isMatched {
		if err := f.match(batch.Schema(), shown); err != nil {
			return nil, err
		}
	}
	columns := make([]arrow.Array, len(f.from))
	for i, at := range f.from {
		if field := f.fitted.Field(i); at < 0 {
			columns[i], err = format.Convert(array.NewNull(int(batch.NumRows())), arrow.Field{Type: arrow.Null}, field)
		} else {
			columns[i], err = format.Convert(batch.Column(at), f.own.Field(at), field)
			format.NoteNumbersAsText(field.Name, batch.Column(at), field, f.note)
		}
		if err != nil {
			return nil, f.misfit(i, " ("+err.Error()+")")
		}
		defer columns[i].Release()
		if err := f.checkValues(f.columns[i], columns[i]); err != nil {
			return nil, err
		}
	}
	return f.withPartitions(columns, batch.NumRows())
}

// checkValues refuses values that the table can't hold. A stream can't leave this check to the table's commit,
// because its epoch is already committed by then.
func (f *fitter) checkValues(c lake.Field, values arrow.Array) error {
	if hasForbiddenNull(c, values, 0, values.Len()) {
		return processor.Fatal("the table %s allows no NULL in the column %.60q, or in a part of it: filter such rows out, or use coalesce()", f.table.name, c.Name)
	}
	if !f.table.isPartition(c.Name) {
		return nil
	}
	for row := range values.Len() {
		if values.IsValid(row) && !f.table.mayNamePartition(values, row) {
			return processor.Fatal("%s tables can't have the value %q in the partition column %.60q: make it NULL, as with nullif()",
				f.table.title(), format.Texts(values)(nil, row), c.Name)
		}
	}
	return nil
}

func sameName(name string) func(string) bool {
	return func(other string) bool { return sqlname.Equal(name, other) }
}

// mayNamePartition reports whether a partition value would be read back unchanged from the table's log. An empty
// text is not: Delta reads it as NULL.
func (t *Table) mayNamePartition(values arrow.Array, row int) bool {
	switch c := values.(type) {
	case *array.String:
		return t.isIceberg() || c.Value(row) != ""
	case *array.Date32:
		return hasFourDigits(c.Value(row).ToTime())
	case *array.Timestamp:
		return hasFourDigits(time.UnixMicro(int64(c.Value(row))))
	}
	return true
}

// hasForbiddenNull reports whether a required field is NULL in any of the rows [from, to). A NULL doesn't count if
// the field's parent is NULL too.
func hasForbiddenNull(f lake.Field, values arrow.Array, from, to int) bool {
	if !mayForbid(f, values) {
		return false
	}
	for row := from; row < to; row++ {
		if values.IsNull(row) && f.Required {
			return true
		}
		for i, child := range f.Children {
			if inner, start, end := partOf(values, i, row); values.IsValid(row) && hasForbiddenNull(child, inner, start, end) {
				return true
			}
		}
	}
	return false
}

// mayForbid reports whether f, or a field nested in it, is required and has any NULL. It is a quick check before
// hasForbiddenNull.
func mayForbid(f lake.Field, values arrow.Array) bool {
	for i, child := range f.Children {
		if values.Len() == 0 {
			break
		} else if inner, _, _ := partOf(values, i, 0); mayForbid(child, inner) {
			return true
		}
	}
	return f.Required && values.NullN() > 0
}

// partOf returns a child array of a nested column, and the range [from, to) of its values that belong to a row.
func partOf(values arrow.Array, child, row int) (inner arrow.Array, from, to int) {
	if structs, ok := values.(*array.Struct); ok {
		return structs.Field(child), row, row + 1
	}
	lists := values.(array.ListLike)
	start, end := lists.ValueOffsets(row)
	if maps, ok := values.(*array.Map); ok {
		return []arrow.Array{maps.Keys(), maps.Items()}[child], int(start), int(end)
	}
	return lists.ListValues(), int(start), int(end)
}

// writer is the output of one attempt.
type writer struct {
	*sink.TableWriter
	ctx    context.Context
	fitter *fitter
}

// catchUp gives the fitter the columns that the table has now, and reports whether they are other ones. A job that is
// continued keeps its plan, although the user may have altered the table as an error advised. The commit checks that
// the job's earlier files still fit.
func (w *writer) catchUp() bool {
	f := w.fitter
	t := f.table
	if t.TakesResultColumns() || !lake.Same(f.columns, f.base) {
		return false
	}
	s, _ := t.current(w.ctx) // after an error, the caller's own error stands
	if s == nil || s.ID != t.planned.GetId() || lake.Same(s.Columns, f.base) {
		return false
	}
	f.base = s.Columns
	f.columns = s.Columns
	f.own = nil
	return true
}

// OnNote implements sink.Noter.
func (w *writer) OnNote(tell func(*pb.Note)) { w.fitter.tell = tell }

// WriteRecords implements sink.Writer.
func (w *writer) WriteRecords(batch arrow.RecordBatch) error {
	if batch.NumRows() == 0 { // skip an empty batch, because its columns may be placeholders
		return nil
	}
	before := w.fitter.columns
	fitted, err := w.fitter.fit(batch)
	if err != nil && w.catchUp() {
		fitted, err = w.fitter.fit(batch)
	}
	if err != nil {
		return err
	}
	defer fitted.Release()
	// The planner didn't know the columns, so the values have decided their types.
	if before == nil {
		var guessed []*workpb.Column
		for _, c := range w.fitter.columns {
			guessed = append(guessed, &workpb.Column{Name: c.Name, Type: fullType(c)})
		}
		w.fitter.note(sink.GuessedTypes(w.fitter.table.name, guessed))
	}
	if !lake.Same(before, w.fitter.columns) {
		if err := w.EndFile(); err != nil {
			return err
		}
	}
	return w.TableWriter.WriteRecords(fitted)
}

// Finish implements sink.Writer.
func (w *writer) Finish() (*workpb.Output, error) {
	if lake.Same(w.fitter.columns, fromProto(w.fitter.table.planned.GetColumns())) {
		return w.TableWriter.Finish(nil)
	}
	return w.TableWriter.Finish(toProto(w.fitter.columns))
}
