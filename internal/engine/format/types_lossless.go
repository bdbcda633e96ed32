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

	"github.com/millrace/millrace/internal/base/sqltype"
)

// This file converts a column to the type that it has in a folder's existing files. Unlike Cast, the conversion fails
// if a value would change: the DOUBLE 2.0 fits a BIGINT column, but 2.5 doesn't.
//
// conformField chooses the target type, mayConvertLosslessly rejects the pairs of types that can never fit, and
// convertLosslessly converts the values and compares them with the originals.

func isNumberType(t arrow.DataType) bool {
	return arrow.IsInteger(t.ID()) || arrow.IsFloating(t.ID()) || arrow.IsDecimal(t.ID())
}

// isZonelessDateOrTimestamp reports whether a type is a date, or a timestamp without a time zone.
func isZonelessDateOrTimestamp(t arrow.DataType) bool {
	stamp, ok := t.(*arrow.TimestampType)
	return t.ID() == arrow.DATE32 || ok && stamp.TimeZone == ""
}

// nestedKind returns "LIST", "MAP" or "STRUCT" for a nested type, and "" for any other type.
func nestedKind(t arrow.DataType) string {
	switch t.ID() {
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST:
		return "LIST"
	case arrow.MAP, arrow.STRUCT:
		return t.ID().String()
	}
	return ""
}

// jsonValueKind returns the JSON kind of a field's values, or "" if they can be of any kind.
func jsonValueKind(f arrow.Field) string {
	switch name, nesting := FieldSQLType(f), nestedKind(f.Type); {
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

// conformField returns the field with which to write an incoming column into a folder whose files have the existing
// field. If a struct has new fields, they are added after the existing ones.
func conformField(incoming, existing arrow.Field) arrow.Field {
	incoming.Name = existing.Name
	incoming.Nullable = true
	if t, ok := incoming.Type.(*arrow.TimestampType); ok && t.TimeZone != "" && isNonMicroTimestampTZ(existing) {
		incoming.Type = &arrow.TimestampType{Unit: existing.Type.(*arrow.TimestampType).Unit, TimeZone: t.TimeZone}
	}

	switch nesting := nestedKind(incoming.Type); {
	case existing.Type.ID() == arrow.NULL, FieldSQLType(incoming) == FieldSQLType(existing):
		return incoming
	// Write plain text. The files store an ENUM as text anyway, and a new value may not be in the ENUM.
	case baseTypeName(FieldSQLType(existing)) == "ENUM":
		return arrow.Field{Name: existing.Name, Type: arrow.BinaryTypes.String, Nullable: true}
	case nesting == "" || nesting != nestedKind(existing.Type):
		return existing
	}

	// Both fields are nested in the same way, so conform their children.
	children := typeChildren(existing.Type)
	for i, child := range typeChildren(incoming.Type) {
		if at := matchingChildIndex(existing.Type, child, i); at < 0 {
			children = append(children, child)
		} else {
			// Keep the child's nullability, because a map's keys must not become nullable.
			nullable := children[at].Nullable
			children[at] = conformField(child, children[at])
			children[at].Nullable = nullable
		}
	}
	incoming.Type = withChildren(incoming.Type, children)
	return incoming
}

// matchingChildIndex takes child i of some nested type, and returns the index of the corresponding child in the given
// type. Struct fields are matched by name, and the result is -1 if no name matches.
func matchingChildIndex(in arrow.DataType, child arrow.Field, i int) int {
	if in.ID() != arrow.STRUCT {
		return i
	}
	return slices.IndexFunc(typeChildren(in), func(f arrow.Field) bool { return sameName(f, child) })
}

// mayConvertLosslessly reports whether at least some non-NULL values can be converted unchanged from one field's type
// to the other's.
func mayConvertLosslessly(from, to arrow.Field) bool {
	fromType := FieldSQLType(from)
	toType := FieldSQLType(to)
	switch {
	case fromType == toType:
		return true
	case nestedKind(to.Type) != "":
		return nestedKind(from.Type) == nestedKind(to.Type)
	// convertNumbers can't check the numbers that Arrow carries as text.
	case sqltype.IsNumber(toType) && !(isNumberType(from.Type) && isNumberType(to.Type)):
		return false
	}
	return sqltype.CastCompatibility(toType, fromType) != sqltype.NeverFits
}

// convertLosslessly converts a column to a field that conformField has returned. If a value doesn't fit, the error
// describes that value. The caller releases the result.
func convertLosslessly(col arrow.Array, from, to arrow.Field) (arrow.Array, error) {
	ctx := context.Background()
	switch {
	// The SQL type of a timestamp with a zone doesn't show its unit, so equal names don't rule out a loss of precision.
	case FieldSQLType(from) == FieldSQLType(to) && !isNonMicroTimestampTZ(to) && !AnyNestedField(from, isNonMicroTimestampTZ):
		return Cast(ctx, col, to.Type)
	case col.NullN() == col.Len():
		return newNullArray(to.Type, col.Len()), nil
	case !mayConvertLosslessly(from, to):
		row := 0
		for col.IsNull(row) {
			row++
		}
		return nil, changedValueError(col, row)
	case nestedKind(to.Type) != "":
		return convertChildren(col, to.Type)
	case isNumberType(to.Type):
		return convertNumbers(col, to.Type)
	}

	// Casting a date or a timestamp may round it, so compare the values afterwards.
	converted, err := Cast(ctx, col, to.Type)
	mayRound := isZonelessDateOrTimestamp(to.Type) || isNonMicroTimestampTZ(to) || isNonMicroTimestampTZ(from)
	if err != nil || !mayRound {
		return converted, err
	}
	before := TimeGetter(col)
	after := TimeGetter(converted)
	return checkRowsUnchanged(col, converted, func(row int) bool { return before(row).Equal(after(row)) })
}

// SimplifyFieldType simplifies a field's type: all lists become ordinary Arrow lists, and JSON and categories become
// plain text.
func SimplifyFieldType(f arrow.Field) arrow.Field {
	return TransformField(f, func(f arrow.Field) arrow.Field {
		if t, ok := f.Type.(*arrow.DictionaryType); ok {
			f.Type = t.ValueType
		}
		if kind := baseTypeName(FieldSQLType(f)); kind == "JSON" || kind == "ENUM" {
			f.Type = arrow.BinaryTypes.String
			f.Metadata = arrow.Metadata{}
		} else if list, ok := f.Type.(arrow.ListLikeType); ok && f.Type.ID() != arrow.MAP {
			f.Type = arrow.ListOfField(list.ElemField())
			f.Metadata = arrow.Metadata{}
		}
		return f
	})
}

// MayConvertToSimpleType reports whether ConvertToSimpleType can succeed for at least some non-NULL values.
func MayConvertToSimpleType(from, to arrow.Field) bool {
	return mayConvertLosslessly(SimplifyFieldType(from), to)
}

// ConvertToSimpleType converts a column to exactly the type of the target field, which must be a result of
// SimplifyFieldType. It fails if a value would change. It matches struct members by name, and drops members that the
// target lacks. The caller releases the result.
func ConvertToSimpleType(col arrow.Array, from, to arrow.Field) (arrow.Array, error) {
	from = SimplifyFieldType(from)
	simplified, err := Cast(context.Background(), col, from.Type)
	if err != nil {
		return nil, err
	}
	defer simplified.Release()
	return convertLosslessly(simplified, from, to)
}

// ChildFields returns the members of a struct, the key and the value of a map, or the element of a list.
func ChildFields(f arrow.Field) []arrow.Field { return typeChildren(f.Type) }

func newNullArray(t arrow.DataType, rows int) arrow.Array {
	b := array.NewBuilder(memory.DefaultAllocator, t)
	defer b.Release()
	b.AppendNulls(rows)
	return b.NewArray()
}

func changedValueError(col arrow.Array, row int) error {
	return fmt.Errorf("it has the value %.60q", NewTextAppender(col)(nil, row))
}

// checkRowsUnchanged returns the converted column if the conversion preserved every row. Otherwise it releases that
// column, and returns an error for the first changed row.
func checkRowsUnchanged(col, converted arrow.Array, same func(row int) bool) (arrow.Array, error) {
	for row := range col.Len() {
		if col.IsValid(row) && !same(row) {
			converted.Release()
			return nil, changedValueError(col, row)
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

	// Convert each number through its text, which may round it.
	b := array.NewBuilder(memory.DefaultAllocator, to)
	before := NewTextAppender(col)
	defer b.Release()
	var oldText, newText []byte
	for row := range col.Len() {
		if col.IsNull(row) {
			b.AppendNull()
		} else {
			oldText = trimTrailingZeros(before(oldText[:0], row))
			if !appendNumberText(b, string(oldText)) {
				return nil, changedValueError(col, row)
			}
		}
	}

	// Detect rounding by comparing the digits before and after.
	converted := b.NewArray()
	after := NewTextAppender(converted)
	return checkRowsUnchanged(col, converted, func(row int) bool {
		oldText, newText = trimTrailingZeros(before(oldText[:0], row)), trimTrailingZeros(after(newText[:0], row))
		return bytes.Equal(oldText, newText) ||
			canonicalizeValue(string(oldText), time.UTC) == canonicalizeValue(string(newText), time.UTC)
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

// trimTrailingZeros shortens 1.50 to 1.5, and 1.0 to 1.
func trimTrailingZeros(number []byte) []byte {
	if !bytes.ContainsRune(number, '.') || bytes.ContainsRune(number, 'e') {
		return number
	}
	return bytes.TrimSuffix(bytes.TrimRight(number, "0"), []byte("."))
}

// convertChildren converts the values inside lists, maps or structs. If the target type has a struct field that
// the input lacks, that field is NULL.
func convertChildren(col arrow.Array, to arrow.DataType) (arrow.Array, error) {
	from := col.Data()
	inputFields := col.DataType().(arrow.NestedType).Fields()
	wanted := to.(arrow.NestedType).Fields()
	children := make([]arrow.ArrayData, len(wanted))
	for i, field := range wanted {
		at := matchingChildIndex(col.DataType(), field, i)
		if at < 0 {
			children[i] = newNullArray(field.Type, from.Offset()+from.Len()).Data()
			continue
		}
		values := array.MakeFromData(from.Children()[at])
		defer values.Release()
		converted, err := convertLosslessly(values, inputFields[at], field)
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
