package python

import (
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With the options `filter` and `column`, the function's results don't replace the input records. The worker keeps
// the records, modes.py returns the results as one column, and a resultMerger combines that column with the records.

// filterResultColumn is the column with the results of a filter.
var filterResultColumn = &workpb.Column{Name: "__keep", Type: "BOOLEAN"}

// resultColumnName returns the name under which modes.py returns the results, or "" if they are whole records.
func (f *functionStep) resultColumnName() string {
	if f.options.GetFilter() {
		return filterResultColumn.GetName()
	}
	return f.options.GetColumn()
}

// appendModeSettings appends the settings that modes.py and splits.py read.
func (f *functionStep) appendModeSettings(dict pickle) pickle {
	dict = dict.appendString("column").appendString(f.resultColumnName())
	dict = dict.appendString("filter").appendBool(f.options.GetFilter())
	dict = append(dict.appendString("inputs"), opEmptyList)
	for _, name := range f.options.GetInputs() {
		dict = append(dict.appendString(name), opAppend)
	}
	dict = dict.appendString("splits").appendBool(f.options.GetSplits())
	dict = append(dict.appendString("columns"), opEmptyList)
	for _, c := range f.declaredColumns {
		if !slices.Contains(f.unusedColumns, c.GetName()) {
			dict = append(dict.appendString(c.GetName()), opAppend)
		}
	}
	return dict
}

// selectInputColumns returns the named columns that exist in a batch, or all columns if names is empty. The caller must
// release the result.
func selectInputColumns(batch arrow.RecordBatch, names []string) arrow.RecordBatch {
	var fields []arrow.Field
	var columns []arrow.Array
	for i, f := range batch.Schema().Fields() {
		if len(names) == 0 || slices.Contains(names, f.Name) {
			fields = append(fields, f)
			columns = append(columns, batch.Column(i))
		}
		// A function may also select a file's content by its alias.
		if f.Name == source.ContentColumn && slices.Contains(names, ContentColumnAlias) && isWholeFileSchema(batch.Schema()) {
			f.Name = ContentColumnAlias
			fields = append(fields, f)
			columns = append(columns, batch.Column(i))
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, new(batch.Schema().Metadata())), columns, batch.NumRows())
}

// sliceArguments is like sliceRecords, but returns only the rows and columns that the function receives.
func (arg *batchArgument) sliceArguments(from, end int) (batches []arrow.RecordBatch) {
	all := arg.sliceRecords(from, end)
	defer releaseBatches(all)
	for _, batch := range all {
		if arg.function.takesGroups() {
			batch = exchange.GroupRows(batch)
			defer batch.Release()
		}
		batches = append(batches, selectInputColumns(batch, arg.function.options.GetInputs()))
	}
	return batches
}

func (arg *batchArgument) recordSchema() *arrow.Schema {
	if !arg.function.takesGroups() || arg.rowCount == 0 {
		return arg.schema
	}
	rows := exchange.GroupRows(arg.spans[0])
	defer rows.Release()
	return rows.Schema()
}

func (p *pickledRecords) sliceRecords(from, end int) []arrow.RecordBatch {
	if !p.isLines() {
		return []arrow.RecordBatch{p.rows.NewSlice(int64(p.firstRow+from), int64(p.firstRow+end))}
	}
	lines := array.NewRecordBuilder(memory.DefaultAllocator, format.ToArrowSchema(format.LineColumns()[:1]))
	for i := from; i < end; i++ {
		lines.Field(0).(*array.StringBuilder).Append(unsafeString(p.lineText(i)))
	}
	return []arrow.RecordBatch{lines.NewRecordBatch()}
}

// resultMerger is an output that combines a function's results with its input records. It receives one result for each
// successful call, and writes the record of that call.
type resultMerger struct {
	processor.Output
	options       *pb.PythonOptions
	inputIsLines  bool
	queuedRecords []arrow.RecordBatch // records still waiting for their value; no batch is empty
}

// enqueueRecords queues the input records of successful calls until their results arrive. It releases the batches.
func (m *resultMerger) enqueueRecords(batches []arrow.RecordBatch) {
	defer releaseBatches(batches)
	var names []string
	if m.inputIsLines { // keep only the column `line`, as `*` does in a query
		names = []string{"line"}
	}
	for _, batch := range batches {
		m.queuedRecords = append(m.queuedRecords, processor.PreserveLazyContent(batch, selectInputColumns(batch, names)))
	}
}

var errResultCountMismatch = processor.Fatal("a Python function didn't return one value for each record")

// WriteRecords takes the next results, combines each with its queued input record, and writes these records.
func (m *resultMerger) WriteRecords(results arrow.RecordBatch) error {
	for done := int64(0); done < results.NumRows(); {
		if len(m.queuedRecords) == 0 || results.NumCols() != 1 {
			return errResultCountMismatch
		}
		records := m.dequeueRecords(results.NumRows() - done)
		values := array.NewSlice(results.Column(0), done, done+records.NumRows())
		done += records.NumRows()
		err := m.mergeAndWrite(records, results.Schema().Field(0), values)
		values.Release()
		records.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

// dropNextRecord removes the next queued record, and returns the record's text. It is for a record whose result can't
// be written.
func (m *resultMerger) dropNextRecord() []byte {
	if len(m.queuedRecords) == 0 {
		return nil
	}
	record := m.dequeueRecords(1)
	defer record.Release()
	return format.FormatRowAsJSON(record, 0)
}

// dequeueRecords removes up to n waiting records. The caller releases them.
func (m *resultMerger) dequeueRecords(n int64) arrow.RecordBatch {
	first := m.queuedRecords[0]
	if first.NumRows() <= n {
		m.queuedRecords = slices.Delete(m.queuedRecords, 0, 1)
		return first
	}
	defer first.Release()
	m.queuedRecords[0] = first.NewSlice(n, first.NumRows())
	return first.NewSlice(0, n)
}

// mergeAndWrite combines records with one result each, and writes them. The results either filter the records or become
// a column.
func (m *resultMerger) mergeAndWrite(records arrow.RecordBatch, field arrow.Field, values arrow.Array) (err error) {
	original := records
	if !m.options.GetFilter() {
		records = withColumn(records, field, values)
	} else if records, err = filterRecords(records, values); err != nil {
		return err
	}
	defer records.Release()

	// A file's content can still be loaded later, unless the results have replaced that column.
	if !sqlname.Equal(m.options.GetColumn(), source.ContentColumn) {
		records = processor.PreserveLazyContent(original, records)
	}
	return m.Output.WriteRecords(records)
}

// writeEmptyBatch writes a batch without rows, with the columns that records of the input schema would have had. It
// writes nothing if the input's columns are unknown too.
func (m *resultMerger) writeEmptyBatch(input *arrow.Schema, declared []*workpb.Column) error {
	if m.inputIsLines {
		input = format.ToArrowSchema(format.LineColumns()[:1])
	}
	if input.NumFields() == 0 {
		return nil
	}
	field := arrow.Field{Name: m.options.GetColumn(), Type: arrow.Null, Nullable: true}
	if len(declared) > 0 {
		field = format.ToArrowSchema(declared).Field(0)
	}
	return m.mergeAndWrite(processor.NewEmptyBatch(input), field, array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, 0))
}

// withColumn adds or replaces a column.
func withColumn(records arrow.RecordBatch, field arrow.Field, values arrow.Array) arrow.RecordBatch {
	fields := records.Schema().Fields()
	columns := slices.Clone(records.Columns())
	if at := format.FieldIndex(records.Schema(), field.Name); at >= 0 {
		fields[at] = field
		columns[at] = values
	} else {
		fields = append(fields, field)
		columns = append(columns, values)
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, records.NumRows())
}

// filterRecords returns the records for which the filter function returned true.
func filterRecords(records arrow.RecordBatch, results arrow.Array) (_ arrow.RecordBatch, err error) {
	keeps, ok := results.(*array.Boolean)
	if !ok {
		return nil, errResultCountMismatch
	}
	var rows []int64
	for i := range keeps.Len() {
		if keeps.Value(i) {
			rows = append(rows, int64(i))
		}
	}
	kept, err := exchange.TakeRows(records, rows)
	if err != nil {
		return nil, processor.Fatal("the records can't be filtered: %v", err)
	}
	return kept, nil
}
