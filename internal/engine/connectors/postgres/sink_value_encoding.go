package postgres

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/sink"
)

// This file chooses the PostgreSQL type for an Arrow field, and converts Arrow values to the text that PostgreSQL
// parses. Nested values become JSON, unless a list is written to an array column. An encoder produces the plain text of
// a value, and copyBuffer then escapes it for COPY.

// postgresTypesByDuckDBType has PostgreSQL's names for the SQL types that Arrow carries as text.
var postgresTypesByDuckDBType = map[string]string{
	"UUID": "uuid", "JSON": "jsonb", "TIME WITH TIME ZONE": timeTZType, "UHUGEINT": "numeric", "BIGNUM": "numeric", "BIT": "bit varying",
}

// postgresTypeForField returns the PostgreSQL type that a new column needs to store the field.
func postgresTypeForField(f arrow.Field) string {
	return cmp.Or(postgresTypesByDuckDBType[textreader.FieldTypeTag(f)], postgresTypeForArrowType(f.Type))
}

// postgresTypeForArrowType returns PostgreSQL's name for a type.
func postgresTypeForArrowType(t arrow.DataType) string {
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
		return timeType
	case arrow.TIMESTAMP:
		if t.(*arrow.TimestampType).TimeZone != "" {
			return timestampTZType
		}
		return timestampType
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST, arrow.STRUCT, arrow.MAP:
		return "jsonb"
	case arrow.BINARY, arrow.LARGE_BINARY:
		return "bytea"
	case arrow.INTERVAL_MONTH_DAY_NANO:
		return "interval"
	}
	return "text"
}

// valueEncoder appends the text of one value of a column, unless that value is NULL.
type valueEncoder func(to []byte, row int) (text []byte, null bool)

// newValueEncoder returns the encoder for values that are written to column c. Lists are encoded as arrays if c has an
// array type.
func (b *copyBuffer) newValueEncoder(f arrow.Field, values arrow.Array, c column) valueEncoder {
	if c.IsArray && isListField(f) {
		return b.newArrayEncoder(values.(array.ListLike), c)
	}
	encode := b.newNonArrayEncoder(f, values, c)
	if c.BaseType != "jsonb" || postgresTypeForField(f) != "jsonb" || b.notifyUser == nil {
		return encode
	}

	// The type jsonb drops duplicate keys without an error, so warn about the first one.
	hasWarned := false
	return func(to []byte, row int) ([]byte, bool) {
		text, null := encode(to, row)
		if !hasWarned && hasDuplicateJSONKey(text[len(to):]) {
			hasWarned = true
			b.notifyUser(note.ChangedOnWrite.New("column", c.Name,
				"change", "has the type jsonb in the table, which keeps only the last of an object's equal keys"))
		}
		return text, null
	}
}

// hasDuplicateJSONKey reports whether any object in a JSON text has a duplicate key. Keys are compared as written,
// without unescaping.
func hasDuplicateJSONKey(text []byte) bool {
	// keys holds the keys of all objects that are still open. For each open object, the slice starts holds the
	// index of its first key.
	keys := make([][]byte, 0, 32)
	starts := make([]int, 0, 8)
	var lastString []byte
	for i := 0; i < len(text); i++ {
		switch b := text[i]; {
		case b == '"':
			from := i
			for i++; i < len(text)-1 && text[i] != '"'; i++ {
				if text[i] == '\\' {
					i++
				}
			}
			lastString = text[from:i]
		case b == ':':
			keys = append(keys, lastString)
		case b == '{':
			starts = append(starts, len(keys))
		case b == '}' && len(starts) > 0:
			start := starts[len(starts)-1]
			own := keys[start:]
			slices.SortFunc(own, bytes.Compare)
			if len(slices.CompactFunc(own, bytes.Equal)) < len(own) {
				return true
			}
			keys = keys[:start]
			starts = starts[:len(starts)-1]
		}
	}
	return false
}

// newNonArrayEncoder returns the encoder for values that are not written as arrays.
func (b *copyBuffer) newNonArrayEncoder(f arrow.Field, values arrow.Array, c column) valueEncoder {
	format.EncoderOptions{OnNote: b.notifyUser}.WarnIfTypeLost(c.Name, f)
	if texts := b.encodeAsJSONOrHex(values, c.Name); texts != nil {
		return func(to []byte, row int) ([]byte, bool) {
			if values.IsNull(row) {
				return to, true
			}
			return append(to, texts[row]...), false
		}
	}

	// Write timestamps in the job's time zone, because a column without a time zone ignores the offset.
	if t, is := f.Type.(*arrow.TimestampType); is && t.TimeZone != "" {
		f.Type = &arrow.TimestampType{Unit: t.Unit, TimeZone: b.session.timeZone}
		values = copyTimestampsAsType(values.(*array.Timestamp), f.Type.(*arrow.TimestampType))
	}
	batch := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{f}, nil), []arrow.Array{values}, int64(values.Len()))
	defer batch.Release()
	valueOf := format.NewCellFormatter(batch)

	// PostgreSQL refuses 1.0 as an integer, so drop a fraction that consists of zeros.
	dropsZeros := isIntegerType(c.BaseType) && familiesByTypeName[postgresTypeForArrowType(f.Type)] == numericFamily
	return func(to []byte, row int) ([]byte, bool) {
		text, null := valueOf(to, row, 0)
		if dropsZeros {
			if whole, is := bytes.CutSuffix(bytes.TrimRight(text, "0"), []byte(".")); is {
				return whole, null
			}
		}
		return text, null
	}
}

// copyTimestampsAsType returns a copy of the timestamps that has type t, which must have the same unit. The caller need
// not release the copy.
func copyTimestampsAsType(values *array.Timestamp, t *arrow.TimestampType) arrow.Array {
	b := array.NewTimestampBuilder(memory.NewGoAllocator(), t)
	for row, value := range values.TimestampValues() {
		if values.IsNull(row) {
			b.AppendNull()
		} else {
			b.Append(value)
		}
	}
	return b.NewArray()
}

func isListField(f arrow.Field) bool {
	id := f.Type.ID()
	return id == arrow.LIST || id == arrow.LARGE_LIST || id == arrow.FIXED_SIZE_LIST
}

// newArrayEncoder writes lists as array literals, such as {"a",NULL}. Nested lists become dimensions.
func (b *copyBuffer) newArrayEncoder(lists array.ListLike, c column) valueEncoder {
	field := lists.DataType().(arrow.ListLikeType).ElemField()
	encode := b.newValueEncoder(field, lists.ListValues(), c)
	nested := isListField(field)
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
				to = appendQuotedArrayElement(to, element)
			}
		}
		return append(to, '}'), false
	}
}

// appendQuotedArrayElement appends one element of an array literal, in double quotes.
func appendQuotedArrayElement(to, element []byte) []byte {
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

// appendCopyEscaped appends a value, escaped for COPY's text format.
func appendCopyEscaped(text, value []byte) []byte {
	for _, b := range value {
		if letter := copyEscapes[b]; letter != 0 {
			text = append(text, '\\', letter)
		} else {
			text = append(text, b)
		}
	}
	return text
}

// encodeAsJSONOrHex returns the text of each value in a column: JSON for nested values, and hexadecimal digits for
// bytes. It returns nil for other columns, because PostgreSQL can read their ordinary text form.
func (b *copyBuffer) encodeAsJSONOrHex(column arrow.Array, name string) (values [][]byte) {
	switch postgresTypeForArrowType(column.DataType()) {
	case "bytea":
		for row := range column.Len() {
			values = append(values, fmt.Appendf(nil, `\x%x`, column.(interface{ Value(int) []byte }).Value(row)))
		}
	case "jsonb":
		batch := array.NewRecordBatch(
			arrow.NewSchema([]arrow.Field{{Name: name, Type: column.DataType()}}, nil),
			[]arrow.Array{column},
			int64(column.Len()),
		)
		defer batch.Release()
		// Encode each value as an object with a single field, and strip that object again.
		start := append(format.AppendJSONString([]byte("{"), name), ':')
		for line := range bytes.Lines(sink.EncodeJSONLines(batch, b.notifyUser)) {
			values = append(values, bytes.TrimSuffix(bytes.TrimPrefix(line, start), []byte("}\n")))
		}
	}
	return values
}
