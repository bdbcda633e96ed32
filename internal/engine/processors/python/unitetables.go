package python

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// uniteTables is Unite for the tables of a batch function. Python infers their types from the values
// of each call, so they may differ.
func uniteTables(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	all := &union{index: map[string]int{}}
	if in.Parts[0].Whole { // stored outputs can be read twice
		for i := 0; i < len(in.Parts) && err == nil; i++ {
			err = all.addOutput(in.Parts[i].Records(ctx))
		}
	} else {
		held := &heldTables{attempt: a}
		defer held.close()
		err = held.fill(format.InputRecords(ctx, &processor.Attempt{Read: func(int64, int64) {}}, in), all)
		in.Parts = held.parts
	}
	if err != nil {
		return err
	}
	schema := all.schema()
	if err := out.WriteRecords(processor.None(schema)); err != nil {
		return err
	}
	for table, err := range format.InputRecords(ctx, a, in) {
		if err == nil && table.NumRows() > 0 {
			if table, err = all.convert(ctx, table, schema); err == nil {
				err = out.WriteRecords(table)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// unite gives the records for one call one schema. They differ if they come from several calls of an
// earlier function.
func (s *spans) unite(ctx context.Context) error {
	if !slices.ContainsFunc(s.all, func(part span) bool { return !part.Schema().Equal(s.schema) }) {
		return nil
	}
	all := &union{index: map[string]int{}}
	for _, part := range s.all {
		if _, err := all.add(part); err != nil {
			return err
		}
	}
	s.schema = all.schema()
	for i, part := range s.all {
		table, err := all.convert(ctx, part, s.schema)
		if err != nil {
			return err
		}
		part.Release()
		s.all[i].RecordBatch = table
	}
	return nil
}

// union finds the columns that hold the rows of several tables.
type union struct {
	fields []arrow.Field
	proven []bool         // the field's type comes from a value, and not only from NULLs
	index  map[string]int // of fields, by distinct name
	empty  []arrow.Field  // of the widest table without rows
}

// add adds the columns of a table. It reports whether each of them has a value.
func (u *union) add(table arrow.RecordBatch) (complete bool, err error) {
	if table.NumRows() == 0 {
		if int(table.NumCols()) > len(u.empty) {
			u.empty = table.Schema().Fields()
		}
		return false, nil
	}
	complete = true
	for i, name := range format.Distinct(table.Schema()) {
		field, proven := table.Schema().Field(i), hasValue(table.Column(i))
		field.Nullable, complete = true, complete && proven
		switch at, known := u.index[name]; {
		case !known && len(u.fields) >= max(maxColumns, int(table.NumCols())):
			return false, processor.Fatal("a Python function returned tables with more than %d different columns: return the same columns from each call", maxColumns)
		case !known:
			u.index[name], u.fields, u.proven = len(u.fields), append(u.fields, field), append(u.proven, proven)
		case proven && !u.proven[at], u.fields[at].Type.ID() == arrow.NULL:
			u.fields[at], u.proven[at] = field, proven
		case proven:
			wider := widerField(u.fields[at], field)
			if wider.Type == nil {
				return false, processor.Fatal("a Python function returned the column %q as %s and as %s: return one type, or declare it with --columns",
					name, format.TypeName(u.fields[at].Type), format.TypeName(field.Type))
			}
			u.fields[at] = wider
		}
	}
	return complete, nil
}

func hasValue(column arrow.Array) bool { return column.NullN() < column.Len() }

// addOutput adds the output of a batch, whose tables have one schema.
func (u *union) addOutput(tables processor.Records) error {
	for table, err := range tables {
		if err != nil {
			return err
		}
		if complete, err := u.add(table); complete || err != nil {
			return err
		}
	}
	return nil
}

// schema returns the united columns. Tables without rows count only if there are no others.
func (u *union) schema() *arrow.Schema {
	if len(u.fields) == 0 {
		return arrow.NewSchema(u.empty, nil)
	}
	return arrow.NewSchema(u.fields, nil)
}

// convert returns a table in the united schema.
func (u *union) convert(ctx context.Context, table arrow.RecordBatch, schema *arrow.Schema) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, schema.NumFields())
	for i, name := range format.Distinct(table.Schema()) {
		if at := u.index[name]; hasValue(table.Column(i)) {
			if columns[at], err = format.Cast(ctx, table.Column(i), u.fields[at].Type); err != nil {
				return nil, processor.Fatal("a Python function returned the column %q in several types, and %s can't hold all values (%v): return one type, or declare it with --columns",
					name, format.TypeName(u.fields[at].Type), err)
			}
		}
	}
	for i := range columns {
		if columns[i] == nil {
			columns[i] = array.MakeArrayOfNull(memory.DefaultAllocator, schema.Field(i).Type, int(table.NumRows()))
		}
	}
	return array.NewRecordBatch(schema, columns, table.NumRows()), nil
}

// widerField returns a field for the values of two fields. Its type is nil if there is none.
func widerField(a, b arrow.Field) arrow.Field {
	if !a.Metadata.Equal(b.Metadata) { // such as the shape of a tensor
		a.Metadata = arrow.Metadata{}
	}
	a.Type, a.Nullable = widerType(a.Type, b.Type), true
	return a
}

// widerType returns a type for the values of two types; nil if there is none.
func widerType(a, b arrow.DataType) arrow.DataType {
	both := func(is func(arrow.Type) bool) bool { return is(a.ID()) && is(b.ID()) }
	are := func(ids ...arrow.Type) bool { return slices.Contains(ids, a.ID()) && slices.Contains(ids, b.ID()) }
	switch {
	case arrow.TypeEqual(a, b), b.ID() == arrow.NULL:
		return a
	case a.ID() == arrow.NULL:
		return b
	case both(arrow.IsInteger) && a.ID() != arrow.UINT64 && b.ID() != arrow.UINT64:
		return arrow.PrimitiveTypes.Int64
	case both(isExact):
		return &arrow.Decimal128Type{Precision: maxDigits, Scale: max(scaleOf(a), scaleOf(b))}
	case both(func(id arrow.Type) bool { return isExact(id) || arrow.IsFloating(id) }):
		return arrow.PrimitiveTypes.Float64
	case are(arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST):
		return widerList(a.(arrow.ListLikeType), b.(arrow.ListLikeType))
	case are(arrow.STRUCT):
		return widerStruct(a.(*arrow.StructType), b.(*arrow.StructType))
	case are(arrow.TIMESTAMP):
		if x, y := a.(*arrow.TimestampType), b.(*arrow.TimestampType); (x.TimeZone == "") == (y.TimeZone == "") {
			return &arrow.TimestampType{Unit: max(x.Unit, y.Unit), TimeZone: x.TimeZone}
		}
	case format.TypeName(a) == format.TypeName(b): // such as string and large_string
		return a
	}
	return nil
}

func isExact(id arrow.Type) bool { return arrow.IsInteger(id) || arrow.IsDecimal(id) }

func scaleOf(t arrow.DataType) int32 {
	if decimal, ok := t.(arrow.DecimalType); ok {
		return decimal.GetScale()
	}
	return 0
}

func widerList(a, b arrow.ListLikeType) arrow.DataType {
	switch element, size := widerField(a.ElemField(), b.ElemField()), format.FixedSize(a); {
	case element.Type == nil:
		return nil
	case size > 0 && size == format.FixedSize(b):
		return arrow.FixedSizeListOfField(size, element)
	default:
		return arrow.ListOfField(element)
	}
}

func widerStruct(a, b *arrow.StructType) arrow.DataType {
	fields := a.Fields()
	for _, f := range b.Fields() {
		if at, known := a.FieldIdx(f.Name); !known {
			fields = append(fields, f)
		} else if fields[at] = widerField(fields[at], f); fields[at].Type == nil {
			return nil
		}
	}
	if len(fields) > maxColumns {
		return nil
	}
	for i := range fields {
		fields[i].Nullable = true
	}
	return arrow.StructOf(fields...)
}

// heldTables holds a batch's tables back until their types are known.
type heldTables struct {
	attempt *processor.Attempt
	parts   []processor.Part // one for each table
	bytes   int64
	file    *os.File // the tables after spoolBytes
	end     int64    // of the file
}

// fill holds all tables, and adds them to a union.
func (h *heldTables) fill(tables processor.Records, all *union) error {
	for table, err := range tables {
		if err == nil {
			_, err = all.add(table)
		}
		if err == nil && table.NumRows() > 0 {
			err = h.hold(table)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (h *heldTables) hold(table arrow.RecordBatch) (err error) {
	var records processor.Records
	for _, column := range table.Columns() {
		h.bytes += int64(column.Data().SizeInBytes())
	}
	if h.bytes > spoolBytes {
		records, err = h.spill(table)
	} else {
		table.Retain()
		records = func(yield func(arrow.RecordBatch, error) bool) { yield(table, nil) }
	}
	h.parts = append(h.parts, processor.Part{Records: func(context.Context) processor.Records { return records }})
	return err
}

// spill appends a table to the file, as an Arrow stream of its own.
func (h *heldTables) spill(table arrow.RecordBatch) (_ processor.Records, err error) {
	if h.file == nil {
		if h.file, err = spoolFile(h.attempt.TempDir); err != nil {
			return nil, err
		}
	}
	buffer, start := bufio.NewWriter(h.file), h.end
	stream := ipc.NewWriter(buffer, ipc.WithSchema(table.Schema()))
	if err := errors.Join(stream.Write(table), stream.Close(), buffer.Flush()); err != nil {
		return nil, err
	}
	h.end, err = h.file.Seek(0, io.SeekCurrent)
	return format.ArrowRecords(io.NewSectionReader(h.file, start, h.end-start)), err
}

func (h *heldTables) close() {
	if h.file != nil {
		h.file.Close()
		os.Remove(h.file.Name())
	}
}
