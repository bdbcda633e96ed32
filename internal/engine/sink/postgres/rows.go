package postgres

import (
	"bytes"
	"cmp"
	"fmt"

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
func rowEncoder(batch arrow.RecordBatch) func(text []byte, row int) []byte {
	special := make([][][]byte, batch.NumCols())
	for i, column := range batch.Columns() {
		special[i] = converted(column)
	}
	valueOf := format.ValueTexts(batch)
	var value []byte
	return func(text []byte, row int) []byte {
		for column := range special {
			if column > 0 {
				text = append(text, '\t')
			}
			var null bool
			if special[column] != nil && !batch.Column(column).IsNull(row) {
				text = appendEscaped(text, special[column][row])
			} else if value, null = valueOf(value[:0], row, column); null {
				text = append(text, `\N`...)
			} else {
				text = appendEscaped(text, value)
			}
		}
		return append(text, '\n')
	}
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
