package delta

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// This file converts between actions and the Parquet columns of a checkpoint. It uses reflection, so that the structs
// in actions.go are the only definition of both formats: each column is named by the JSON tag of a struct field.
//
// To read, newColumnDecoder checks a column's type once per batch, and builds a tree of closures that mirrors the Go
// type. To write, arrowTypeForGoType derives the schema, and appendToBuilder adds one action at a time.

// jsonTaggedField describes a struct field of an action, with the name from its JSON tag.
type jsonTaggedField struct {
	jsonName   string
	fieldIndex int
	isOptional bool // whether the zero value is stored as NULL
}

// omittedCheckpointFields lists the fields that Millrace's checkpoints don't have.
var omittedCheckpointFields = []string{"commitInfo", "sidecar", "stats_parsed"}

// taggedFieldsByType caches the results of jsonTaggedFields.
var taggedFieldsByType sync.Map

func jsonTaggedFields(t reflect.Type) []jsonTaggedField {
	if fields, ok := taggedFieldsByType.Load(t); ok {
		return fields.([]jsonTaggedField)
	}

	var fields []jsonTaggedField
	for i := range t.NumField() {
		name, isOptional := strings.CutSuffix(t.Field(i).Tag.Get("json"), ",omitzero")
		fields = append(fields, jsonTaggedField{name, i, isOptional})
	}
	taggedFieldsByType.Store(t, fields)
	return fields
}

// columnDecoder decodes one row of a column into a Go value. That value must be zero before the call, and stays zero if
// the row is NULL.
type columnDecoder func(row int, into reflect.Value)

// newColumnDecoder returns a decoder that reads a column into values of the Go type t. The decoder ignores struct
// members that t lacks.
func newColumnDecoder(column arrow.Array, t reflect.Type) (columnDecoder, error) {
	if column.NullN() == column.Len() { // skip all-NULL columns, whose type differs between writers
		return func(int, reflect.Value) {}, nil
	}
	decode, err := newNonNullDecoder(column, t)
	return func(row int, into reflect.Value) {
		if column.IsValid(row) {
			decode(row, into)
		}
	}, err
}

// newNonNullDecoder is like newColumnDecoder, for rows that are known not to be NULL.
func newNonNullDecoder(column arrow.Array, t reflect.Type) (columnDecoder, error) {
	if t.Kind() == reflect.Pointer {
		decode, err := newNonNullDecoder(column, t.Elem())
		return func(row int, into reflect.Value) {
			into.Set(reflect.New(t.Elem()))
			decode(row, into.Elem())
		}, err
	}

	isInteger := t.Kind() == reflect.Int32 || t.Kind() == reflect.Int64
	switch c := column.(type) {
	case *array.Boolean:
		if t.Kind() == reflect.Bool {
			return func(row int, into reflect.Value) { into.SetBool(c.Value(row)) }, nil
		}
	case *array.Int32:
		if isInteger {
			return func(row int, into reflect.Value) { into.SetInt(int64(c.Value(row))) }, nil
		}
	case *array.Int64:
		if isInteger {
			return func(row int, into reflect.Value) { into.SetInt(c.Value(row)) }, nil
		}
	case *array.String:
		if t.Kind() == reflect.String {
			return func(row int, into reflect.Value) { into.SetString(strings.Clone(c.Value(row))) }, nil
		}
	case *array.Struct:
		if t == reflect.TypeFor[parsedStatsJSON]() {
			return func(row int, into reflect.Value) { into.SetString(string(appendStatsJSON(nil, c, row))) }, nil
		} else if t.Kind() == reflect.Struct {
			return newStructDecoder(c, t)
		}
	case *array.Map:
		if t.Kind() == reflect.Map {
			return newMapDecoder(c, t)
		}
	case *array.List:
		if t.Kind() == reflect.Slice {
			return newListDecoder(c, t)
		}
	}
	return nil, fmt.Errorf("has the unexpected type %s", column.DataType().Name())
}

func newStructDecoder(c *array.Struct, t reflect.Type) (columnDecoder, error) {
	var indexes []int
	var decoders []columnDecoder
	for _, f := range jsonTaggedFields(t) {
		if i, ok := c.DataType().(*arrow.StructType).FieldIdx(f.jsonName); ok {
			decode, err := newColumnDecoder(c.Field(i), t.Field(f.fieldIndex).Type)
			if err != nil {
				return nil, fmt.Errorf("%s %w", f.jsonName, err)
			}
			indexes = append(indexes, f.fieldIndex)
			decoders = append(decoders, decode)
		}
	}

	return func(row int, into reflect.Value) {
		for i, decode := range decoders {
			decode(row, into.Field(indexes[i]))
		}
	}, nil
}

func newMapDecoder(c *array.Map, t reflect.Type) (columnDecoder, error) {
	decodeKey, err := newColumnDecoder(c.Keys(), t.Key())
	if err != nil {
		return nil, err
	}
	decodeValue, err := newColumnDecoder(c.Items(), t.Elem())
	key := reflect.New(t.Key()).Elem()
	value := reflect.New(t.Elem()).Elem()
	return func(row int, into reflect.Value) {
		into.Set(reflect.MakeMap(t))
		for i, end := c.ValueOffsets(row); i < end; i++ {
			value.SetZero()
			decodeKey(int(i), key)
			decodeValue(int(i), value)
			into.SetMapIndex(key, value)
		}
	}, err
}

func newListDecoder(c *array.List, t reflect.Type) (columnDecoder, error) {
	decode, err := newColumnDecoder(c.ListValues(), t.Elem())
	return func(row int, into reflect.Value) {
		start, end := c.ValueOffsets(row)
		into.Set(reflect.MakeSlice(t, int(end-start), int(end-start)))
		for i := range into.Len() {
			decode(int(start)+i, into.Index(i))
		}
	}, err
}

// appendStatsJSON appends parsed statistics as JSON, in the form that a commit uses. A value without a JSON form
// becomes null.
func appendStatsJSON(text []byte, column arrow.Array, row int) []byte {
	var value any
	switch c := column.(type) {
	case *array.Struct:
		text = append(text, '{')
		for i := range c.NumField() {
			if c.Field(i).IsValid(row) {
				name, _ := json.Marshal(c.DataType().(*arrow.StructType).Field(i).Name) // can't fail for a string
				text = append(append(text, name...), ':')
				text = append(appendStatsJSON(text, c.Field(i), row), ',')
			}
		}
		if text[len(text)-1] == ',' {
			text = text[:len(text)-1]
		}
		return append(text, '}')
	case *array.Int64:
		return strconv.AppendInt(text, c.Value(row), 10)
	case *array.Int8, *array.Int16, *array.Int32, *array.Boolean:
		return append(text, c.ValueStr(row)...)
	case *array.Decimal128:
		return append(text, c.Value(row).ToString(c.DataType().(*arrow.Decimal128Type).Scale)...)
	case *array.Float32:
		value = float64(c.Value(row))
	case *array.Float64:
		value = c.Value(row)
	case *array.String:
		value = c.Value(row)
	case *array.Date32:
		value = c.Value(row).ToTime().Format(time.DateOnly)
	case *array.Timestamp:
		typ := c.DataType().(*arrow.TimestampType)
		layout := "2006-01-02T15:04:05.999999"
		if typ.TimeZone != "" {
			layout += "Z"
		}
		value = c.Value(row).ToTime(typ.Unit).Format(layout)
	}

	if encoded, err := json.Marshal(value); err == nil {
		return append(text, encoded...)
	}
	return append(text, "null"...)
}

// arrowTypeForGoType returns the type of a checkpoint's column.
func arrowTypeForGoType(t reflect.Type) arrow.DataType {
	switch t.Kind() {
	case reflect.Pointer:
		return arrowTypeForGoType(t.Elem())
	case reflect.Bool:
		return arrow.FixedWidthTypes.Boolean
	case reflect.Int32:
		return arrow.PrimitiveTypes.Int32
	case reflect.Int64:
		return arrow.PrimitiveTypes.Int64
	case reflect.String:
		return arrow.BinaryTypes.String
	case reflect.Slice:
		return arrow.ListOf(arrowTypeForGoType(t.Elem()))
	case reflect.Map:
		return arrow.MapOf(arrowTypeForGoType(t.Key()), arrowTypeForGoType(t.Elem()))
	}

	var fields []arrow.Field
	for _, f := range jsonTaggedFields(t) {
		if !slices.Contains(omittedCheckpointFields, f.jsonName) {
			fields = append(fields, arrow.Field{Name: f.jsonName, Type: arrowTypeForGoType(t.Field(f.fieldIndex).Type), Nullable: true})
		}
	}
	return arrow.StructOf(fields...)
}

// appendToBuilder appends a value to a column builder. The builder's type must be the result of arrowTypeForGoType for
// the value's Go type.
func appendToBuilder(column array.Builder, v reflect.Value) {
	v = reflect.Indirect(v)
	if !v.IsValid() {
		column.AppendNull()
		return
	}

	switch b := column.(type) {
	case *array.BooleanBuilder:
		b.Append(v.Bool())
	case *array.Int32Builder:
		b.Append(int32(v.Int()))
	case *array.Int64Builder:
		b.Append(v.Int())
	case *array.StringBuilder:
		b.Append(v.String())
	case *array.ListBuilder:
		b.Append(true)
		for i := range v.Len() {
			appendToBuilder(b.ValueBuilder(), v.Index(i))
		}
	case *array.MapBuilder:
		b.Append(true)
		for key, value := range v.Seq2() {
			appendToBuilder(b.KeyBuilder(), key)
			appendToBuilder(b.ItemBuilder(), value)
		}
	case *array.StructBuilder:
		b.Append(true)
		i := 0
		for _, f := range jsonTaggedFields(v.Type()) {
			if slices.Contains(omittedCheckpointFields, f.jsonName) {
				continue
			} else if f.isOptional && v.Field(f.fieldIndex).IsZero() {
				b.FieldBuilder(i).AppendNull()
			} else {
				appendToBuilder(b.FieldBuilder(i), v.Field(f.fieldIndex))
			}
			i++
		}
	}
}
