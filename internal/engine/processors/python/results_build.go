package python

import (
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// fit says how closely a Python value must match an Arrow field to be stored in it. Each level also accepts the
// values of the previous level.
type fit uint8

const (
	// fitSame accepts a value only if it survives a round trip: a per-record function that reads it from the field
	// must get the same value.
	fitSame fit = iota
	// fitBatch also accepts the forms in which a batch function receives the field's values, such as an array
	// instead of a list, or a UTC time without a zone.
	fitBatch
	// fitEqual also accepts equal values of other types, such as 1 for 1.0. It also rounds a Python float to fit a
	// FLOAT field.
	fitEqual
)

// maxPadding limits the padding in one record batch, counted in numbers. Padding arises because a NULL in a column
// of fixed-size arrays takes as much room as a full array.
const maxPadding = 4 << 20

// paddingOf returns how many numbers a NULL of the given type takes up.
func paddingOf(t arrow.DataType) (n int) {
	switch t := t.(type) {
	case *arrow.FixedSizeListType:
		n = int(t.Len()) * paddingOf(t.Elem())
	case *arrow.StructType:
		for _, f := range t.Fields() {
			n += paddingOf(f.Type)
		}
	}
	return min(max(n, 1), math.MaxInt32)
}

func isMostlyPadding(values []*value, t arrow.DataType) bool {
	nulls := 0
	for _, v := range values {
		if v.kind == kindNone {
			nulls++
		}
	}
	return nulls > 1+len(values)/2 && nulls*paddingOf(t) > maxPadding
}

// validity counts the rows of an array, and notes which are NULL.
type validity struct {
	rows, nulls int
	missing     []byte // a bit for each row up to the last NULL; 1 means NULL
}

func (v *validity) addNulls(n int) {
	v.missing = append(v.missing, make([]byte, (v.rows+n+7)/8-len(v.missing))...)
	bitutil.SetBitsTo(v.missing, int64(v.rows), int64(n), true)
	v.rows += n
	v.nulls += n
}

// data builds the Arrow array from the recorded NULLs and the given children and buffers. It returns nil if any
// child is nil.
func (v *validity) data(t arrow.DataType, children []arrow.ArrayData, contents ...[]byte) arrow.ArrayData {
	if slices.Contains(children, nil) {
		return nil
	}
	buffers := []*memory.Buffer{nil}
	if v.nulls > 0 {
		v.addNulls(0)
		for i := range v.missing {
			v.missing[i] ^= 0xff
		}
		buffers[0] = memory.NewBufferBytes(v.missing)
	}
	for _, content := range contents {
		buffers = append(buffers, memory.NewBufferBytes(content))
	}
	return array.NewData(t, v.rows, buffers, children, v.nulls, 0)
}

// withOffsets is like data, for text and list types.
func (v *validity) withOffsets(t arrow.DataType, ends []int64, children []arrow.ArrayData, contents ...[]byte) arrow.ArrayData {
	offsets := arrow.GetBytes(ends)
	if !arrow.IsLargeBinaryLike(t.ID()) && t.ID() != arrow.LARGE_LIST {
		if ends[len(ends)-1] > math.MaxInt32 {
			return nil
		}
		short := make([]int32, len(ends))
		for i, end := range ends {
			short[i] = int32(end)
		}
		offsets = arrow.GetBytes(short)
	}
	return v.data(t, children, append([][]byte{offsets}, contents...)...)
}

// isNull reports whether a value counts as NULL in a field whose type is not a float.
func (how fit) isNull(v *value) bool {
	return v.kind == kindNone || how == fitEqual && (v.kind == kindAbsent || v.isNaN())
}

// padding returns a single None value that stands for n consecutive Nones.
func padding(n int) *value { return &value{n: int64(n) - 1} }

// rows returns the number of rows that a value stands for.
func (v *value) rows() int {
	switch v.kind {
	case kindNone:
		return int(v.n) + 1
	case kindRows:
		return v.length()
	}
	return 1
}

// eachRow returns one value for each row.
func eachRow(values []*value) (all []*value) {
	if !slices.ContainsFunc(values, func(v *value) bool { return v.kind == kindRows || v.rows() != 1 }) {
		return values
	}
	for _, v := range values {
		for i := range v.rows() {
			switch v.kind {
			case kindRows:
				all = append(all, new(v.element(i)))
			case kindNone:
				all = append(all, noneValue)
			default:
				all = append(all, v)
			}
		}
	}
	return all
}

// build converts values to an Arrow array of the field's type. It returns nil if any value doesn't fit the field.
func (how fit) build(values []*value, f arrow.Field) arrow.ArrayData {
	if how != fitEqual && slices.ContainsFunc(values, func(v *value) bool { return v.standIn > standsForArray }) {
		// results.py replaced a value, such as a path by its text. That is not an exact fit, and the user must get
		// a note about it.
		return nil
	}
	switch t := f.Type.(type) {
	case arrow.ExtensionType:
		stored := arrow.Field{Type: t.StorageType()}
		if name := format.TypeName(t); name != format.TypeName(stored.Type) {
			stored.Metadata = reader.Mark(name)
		}
		if d := how.build(values, stored); d != nil {
			return array.NewData(t, d.Len(), d.Buffers(), d.Children(), d.NullN(), 0)
		}
	case *arrow.NullType:
		if !slices.ContainsFunc(values, func(v *value) bool { return !how.isNull(v) }) {
			return array.NewNull(len(eachRow(values))).Data()
		}
	case *arrow.StructType:
		return how.structs(eachRow(values), f, t)
	case *arrow.MapType:
		return how.maps(eachRow(values), t)
	case *arrow.ListType, *arrow.LargeListType, *arrow.FixedSizeListType:
		return how.lists(values, f)
	case *arrow.StringType, *arrow.LargeStringType, *arrow.BinaryType, *arrow.LargeBinaryType:
		return how.texts(values, f)
	case arrow.FixedWidthDataType:
		return how.numbers(values, f)
	}
	return nil
}

// child is like build, for a nested field. Even a field that is not nullable may have up to `hidden` NULLs,
// because it has no values in the rows where its parent is NULL.
func (how fit) child(values []*value, f arrow.Field, hidden int) arrow.ArrayData {
	if d := how.build(values, f); d != nil && (f.Nullable || d.NullN() <= hidden) {
		return d
	}
	return nil
}

func (how fit) structs(values []*value, f arrow.Field, t *arrow.StructType) arrow.ArrayData {
	var valid validity
	names := make([]string, t.NumFields())
	children := make([]arrow.ArrayData, t.NumFields())
	for i := range names {
		names[i] = t.Field(i).Name
	}
	own := kindOf(f)
	isMixed := formerType(f) == markMixed
	for _, v := range values {
		switch {
		case v.kind == kindNone, !isMixed && how.isNull(v):
			valid.addNulls(1)
		case isMixed, v.kind == own, v.from != nil && v.kind == kindDict:
			valid.rows++
		default:
			return nil
		}
	}
	split := how.byField
	if isMixed {
		split = byVariant
	}
	columns, ok := split(values, names)
	if !ok {
		return nil
	}
	for i := range children {
		children[i] = how.child(columns[i], t.Field(i), valid.nulls)
	}
	return valid.data(t, children)
}

// byField splits dicts or tuples into one list of values per name. It returns false if any dict or tuple has a
// field that is not in names.
func (how fit) byField(values []*value, names []string) (columns [][]*value, ok bool) {
	for range names {
		columns = append(columns, slices.Repeat([]*value{noneValue}, len(values)))
	}
	for row, v := range values {
		switch {
		case how.isNull(v):
		case v.kind == kindTuple && len(v.items) == len(names):
			for i := range v.items {
				columns[i][row] = &v.items[i]
			}
		case v.kind == kindDict && (how == fitEqual || len(v.items) == 2*len(names)):
			for i := 0; i < len(v.items); i += 2 {
				at := i / 2
				key := asString(v.items[i].text)
				if at >= len(names) || names[at] != key {
					at = slices.Index(names, key)
				}
				if at < 0 || v.items[i].kind != kindStr {
					return nil, false
				}
				columns[at][row] = &v.items[i+1]
			}
		default:
			return nil, false
		}
	}
	return columns, true
}

// byVariant is like byField, for values of mixed types. It returns one list for each variant, matching the fields
// of the struct that infer created for these values (see markMixed).
func byVariant(values []*value, names []string) (columns [][]*value, ok bool) {
	yes := &value{kind: kindBool, n: 1}
	for _, v := range variantsOf(values) {
		column := v.only(values)
		for i := range column {
			if column[i].kind == kindAbsent {
				column[i] = yes
			}
		}
		columns = append(columns, column)
	}
	return columns, len(columns) == len(names)
}

func (how fit) maps(values []*value, t *arrow.MapType) arrow.ArrayData {
	var valid validity
	ends := make([]int64, len(values)+1)
	for i, v := range values {
		ends[i+1] = ends[i] + int64(len(v.items)/2)
		switch {
		case how.isNull(v):
			valid.addNulls(1)
		case v.kind == kindDict:
			valid.rows++
		default:
			return nil
		}
	}
	entries := validity{rows: int(ends[len(values)])}
	parts := []arrow.ArrayData{how.child(itemsOf(values, 0, 2), t.KeyField(), 0), how.child(itemsOf(values, 1, 2), t.ItemField(), 0)}
	return valid.withOffsets(t, ends, []arrow.ArrayData{entries.data(t.Elem(), parts)})
}

func (how fit) lists(values []*value, f arrow.Field) arrow.ArrayData {
	if how != fitEqual && isMostlyPadding(values, f.Type) {
		return nil
	}
	var valid validity
	var items []*value
	own := kindOf(f)
	tensor := tensorSizes(f)
	fixed := int(format.FixedSize(f.Type))
	ends := []int64{0}
	inner := how
	for _, v := range values {
		size := fixed
		switch {
		case how.isNull(v):
			valid.addNulls(v.rows())
			if fixed > 0 {
				items = append(items, padding(v.rows()*fixed))
			}
		case !how.takesAsList(v, own):
			return nil
		case v.array != nil:
			sizes := v.array.sizes
			if v.kind == kindRows {
				sizes = sizes[1:]
			}
			if len(sizes) == 0 || tensor != nil && !slices.Equal(sizes, tensor) {
				return nil
			} else if tensor != nil {
				sizes = []int{fixed}
			}
			size = sizes[0]
			valid.rows += v.rows()
			items = append(items, v.asRows(append([]int{v.rows() * size}, sizes[1:]...)...))
		default:
			size = len(v.items)
			valid.rows++
			if v.standIn == standsForArray {
				inner = max(how, fitBatch)
			}
			for i := range v.items {
				items = append(items, &v.items[i])
			}
		}
		if f.Type.ID() != arrow.FIXED_SIZE_LIST {
			for range v.rows() {
				ends = append(ends, ends[len(ends)-1]+int64(size))
			}
		} else if size != fixed {
			return nil
		}
	}
	children := []arrow.ArrayData{inner.child(items, childOf(f, "item"), valid.nulls*fixed)}
	if f.Type.ID() == arrow.FIXED_SIZE_LIST {
		return valid.data(f.Type, children)
	}
	return valid.withOffsets(f.Type, ends, children)
}

// takesAsList reports whether a list field accepts a value. The `own` argument is the Python type that a function
// gets when it reads this field.
func (how fit) takesAsList(v *value, own kind) bool {
	switch {
	case v.kind == kindRows:
		return true
	case how == fitEqual, v.from != nil:
		return v.kind&(kindItems|kindArray) != 0
	case v.standIn == standsForArray:
		return v.kind == kindList && own == kindArray
	}
	hasNullRow := own == kindArray && slices.ContainsFunc(v.items, func(row value) bool { return row.kind == kindNone })
	return v.kind == own || hasNullRow || how == fitBatch && v.kind|own == kindArray|kindList
}

// kindOf returns the Python type that a function gets when it reads a list or struct field.
func kindOf(f arrow.Field) kind {
	for _, k := range []kind{kindTuple, kindSet, kindFrozenset, kindArray} {
		if formerType(f) == kindNames[k] && (k == kindTuple || f.Type.ID() != arrow.STRUCT) {
			return k
		}
	}
	switch {
	case f.Type.ID() == arrow.STRUCT:
		return kindDict
	case becomesArray(f):
		return kindArray
	}
	return kindList
}
