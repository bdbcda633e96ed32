package function

import (
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
)

// valueEncoding describes how the values of a keyed function are converted to columns. The first two fields are for the
// intermediate sorted streams, and the others for the final result.
type valueEncoding[V any] struct {
	intermediateCodec   extsort.Codec[V]
	intermediateColumns []fieldColumn
	resultColumns       []fieldColumn
	encodeResult        func(values []V) ([]arrow.Array, error)
}

// scalarValueColumn is the column name for values that are not structs.
const scalarValueColumn = "value"

// newValueEncoding determines how values of type V are converted to columns. If V has a binary encoding, values travel
// between stages in that encoding. If V has a text encoding as well, the final result uses the text.
func newValueEncoding[V any]() (v valueEncoding[V], err error) {
	t := reflect.TypeFor[V]()
	_, marshals := any(new(V)).(encoding.BinaryMarshaler)
	_, unmarshals := any(new(V)).(encoding.BinaryUnmarshaler)
	columns := []fieldColumn{{name: scalarValueColumn, goType: t, columnCodec: codecForType(t)}}
	switch {
	case marshals && unmarshals:
		err = checkInheritedEncoding(t)
		columns[0].columnCodec = newMarshalCodec(
			t,
			arrow.BinaryTypes.Binary,
			encoding.BinaryMarshaler.MarshalBinary,
			encoding.BinaryUnmarshaler.UnmarshalBinary,
		)
	case t.Kind() == reflect.Struct:
		if err := checkPlainData(t, map[reflect.Type]bool{}); err != nil {
			return v, err
		}
		columns, err = structColumns(t)
	default:
		err = checkPlainData(t, map[reflect.Type]bool{})
	}
	if err != nil {
		return v, err
	}

	v.intermediateColumns = columns
	v.intermediateCodec = extsort.Codec[V]{
		Fields:            toArrowFields(columns),
		EstimateHeapBytes: newHeapSizeEstimator[V](t),
		Encode:            newColumnEncoder[V](columns),
		Decode:            newColumnDecoder[V](columns),
	}

	// A slice of plain numbers has the same layout as its Arrow column, so the two can share memory.
	n, isNumber := numberCodecsByKind[t.Kind()]
	isStoredAsNumber := isNumber && n.arrowType == columns[0].arrowType
	if isStoredAsNumber && n.arrowType.(arrow.FixedWidthDataType).Bytes() == int(t.Size()) {
		v.intermediateCodec.Encode = func(values []V) ([]arrow.Array, error) {
			return []arrow.Array{extsort.FixedWidthColumn(n.arrowType, values)}, nil
		}
		v.intermediateCodec.Decode = func(from []arrow.Array) ([]V, error) { return extsort.FixedWidthValues[V](from[0]), nil }
	}

	v.encodeResult = v.intermediateCodec.Encode
	if marshals && unmarshals && reflect.PointerTo(t).Implements(textMarshalerType) {
		columns = []fieldColumn{{name: scalarValueColumn, columnCodec: newTextMarshalCodec(t)}}
		v.encodeResult = newColumnEncoder[V](columns)
	}
	v.resultColumns = columns
	return v, nil
}

const customCodecHint = "make the whole value a struct with MarshalBinary and UnmarshalBinary"

// checkPlainData refuses a type that is not plain data, because its values could change on their way between stages.
// Nested values travel as JSON, and nothing guarantees that a type's own methods decode what they have encoded. The
// map seen ends the recursion for types that contain themselves.
func checkPlainData(t reflect.Type, seen map[reflect.Type]bool) error {
	if seen[t] {
		return nil
	}
	seen[t] = true

	if hasCustomEncoding(t) {
		return fmt.Errorf("%v has its own encoding method, so it is not plain data: use a number or a string instead; or %s", t, customCodecHint)
	}
	switch t.Kind() {
	case reflect.Map:
		if !isStringOrInteger(t.Key()) {
			return fmt.Errorf("the keys of %v can't be encoded: use strings or integers; or %s", t, customCodecHint)
		}
		if err := checkPlainData(t.Key(), seen); err != nil {
			return err
		}
		return checkPlainData(t.Elem(), seen)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return checkPlainData(t.Elem(), seen)
	case reflect.Struct:
		return checkPlainFields(t, seen)
	case reflect.Func, reflect.Chan, reflect.Interface, reflect.UnsafePointer, reflect.Complex64, reflect.Complex128:
		return fmt.Errorf("a value can't be of type %v, or contain it: %s", t, customCodecHint)
	}
	return nil
}

// checkPlainFields is checkPlainData for the fields of a struct.
func checkPlainFields(t reflect.Type, seen map[reflect.Type]bool) error {
	taken := map[string]bool{}
	for f := range t.Fields() {
		if f.Anonymous {
			return fmt.Errorf("%v embeds %v, whose fields may be hidden and lost: give that field a name; or %s", t, f.Type, customCodecHint)
		}
		name, _, ok := columnName(f)
		if !ok || !f.IsExported() {
			return fmt.Errorf("the field %v.%s would be lost: export it, without the tag \"-\"; or %s", t, f.Name, customCodecHint)
		}
		if taken[name] || taken[f.Name] {
			return fmt.Errorf("the field %v.%s shares its name or tag with another, so one would be lost: rename it", t, f.Name)
		}
		taken[name] = true
		taken[f.Name] = true
		if err := checkPlainData(f.Type, seen); err != nil {
			return err
		}
	}
	return nil
}

// checkInheritedEncoding refuses a struct that may have inherited its encoding from one of several fields, such as an
// embedded time.Time. That encoding would leave the other fields out.
func checkInheritedEncoding(t reflect.Type) error {
	if t.Kind() != reflect.Struct {
		return nil
	}
	for f := range t.Fields() {
		if !f.Anonymous || !hasCustomEncoding(f.Type) {
			continue
		}
		if t.NumField() > 1 {
			return fmt.Errorf("%v embeds %v, whose encoding may lose the other fields: give that field a name", t, f.Type)
		}
		return checkInheritedEncoding(f.Type)
	}
	return nil
}

// marshalerInterfaces lists the interfaces through which a type encodes or decodes itself.
var marshalerInterfaces = []reflect.Type{
	reflect.TypeFor[encoding.BinaryMarshaler](), reflect.TypeFor[encoding.BinaryUnmarshaler](),
	reflect.TypeFor[json.Marshaler](), reflect.TypeFor[json.Unmarshaler](),
	textMarshalerType, textUnmarshalerType,
}

// hasCustomEncoding reports whether a type, or a pointer to it, implements one of the encodings.
func hasCustomEncoding(t reflect.Type) bool {
	return slices.ContainsFunc(marshalerInterfaces, t.Implements) ||
		slices.ContainsFunc(marshalerInterfaces, reflect.PointerTo(t).Implements)
}

func newColumnEncoder[V any](columns []fieldColumn) func([]V) ([]arrow.Array, error) {
	return func(values []V) (arrays []arrow.Array, _ error) {
		for _, c := range columns {
			b := array.NewBuilder(memory.DefaultAllocator, c.arrowType)
			b.Reserve(len(values))
			for i := range values {
				if err := c.appendValue(b, unsafe.Add(unsafe.Pointer(&values[i]), c.structOffset)); err != nil {
					return nil, newCombinedValueError(c.name, err)
				}
			}
			arrays = append(arrays, b.NewArray())
		}
		return arrays, nil
	}
}

func newColumnDecoder[V any](columns []fieldColumn) func([]arrow.Array) ([]V, error) {
	return func(from []arrow.Array) ([]V, error) {
		if len(from) != len(columns) {
			return nil, fmt.Errorf("sorted values have %d columns instead of %d", len(from), len(columns))
		}

		values := make([]V, from[0].Len())
		for k, c := range columns {
			decode := c.newNullCheckingDecoder(from[k])
			for i := range values {
				if err := decode(i, unsafe.Add(unsafe.Pointer(&values[i]), c.structOffset)); err != nil {
					return nil, fmt.Errorf("column %s: %w", c.name, err)
				}
			}
		}
		return values, nil
	}
}
