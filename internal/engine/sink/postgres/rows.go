package postgres

import (
	"bytes"
	"cmp"
	"fmt"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// markedTypes has PostgreSQL's names for the SQL types that Arrow carries as text.
var markedTypes = map[string]string{
	"UUID": "uuid", "JSON": "jsonb", "TIME WITH TIME ZONE": "timetz", "UHUGEINT": "numeric", "BIGNUM": "numeric", "BIT": "varbit",
}

// columnType returns the type of a new column for a field.
func columnType(f arrow.Field) string { return cmp.Or(markedTypes[reader.MarkOf(f)], typeOf(f.Type)) }

// typeOf returns PostgreSQL's name for a type.
func typeOf(t arrow.DataType) string {
	switch t.ID() {
	case arrow.BOOL:
		return "boolean"
	case arrow.INT8, arrow.INT16, arrow.UINT8:
		return "smallint"
	case arrow.INT32, arrow.UINT16:
		return "integer"
	case arrow.INT64, arrow.UINT32:
		return "bigint"
	case arrow.UINT64, arrow.DECIMAL128, arrow.DECIMAL256:
		return "numeric"
	case arrow.FLOAT32:
		return "real"
	case arrow.FLOAT64:
		return "double precision"
	case arrow.DATE32, arrow.DATE64:
		return "date"
	case arrow.TIME32, arrow.TIME64:
		return "time"
	case arrow.TIMESTAMP:
		if t.(*arrow.TimestampType).TimeZone != "" {
			return "timestamptz"
		}
		return "timestamp"
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST, arrow.STRUCT, arrow.MAP:
		return "jsonb"
	case arrow.BINARY, arrow.LARGE_BINARY:
		return "bytea"
	case arrow.INTERVAL_MONTH_DAY_NANO:
		return "interval"
	}
	return "text"
}

// rowEncoder returns a function that appends a row in COPY's text format, where no value can look like the end
// marker `\.`. The CSV format can't escape that marker. The binary format needs the table's exact types.
//
// A list becomes an array if the table's column is one.
func rowEncoder(batch arrow.RecordBatch, table []column) func(text []byte, row int) []byte {
	encoders := make([]valueEncoder, batch.NumCols())
	for i, c := range columnsOf(batch.Schema()) {
		at := indexOf(table, c.Name)
		encoders[i] = encoderOf(batch.Schema().Field(i), batch.Column(i), at >= 0 && strings.HasSuffix(table[at].Type, "[]"))
	}
	var value []byte
	return func(text []byte, row int) []byte {
		for column, encode := range encoders {
			if column > 0 {
				text = append(text, '\t')
			}
			var null bool
			if value, null = encode(value[:0], row); null {
				text = append(text, `\N`...)
			} else {
				text = appendEscaped(text, value)
			}
		}
		return append(text, '\n')
	}
}

// valueEncoder appends the text of one value of a column, unless that value is NULL.
type valueEncoder func(to []byte, row int) (text []byte, null bool)

func encoderOf(f arrow.Field, values arrow.Array, asArray bool) valueEncoder {
	if asArray && isList(f) {
		return arrayEncoder(values.(array.ListLike))
	}
	if texts := converted(values); texts != nil {
		return func(to []byte, row int) ([]byte, bool) {
			if values.IsNull(row) {
				return to, true
			}
			return append(to, texts[row]...), false
		}
	}
	batch := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{f}, nil), []arrow.Array{values}, int64(values.Len()))
	defer batch.Release()
	valueOf := format.ValueTexts(batch)
	return func(to []byte, row int) ([]byte, bool) { return valueOf(to, row, 0) }
}

func isList(f arrow.Field) bool {
	id := f.Type.ID()
	return id == arrow.LIST || id == arrow.LARGE_LIST || id == arrow.FIXED_SIZE_LIST
}

// arrayEncoder writes lists as array literals, such as {"a",NULL}. Nested lists become dimensions.
func arrayEncoder(lists array.ListLike) valueEncoder {
	field := lists.DataType().(arrow.ListLikeType).ElemField()
	encode, nested := encoderOf(field, lists.ListValues(), true), isList(field)
	var element []byte
	return func(to []byte, row int) (_ []byte, null bool) {
		if lists.IsNull(row) {
			return to, true
		}
		to = append(to, '{')
		first, end := lists.ValueOffsets(row)
		for i := first; i < end; i++ {
			if i > first {
				to = append(to, ',')
			}
			switch element, null = encode(element[:0], int(i)); {
			case null:
				to = append(to, "NULL"...)
			case nested:
				to = append(to, element...)
			default:
				to = appendQuoted(to, element)
			}
		}
		return append(to, '}'), false
	}
}

func appendQuoted(to, element []byte) []byte {
	to = append(to, '"')
	for _, b := range element {
		if b == '"' || b == '\\' {
			to = append(to, '\\')
		}
		to = append(to, b)
	}
	return append(to, '"')
}

// copyEscapes maps a special byte to the letter that follows its backslash.
var copyEscapes = [256]byte{'\\': '\\', '\t': 't', '\n': 'n', '\r': 'r'}

func appendEscaped(text, value []byte) []byte {
	for _, b := range value {
		if letter := copyEscapes[b]; letter != 0 {
			text = append(text, '\\', letter)
		} else {
			text = append(text, b)
		}
	}
	return text
}

// converted returns nested values as JSON, and bytes as hexadecimal digits. It returns nil for other
// columns, whose usual text PostgreSQL can read.
func converted(column arrow.Array) (values [][]byte) {
	switch typeOf(column.DataType()) {
	case "bytea":
		for row := range column.Len() {
			values = append(values, fmt.Appendf(nil, `\x%x`, column.(interface{ Value(int) []byte }).Value(row)))
		}
	case "jsonb":
		batch := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{{Name: "v", Type: column.DataType()}}, nil), []arrow.Array{column}, int64(column.Len()))
		defer batch.Release()
		for line := range bytes.Lines(format.JSONLines(batch)) {
			values = append(values, bytes.TrimSuffix(bytes.TrimPrefix(line, []byte(`{"v":`)), []byte("}\n")))
		}
	}
	return values
}
