package python

import (
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file builds an Arrow array of a given type from Python values; results_scalars.go handles the types without
// children. Every builder returns nil if a value doesn't fit, so callers also use buildArray to test a candidate type.
// The receiver, a typeStrictness, defines what fits.
//
// One pyValue may stand for several rows: a kindNumpyColumn contains a row for each element of its first dimension, and
// repeatedNone is a run of NULLs. Builders either handle these in bulk or call expandToRows first.

// typeStrictness says how closely a Python value must match an Arrow field to be stored in it. Each level also accepts
// the values of the previous level.
type typeStrictness uint8

const (
	// acceptRoundTripOnly accepts a value only if it survives a round trip: a per-record function that reads it from
	// the field must get the same value.
	acceptRoundTripOnly typeStrictness = iota
	// acceptBatchRepresentation also accepts the forms in which a batch function receives the field's values, such as
	// an array instead of a list, or a UTC time without a zone.
	acceptBatchRepresentation
	// acceptEqualValues also accepts equal values of other types, such as 1 for 1.0. It also rounds a Python float to
	// fit a FLOAT field.
	acceptEqualValues
)

// maxNullPaddingElements limits the padding in one record batch, counted in numbers. Padding arises because a NULL in a
// column of fixed-size arrays takes as much memory as a full array.
const maxNullPaddingElements = 4 << 20

// nullPaddingElements returns how many numbers a NULL of the given type takes up.
func nullPaddingElements(t arrow.DataType) (n int) {
	switch t := t.(type) {
	case *arrow.FixedSizeListType:
		n = int(t.Len()) * nullPaddingElements(t.Elem())
	case *arrow.StructType:
		for _, f := range t.Fields() {
			n += nullPaddingElements(f.Type)
		}
	}
	return min(max(n, 1), math.MaxInt32)
}

// hasExcessiveNullPadding reports whether most values are None, and their padding would exceed maxNullPaddingElements.
func hasExcessiveNullPadding(values []*pyValue, t arrow.DataType) bool {
	nulls := 0
	for _, v := range values {
		if v.kind == kindNone {
			nulls++
		}
	}
	return nulls > 1+len(values)/2 && nulls*nullPaddingElements(t) > maxNullPaddingElements
}

// validityBuilder counts the rows of an array, and records which are NULL.
type validityBuilder struct {
	rowCount, nullCount int
	nullBitmap          []byte // a bit for each row up to the last NULL; 1 means NULL
}

func (v *validityBuilder) addNulls(n int) {
	v.nullBitmap = append(v.nullBitmap, make([]byte, (v.rowCount+n+7)/8-len(v.nullBitmap))...)
	bitutil.SetBitsTo(v.nullBitmap, int64(v.rowCount), int64(n), true)
	v.rowCount += n
	v.nullCount += n
}

// newArrayData builds the Arrow array from the recorded NULLs and the given children and buffers. It returns nil if any
// child is nil.
func (v *validityBuilder) newArrayData(t arrow.DataType, children []arrow.ArrayData, contents ...[]byte) arrow.ArrayData {
	if slices.Contains(children, nil) {
		return nil
	}
	buffers := []*memory.Buffer{nil}
	if v.nullCount > 0 {
		// Extend the bitmap to all rows, and invert it, because in Arrow 1 means valid.
		v.addNulls(0)
		for i := range v.nullBitmap {
			v.nullBitmap[i] ^= 0xff
		}
		buffers[0] = memory.NewBufferBytes(v.nullBitmap)
	}
	for _, content := range contents {
		buffers = append(buffers, memory.NewBufferBytes(content))
	}
	return array.NewData(t, v.rowCount, buffers, children, v.nullCount, 0)
}

// newArrayDataWithOffsets is like newArrayData, for text and list types.
func (v *validityBuilder) newArrayDataWithOffsets(
	t arrow.DataType, ends []int64, children []arrow.ArrayData, contents ...[]byte,
) arrow.ArrayData {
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
	return v.newArrayData(t, children, append([][]byte{offsets}, contents...)...)
}

// countsAsNull reports whether a value counts as NULL in a field whose type is not a float.
func (strictness typeStrictness) countsAsNull(v *pyValue) bool {
	return v.kind == kindNone || strictness == acceptEqualValues && (v.kind == kindAbsentKey || v.isNaN())
}

// repeatedNone returns a single None value that stands for n consecutive Nones.
func repeatedNone(n int) *pyValue { return &pyValue{scalarBits: int64(n) - 1} }

// rowCount returns the number of rows that a value stands for.
func (v *pyValue) rowCount() int {
	switch v.kind {
	case kindNone:
		return int(v.scalarBits) + 1
	case kindNumpyColumn:
		return v.arrayLength()
	}
	return 1
}

// expandToRows returns one value for each row.
func expandToRows(values []*pyValue) (all []*pyValue) {
	if !slices.ContainsFunc(values, func(v *pyValue) bool { return v.kind == kindNumpyColumn || v.rowCount() != 1 }) {
		return values
	}
	for _, v := range values {
		for i := range v.rowCount() {
			switch v.kind {
			case kindNumpyColumn:
				all = append(all, new(v.arrayRow(i)))
			case kindNone:
				all = append(all, noneValue)
			default:
				all = append(all, v)
			}
		}
	}
	return all
}

// buildArray converts values to an Arrow array of the field's type. It returns nil if any value doesn't fit the field.
func (strictness typeStrictness) buildArray(values []*pyValue, f arrow.Field) arrow.ArrayData {
	isSubstitute := func(v *pyValue) bool { return v.substitution > substitutionListForArray }
	if strictness != acceptEqualValues && slices.ContainsFunc(values, isSubstitute) {
		// results.py replaced a value, such as a path by its text. That is not an exact fit, and the user must get
		// a note about it.
		return nil
	}

	switch t := f.Type.(type) {
	case arrow.ExtensionType:
		stored := arrow.Field{Type: t.StorageType()}
		if name := format.SQLTypeName(t); name != format.SQLTypeName(stored.Type) {
			stored.Metadata = textreader.NewTypeTag(name)
		}
		if d := strictness.buildArray(values, stored); d != nil {
			return array.NewData(t, d.Len(), d.Buffers(), d.Children(), d.NullN(), 0)
		}
	case *arrow.NullType:
		if !slices.ContainsFunc(values, func(v *pyValue) bool { return !strictness.countsAsNull(v) }) {
			return array.NewNull(len(expandToRows(values))).Data()
		}
	case *arrow.StructType:
		return strictness.buildStructArray(expandToRows(values), f, t)
	case *arrow.MapType:
		return strictness.buildMapArray(expandToRows(values), t)
	case *arrow.ListType, *arrow.LargeListType, *arrow.FixedSizeListType:
		return strictness.buildListArray(values, f)
	case *arrow.StringType, *arrow.LargeStringType, *arrow.BinaryType, *arrow.LargeBinaryType:
		return strictness.buildBinaryArray(values, f)
	case arrow.FixedWidthDataType:
		return strictness.buildFixedWidthArray(values, f)
	}
	return nil
}

// buildChildArray is like buildArray, for a nested field. Even a field that is not nullable may have up to
// parentNullCount NULLs, because it has no values in the rows where its parent is NULL.
func (strictness typeStrictness) buildChildArray(values []*pyValue, f arrow.Field, parentNullCount int) arrow.ArrayData {
	if d := strictness.buildArray(values, f); d != nil && (f.Nullable || d.NullN() <= parentNullCount) {
		return d
	}
	return nil
}

func (strictness typeStrictness) buildStructArray(values []*pyValue, f arrow.Field, t *arrow.StructType) arrow.ArrayData {
	var valid validityBuilder
	names := make([]string, t.NumFields())
	children := make([]arrow.ArrayData, t.NumFields())
	for i := range names {
		names[i] = t.Field(i).Name
	}

	fieldKind := containerKind(f)
	isMixed := originalPythonType(f) == mixedTypeMarker
	for _, v := range values {
		switch {
		case v.kind == kindNone, !isMixed && strictness.countsAsNull(v):
			valid.addNulls(1)
		case isMixed, v.kind == fieldKind, v.sourceField != nil && v.kind == kindDict:
			valid.rowCount++
		default:
			return nil
		}
	}

	split := strictness.splitByField
	if isMixed {
		split = splitByVariant
	}
	columns, ok := split(values, names)
	if !ok {
		return nil
	}
	for i := range children {
		children[i] = strictness.buildChildArray(columns[i], t.Field(i), valid.nullCount)
	}
	return valid.newArrayData(t, children)
}

// splitByField splits dicts or tuples into one list of values per name. It returns false if any dict or tuple has a
// field that is not in names.
func (strictness typeStrictness) splitByField(values []*pyValue, names []string) (columns [][]*pyValue, ok bool) {
	for range names {
		columns = append(columns, slices.Repeat([]*pyValue{noneValue}, len(values)))
	}

	for row, v := range values {
		switch {
		case strictness.countsAsNull(v):
		case v.kind == kindTuple && len(v.items) == len(names):
			for i := range v.items {
				columns[i][row] = &v.items[i]
			}
		case v.kind == kindDict && (strictness == acceptEqualValues || len(v.items) == 2*len(names)):
			for i := 0; i < len(v.items); i += 2 {
				// Try the key's own position first, since dicts usually have their keys in the same order.
				at := i / 2
				key := unsafeString(v.items[i].text)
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

// splitByVariant is like splitByField, for values of mixed types. It returns one list for each variant, matching the
// fields of the struct that inferField created for these values (see mixedTypeMarker).
func splitByVariant(values []*pyValue, names []string) (columns [][]*pyValue, ok bool) {
	yes := &pyValue{kind: kindBool, scalarBits: 1}
	for _, v := range distinctVariants(values) {
		column := v.replaceOthersWithNone(values)
		for i := range column {
			if column[i].kind == kindAbsentKey {
				column[i] = yes
			}
		}
		columns = append(columns, column)
	}
	return columns, len(columns) == len(names)
}

func (strictness typeStrictness) buildMapArray(values []*pyValue, t *arrow.MapType) arrow.ArrayData {
	var valid validityBuilder
	ends := make([]int64, len(values)+1)
	for i, v := range values {
		ends[i+1] = ends[i] + int64(len(v.items)/2)
		switch {
		case strictness.countsAsNull(v):
			valid.addNulls(1)
		case v.kind == kindDict:
			valid.rowCount++
		default:
			return nil
		}
	}
	entries := validityBuilder{rowCount: int(ends[len(values)])}
	parts := []arrow.ArrayData{
		strictness.buildChildArray(collectItems(values, 0, 2), t.KeyField(), 0),
		strictness.buildChildArray(collectItems(values, 1, 2), t.ItemField(), 0),
	}
	return valid.newArrayDataWithOffsets(t, ends, []arrow.ArrayData{entries.newArrayData(t.Elem(), parts)})
}

// buildListArray is like buildArray, for lists. It collects the items of all rows, and builds the child array from
// them.
func (strictness typeStrictness) buildListArray(values []*pyValue, f arrow.Field) arrow.ArrayData {
	if strictness != acceptEqualValues && hasExcessiveNullPadding(values, f.Type) {
		return nil
	}

	var valid validityBuilder
	var items []*pyValue
	fieldKind := containerKind(f)
	tensor := resultTensorShape(f)
	fixedLength := int(format.FixedArrayLength(f.Type))
	ends := []int64{0}
	inner := strictness
	for _, v := range values {
		size := fixedLength
		switch {
		case strictness.countsAsNull(v):
			valid.addNulls(v.rowCount())
			if fixedLength > 0 {
				items = append(items, repeatedNone(v.rowCount()*fixedLength))
			}
		case !strictness.acceptsAsList(v, fieldKind):
			return nil
		case v.array != nil:
			// Don't split a numpy array into elements. Merge its rows into one dimension, and pass it on whole.
			sizes := v.array.shape
			if v.kind == kindNumpyColumn {
				sizes = sizes[1:]
			}
			if len(sizes) == 0 || tensor != nil && !slices.Equal(sizes, tensor) {
				return nil
			} else if tensor != nil {
				sizes = []int{fixedLength}
			}
			size = sizes[0]
			valid.rowCount += v.rowCount()
			items = append(items, v.reshapeAsColumn(append([]int{v.rowCount() * size}, sizes[1:]...)...))
		default:
			size = len(v.items)
			valid.rowCount++
			if v.substitution == substitutionListForArray {
				inner = max(strictness, acceptBatchRepresentation)
			}
			for i := range v.items {
				items = append(items, &v.items[i])
			}
		}

		if f.Type.ID() != arrow.FIXED_SIZE_LIST {
			for range v.rowCount() {
				ends = append(ends, ends[len(ends)-1]+int64(size))
			}
		} else if size != fixedLength {
			return nil
		}
	}

	children := []arrow.ArrayData{inner.buildChildArray(items, childField(f, "item"), valid.nullCount*fixedLength)}
	if f.Type.ID() == arrow.FIXED_SIZE_LIST {
		return valid.newArrayData(f.Type, children)
	}
	return valid.newArrayDataWithOffsets(f.Type, ends, children)
}

// acceptsAsList reports whether a list field accepts a value. The argument fieldKind is the Python type that a function
// gets when it reads this field.
func (strictness typeStrictness) acceptsAsList(v *pyValue, fieldKind pyKind) bool {
	switch {
	case v.kind == kindNumpyColumn:
		return true
	case strictness == acceptEqualValues, v.sourceField != nil:
		return v.kind&(listLikeKinds|kindNumpyArray) != 0
	case v.substitution == substitutionListForArray:
		return v.kind == kindList && fieldKind == kindNumpyArray
	}

	// An array can't contain None as a row, so a function receives such a value as a list.
	hasNullRow := fieldKind == kindNumpyArray && slices.ContainsFunc(v.items, func(row pyValue) bool { return row.kind == kindNone })
	swapsListAndArray := v.kind|fieldKind == kindNumpyArray|kindList
	return v.kind == fieldKind || hasNullRow || strictness == acceptBatchRepresentation && swapsListAndArray
}

// containerKind returns the Python type that a function gets when it reads a list or struct field.
func containerKind(f arrow.Field) pyKind {
	for _, k := range []pyKind{kindTuple, kindSet, kindFrozenset, kindNumpyArray} {
		if originalPythonType(f) == kindNames[k] && (k == kindTuple || f.Type.ID() != arrow.STRUCT) {
			return k
		}
	}
	switch {
	case f.Type.ID() == arrow.STRUCT:
		return kindDict
	case becomesNumpyArray(f):
		return kindNumpyArray
	}
	return kindList
}
