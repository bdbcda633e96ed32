package python

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// readAs says how results that are JSON lines become records with the given columns.
func readAs(columns []*workpb.Column, zone string) (format.Request, processor.Input) {
	return format.Request{Columns: columns, TimeZone: zone, Fallback: fallback},
		processor.Input{Format: pb.Format_FORMAT_JSON, Columns: columns, MaxRecordBytes: math.MaxInt32}
}

// Converts reports whether a function's results get all these declared types. Values of rare
// types, such as UUID and ENUM, are left as text for DuckDB to cast.
func Converts(columns []*workpb.Column) bool {
	request, in := readAs(columns, "")
	decoder, err := request.Decoder(in)
	return err == nil && decoder.Exact()
}

// fallback converts the Python values that the JSON reader refuses: bytes, a timedelta, a bool
// as a number, and a float with noise in its last digits as a DECIMAL (0.1 + 0.2 is 0.3).
func fallback(typ string, text []byte, quoted bool) ([]byte, bool) {
	switch {
	case typ == "BLOB":
		return format.ParseBlob(text), quoted
	case typ == "INTERVAL":
		var days int32
		var seconds, micros int64
		_, err := fmt.Sscanf(string(text), "%d days %d seconds %d microseconds", &days, &seconds, &micros)
		span, _ := binary.Append(nil, binary.LittleEndian, arrow.MonthDayNanoInterval{Days: days, Nanoseconds: seconds*1e9 + micros*1e3})
		return span, err == nil
	case quoted:
		return nil, false
	case string(text) == "true":
		return []byte("1"), true
	case string(text) == "false":
		return []byte("0"), true
	}
	f, _ := strconv.ParseFloat(string(text), 64)
	isFloat := bytes.Equal(text, format.AppendJSONFloat(nil, f))
	return strconv.AppendFloat(nil, f, 'e', doubleDigits-1, 64), isFloat && strings.HasPrefix(typ, "DECIMAL") && !strings.HasSuffix(typ, ",0)")
}

// declared converts the results of records to the stage's columns. A result that doesn't fit is
// a bad record.
type declared struct {
	jsonLines
	*talk
	reader *reader.Decoder
}

func newDeclared(t *talk) (*declared, error) {
	request, in := readAs(t.columns, t.attempt.TimeZone)
	decoder, err := request.Decoder(in)
	d := &declared{talk: t, reader: decoder}
	d.write, d.skip, d.typed = d.convert, t.skipResult, true
	return d, err
}

func (d *declared) convert(lines []byte) (int, error) {
	for rest := (reader.Block{Text: lines}); len(rest.Text) > 0; {
		rest = d.reader.Add(rest, &reader.File{})
		batch := d.reader.Take()
		for _, bad := range batch.Bad {
			if err := d.skip(bad.Record, bad.Err); err != nil {
				return 0, err
			}
		}
		if err := d.out.WriteRecords(batch.RecordBatch); err != nil {
			return 0, err
		}
	}
	return len(lines), nil
}

// finish writes an empty batch, so that the next step learns the columns in any case.
func (d *declared) finish() error { return d.out.WriteRecords(processor.None(d.reader.Schema())) }

// declaredTables is the output of a function that returns tables and declares its columns. A
// missing column or a value that doesn't fit fails the job.
type declaredTables struct {
	processor.Output
	*declared
}

// WriteRecords writes the declared columns of a table, in their types.
func (d declaredTables) WriteRecords(table arrow.RecordBatch) error {
	if table.NumRows() == 0 { // pyarrow makes a table without columns from an empty list
		return nil
	}
	schema := d.reader.Schema()
	columns := make([]arrow.Array, schema.NumFields())
	for i, field := range schema.Fields() {
		at := format.FieldIndex(table.Schema(), field.Name)
		if at < 0 {
			return processor.Fatal("%s returned a table with the columns %s, but the stage declares the column %q",
				d.called, strings.Join(format.Distinct(table.Schema()), ", "), field.Name)
		}
		var err error
		if columns[i], err = d.column(table.Column(at), table.Schema().Field(at), d.columns[i], field); err != nil {
			return processor.Fatal("in a result of %s: %v", d.called, err)
		}
	}
	return d.Output.WriteRecords(array.NewRecordBatch(schema, columns, table.NumRows()))
}

var arraySize = regexp.MustCompile(`\[\d+\]`)

// family returns the name of a type without the sizes of its arrays and the widths of its floats.
func family(t arrow.DataType) string {
	return arraySize.ReplaceAllString(strings.ReplaceAll(format.TypeName(t), "FLOAT", "DOUBLE"), "[]")
}

// infinities counts the infinite floats at any depth. A cast to FLOAT adds one for each number that is too large.
func infinities(values arrow.ArrayData) (n int) {
	for _, child := range values.Children() {
		n += infinities(child)
	}
	float := format.Floats(array.MakeFromData(values))
	for i := 0; float != nil && i < values.Len(); i++ {
		if math.IsInf(float(i), 0) {
			n++
		}
	}
	return n
}

// column converts values to a declared type. Values of another type take the way of a record's
// results, through JSON, so the same values fit.
func (d declaredTables) column(values arrow.Array, from arrow.Field, column *workpb.Column, to arrow.Field) (arrow.Array, error) {
	if family(from.Type) == family(to.Type) && !to.Metadata.Equal(reader.JSONText) {
		if same, err := format.Cast(d.ctx, values, to.Type); err == nil && infinities(same.Data()) <= infinities(values.Data()) {
			return same, nil
		}
	}
	from.Name = to.Name
	schema := arrow.NewSchema([]arrow.Field{from}, nil)
	rest := reader.Block{Text: format.JSONLines(array.NewRecordBatch(schema, []arrow.Array{values}, int64(values.Len())))}
	request, in := readAs([]*workpb.Column{column}, d.attempt.TimeZone)
	decoder, err := request.Decoder(in)
	pieces := []arrow.Array{decoder.Take().Column(0)}
	for len(rest.Text) > 0 && err == nil {
		rest = decoder.Add(rest, &reader.File{})
		batch := decoder.Take()
		if pieces = append(pieces, batch.Column(0)); len(batch.Bad) > 0 {
			err = batch.Bad[0].Err
		}
	}
	if err != nil {
		return nil, err
	}
	all, err := array.Concatenate(pieces, memory.DefaultAllocator)
	if err == nil && arrow.IsFloating(from.Type.ID()) && all.NullN() > values.NullN() { // JSON has null for them
		err = fmt.Errorf("the column %q has NaN or infinity, which doesn't fit the type %s", to.Name, column.GetType())
	}
	return all, err
}
