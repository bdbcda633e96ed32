package python

import (
	"context"
	"encoding/json"
	"fmt"
	"math/big"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// Unite is the step that gives the undeclared results of all batches one schema. Columns match
// by name, and get a type that holds the values of every batch. If there are several parts,
// it opens each twice.
type Unite struct{}

// Run writes the records of all parts in their common schema.
func (Unite) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	u := &union{zone: zoneOf(a)}
	if len(in.Parts) > 1 {
		for _, part := range in.Parts {
			if err := u.peek(ctx, part); err != nil {
				return err
			}
		}
	}
	for _, part := range in.Parts {
		if err := u.copy(ctx, a, part, out); err != nil {
			return err
		}
	}
	return nil
}

// Close has nothing to free.
func (Unite) Close() error { return nil }

// union is the common schema of several parts.
type union struct {
	zone   string
	shape  shape
	schema *arrow.Schema // nil until the first batch is written
}

// peek adds the shape of a part.
func (u *union) peek(ctx context.Context, part processor.Part) error {
	for batch, err := range part.Records(ctx) {
		if err == nil {
			_, err = u.add(batch)
		}
		return err
	}
	return nil
}

// add adds the shape that a batch carries, and returns it.
func (u *union) add(batch arrow.RecordBatch) (*shape, error) {
	text, _ := batch.Schema().Metadata().GetValue(shapeKey)
	own := &shape{}
	if err := json.Unmarshal([]byte(text), own); err != nil {
		return nil, fmt.Errorf("read the types of a Python function's results: %w", err)
	}
	u.shape.unite(own, 0)
	return own, u.shape.checkColumns()
}

// copy writes the records of a part.
func (u *union) copy(ctx context.Context, a *processor.Attempt, part processor.Part, out processor.Output) error {
	var own *shape
	for batch, err := range part.Records(ctx) {
		if err == nil && own == nil {
			own, err = u.add(batch)
		}
		if err != nil {
			return err
		}
		united, err := u.convert(batch, own)
		if err != nil {
			return err
		}
		a.Read(batch.NumRows(), 0)
		err = out.WriteRecords(united)
		united.Release()
		if err != nil {
			return err
		}
	}
	a.Read(0, part.Bytes)
	return nil
}

// convert returns a batch of the given shape in the common schema. The caller releases it.
func (u *union) convert(batch arrow.RecordBatch, own *shape) (arrow.RecordBatch, error) {
	if u.schema == nil {
		if len(u.shape.Fields) == 0 { // all results are empty dicts, and a table needs a column
			u.shape.field([]byte("json"), 0)
		}
		fields := make([]arrow.Field, len(u.shape.Fields))
		for i, column := range u.shape.Fields {
			fields[i] = column.arrowField(u.zone)
		}
		for i, name := range format.Distinct(arrow.NewSchema(fields, nil)) {
			fields[i].Name = name
		}
		u.schema = arrow.NewSchema(fields, nil)
	}
	columns := make([]arrow.Array, u.schema.NumFields())
	for i, column := range u.shape.Fields {
		var err error
		if at := batch.Schema().FieldIndices(column.Name); len(at) > 0 {
			columns[i], err = widen(batch.Column(at[0]), own.Fields[at[0]], u.schema.Field(i))
		} else {
			columns[i] = nulls(u.schema.Field(i).Type, int(batch.NumRows()))
		}
		if err != nil {
			return nil, err
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(u.schema, columns, batch.NumRows()), nil
}

func nulls(t arrow.DataType, n int) arrow.Array {
	b := array.NewBuilder(memory.DefaultAllocator, t)
	defer b.Release()
	b.AppendNulls(n)
	return b.NewArray()
}

// widen returns a column of the given shape in the type of a field. The caller releases it.
func widen(column arrow.Array, own *shape, to arrow.Field) (arrow.Array, error) {
	reversible := own.reversible()
	if reversible && !to.Metadata.Equal(reader.JSONText) && arrow.TypeEqual(column.DataType(), to.Type, arrow.CheckMetadata()) {
		column.Retain()
		return column, nil
	}
	b := array.NewBuilder(memory.DefaultAllocator, to.Type)
	defer b.Release()
	write, d := newWriter(to, b, false), decoder{}
	add := func(v *value) error {
		if !write(v, true) {
			return processor.Fatal("a Python function returned %.100s in the column %s, which doesn't fit %s", v.appendJSON(nil), to.Name, format.TypeName(to.Type))
		}
		return nil
	}
	for i := range column.Len() {
		var err error
		if reversible || column.IsNull(i) {
			err = add(new(restore(column, i, own)))
		} else {
			err = d.each(column.(*array.Binary).Value(i), add)
		}
		if err != nil {
			return nil, err
		}
	}
	return b.NewArray(), nil
}

// restore returns the Python value in a row of a reversible column.
func restore(column arrow.Array, row int, s *shape) value {
	if column.IsNull(row) {
		return value{}
	}
	v := value{kind: s.Kinds}
	switch c := column.(type) {
	case *array.Boolean:
		if c.Value(row) {
			v.n = 1
		}
	case *array.Int64:
		v.n = c.Value(row)
	case *array.Float64:
		return floatValue(c.Value(row))
	case *array.Decimal128:
		if s.Kinds == kindInt {
			return intValue(c.Value(row).BigInt())
		}
		divisor := decimal128.GetScaleMultiplier(s.Scale).BigInt()
		v.text = []byte(new(big.Rat).SetFrac(c.Value(row).BigInt(), divisor).FloatString(s.Scale))
	case *array.List:
		for i, end := c.ValueOffsets(row); i < end; i++ {
			v.items = append(v.items, restore(c.ListValues(), int(i), s.Item))
		}
	case *array.Struct:
		for i, f := range s.Fields {
			v.items = append(v.items, value{kind: kindStr, text: []byte(f.Name)}, restore(c.Field(i), row, f))
		}
	default:
		v.text = restoreText(column, row, s.Kinds)
	}
	return v
}

// restoreText returns a str, bytes or a time in the text that runner.py sends.
func restoreText(column arrow.Array, row int, k kind) []byte {
	clock := func(micros int64, layout, zone string) []byte {
		if micros%1e6 != 0 {
			layout += ".000000"
		}
		return append(time.UnixMicro(micros).UTC().AppendFormat(nil, layout), zone...)
	}
	switch c := column.(type) {
	case *array.String:
		return []byte(c.Value(row))
	case *array.Date32:
		return c.Value(row).ToTime().AppendFormat(nil, time.DateOnly)
	case *array.Time64:
		return clock(int64(c.Value(row)), time.TimeOnly, "")
	case *array.Timestamp:
		if k == kindAware {
			return clock(int64(c.Value(row)), time.DateTime, "+00:00")
		}
		return clock(int64(c.Value(row)), time.DateTime, "")
	case *array.MonthDayNanoInterval:
		span := c.Value(row)
		return fmt.Appendf(nil, deltaLayout, span.Days, span.Nanoseconds/1e9, span.Nanoseconds%1e9/1e3)
	}
	return column.(*array.Binary).Value(row)
}
