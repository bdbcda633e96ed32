package function

import (
	"cmp"
	"encoding"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processors/function/sorted"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// values describes how the values of a keyed function are converted to columns. The field codec is for the
// intermediate sorted streams. The other fields are for the final result.
type values[V any] struct {
	codec   sorted.Codec[V]
	columns []*workpb.Column
	fields  []arrow.Field
	result  func(values []V) ([]arrow.Array, error)
}

// valueName is the column name for values that are not structs.
const valueName = "value"

// valuesOf determines how values of type V are converted to columns. If V has a binary encoding, values travel
// between stages in that encoding. If V has a text encoding as well, the final result uses the text.
func valuesOf[V any]() (v values[V], err error) {
	t := reflect.TypeFor[V]()
	_, marshals := any(new(V)).(encoding.BinaryMarshaler)
	_, unmarshals := any(new(V)).(encoding.BinaryUnmarshaler)
	columns := []column{{name: valueName, kind: kindOf(t)}}
	switch {
	case marshals && unmarshals:
		err = checkEmbedded(t)
		columns[0].kind = encodedKind(
			t,
			arrow.BinaryTypes.Binary,
			encoding.BinaryMarshaler.MarshalBinary,
			encoding.BinaryUnmarshaler.UnmarshalBinary,
		)
	case t.Kind() == reflect.Struct:
		columns, err = columnsOf(t)
		err = cmp.Or(checkPlain(t, map[reflect.Type]bool{}), err)
	default:
		err = checkPlain(t, map[reflect.Type]bool{})
	}
	if err != nil {
		return v, err
	}
	v.codec = sorted.Codec[V]{
		Fields:  fieldsOf(columns),
		Weigh:   weigherOf[V](t),
		Columns: toColumns[V](columns),
		Values:  fromColumns[V](columns),
	}
	if n, ok := numbers[t.Kind()]; ok && n.arrow == columns[0].arrow && n.arrow.(arrow.FixedWidthDataType).Bytes() == int(t.Size()) {
		v.codec.Columns = func(values []V) ([]arrow.Array, error) {
			return []arrow.Array{sorted.FixedColumn(n.arrow, values)}, nil
		}
		v.codec.Values = func(from []arrow.Array) ([]V, error) { return sorted.FixedValues[V](from[0]), nil }
	}
	v.result = v.codec.Columns
	if marshals && unmarshals && reflect.PointerTo(t).Implements(marshaler) {
		columns = []column{{name: valueName, kind: textKind(t)}}
		v.result = toColumns[V](columns)
	}
	v.columns = describe(columns)
	v.fields = fieldsOf(columns)
	return v, nil
}

const encodeYourself = "make the whole value a struct with MarshalBinary and UnmarshalBinary"

// checkPlain refuses a type that is not plain data, because its values could change on their way between stages.
// Nested values travel as JSON, and nothing guarantees that a type's own methods decode what they have encoded. The
// map seen ends the recursion for types that contain themselves.
func checkPlain(t reflect.Type, seen map[reflect.Type]bool) error {
	if seen[t] {
		return nil
	}
	seen[t] = true
	if hasEncoding(t) {
		return fmt.Errorf("%v has its own encoding method, so it is not plain data: use a number or a string instead; or %s", t, encodeYourself)
	}
	switch t.Kind() {
	case reflect.Map:
		if key := reflect.Zero(t.Key()); key.Kind() != reflect.String && !key.CanInt() && !key.CanUint() {
			return fmt.Errorf("the keys of %v can't be encoded: use strings or integers; or %s", t, encodeYourself)
		}
		return cmp.Or(checkPlain(t.Key(), seen), checkPlain(t.Elem(), seen))
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return checkPlain(t.Elem(), seen)
	case reflect.Struct:
		return checkFields(t, seen)
	case reflect.Func, reflect.Chan, reflect.Interface, reflect.UnsafePointer, reflect.Complex64, reflect.Complex128:
		return fmt.Errorf("a value can't be of type %v, or contain it: %s", t, encodeYourself)
	}
	return nil
}

// checkFields is checkPlain for the fields of a struct.
func checkFields(t reflect.Type, seen map[reflect.Type]bool) error {
	taken := map[string]bool{}
	for f := range t.Fields() {
		if f.Anonymous {
			return fmt.Errorf("%v embeds %v, whose fields may be hidden and lost: give that field a name; or %s", t, f.Type, encodeYourself)
		}
		name, _, ok := nameOf(f)
		if !ok {
			return fmt.Errorf("the field %v.%s would be lost: export it, without the tag \"-\"; or %s", t, f.Name, encodeYourself)
		}
		if taken[name] || taken[f.Name] {
			return fmt.Errorf("the field %v.%s shares its name or tag with another, so one would be lost: rename it", t, f.Name)
		}
		taken[name] = true
		taken[f.Name] = true
		if err := checkPlain(f.Type, seen); err != nil {
			return err
		}
	}
	return nil
}

// checkEmbedded refuses a struct that may have inherited its encoding from one of several fields, such as an embedded
// time.Time. That encoding would leave the other fields out.
func checkEmbedded(t reflect.Type) error {
	if t.Kind() != reflect.Struct {
		return nil
	}
	for f := range t.Fields() {
		if !f.Anonymous || !hasEncoding(f.Type) {
			continue
		}
		if t.NumField() > 1 {
			return fmt.Errorf("%v embeds %v, whose encoding may lose the other fields: give that field a name", t, f.Type)
		}
		return checkEmbedded(f.Type)
	}
	return nil
}

// encodings lists the interfaces through which a type encodes or decodes itself.
var encodings = []reflect.Type{
	reflect.TypeFor[encoding.BinaryMarshaler](), reflect.TypeFor[encoding.BinaryUnmarshaler](),
	reflect.TypeFor[json.Marshaler](), reflect.TypeFor[json.Unmarshaler](),
	marshaler, unmarshaler,
}

// hasEncoding reports whether a type, or a pointer to it, implements one of the encodings.
func hasEncoding(t reflect.Type) bool {
	return slices.ContainsFunc(encodings, t.Implements) || slices.ContainsFunc(encodings, reflect.PointerTo(t).Implements)
}

func toColumns[V any](columns []column) func([]V) ([]arrow.Array, error) {
	return func(values []V) (arrays []arrow.Array, _ error) {
		for _, c := range columns {
			b := array.NewBuilder(memory.DefaultAllocator, c.arrow)
			b.Reserve(len(values))
			for i := range values {
				if err := c.append(b, unsafe.Add(unsafe.Pointer(&values[i]), c.offset)); err != nil {
					return nil, fmt.Errorf("column %s: %w", c.name, err)
				}
			}
			arrays = append(arrays, b.NewArray())
		}
		return arrays, nil
	}
}

func fromColumns[V any](columns []column) func([]arrow.Array) ([]V, error) {
	return func(from []arrow.Array) ([]V, error) {
		if len(from) != len(columns) {
			return nil, fmt.Errorf("sorted values have %d columns instead of %d", len(from), len(columns))
		}
		values := make([]V, from[0].Len())
		for k, c := range columns {
			set := c.set(from[k])
			for i := range values {
				if err := set(i, unsafe.Add(unsafe.Pointer(&values[i]), c.offset)); err != nil {
					return nil, fmt.Errorf("column %s: %w", c.name, err)
				}
			}
		}
		return values, nil
	}
}
