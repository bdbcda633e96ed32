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
// the records, modes.py returns the results as one column, and a merger combines that column with the records.

// verdict is the column with the results of a filter.
var verdict = &workpb.Column{Name: "__keep", Type: "BOOLEAN"}

// modeSettings appends the settings that modes.py and splits.py read.
func (f *function) modeSettings(s pickle) pickle {
	column := f.options.GetColumn()
	if f.options.GetFilter() {
		column = verdict.GetName()
	}
	s = append(s.text("column").text(column).text("filter").boolean(f.options.GetFilter()).text("inputs"), ']')
	for _, name := range f.options.GetInputs() {
		s = append(s.text(name), 'a')
	}
	s = append(s.text("splits").boolean(f.options.GetSplits()).text("columns"), ']')
	for _, c := range f.columns {
		if !slices.Contains(f.unused, c.GetName()) {
			s = append(s.text(c.GetName()), 'a')
		}
	}
	return s
}

// onlyInputs returns the named columns that exist in a batch, or all columns if names is empty. The caller must
// release the result.
func onlyInputs(batch arrow.RecordBatch, names []string) arrow.RecordBatch {
	var fields []arrow.Field
	var columns []arrow.Array
	for i, f := range batch.Schema().Fields() {
		if len(names) == 0 || slices.Contains(names, f.Name) {
			fields = append(fields, f)
			columns = append(columns, batch.Column(i))
		}
		if f.Name == source.Content && slices.Contains(names, ContentAlias) && isFile(batch.Schema()) {
			f.Name = ContentAlias
			fields = append(fields, f)
			columns = append(columns, batch.Column(i))
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, new(batch.Schema().Metadata())), columns, batch.NumRows())
}

// arguments is like slice, but returns only the rows and columns that the function gets.
func (s *spans) arguments(from, end int) (batches []arrow.RecordBatch) {
	all := s.slice(from, end)
	defer releaseBatches(all)
	for _, batch := range all {
		if len(s.function.options.GetGroupBy()) > 0 {
			batch = exchange.Ungroup(batch)
			defer batch.Release()
		}
		batches = append(batches, onlyInputs(batch, s.function.options.GetInputs()))
	}
	return batches
}

func (s *spans) fields() *arrow.Schema {
	if len(s.function.options.GetGroupBy()) == 0 || s.count == 0 {
		return s.schema
	}
	rows := exchange.Ungroup(s.all[0])
	defer rows.Release()
	return rows.Schema()
}

func (p *pickled) slice(from, end int) []arrow.RecordBatch {
	if !p.isLines() {
		return []arrow.RecordBatch{p.rows.NewSlice(int64(p.firstRow+from), int64(p.firstRow+end))}
	}
	lines := array.NewRecordBuilder(memory.DefaultAllocator, format.SchemaOf(format.LineColumns()[:1]))
	for i := from; i < end; i++ {
		lines.Field(0).(*array.StringBuilder).Append(asString(p.lineText(i)))
	}
	return []arrow.RecordBatch{lines.NewRecordBatch()}
}

// merger is an output that combines a function's results with its input records. It receives one result for each
// successful call, and writes the record of that call.
type merger struct {
	processor.Output
	options *pb.PythonOptions
	ofLines bool
	waiting []arrow.RecordBatch // records still waiting for their value; no batch is empty
}

// expect queues the input records of successful calls until their results arrive. It releases the batches.
func (m *merger) expect(batches []arrow.RecordBatch) {
	defer releaseBatches(batches)
	var names []string
	if m.ofLines { // keep only the column `line`, as `*` does in a query
		names = []string{"line"}
	}
	for _, batch := range batches {
		m.waiting = append(m.waiting, processor.KeepUnread(batch, onlyInputs(batch, names)))
	}
}

var errUnmatched = processor.Fatal("a Python function didn't return one value for each record")

// WriteRecords takes the next results, combines each with its queued input record, and writes these records.
func (m *merger) WriteRecords(results arrow.RecordBatch) error {
	for done := int64(0); done < results.NumRows(); {
		if len(m.waiting) == 0 || results.NumCols() != 1 {
			return errUnmatched
		}
		records := m.next(results.NumRows() - done)
		values := array.NewSlice(results.Column(0), done, done+records.NumRows())
		done += records.NumRows()
		err := m.write(records, results.Schema().Field(0), values)
		values.Release()
		records.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

// drop removes the next queued record, and returns the record's text. It is for a record whose result can't be
// written.
func (m *merger) drop() []byte {
	if len(m.waiting) == 0 {
		return nil
	}
	record := m.next(1)
	defer record.Release()
	return format.RowText(record, 0)
}

// next removes up to n waiting records. The caller releases them.
func (m *merger) next(n int64) arrow.RecordBatch {
	first := m.waiting[0]
	if first.NumRows() <= n {
		m.waiting = slices.Delete(m.waiting, 0, 1)
		return first
	}
	defer first.Release()
	m.waiting[0] = first.NewSlice(n, first.NumRows())
	return first.NewSlice(0, n)
}

func (m *merger) write(records arrow.RecordBatch, field arrow.Field, values arrow.Array) (err error) {
	original := records
	if !m.options.GetFilter() {
		records = withColumn(records, field, values)
	} else if records, err = filtered(records, values); err != nil {
		return err
	}
	defer records.Release()
	if !sqlname.Equal(m.options.GetColumn(), source.Content) {
		records = processor.KeepUnread(original, records)
	}
	return m.Output.WriteRecords(records)
}

// writeEmpty writes a batch without rows, with the columns that records of the input schema would have had. It writes
// nothing if the input's columns are unknown too.
func (m *merger) writeEmpty(input *arrow.Schema, declared []*workpb.Column) error {
	if m.ofLines {
		input = format.SchemaOf(format.LineColumns()[:1])
	}
	if input.NumFields() == 0 {
		return nil
	}
	field := arrow.Field{Name: m.options.GetColumn(), Type: arrow.Null, Nullable: true}
	if len(declared) > 0 {
		field = format.SchemaOf(declared).Field(0)
	}
	return m.write(processor.None(input), field, array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, 0))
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

// filtered returns the records for which the filter function returned true.
func filtered(records arrow.RecordBatch, verdicts arrow.Array) (_ arrow.RecordBatch, err error) {
	keeps, ok := verdicts.(*array.Boolean)
	if !ok {
		return nil, errUnmatched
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
