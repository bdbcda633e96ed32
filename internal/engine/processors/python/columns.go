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

// appender pickles one row of a column.
type appender func(p pickle, row int) pickle

// helpers is the module name by which pickles refer to arguments.py.
const helpers = "_millrace_arguments"

// columns converts Arrow values to Python values, as pickles. All such conversions use it: for per-record
// functions, for batch functions, and for the Python package.
type columns struct {
	report  func(*pb.Note) // gets a note for each column whose values change; may be nil
	name    string         // the column whose appender is being built
	prelude pickle         // memoizes the dict keys and Python types that the rows refer to
	memos   map[string]int // maps the pickle of each value in the prelude to its memo number
	err     error          // set if a column's type has no Python equivalent
	fault   string         // set if the last row has a value that Python can't represent
}

// memoize adds a pickled value to the prelude, and returns the memo number by which rows can refer to it.
func (c *columns) memoize(value pickle) int {
	if c.memos == nil {
		c.memos = map[string]int{}
	}
	if _, known := c.memos[string(value)]; !known {
		c.prelude = append(c.prelude, value...).memoize()
		c.memos[string(value)] = len(c.memos)
	}
	return c.memos[string(value)]
}

func (c *columns) global(module, name string) int { return c.memoize(pickle{}.global(module, name)) }

// noter returns a function that reports, at most once, that the current column's values were changed.
func (c *columns) noter(change string) func() {
	name := c.name
	report := c.report
	return func() {
		if report != nil {
			report(note.ChangedForPython.New("column", name, "change", change))
			report = nil
		}
	}
}

// eachKey calls f with the dict key for each field. A repeated name gets a number appended.
func (c *columns) eachKey(fields []arrow.Field, f func(i int, key string)) {
	outer := c.name
	first := make(map[string]int, len(fields))
	for i, field := range slices.Backward(fields) {
		first[field.Name] = i + 1
	}
	for i, field := range fields {
		if outer == "" {
			c.name = field.Name
		}
		key := field.Name
		for n := 1; first[key] != 0 && first[key] != i+1; n++ {
			key = fmt.Sprintf("%s_%d", field.Name, n)
		}
		first[key] = i + 1
		if key != field.Name {
			c.noter(fmt.Sprintf("repeats the name %q, which becomes %q", field.Name, key))()
		}
		f(i, key)
	}
	c.name = outer
}

func (c *columns) dict(fields []arrow.Field, values func(int) arrow.Array) appender {
	keys := make([]int, len(fields))
	items := make([]appender, len(fields))
	absent := make([]arrow.Array, len(fields))
	c.eachKey(fields, func(i int, key string) {
		absent[i] = absences(fields[i], values(i))
		keys[i], items[i] = c.memoize(pickle{}.text(key)), c.item(fields[i], values(i))
	})
	return func(p pickle, row int) pickle {
		p = append(p, '}', '(')
		for i, key := range keys {
			if absent[i] == nil || absent[i].IsNull(row) {
				p = items[i](p.memo(key), row)
			}
		}
		return append(p, 'u')
	}
}

// item returns an appender that also handles NULL.
func (c *columns) item(f arrow.Field, values arrow.Array) appender {
	if c.name == "" {
		c.name = f.Name
		defer func() { c.name = "" }()
	}
	return orNone(values, c.value(f, values))
}

func orNone(values arrow.Array, value appender) appender {
	if values.NullN() == 0 {
		return value
	}
	return func(p pickle, row int) pickle {
		if values.IsNull(row) {
			return p.none()
		}
		return value(p, row)
	}
}

// call returns an appender that pickles a call of a Python type or function. The call has up to three arguments.
func (c *columns) call(module, name string, count byte, arguments appender) appender {
	function := c.global(module, name)
	return func(p pickle, row int) pickle { return arguments(p.memo(function), row).call(count) }
}

// formerType returns the name of the Python type in which an earlier function returned a field's values. It
// returns "" if the Arrow type already implies the Python type.
func formerType(f arrow.Field) string {
	name, _ := f.Metadata.GetValue(format.PythonKey)
	return name
}

// value makes an appender for the rows that are not NULL.
func (c *columns) value(f arrow.Field, values arrow.Array) appender {
	switch v := values.(type) {
	case *array.Dictionary:
		value := c.item(f, v.Dictionary())
		return func(p pickle, i int) pickle { return value(p, v.GetValueIndex(i)) }
	case *array.RunEndEncoded:
		value := c.item(f, v.Values())
		return func(p pickle, i int) pickle { return value(p, v.GetPhysicalIndex(i)) }
	case array.Union:
		return c.member(v)
	case *array.Struct:
		switch formerType(f) {
		case "tuple":
			return c.tupleOf(v)
		case markMixed:
			return c.mixed(v)
		}
		return c.dict(v.DataType().(*arrow.StructType).Fields(), v.Field)
	case *array.Map:
		return c.mapping(v)
	case array.ListLike:
		return c.list(f, v)
	case interface{ Value(int) bool }:
		return func(p pickle, i int) pickle { return p.boolean(v.Value(i)) }
	}
	switch extension, isExtension := values.(array.ExtensionArray); {
	case format.FieldType(f) == "UUID" && isExtension:
		return c.call("uuid", "UUID", 1, func(p pickle, i int) pickle { return p.text(values.ValueStr(i)) })
	case isExtension:
		return c.value(f, extension.Storage())
	}
	return c.scalar(f, values)
}

// scalar is like value, for types without children.
func (c *columns) scalar(f arrow.Field, values arrow.Array) appender {
	if integer := format.Integers(values); integer != nil {
		return func(p pickle, i int) pickle { return p.integer(integer(i)) }
	}
	if float := format.Floats(values); float != nil {
		return func(p pickle, i int) pickle { return p.float(float(i)) }
	}
	if t, ok := values.DataType().(arrow.DecimalType); ok {
		digits := decimalDigits(values, t.GetScale())
		// A decimal without a fraction becomes an int, because DuckDB's sums of integers are such decimals.
		if t.GetScale() == 0 && formerType(f) != "decimal" {
			return c.call("builtins", "int", 1, digits)
		}
		return c.call("decimal", "Decimal", 1, digits)
	}
	switch v := values.(type) {
	case *array.Uint64:
		return func(p pickle, i int) pickle { return p.natural(v.Value(i)) }
	case *array.Null:
		return func(p pickle, _ int) pickle { return p.none() }
	case textArray:
		text := func(p pickle, i int) pickle { return p.text(v.Value(i)) }
		switch format.FieldType(f) {
		case "UUID":
			return c.call("uuid", "UUID", 1, text)
		case "JSON":
			return c.parsed(v)
		}
		return text
	case interface{ Value(int) []byte }:
		if formerType(f) == "bytearray" {
			return func(p pickle, i int) pickle { return p.bytearray(v.Value(i)) }
		}
		return func(p pickle, i int) pickle { return p.bytes(v.Value(i)) }
	}
	return c.times(values)
}

// parsed returns the appender for a JSON column. Python parses each value with json.loads.
func (c *columns) parsed(v textArray) appender {
	confused := c.noter("has JSON's null, which is the same as NULL")
	return c.call("json", "loads", 1, func(p pickle, i int) pickle {
		if v.Value(i) == "null" {
			confused()
		}
		return p.text(v.Value(i))
	})
}

// decimalDigits returns an appender that pickles each decimal as its exact text.
func decimalDigits(values arrow.Array, scale int32) appender {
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
			if n, fits := in64Bits(v, i); fits {
				digits = strconv.FormatInt(n, 10)
			} else {
				digits = v.Value(i).BigInt().String()
			}
		}
		return p.text(digits + exponent)
	}
}

func in64Bits(v *array.Decimal128, row int) (n int64, fits bool) {
	n = int64(v.Value(row).LowBits())
	return n, v.Value(row).HighBits() == n>>63
}

// member returns the appender for a union column. It pickles the value of each row's active member.
func (c *columns) member(v array.Union) appender {
	c.noter("has a union, whose values lose the names of their members")()
	members := make([]appender, v.NumFields())
	for k, f := range v.UnionType().Fields() {
		members[k] = c.item(f, v.Field(k))
	}
	if dense, ok := v.(*array.DenseUnion); ok {
		return func(p pickle, i int) pickle { return members[v.ChildID(i)](p, int(dense.ValueOffset(i))) }
	}
	return func(p pickle, i int) pickle { return members[v.ChildID(i)](p, i) }
}

// mixed returns the appender for a column in which an earlier function returned values of several types (see
// markMixed).
func (c *columns) mixed(v *array.Struct) appender {
	variants := make([]appender, v.NumField())
	for k, f := range v.DataType().(*arrow.StructType).Fields() {
		if f.Name != kindNames[kindAbsent] {
			variants[k] = c.item(f, v.Field(k))
		}
	}
	return func(p pickle, row int) pickle {
		for k, value := range variants {
			if value != nil && v.Field(k).IsValid(row) {
				return value(p, row)
			}
		}
		return p.none()
	}
}

// absences finds the rows in which a function's result dict lacked the column's key. In the returned array,
// exactly these rows are not NULL. It returns nil if all results had the key.
func absences(f arrow.Field, values arrow.Array) arrow.Array {
	if t, ok := f.Type.(*arrow.StructType); ok && formerType(f) == markMixed {
		if k, ok := t.FieldIdx(kindNames[kindAbsent]); ok {
			return values.(*array.Struct).Field(k)
		}
	}
	return nil
}

func (c *columns) tupleOf(v *array.Struct) appender {
	items := make([]appender, v.NumField())
	for k, f := range v.DataType().(*arrow.StructType).Fields() {
		items[k] = c.item(f, v.Field(k))
	}
	return func(p pickle, row int) pickle {
		p = append(p, '(')
		for _, item := range items {
			p = item(p, row)
		}
		return append(p, 't')
	}
}

func (c *columns) list(f arrow.Field, v array.ListLike) appender {
	element := v.DataType().(arrow.ListLikeType).ElemField()
	items := collection(v, ']', 'e', c.item(element, v.ListValues()))
	switch former := formerType(f); {
	case former == "tuple", (former == "set" || former == "frozenset") && isHashable(element):
		return c.call("builtins", former, 1, items)
	case becomesArray(f):
		return c.tensor(f, v, items)
	case former == "ndarray":
		return c.call(helpers, "other_array", 1, items)
	}
	return items
}

func isHashable(f arrow.Field) bool {
	return !format.AnyField(f, func(f arrow.Field) bool {
		isFrozen := formerType(f) == "tuple" || formerType(f) == "frozenset" || formerType(f) == markMixed
		return arrow.IsNested(f.Type.ID()) && !isFrozen || format.FieldType(f) == "JSON"
	})
}

// mapping returns the appender for a map column.
func (c *columns) mapping(v *array.Map) appender {
	t := v.DataType().(*arrow.MapType)
	key := c.item(t.KeyField(), v.Keys())
	item := c.item(t.ItemField(), v.Items())
	if !isHashable(t.KeyField()) {
		c.noter("has maps with keys that a dict can't have, which become lists of pairs")()
		return collection(v, ']', 'e', func(p pickle, i int) pickle { return append(item(key(p, i), i), 0x86) })
	}
	var keys [][]byte // the pickled keys of the current row
	repeated := c.noter("has maps with a repeated key, which keeps only its last value")
	pairs := collection(v, '}', 'u', func(p pickle, i int) pickle {
		keyed := key(p, i)
		keys = append(keys, keyed[len(p):])
		return item(keyed, i)
	})
	return func(p pickle, row int) pickle {
		keys = keys[:0]
		p = pairs(p, row)
		slices.SortFunc(keys, bytes.Compare)
		if len(slices.CompactFunc(keys, bytes.Equal)) < len(keys) {
			repeated()
		}
		return p
	}
}

// collection returns the appender for lists or dicts, given the opcodes that begin and fill them.
func collection(values array.ListLike, begin, fill byte, item appender) appender {
	return func(p pickle, row int) pickle {
		p = append(p, begin, '(')
		for i, end := values.ValueOffsets(row); i < end; i++ {
			p = item(p, int(i))
		}
		return append(p, fill)
	}
}
