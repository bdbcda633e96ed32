package python

import (
	"cmp"
	"strconv"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file reads an Arrow array back into pyValues. That is necessary when results have to change their type, for
// example to match a declared column or the schema of other record batches. The ordinary builders (results_build.go)
// then apply the same rules as for values that come straight from Python.

// valueGetter returns the value in a row of an array. The value refers to the array's memory.
type valueGetter func(row int) pyValue

// arrowToValues converts results that are already in Arrow format back to values, so that buildArray can give them
// another type.
func arrowToValues(f arrow.Field, column arrow.Array) []*pyValue {
	get := newValueGetter(f, column)
	values := make([]pyValue, column.Len())
	pointers := make([]*pyValue, column.Len())
	for i := range values {
		values[i], pointers[i] = get(i), &values[i]
	}
	return pointers
}

// newValueGetter returns the getter for a column. Each value records its source field, unless that field's type is
// mixed or unknown, so that the type can be kept if all values agree on it.
func newValueGetter(f arrow.Field, column arrow.Array) valueGetter {
	var from *arrow.Field
	if hasResolvedType(f) {
		from = new(format.TransformField(f, withStandardLayout))
	}
	get := nonNullGetter(f, column)
	isEmpty := column.DataType().ID() == arrow.NULL
	return func(row int) (v pyValue) {
		if !isEmpty && column.IsValid(row) {
			v = get(row)
			if from != nil {
				v.sourceField = from
			}
		}
		return v
	}
}

// nonNullGetter returns a getter for the rows that are not NULL.
func nonNullGetter(f arrow.Field, column arrow.Array) valueGetter {
	switch c := column.(type) {
	case *array.Dictionary:
		get := newValueGetter(withStandardLayout(f), c.Dictionary())
		return func(row int) pyValue { return get(c.GetValueIndex(row)) }
	case *extensions.Bool8Array:
		return func(row int) pyValue {
			return pyValue{kind: kindBool, scalarBits: int64(min(uint8(c.Storage().(*array.Int8).Value(row)), 1))}
		}
	case *array.Struct:
		return structGetter(f, c)
	case *array.Map:
		return collectionGetter(kindDict, c, newValueGetter(childField(f, "key"), c.Keys()), newValueGetter(childField(f, "value"), c.Items()))
	case array.ListLike:
		item := newValueGetter(childField(f, "item"), c.ListValues())
		if k := containerKind(f); k != kindNumpyArray {
			return collectionGetter(k, c, item)
		}
		list := collectionGetter(kindList, c, item)
		return numpyArrayGetter(c, resultTensorShape(f), func(row int) pyValue {
			v := list(row)
			v.substitution = substitutionListForArray
			return v
		})
	}
	return scalarGetter(f, column)
}

// collectionGetter returns a getter for lists or maps. A list has one getter for its items, and a map has two, for its
// keys and its values.
func collectionGetter(k pyKind, lists array.ListLike, parts ...valueGetter) valueGetter {
	return func(row int) pyValue {
		from, end := lists.ValueOffsets(row)
		v := pyValue{kind: k, items: make([]pyValue, 0, int(end-from)*len(parts))}
		for i := from; i < end; i++ {
			for _, get := range parts {
				v.items = append(v.items, get(int(i)))
			}
		}
		return v
	}
}

// structGetter returns a getter that reads a struct as a dict or a tuple, or as its active variant if it has the
// mixedTypeMarker.
func structGetter(f arrow.Field, c *array.Struct) valueGetter {
	fields := f.Type.(*arrow.StructType).Fields()
	k := containerKind(f)
	isMixed := originalPythonType(f) == mixedTypeMarker
	getters := make([]valueGetter, len(fields))
	for i, field := range fields {
		getters[i] = newValueGetter(field, c.Field(i))
		if isMixed && field.Name == kindNames[kindAbsentKey] {
			getters[i] = func(int) pyValue { return *absentValue }
		}
	}

	if isMixed {
		return func(row int) pyValue {
			for i, get := range getters {
				if c.Field(i).IsValid(row) {
					return get(row)
				}
			}
			return pyValue{}
		}
	}
	return func(row int) pyValue {
		v := pyValue{kind: k, items: make([]pyValue, 0, 2*len(fields))}
		for i, get := range getters {
			if k == kindDict {
				v.items = append(v.items, strValue(fields[i].Name))
			}
			v.items = append(v.items, get(row))
		}
		return v
	}
}

func strValue(text string) pyValue {
	return pyValue{kind: kindStr, text: unsafe.Slice(unsafe.StringData(text), len(text))}
}

// numpyArrayGetter returns a getter that reads nested lists of numbers as numpy arrays. For a row without a regular
// shape, the getter falls back to `ragged`.
func numpyArrayGetter(column arrow.Array, tensor []int, ragged valueGetter) valueGetter {
	return func(row int) pyValue {
		d, ok := flattenNestedLists(arraySlice{column, row, row + 1})
		if !ok || dtypeFromArrow(d.chunks[0].DataType()) == 0 {
			return ragged(row)
		}
		v := d.chunks[0].toNumpyValue()
		v.array.shape = d.shape[1:]
		if tensor != nil && len(v.array.shape) == 1 {
			v.array.shape = tensor
		}
		return v
	}
}

// toNumpyValue returns the slice's rows as a numpy array whose shape is not set yet. The rows' Arrow type must have a
// numpy dtype.
func (s arraySlice) toNumpyValue() pyValue {
	v := pyValue{kind: kindNumpyArray, dtype: dtypeFromArrow(s.DataType()), array: &ndarray{data: s.numpyBytes()}}
	if s.NullN() > 0 {
		v.array.nullMask = s.byteMask(s.IsNull)
	}
	if stamp, ok := s.DataType().(*arrow.TimestampType); ok {
		v.items = []pyValue{strValue(stamp.TimeZone)}
	}
	return v
}

// scalarGetter returns a getter for a type without children.
func scalarGetter(f arrow.Field, column arrow.Array) valueGetter {
	if dtypeFromArrow(f.Type) != 0 {
		all := arraySlice{column, 0, column.Len()}.toNumpyValue()
		return all.flatElement
	}

	k := scalarKind(f)
	if at := format.TimeGetter(column); at != nil {
		return func(row int) pyValue {
			v := pyValue{kind: k}
			v.setTime(at(row))
			return v
		}
	}
	switch c := column.(type) {
	case array.StringLike:
		return func(row int) pyValue { return pyValue{kind: k, text: strValue(c.Value(row)).text} }
	case interface{ Value(int) []byte }:
		return func(row int) pyValue { return pyValue{kind: k, text: c.Value(row)} }
	}

	// Read all other types through their text, except for intervals that a timedelta can represent.
	text := format.NewTextAppender(column)
	intervals, _ := column.(*array.MonthDayNanoInterval)
	return func(row int) pyValue {
		if intervals != nil && intervals.Value(row).Months == 0 {
			v := pyValue{kind: kindTimedelta}
			v.setTime(time.Unix(int64(intervals.Value(row).Days)*secondsPerDay, intervals.Value(row).Nanoseconds))
			return v
		}
		v := pyValue{kind: k, text: text(nil, row)}
		if k == kindInt {
			if n, err := strconv.ParseInt(unsafeString(v.text), 10, 64); err == nil {
				v.scalarBits = n
				v.text = nil
			}
		}
		return v
	}
}

// kindsByDuckDBType gives the Python type for DuckDB types that have no numpy dtype. Values of unlisted types are read
// as text.
var kindsByDuckDBType = map[string]pyKind{
	"JSON": kindJSON, "UUID": kindUUID, "DATE": kindDate, "TIME": kindTime, "TIME_NS": kindTime, "BLOB": kindBytes,
}

func scalarKind(f arrow.Field) pyKind {
	switch decimal, isDecimal := f.Type.(arrow.DecimalType); {
	case isDecimal && decimal.GetScale() == 0 && originalPythonType(f) == "":
		return kindInt
	case isDecimal:
		return kindDecimal
	case originalPythonType(f) == kindNames[kindBytearray]:
		return kindBytearray
	}
	return cmp.Or(kindsByDuckDBType[textreader.FieldTypeTag(f)], kindsByDuckDBType[format.SQLTypeName(f.Type)], kindStr)
}
