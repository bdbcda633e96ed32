package function

import (
	"bytes"
	"encoding/json"
	"errors"
	"math"
	"reflect"
	"slices"
	"strings"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A struct's columns can't express all that encoding/json writes: omitted keys, Base64, the nanoseconds and the offset
// of a time, or the output of a method. If such a result is written as JSON, the plan therefore asks for JSON rows (see
// workpb.JsonRows). The function then passes each struct to encoding/json, and format.JSONRowColumn carries that text
// to the output. Other structs keep their columns, which give the same values faster.
//
// A row departs from encoding/json in two ways, in which it agrees with the struct's columns instead. A csv tag names or
// excludes a field that has no json tag, and a field that is NaN or infinite becomes null.

// needsJSONRows reports whether encoding/json may write other values for a struct than its columns would give.
func needsJSONRows(t reflect.Type) bool {
	isEmbedded := func(f reflect.StructField) bool { return f.Anonymous }
	if strictjson.HasMarshaler(t) || slices.ContainsFunc(slices.Collect(t.Fields()), isEmbedded) {
		return true
	}
	return slices.ContainsFunc(strictjson.Fields(t), func(f strictjson.Field) bool {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		hasIgnoredName := name != "" && !f.IsKeyInTag
		return hasIgnoredName || f.HasOption("omitempty", "omitzero", "string") || hasOwnJSONForm(f.Type)
	})
}

// hasOwnJSONForm reports whether a field's JSON may differ from the value in its column.
func hasOwnJSONForm(t reflect.Type) bool {
	if t.Kind() == reflect.Pointer {
		return hasOwnJSONForm(t.Elem())
	}
	isBytes := t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8
	return isBytes || strictjson.HasMarshaler(t) || t == reflect.TypeFor[json.Number]()
}

// describeJSONRows returns the keys of a struct's JSON rows, as columns. A key has the type JSON if its values may
// differ from those of its column. The result is nil if a method chooses the keys.
func describeJSONRows(t reflect.Type) (columns []*workpb.Column) {
	if strictjson.HasMarshaler(t) {
		return nil
	}
	for _, f := range strictjson.Fields(t) {
		column := toProtoColumns([]fieldColumn{{name: rowKey(f), columnCodec: codecForType(f.Type)}})[0]
		if hasOwnJSONForm(f.Type) || f.HasOption("string") {
			column.Type = "JSON"
		}
		if column.Name != "" {
			columns = append(columns, column)
		}
	}
	return columns
}

// rowKey returns the field's key in a JSON row, or "" if its csv tag excludes it.
func rowKey(f strictjson.Field) string {
	if _, hasJSONTag := f.Tag.Lookup("json"); hasJSONTag {
		return f.Key
	}
	if name, _, ok := columnName(f.StructField); ok {
		return name
	}
	return ""
}

// jsonRowEncoder encodes the structs of one type as JSON rows. It is not safe for concurrent use.
type jsonRowEncoder struct {
	structType reflect.Type
	onNote     func(*pb.Note) // may be nil
	// fields is empty if the struct has its own method.
	fields []strictjson.Field
	// newKeys maps the keys that encoding/json writes to their replacements. An empty replacement removes the member.
	newKeys map[string]string
	// flatFields is nil unless the struct suits the shortcut of json_rows_flat.go, which writes to flatText.
	flatFields []flatJSONField
	flatText   []byte

	encoder *json.Encoder
	encoded bytes.Buffer
	edited  []byte
}

// newJSONRowColumn returns the column for the JSON rows of an attempt. Its codec takes a pointer to the whole struct.
func newJSONRowColumn(t reflect.Type, attempt *attemptState) fieldColumn {
	e := newJSONRowEncoder(t, attempt.step.GetJsonRows().GetOmitted(), attempt.EmitNote)
	return fieldColumn{name: format.JSONRowColumn, columnCodec: columnCodec{arrowType: arrow.BinaryTypes.String, appendValue: e.appendRow}}
}

// newJSONRowEncoder returns an encoder that leaves out the omitted columns.
func newJSONRowEncoder(t reflect.Type, omitted []string, onNote func(*pb.Note)) *jsonRowEncoder {
	e := &jsonRowEncoder{structType: t, onNote: onNote, newKeys: map[string]string{}}
	e.encoder = json.NewEncoder(&e.encoded)
	if !strictjson.HasMarshaler(t) {
		e.fields = strictjson.Fields(t)
		e.flatFields = newFlatJSONFields(e.fields)
	}

	for _, name := range omitted {
		e.newKeys[name] = ""
	}
	for _, f := range e.fields {
		if name, _, _ := columnName(f.StructField); slices.Contains(omitted, name) {
			e.newKeys[f.Key] = ""
		} else if rowKey(f) != f.Key {
			e.newKeys[f.Key] = rowKey(f)
		}
	}
	return e
}

func (e *jsonRowEncoder) appendRow(to array.Builder, p unsafe.Pointer) error {
	text, err := e.encodeRow(p)
	if err != nil {
		return err
	}
	to.(*array.StringBuilder).BinaryBuilder.Append(text)
	return nil
}

// encodeRow returns the JSON of the struct at p, which is valid until the next call.
func (e *jsonRowEncoder) encodeRow(p unsafe.Pointer) ([]byte, error) {
	text, err := e.marshal(p)
	var nullKeys []string
	if err != nil && errors.As(err, new(*json.UnsupportedValueError)) {
		var finite reflect.Value
		finite, nullKeys = e.replaceNonFiniteFields(reflect.NewAt(e.structType, p))
		text, err = e.marshal(finite.UnsafePointer())
	}
	if err != nil {
		return nil, err
	}

	if len(e.newKeys)+len(nullKeys) > 0 && text[0] == '{' {
		text = e.editMembers(text, nullKeys)
	}
	return text, nil
}

func (e *jsonRowEncoder) marshal(p unsafe.Pointer) ([]byte, error) {
	if e.flatFields != nil {
		text, ok := appendFlatJSONRow(e.flatText[:0], e.flatFields, p)
		e.flatText = text
		if ok {
			return text, nil
		}
	}

	row := reflect.NewAt(e.structType, p)
	e.encoded.Reset()
	if err := e.encoder.Encode(row.Interface()); err != nil {
		return nil, err
	}
	text := bytes.TrimSuffix(e.encoded.Bytes(), []byte("\n"))
	return text, strictjson.CheckMarshalled(text, row.Interface())
}

// replaceNonFiniteFields returns a copy of a row in which the fields that are NaN or infinite have a value that
// encoding/json accepts, and the keys of those fields.
func (e *jsonRowEncoder) replaceNonFiniteFields(row reflect.Value) (_ reflect.Value, keys []string) {
	copied := reflect.New(e.structType)
	copied.Elem().Set(row.Elem())
	for _, f := range e.fields {
		field, err := copied.Elem().FieldByIndexErr(f.Index)
		if err != nil { // it is part of an embedded pointer that is nil
			continue
		}
		number := reflect.Indirect(field)
		if !number.CanFloat() || math.Abs(number.Float()) <= math.MaxFloat64 {
			continue
		}
		unsharedField(copied.Elem(), f.Index).SetFloat(1) // not 0, which omitempty would drop
		keys = append(keys, f.Key)
		format.WarnNaNBecomesNull(rowKey(f), e.onNote)
	}
	return copied, keys
}

// unsharedField is like FieldByIndex, but copies the target of each pointer on the way, including the field's own. The
// caller can then change the result without changing the user's data.
func unsharedField(v reflect.Value, index []int) reflect.Value {
	for _, i := range index {
		v = v.Field(i)
		if v.Kind() == reflect.Pointer {
			pointer := reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Elem() // settable even if it is unexported
			v = reflect.New(v.Type().Elem()).Elem()
			v.Set(pointer.Elem())
			pointer.Set(v.Addr())
		}
	}
	return v
}

// editMembers applies newKeys to an object, and sets the members with the given keys to null.
func (e *jsonRowEncoder) editMembers(object []byte, nullKeys []string) []byte {
	b := append(e.edited[:0], '{')
	for quotedKey, value := range strictjson.Items(object) {
		key := strictjson.Unquote(quotedKey)
		newKey, isReplaced := e.newKeys[string(key)]
		if isReplaced && newKey == "" {
			continue
		}

		if len(b) > 1 {
			b = append(b, ',')
		}
		if isReplaced {
			b = format.AppendJSONString(b, newKey)
		} else {
			b = append(b, quotedKey...)
		}
		if slices.Contains(nullKeys, string(key)) {
			value = []byte("null")
		}
		b = append(append(b, ':'), value...)
	}
	e.edited = append(b, '}')
	return e.edited
}

// routingColumnIndexes returns the indexes of the result's columns that precede the JSON rows.
func (s *attemptState) routingColumnIndexes(columns []fieldColumn) (indexes []int) {
	for i, c := range columns {
		if slices.Contains(s.step.GetJsonRows().GetColumns(), c.name) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}
