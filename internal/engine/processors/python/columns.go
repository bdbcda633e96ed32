package python

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
)

// This file converts Arrow values to Python values, by writing them in Python's pickle format (see pickle.go). It works
// in two phases, so that types are examined once per record batch rather than once per value:
//
//  1. valuePickler builds a pickleAppender for each column, composed of the appenders of its children. Constants
//     that every row needs, such as dict keys and Python types, are collected in memoPrelude.
//  2. The caller writes memoPrelude at the start of a pickle, and then runs the appenders for each row.
//
// Appenders return no errors. Instead, the caller checks unsupportedTypeErr after the first phase, and badValueReason
// after each row.

// pickleAppender pickles one row of a column.
type pickleAppender func(p pickle, row int) pickle

// helperModuleName is the module name by which pickles refer to arguments.py.
const helperModuleName = "_millrace_arguments"

// valuePickler converts Arrow values to Python values, as pickles. All such conversions use it: for per-record
// functions, for batch functions, and for the Python package.
type valuePickler struct {
	reportNote         func(*pb.Note) // receives a note for each column whose values change; may be nil
	currentColumn      string         // the column whose appender is being built
	memoPrelude        pickle         // memoizes the dict keys and Python types that the rows refer to
	memoIndexByPickle  map[string]int // maps the pickle of each value in the prelude to its memo number
	unsupportedTypeErr error          // set if a column's type has no Python equivalent
	badValueReason     string         // set if the last row has a value that Python can't represent
}

// memoize adds a pickled value to the prelude, and returns the memo number by which rows can refer to it.
func (vp *valuePickler) memoize(value pickle) int {
	if vp.memoIndexByPickle == nil {
		vp.memoIndexByPickle = map[string]int{}
	}
	if _, known := vp.memoIndexByPickle[string(value)]; !known {
		vp.memoPrelude = append(vp.memoPrelude, value...).appendMemoize()
		vp.memoIndexByPickle[string(value)] = len(vp.memoIndexByPickle)
	}
	return vp.memoIndexByPickle[string(value)]
}

func (vp *valuePickler) memoizeGlobal(module, name string) int {
	return vp.memoize(pickle{}.appendGlobal(module, name))
}

// newChangeReporter returns a function that reports, at most once, that the current column's values were changed.
func (vp *valuePickler) newChangeReporter(change string) func() {
	name := vp.currentColumn
	report := vp.reportNote
	return func() {
		if report != nil {
			report(note.ChangedForPython.New("column", name, "change", change))
			report = nil
		}
	}
}

// forEachDictKey calls f with the dict key for each field. A repeated name gets a number appended.
func (vp *valuePickler) forEachDictKey(fields []arrow.Field, f func(i int, key string)) {
	outer := vp.currentColumn
	// first maps each key to the index of the field that owns it, plus 1, so that 0 means that the key is free.
	first := make(map[string]int, len(fields))
	for i, field := range slices.Backward(fields) {
		first[field.Name] = i + 1
	}

	for i, field := range fields {
		if outer == "" {
			vp.currentColumn = field.Name
		}
		key := field.Name
		for n := 1; first[key] != 0 && first[key] != i+1; n++ {
			key = fmt.Sprintf("%s_%d", field.Name, n)
		}
		first[key] = i + 1
		if key != field.Name {
			vp.newChangeReporter(fmt.Sprintf("repeats the name %q, which becomes %q", field.Name, key))()
		}
		f(i, key)
	}
	vp.currentColumn = outer
}

func (vp *valuePickler) dictAppender(fields []arrow.Field, values func(int) arrow.Array) pickleAppender {
	keys := make([]int, len(fields))
	items := make([]pickleAppender, len(fields))
	absent := make([]arrow.Array, len(fields))
	vp.forEachDictKey(fields, func(i int, key string) {
		absent[i] = absentKeyMask(fields[i], values(i))
		keys[i], items[i] = vp.memoize(pickle{}.appendString(key)), vp.nullableAppender(fields[i], values(i))
	})
	return func(p pickle, row int) pickle {
		p = append(p, opEmptyDict, opMark)
		for i, key := range keys {
			if absent[i] == nil || absent[i].IsNull(row) {
				p = items[i](p.appendMemoRef(key), row)
			}
		}
		return append(p, opSetItems)
	}
}

// nullableAppender returns an appender that also handles NULL.
func (vp *valuePickler) nullableAppender(f arrow.Field, values arrow.Array) pickleAppender {
	if vp.currentColumn == "" {
		vp.currentColumn = f.Name
		defer func() { vp.currentColumn = "" }()
	}
	return withNullAsNone(values, vp.nonNullAppender(f, values))
}

func withNullAsNone(values arrow.Array, value pickleAppender) pickleAppender {
	if values.NullN() == 0 {
		return value
	}
	return func(p pickle, row int) pickle {
		if values.IsNull(row) {
			return p.appendNone()
		}
		return value(p, row)
	}
}

// callAppender returns an appender that pickles a call of a Python type or function. The call has up to three
// arguments.
func (vp *valuePickler) callAppender(module, name string, count byte, arguments pickleAppender) pickleAppender {
	function := vp.memoizeGlobal(module, name)
	return func(p pickle, row int) pickle { return arguments(p.appendMemoRef(function), row).appendCall(count) }
}

// originalPythonType returns the name of the Python type in which an earlier function returned a field's values. It
// returns "" if the Arrow type already implies the Python type.
func originalPythonType(f arrow.Field) string {
	name, _ := f.Metadata.GetValue(format.PythonTypeKey)
	return name
}

// nonNullAppender makes an appender for the rows that are not NULL.
func (vp *valuePickler) nonNullAppender(f arrow.Field, values arrow.Array) pickleAppender {
	switch v := values.(type) {
	case *array.Dictionary:
		value := vp.nullableAppender(f, v.Dictionary())
		return func(p pickle, i int) pickle { return value(p, v.GetValueIndex(i)) }
	case *array.RunEndEncoded:
		value := vp.nullableAppender(f, v.Values())
		return func(p pickle, i int) pickle { return value(p, v.GetPhysicalIndex(i)) }
	case array.Union:
		return vp.unionAppender(v)
	case *array.Struct:
		switch originalPythonType(f) {
		case "tuple":
			return vp.tupleAppender(v)
		case mixedTypeMarker:
			return vp.mixedTypeAppender(v)
		}
		return vp.dictAppender(v.DataType().(*arrow.StructType).Fields(), v.Field)
	case *array.Map:
		return vp.mapAppender(v)
	case array.ListLike:
		return vp.listAppender(f, v)
	case interface{ Value(int) bool }:
		return func(p pickle, i int) pickle { return p.appendBool(v.Value(i)) }
	}

	switch extension, isExtension := values.(array.ExtensionArray); {
	case format.FieldSQLType(f) == "UUID" && isExtension:
		return vp.callAppender("uuid", "UUID", 1, func(p pickle, i int) pickle { return p.appendString(values.ValueStr(i)) })
	case isExtension:
		return vp.nonNullAppender(f, extension.Storage())
	}
	return vp.scalarAppender(f, values)
}

// scalarAppender is like nonNullAppender, for types without children.
func (vp *valuePickler) scalarAppender(f arrow.Field, values arrow.Array) pickleAppender {
	if integer := format.IntGetter(values); integer != nil {
		return func(p pickle, i int) pickle { return p.appendInt(integer(i)) }
	}
	if float := format.FloatGetter(values); float != nil {
		return func(p pickle, i int) pickle { return p.appendFloat(float(i)) }
	}
	if t, ok := values.DataType().(arrow.DecimalType); ok {
		digits := decimalTextAppender(values, t.GetScale())
		// A decimal without a fraction becomes an int, because DuckDB's sums of integers are such decimals.
		if t.GetScale() == 0 && originalPythonType(f) != "decimal" {
			return vp.callAppender("builtins", "int", 1, digits)
		}
		return vp.callAppender("decimal", "Decimal", 1, digits)
	}

	switch v := values.(type) {
	case *array.Uint64:
		return func(p pickle, i int) pickle { return p.appendUint(v.Value(i)) }
	case *array.Null:
		return func(p pickle, _ int) pickle { return p.appendNone() }
	case stringArray:
		text := func(p pickle, i int) pickle { return p.appendString(v.Value(i)) }
		switch format.FieldSQLType(f) {
		case "UUID":
			return vp.callAppender("uuid", "UUID", 1, text)
		case "JSON":
			return vp.jsonAppender(v)
		}
		return text
	case interface{ Value(int) []byte }:
		if originalPythonType(f) == "bytearray" {
			return func(p pickle, i int) pickle { return p.appendBytearray(v.Value(i)) }
		}
		return func(p pickle, i int) pickle { return p.appendBytes(v.Value(i)) }
	}
	return vp.temporalAppender(values)
}

// jsonAppender returns the appender for a JSON column. Python parses each value with json.loads.
func (vp *valuePickler) jsonAppender(v stringArray) pickleAppender {
	reportJSONNull := vp.newChangeReporter("has JSON's null, which is the same as NULL")
	return vp.callAppender("json", "loads", 1, func(p pickle, i int) pickle {
		if v.Value(i) == "null" {
			reportJSONNull()
		}
		return p.appendString(v.Value(i))
	})
}

// decimalTextAppender returns an appender that pickles each decimal as its exact text.
func decimalTextAppender(values arrow.Array, scale int32) pickleAppender {
	exponent := ""
	if scale != 0 {
		exponent = fmt.Sprint("E", -scale)
	}
	return func(p pickle, i int) pickle {
		var digits string
		switch v := values.(type) {
		case *array.Decimal32:
			digits = strconv.Itoa(int(v.Value(i)))
		case *array.Decimal64:
			digits = strconv.Itoa(int(v.Value(i)))
		case *array.Decimal256:
			digits = v.Value(i).BigInt().String()
		case *array.Decimal128:
			if n, fits := decimalToInt64(v, i); fits {
				digits = strconv.FormatInt(n, 10)
			} else {
				digits = v.Value(i).BigInt().String()
			}
		}
		return p.appendString(digits + exponent)
	}
}

// decimalToInt64 returns a decimal's unscaled value, which fits if the high bits merely extend its sign.
func decimalToInt64(v *array.Decimal128, row int) (n int64, fits bool) {
	n = int64(v.Value(row).LowBits())
	return n, v.Value(row).HighBits() == n>>63
}

// unionAppender returns the appender for a union column. It pickles the value of each row's active member.
func (vp *valuePickler) unionAppender(v array.Union) pickleAppender {
	vp.newChangeReporter("has a union, whose values lose the names of their members")()
	members := make([]pickleAppender, v.NumFields())
	for k, f := range v.UnionType().Fields() {
		members[k] = vp.nullableAppender(f, v.Field(k))
	}
	if dense, ok := v.(*array.DenseUnion); ok {
		return func(p pickle, i int) pickle { return members[v.ChildID(i)](p, int(dense.ValueOffset(i))) }
	}
	return func(p pickle, i int) pickle { return members[v.ChildID(i)](p, i) }
}

// mixedTypeAppender returns the appender for a column in which an earlier function returned values of several types
// (see mixedTypeMarker).
func (vp *valuePickler) mixedTypeAppender(v *array.Struct) pickleAppender {
	variants := make([]pickleAppender, v.NumField())
	for k, f := range v.DataType().(*arrow.StructType).Fields() {
		if f.Name != kindNames[kindAbsentKey] {
			variants[k] = vp.nullableAppender(f, v.Field(k))
		}
	}
	return func(p pickle, row int) pickle {
		for k, value := range variants {
			if value != nil && v.Field(k).IsValid(row) {
				return value(p, row)
			}
		}
		return p.appendNone()
	}
}

// absentKeyMask finds the rows in which a function's result dict lacked the column's key. In the returned array,
// exactly these rows are not NULL. It returns nil if all results had the key.
func absentKeyMask(f arrow.Field, values arrow.Array) arrow.Array {
	if t, ok := f.Type.(*arrow.StructType); ok && originalPythonType(f) == mixedTypeMarker {
		if k, ok := t.FieldIdx(kindNames[kindAbsentKey]); ok {
			return values.(*array.Struct).Field(k)
		}
	}
	return nil
}

func (vp *valuePickler) tupleAppender(v *array.Struct) pickleAppender {
	items := make([]pickleAppender, v.NumField())
	for k, f := range v.DataType().(*arrow.StructType).Fields() {
		items[k] = vp.nullableAppender(f, v.Field(k))
	}
	return func(p pickle, row int) pickle {
		p = append(p, opMark)
		for _, item := range items {
			p = item(p, row)
		}
		return append(p, opTuple)
	}
}

// listAppender returns the appender for a list column. If an earlier function returned the values as tuples, sets or
// arrays, it restores that type.
func (vp *valuePickler) listAppender(f arrow.Field, v array.ListLike) pickleAppender {
	element := v.DataType().(arrow.ListLikeType).ElemField()
	items := collectionAppender(v, opEmptyList, opAppends, vp.nullableAppender(element, v.ListValues()))
	switch pythonType := originalPythonType(f); {
	case pythonType == "tuple", (pythonType == "set" || pythonType == "frozenset") && isHashable(element):
		return vp.callAppender("builtins", pythonType, 1, items)
	case becomesNumpyArray(f):
		return vp.tensorAppender(f, v, items)
	case pythonType == "ndarray":
		return vp.callAppender(helperModuleName, "other_array", 1, items)
	}
	return items
}

// isHashable reports whether a field's Python values can be set members or dict keys, which lists and dicts can't.
func isHashable(f arrow.Field) bool {
	return !format.AnyNestedField(f, func(f arrow.Field) bool {
		isFrozen := originalPythonType(f) == "tuple" || originalPythonType(f) == "frozenset" || originalPythonType(f) == mixedTypeMarker
		return arrow.IsNested(f.Type.ID()) && !isFrozen || format.FieldSQLType(f) == "JSON"
	})
}

// mapAppender returns the appender for a map column.
func (vp *valuePickler) mapAppender(v *array.Map) pickleAppender {
	t := v.DataType().(*arrow.MapType)
	key := vp.nullableAppender(t.KeyField(), v.Keys())
	item := vp.nullableAppender(t.ItemField(), v.Items())
	if !isHashable(t.KeyField()) {
		vp.newChangeReporter("has maps with keys that a dict can't have, which become lists of pairs")()
		return collectionAppender(v, opEmptyList, opAppends, func(p pickle, i int) pickle { return append(item(key(p, i), i), opTuple2) })
	}

	var keys [][]byte // the pickled keys of the current row
	reportRepeatedKey := vp.newChangeReporter("has maps with a repeated key, which keeps only its last value")
	pairs := collectionAppender(v, opEmptyDict, opSetItems, func(p pickle, i int) pickle {
		keyed := key(p, i)
		keys = append(keys, keyed[len(p):])
		return item(keyed, i)
	})
	return func(p pickle, row int) pickle {
		keys = keys[:0]
		p = pairs(p, row)
		slices.SortFunc(keys, bytes.Compare)
		if len(slices.CompactFunc(keys, bytes.Equal)) < len(keys) {
			reportRepeatedKey()
		}
		return p
	}
}

// collectionAppender returns the appender for lists or dicts, given the opcodes that begin and fill them.
func collectionAppender(values array.ListLike, begin, fill byte, item pickleAppender) pickleAppender {
	return func(p pickle, row int) pickle {
		p = append(p, begin, opMark)
		for i, end := values.ValueOffsets(row); i < end; i++ {
			p = item(p, int(i))
		}
		return append(p, fill)
	}
}
