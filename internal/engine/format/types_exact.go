package format

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/compute"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file converts a column to the type that it has in a folder's existing files. The conversion fails if a
// value would change.

func isNumberType(t arrow.DataType) bool {
	return arrow.IsInteger(t.ID()) || arrow.IsFloating(t.ID()) || arrow.IsDecimal(t.ID())
}

// isLocalTime reports whether a type is a date, or a timestamp without a time zone.
func isLocalTime(t arrow.DataType) bool {
	stamp, ok := t.(*arrow.TimestampType)
	return t.ID() == arrow.DATE32 || ok && stamp.TimeZone == ""
}

// nestingOf returns "LIST", "MAP" or "STRUCT" for a nested type, and "" for any other type.
func nestingOf(t arrow.DataType) string {
	switch t.ID() {
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST:
		return "LIST"
	case arrow.MAP, arrow.STRUCT:
		return t.ID().String()
	}
	return ""
}

// jsonKindOf returns the JSON kind of a field's values, or "" if they can be of any kind.
func jsonKindOf(f arrow.Field) string {
	switch name, nesting := FieldType(f), nestingOf(f.Type); {
	case name == "JSON":
		return ""
	case isNumberType(f.Type), name == "UHUGEINT", name == "BIGNUM":
		return "number"
	case name == "BOOLEAN":
		return "boolean"
	case nesting == "LIST":
		return "array"
	case nesting != "":
		return "object"
	}
	return "string"
}

// fittedField returns the field with which to write a column into a folder that already has files. The argument
// own is the column's field in the new records, and theirs is its field in the existing files. If a struct has new
// fields, they are added after the existing ones.
func fittedField(own, theirs arrow.Field) arrow.Field {
	own.Name = theirs.Name
	own.Nullable = true
	if t, ok := own.Type.(*arrow.TimestampType); ok && t.TimeZone != "" && hasOtherUnit(theirs) {
		own.Type = &arrow.TimestampType{Unit: theirs.Type.(*arrow.TimestampType).Unit, TimeZone: t.TimeZone}
	}
	switch nesting := nestingOf(own.Type); {
	case theirs.Type.ID() == arrow.NULL, FieldType(own) == FieldType(theirs):
		return own
	// Write plain text. The files store an ENUM as text anyway, and a new value may not be in the ENUM.
	case kindOf(FieldType(theirs)) == "ENUM":
		return arrow.Field{Name: theirs.Name, Type: arrow.BinaryTypes.String, Nullable: true}
	case nesting == "" || nesting != nestingOf(theirs.Type):
		return theirs
	}
	children := childrenOf(theirs.Type)
	for i, child := range childrenOf(own.Type) {
		if at := counterpart(theirs.Type, child, i); at < 0 {
			children = append(children, child)
		} else {
			// Keep the child's nullability, because a map's keys must not become nullable.
			nullable := children[at].Nullable
			children[at] = fittedField(child, children[at])
			children[at].Nullable = nullable
		}
	}
	own.Type = withChildren(own.Type, children)
	return own
}

// counterpart takes child i of some nested type, and returns the index of the corresponding child in the given
// type. Struct fields are matched by name, and the result is -1 if no name matches.
func counterpart(in arrow.DataType, child arrow.Field, i int) int {
	if in.ID() != arrow.STRUCT {
		return i
	}
	return slices.IndexFunc(childrenOf(in), func(f arrow.Field) bool { return sameName(f, child) })
}

// mayConvert reports whether at least some non-NULL values can be converted unchanged from one field's type to the
// other's.
func mayConvert(from, to arrow.Field) bool {
	own := FieldType(from)
	theirs := FieldType(to)
	switch {
	case own == theirs:
		return true
	case nestingOf(to.Type) != "":
		return nestingOf(from.Type) == nestingOf(to.Type)
	// convertNumbers can't check the numbers that Arrow carries as text.
	case sqltype.IsNumber(theirs) && !(isNumberType(from.Type) && isNumberType(to.Type)):
		return false
	}
	return sqltype.Holds(theirs, own) != sqltype.Never
}

// NoteNumbersAsText reports a note for a column, or each of its nested fields, whose numbers become text when the
// column is converted to the field `to`. The argument path is the column's name.
func NoteNumbersAsText(path string, col arrow.Array, to arrow.Field, tell func(*pb.Note)) {
	switch from := col.DataType(); {
	case tell == nil, col.NullN() == col.Len():
	case isNumberType(from):
		if !isNumberType(to.Type) && FieldType(to) == "VARCHAR" {
			tell(note.NumbersAsText.New("column", protocol.Clip(path, notedNameBytes)))
		}
	case nestingOf(from) != "" && nestingOf(from) == nestingOf(to.Type):
		for i, field := range to.Type.(arrow.NestedType).Fields() {
			at := counterpart(from, field, i)
			if at < 0 {
				continue
			}
			inner := path
			if from.ID() == arrow.STRUCT {
				inner += "." + field.Name
			}
			values := array.MakeFromData(col.Data().Children()[at])
			NoteNumbersAsText(inner, values, field, tell)
			values.Release()
		}
	}
}

// convertExactly converts a column to a field that fittedField has returned. If a value doesn't fit, the error
// describes that value. The caller releases the result.
func convertExactly(col arrow.Array, from, to arrow.Field) (arrow.Array, error) {
	ctx := context.Background()
	switch {
	case FieldType(from) == FieldType(to) && !hasOtherUnit(to) && !AnyField(from, hasOtherUnit):
		return Cast(ctx, col, to.Type)
	case col.NullN() == col.Len():
		return nullsOf(to.Type, col.Len()), nil
	case !mayConvert(from, to):
		row := 0
		for col.IsNull(row) {
			row++
		}
		return nil, changedValue(col, row)
	case nestingOf(to.Type) != "":
		return convertChildren(col, to.Type)
	case isNumberType(to.Type):
		return convertNumbers(col, to.Type)
	}
	converted, err := Cast(ctx, col, to.Type)
	if isTime := isLocalTime(to.Type) || hasOtherUnit(to) || hasOtherUnit(from); err != nil || !isTime {
		return converted, err
	}
	before := Times(col)
	after := Times(converted)
	return unlessChanged(col, converted, func(row int) bool { return before(row).Equal(after(row)) })
}

// Plain simplifies a field's type: all lists become ordinary Arrow lists, and JSON and categories become plain
// text.
func Plain(f arrow.Field) arrow.Field {
	return MapField(f, func(f arrow.Field) arrow.Field {
		if t, ok := f.Type.(*arrow.DictionaryType); ok {
			f.Type = t.ValueType
		}
		if kind := kindOf(FieldType(f)); kind == "JSON" || kind == "ENUM" {
			f.Type = arrow.BinaryTypes.String
			f.Metadata = arrow.Metadata{}
		} else if list, ok := f.Type.(arrow.ListLikeType); ok && f.Type.ID() != arrow.MAP {
			f.Type = arrow.ListOfField(list.ElemField())
			f.Metadata = arrow.Metadata{}
		}
		return f
	})
}

// MayConvert reports whether Convert can succeed for at least some non-NULL values.
func MayConvert(from, to arrow.Field) bool { return mayConvert(Plain(from), to) }

// Convert converts a column to exactly the type of the target field, which must be a result of Plain. It fails if
// a value would change. It matches struct members by name, and drops members that the target lacks. The caller
// releases the result.
func Convert(col arrow.Array, from, to arrow.Field) (arrow.Array, error) {
	from = Plain(from)
	plain, err := Cast(context.Background(), col, from.Type)
	if err != nil {
		return nil, err
	}
	defer plain.Release()
	return convertExactly(plain, from, to)
}

// ChildrenOf returns the members of a struct, the key and the value of a map, or the element of a list.
func ChildrenOf(f arrow.Field) []arrow.Field { return childrenOf(f.Type) }

func nullsOf(t arrow.DataType, rows int) arrow.Array {
	b := array.NewBuilder(memory.DefaultAllocator, t)
	defer b.Release()
	b.AppendNulls(rows)
	return b.NewArray()
}

func changedValue(col arrow.Array, row int) error {
	return fmt.Errorf("it has the value %.60q", Texts(col)(nil, row))
}

// unlessChanged returns the converted column if the conversion preserved every row. Otherwise it releases that
// column, and returns an error for the first changed row.
func unlessChanged(col, converted arrow.Array, same func(row int) bool) (arrow.Array, error) {
	for row := range col.Len() {
		if col.IsValid(row) && !same(row) {
			converted.Release()
			return nil, changedValue(col, row)
		}
	}
	return converted, nil
}

// convertNumbers converts numbers to another type. A number counts as unchanged if its decimal digits are the
// same, so the DOUBLE 0.1 fits a DECIMAL.
func convertNumbers(col arrow.Array, to arrow.DataType) (arrow.Array, error) {
	from := col.DataType().ID()
	isChecked := arrow.IsInteger(from) && !arrow.IsDecimal(to.ID()) // Arrow checks these casts itself, which is faster
	widensFloat := from == arrow.FLOAT32 && to.ID() == arrow.FLOAT64
	if isChecked || widensFloat {
		if converted, err := compute.CastToType(context.Background(), col, to); err == nil {
			return converted, nil
		}
	}
	b := array.NewBuilder(memory.DefaultAllocator, to)
	before := Texts(col)
	defer b.Release()
	var one, other []byte
	for row := range col.Len() {
		if col.IsNull(row) {
			b.AppendNull()
		} else {
			one = withoutFinalZeros(before(one[:0], row))
			if !appendNumberText(b, string(one)) {
				return nil, changedValue(col, row)
			}
		}
	}
	converted := b.NewArray()
	after := Texts(converted)
	return unlessChanged(col, converted, func(row int) bool {
		one, other = withoutFinalZeros(before(one[:0], row)), withoutFinalZeros(after(other[:0], row))
		return bytes.Equal(one, other) || valueOfText(string(one), time.UTC) == valueOfText(string(other), time.UTC)
	})
}

// appendNumberText parses a number and appends it to a builder. It may round, and returns false if the builder's
// type can't hold the number.
func appendNumberText(b array.Builder, text string) bool {
	// Check a decimal's range first, because Arrow panics on a number that is much too large.
	if t, ok := b.Type().(arrow.DecimalType); ok {
		if f, _ := strconv.ParseFloat(text, 64); !(math.Abs(f) <= math.Pow10(int(t.GetPrecision()-t.GetScale()))) {
			return false
		}
	}
	return b.AppendValueFromString(text) == nil
}

// withoutFinalZeros shortens 1.50 to 1.5, and 1.0 to 1.
func withoutFinalZeros(number []byte) []byte {
	if !bytes.ContainsRune(number, '.') || bytes.ContainsRune(number, 'e') {
		return number
	}
	return bytes.TrimSuffix(bytes.TrimRight(number, "0"), []byte("."))
}

// convertChildren converts the values inside lists, maps or structs. If the target type has a struct field that
// the input lacks, that field is NULL.
func convertChildren(col arrow.Array, to arrow.DataType) (arrow.Array, error) {
	from := col.Data()
	own := col.DataType().(arrow.NestedType).Fields()
	wanted := to.(arrow.NestedType).Fields()
	children := make([]arrow.ArrayData, len(wanted))
	for i, field := range wanted {
		at := counterpart(col.DataType(), field, i)
		if at < 0 {
			children[i] = nullsOf(field.Type, from.Offset()+from.Len()).Data()
			continue
		}
		values := array.MakeFromData(from.Children()[at])
		defer values.Release()
		converted, err := convertExactly(values, own[at], field)
		if err != nil {
			return nil, err
		}
		defer converted.Release()
		children[i] = converted.Data()
	}
	data := array.NewData(to, from.Len(), from.Buffers(), children, from.NullN(), from.Offset())
	defer data.Release()
	return array.MakeFromData(data), nil
}
