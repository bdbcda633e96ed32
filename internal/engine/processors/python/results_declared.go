package python

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file converts results to the columns that a stage declares, for example with --columns. Values that already have
// a suitable Python type are stored directly. Otherwise the column's values are formatted as JSON lines and parsed by
// the reader for text files, so that a str such as "2024-01-31" becomes a DATE by the same rules as in a file.

// jsonReaderSettings returns the reader settings that parse JSON lines into the given columns.
func jsonReaderSettings(columns []*workpb.Column, zone string) (format.ReadRequest, processor.Input) {
	return format.ReadRequest{Columns: columns, TimeZone: zone, FallbackParser: convertRejectedValue},
		processor.Input{Format: pb.Format_FORMAT_JSON, Columns: columns, MaxRecordBytes: math.MaxInt32}
}

// CanConvertResultsTo reports whether a function's results can be converted to all of these declared types. Values of
// rare types, such as UUID and ENUM, are left as text for DuckDB to cast.
func CanConvertResultsTo(columns []*workpb.Column) bool {
	request, in := jsonReaderSettings(columns, "")
	decoder, err := request.NewDecoder(in)
	return err == nil && decoder.ProducesRequestedTypes()
}

// convertRejectedValue converts Python values that the JSON reader refuses. It handles bytes, a timedelta, a bool in a
// number column, and a float with rounding noise in a DECIMAL column. For example, the result of 0.1 + 0.2 becomes 0.3.
func convertRejectedValue(typ string, text []byte, quoted bool) ([]byte, bool) {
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

	// Round a float to the digits that a DOUBLE represents exactly. Only a DECIMAL with a fraction accepts the result.
	f, _ := strconv.ParseFloat(string(text), 64)
	isFloat := bytes.Equal(text, format.AppendJSONFloat(nil, f))
	isFractionalDecimal := strings.HasPrefix(typ, "DECIMAL") && !strings.HasSuffix(typ, ",0)")
	return strconv.AppendFloat(nil, f, 'e', sqltype.DoubleExactDigits-1, 64), isFloat && isFractionalDecimal
}

// declaredSchema contains the columns that a stage declares.
type declaredSchema struct {
	schema *arrow.Schema
	// parsers has one parser for each column. A parser converts a value whose Python type differs from the
	// declared type, such as a date in a str. It applies the same rules as for text files.
	parsers []*textreader.Decoder
}

func newDeclaredSchema(columns []*workpb.Column, zone string) (*declaredSchema, error) {
	d := &declaredSchema{}
	fields := make([]arrow.Field, len(columns))
	for i := range columns {
		request, in := jsonReaderSettings(columns[i:i+1], zone)
		parser, err := request.NewDecoder(in)
		if err != nil {
			return nil, err
		}
		d.parsers = append(d.parsers, parser)
		fields[i] = parser.Schema().Field(0)
	}
	d.schema = arrow.NewSchema(fields, nil)
	return d, nil
}

// convertDeclaredColumn converts the values of a declared column. The error names the first value that doesn't fit.
func (s *callSession) convertDeclaredColumn(at int, values []*pyValue) (arrow.Array, error) {
	field := s.declaredSchema.schema.Field(at)
	parser := s.declaredSchema.parsers[at]
	if data := acceptEqualValues.buildArray(values, field); data != nil {
		return array.MakeFromData(data), nil
	}

	// Some value needs parsing, so format all of them as JSON.
	var jsonLines textreader.Block
	dropped := map[string]bool{}
	for _, v := range expandToRows(values) {
		prepareForParsing(v, field, dropped)
		jsonLines.Text = append(format.AppendJSONString(append(jsonLines.Text, '{'), field.Name), ':')
		jsonLines.Text = append(v.appendExtendedJSON(jsonLines.Text, true), '}', '\n')
	}
	for key := range dropped {
		s.warnUndeclaredKey(field.Name + "." + key)
	}

	chunks := []arrow.Array{parser.TakeBatch().Column(0)}
	for len(jsonLines.Text) > 0 {
		jsonLines = parser.AddBlock(jsonLines, &textreader.File{})
		batch := parser.TakeBatch()
		chunks = append(chunks, batch.Column(0))
		if len(batch.BadRecords) > 0 {
			return nil, batch.BadRecords[0].Err
		}
	}
	return array.Concatenate(chunks, memory.DefaultAllocator)
}

// prepareForParsing walks a value along with its declared field, and adds the dict keys that have no field to the set
// undeclaredKeys. It also turns each datetime that is declared as text into a str. That datetime would otherwise get
// JSON's form, but only in a batch that needs parsing.
func prepareForParsing(v *pyValue, f arrow.Field, undeclaredKeys map[string]bool) {
	if v.kind&datetimeKinds != 0 && format.FieldSQLType(f) == "VARCHAR" {
		*v = pyValue{kind: kindStr, text: v.asText()}
	}

	for i := range v.items {
		switch t := f.Type.(type) {
		case *arrow.MapType:
			prepareForParsing(&v.items[i], t.Elem().(*arrow.StructType).Field(i%2), undeclaredKeys) // keys and values alternate
		case arrow.ListLikeType:
			prepareForParsing(&v.items[i], t.ElemField(), undeclaredKeys)
		case *arrow.StructType:
			if v.kind != kindDict || i%2 == 1 {
				continue
			}
			key := string(v.items[i].keyText())
			if at := slices.IndexFunc(t.Fields(), func(f arrow.Field) bool { return sqlname.Equal(f.Name, key) }); at >= 0 {
				prepareForParsing(&v.items[i+1], t.Field(at), undeclaredKeys)
			} else {
				undeclaredKeys[key] = true
			}
		}
	}
}

func (s *callSession) warnUndeclaredKey(key string) {
	s.notes.reportOnce(s.attempt, note.UndeclaredKey, "function", s.functionName, "key", key)
}

// buildDeclaredBatch converts a result's columns to the declared columns. A declared column is filled with NULLs if no
// later stage uses it. A column that the result lacks is NULL too, or an error if requireAllColumns is set.
func (s *callSession) buildDeclaredBatch(result []resultColumn, rows int, requireAllColumns bool) (_ arrow.RecordBatch, err error) {
	schema := s.declaredSchema.schema
	matches := make([]resultColumn, schema.NumFields())
	for _, c := range result {
		at := format.FieldIndex(schema, c.Name)
		if at < 0 {
			s.warnUndeclaredKey(c.Name)
		} else if mergedAll := matches[at].merge(c); !mergedAll {
			s.warnUndeclaredKey(c.Name)
		}
	}

	columns := make([]arrow.Array, len(matches))
	for at, c := range matches {
		field := schema.Field(at)
		isMissing := c.array == nil && c.values == nil
		switch {
		case slices.Contains(s.unusedColumns, field.Name), isMissing && !requireAllColumns:
			columns[at] = array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, rows)
		case c.array != nil && sameTypeAndMetadata(c.Field, field):
			columns[at] = c.array
		case c.array != nil:
			columns[at], err = s.convertDeclaredColumn(at, arrowToValues(c.Field, c.array))
		case c.values != nil:
			columns[at], err = s.convertDeclaredColumn(at, c.values)
		default:
			err = fmt.Errorf("the table has the columns %s, but the stage declares the column %q", joinColumnNames(result), field.Name)
		}
		if err != nil {
			return nil, err
		}
	}
	return array.NewRecordBatch(schema, columns, int64(rows)), nil
}

// merge adds the values of `other` to c. The names of the two columns differ at most in case. It reports whether c
// could take all of the values.
func (c *resultColumn) merge(other resultColumn) bool {
	if c.values == nil && c.array == nil {
		*c = other
		return true
	}
	all := other.array == nil
	for i, v := range other.values {
		if i < len(c.values) && c.values[i].kind == kindAbsentKey {
			c.values[i] = v
		} else if v.kind != kindAbsentKey {
			all = false
		}
	}
	return all
}

func joinColumnNames(columns []resultColumn) string {
	var names []string
	for _, c := range columns {
		names = append(names, c.Name)
	}
	return strings.Join(names, ", ")
}
