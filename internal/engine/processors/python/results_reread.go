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
	"github.com/millrace/millrace/internal/engine/reader"
)

// getter returns the value in a row of an array. The value refers to the array's memory.
type getter func(row int) value

// valuesOf converts results that are already in Arrow format back to values, so that build can give them another
// type.
func valuesOf(f arrow.Field, column arrow.Array) []*value {
	get := newGetter(f, column)
	values := make([]value, column.Len())
	pointers := make([]*value, column.Len())
	for i := range values {
		values[i], pointers[i] = get(i), &values[i]
	}
	return pointers
}

func newGetter(f arrow.Field, column arrow.Array) getter {
	var from *arrow.Field
	if isSettled(f) {
		from = new(format.MapField(f, plainLayout))
	}
	get := nestedGetter(f, column)
	isEmpty := column.DataType().ID() == arrow.NULL
	return func(row int) (v value) {
		if !isEmpty && column.IsValid(row) {
			v = get(row)
			if from != nil {
				v.from = from
			}
		}
		return v
	}
}

// nestedGetter returns a getter for the rows that are not NULL.
func nestedGetter(f arrow.Field, column arrow.Array) getter {
	switch c := column.(type) {
	case *array.Dictionary:
		get := newGetter(plainLayout(f), c.Dictionary())
		return func(row int) value { return get(c.GetValueIndex(row)) }
	case *extensions.Bool8Array:
		return func(row int) value {
			return value{kind: kindBool, n: int64(min(uint8(c.Storage().(*array.Int8).Value(row)), 1))}
		}
	case *array.Struct:
		return structGetter(f, c)
	case *array.Map:
		return itemsGetter(kindDict, c, newGetter(childOf(f, "key"), c.Keys()), newGetter(childOf(f, "value"), c.Items()))
	case array.ListLike:
		item := newGetter(childOf(f, "item"), c.ListValues())
		if k := kindOf(f); k != kindArray {
			return itemsGetter(k, c, item)
		}
		list := itemsGetter(kindList, c, item)
		return arrayGetter(c, tensorSizes(f), func(row int) value {
			v := list(row)
			v.standIn = standsForArray
			return v
		})
	}
	return scalarGetter(f, column)
}

func itemsGetter(k kind, lists array.ListLike, parts ...getter) getter {
	return func(row int) value {
		from, end := lists.ValueOffsets(row)
		v := value{kind: k, items: make([]value, 0, int(end-from)*len(parts))}
		for i := from; i < end; i++ {
			for _, get := range parts {
				v.items = append(v.items, get(int(i)))
			}
		}
		return v
	}
}

func structGetter(f arrow.Field, c *array.Struct) getter {
	fields := f.Type.(*arrow.StructType).Fields()
	k := kindOf(f)
	isMixed := formerType(f) == markMixed
	getters := make([]getter, len(fields))
	for i, field := range fields {
		getters[i] = newGetter(field, c.Field(i))
		if isMixed && field.Name == kindNames[kindAbsent] {
			getters[i] = func(int) value { return *absentValue }
		}
	}
	if isMixed {
		return func(row int) value {
			for i, get := range getters {
				if c.Field(i).IsValid(row) {
					return get(row)
				}
			}
			return value{}
		}
	}
	return func(row int) value {
		v := value{kind: k, items: make([]value, 0, 2*len(fields))}
		for i, get := range getters {
			if k == kindDict {
				v.items = append(v.items, strValue(fields[i].Name))
			}
			v.items = append(v.items, get(row))
		}
		return v
	}
}

func strValue(text string) value {
	return value{kind: kindStr, text: unsafe.Slice(unsafe.StringData(text), len(text))}
}

// arrayGetter returns a getter that reads nested lists of numbers as numpy arrays. For a row without a regular
// shape, the getter falls back to `ragged`.
func arrayGetter(column arrow.Array, tensor []int, ragged getter) getter {
	return func(row int) value {
		d, ok := denseOf(extent{column, row, row + 1})
		if !ok || dtypeFor(d.items[0].DataType()) == 0 {
			return ragged(row)
		}
		v := d.items[0].numbers()
		v.array.sizes = d.shape[1:]
		if tensor != nil && len(v.array.sizes) == 1 {
			v.array.sizes = tensor
		}
		return v
	}
}

// numbers returns the extent's rows as a numpy array whose shape is not set yet. The rows' Arrow type must have a
// numpy dtype.
func (e extent) numbers() value {
	v := value{kind: kindArray, dtype: dtypeFor(e.DataType()), array: &ndarray{data: e.bytes()}}
	if e.NullN() > 0 {
		v.array.mask = e.flags(e.IsNull)
	}
	if stamp, ok := e.DataType().(*arrow.TimestampType); ok {
		v.items = []value{strValue(stamp.TimeZone)}
	}
	return v
}

func scalarGetter(f arrow.Field, column arrow.Array) getter {
	if dtypeFor(f.Type) != 0 {
		all := extent{column, 0, column.Len()}.numbers()
		return all.number
	}
	k := scalarKind(f)
	if at := format.Times(column); at != nil {
		return func(row int) value {
			v := value{kind: k}
			v.setTime(at(row))
			return v
		}
	}
	switch c := column.(type) {
	case array.StringLike:
		return func(row int) value { return value{kind: k, text: strValue(c.Value(row)).text} }
	case interface{ Value(int) []byte }:
		return func(row int) value { return value{kind: k, text: c.Value(row)} }
	}
	text := format.Texts(column)
	spans, _ := column.(*array.MonthDayNanoInterval)
	return func(row int) value {
		if spans != nil && spans.Value(row).Months == 0 {
			v := value{kind: kindDelta}
			v.setTime(time.Unix(int64(spans.Value(row).Days)*daySeconds, spans.Value(row).Nanoseconds))
			return v
		}
		v := value{kind: k, text: text(nil, row)}
		if k == kindInt {
			if n, err := strconv.ParseInt(asString(v.text), 10, 64); err == nil {
				v.n = n
				v.text = nil
			}
		}
		return v
	}
}

// scalarKinds gives the Python type for DuckDB types that have no numpy dtype. Values of unlisted types are read
// as text.
var scalarKinds = map[string]kind{"JSON": kindJSON, "UUID": kindUUID, "DATE": kindDate, "TIME": kindTime, "TIME_NS": kindTime, "BLOB": kindBytes}

func scalarKind(f arrow.Field) kind {
	switch decimal, isDecimal := f.Type.(arrow.DecimalType); {
	case isDecimal && decimal.GetScale() == 0 && formerType(f) == "":
		return kindInt
	case isDecimal:
		return kindDecimal
	case formerType(f) == kindNames[kindBytearray]:
		return kindBytearray
	}
	return cmp.Or(scalarKinds[reader.MarkOf(f)], scalarKinds[format.TypeName(f.Type)], kindStr)
}
