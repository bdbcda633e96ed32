package python

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file infers the Arrow type of an undeclared result column from the values in one record batch. The type must
// preserve the values exactly, because the next Python step has to receive what this one returned, however the records
// are batched. For example, [1, "a"] is not converted to text, but becomes a struct with the fields int and str, of
// which each row uses one. Lossy choices are left to UnifySchemas, which sees all record batches.

// These markers in a field's metadata occur only in records that pass between Python steps. UnifySchemas converts the
// marked fields to ordinary types.
const (
	// mixedTypeMarker marks a struct that holds values of different Python types. The struct has one field for each
	// variant. In each row, the field for that row's variant is not NULL.
	mixedTypeMarker = "mixed"
	// unknownTypeMarker marks a field whose type is unknown because it has no values.
	unknownTypeMarker = "unknown"
)

func pythonTypeMetadata(name string) arrow.Metadata {
	return arrow.NewMetadata([]string{format.PythonTypeKey}, []string{name})
}

// hasResolvedType reports whether a field is free of both markers, at every level.
func hasResolvedType(f arrow.Field) bool {
	return !format.AnyNestedField(f, func(f arrow.Field) bool {
		return originalPythonType(f) == mixedTypeMarker || originalPythonType(f) == unknownTypeMarker
	})
}

// sameTypeAndMetadata reports whether two fields have the same type and metadata.
func sameTypeAndMetadata(a, b arrow.Field) bool {
	return arrow.TypeEqual(a.Type, b.Type) && format.SameMetadata(a, b)
}

var jsonField = arrow.Field{Type: arrow.BinaryTypes.String, Metadata: textreader.JSONTypeTag}

func newMapType(key, item arrow.Field) arrow.DataType {
	key.Nullable = false
	return arrow.MapOfFields(key, item)
}

// typeVariant is a value's Python type together with the details that affect its Arrow type. Values can be stored
// unchanged in one Arrow type only if they have the same variant.
type typeVariant struct {
	kind       pyKind
	dtype      dtype
	dimensions int
	timeZone   string
}

func (v *pyValue) typeVariant() typeVariant {
	switch v.kind {
	case kindNumpyArray:
		return typeVariant{kind: v.kind, dtype: v.dtype, dimensions: len(v.array.shape)}
	case kindList:
		if v.substitution == substitutionListForArray {
			return typeVariant{kind: v.kind, dimensions: 1}
		}
	case kindAwareDatetime:
		return typeVariant{kind: v.kind, timeZone: v.timeZone()}
	}
	return typeVariant{kind: v.kind, dtype: v.dtype}
}

// String returns the variant's field name in a struct that has the mixedTypeMarker.
func (v typeVariant) String() string {
	if v == (typeVariant{kind: v.kind}) {
		return kindNames[v.kind]
	}
	return fmt.Sprint(kindNames[v.kind], " ", v.dimensions, dtypes[v.dtype].numpyCode, v.timeZone)
}

// hasSameSimpleVariant is a fast test for whether two values have the same variant. It may return false even if they
// do.
func (v *pyValue) hasSameSimpleVariant(other *pyValue) bool {
	return v.kind == other.kind && v.dtype == other.dtype && v.kind&(kindNumpyArray|kindAwareDatetime|kindList) == 0
}

// distinctVariants lists the distinct variants of the values, ignoring None. It stops after maxStructFields variants.
func distinctVariants(values []*pyValue) (all []typeVariant) {
	last := noneValue
	for _, v := range values {
		if v.kind == kindNone || v.hasSameSimpleVariant(last) {
			continue
		}
		last = v
		if len(all) <= maxStructFields && !slices.Contains(all, v.typeVariant()) {
			all = append(all, v.typeVariant())
		}
	}
	return all
}

// replaceOthersWithNone returns a copy of the values in which every value of another variant is replaced by None.
func (v typeVariant) replaceOthersWithNone(values []*pyValue) []*pyValue {
	values = slices.Clone(values)
	for i := range values {
		if values[i].kind != v.kind || values[i].typeVariant() != v {
			values[i] = noneValue
		}
	}
	return values
}

// fieldInferrer chooses an Arrow field that can store a result column's values unchanged. It handles one column of one
// record batch.
type fieldInferrer struct {
	strictness   typeStrictness // how closely values must fit the input's fields
	reportChange func(change string)
	nestingDepth int
}

// tryKeepInputType tries to store the values in inputField, the field that the column had in the input. The returned
// data is nil if the values don't fit that field.
func (fi fieldInferrer) tryKeepInputType(values []*pyValue, inputField arrow.Field) (arrow.Field, arrow.ArrayData) {
	if inputField.Type == nil || !hasResolvedType(inputField) {
		return inputField, nil
	}
	plain := format.TransformField(inputField, withStandardLayout)
	data := fi.strictness.buildArray(values, plain)
	if data == nil {
		return inputField, nil
	}

	// Tell the user that the type changes, unless the field has a type tag, from which an ENUM is restored later.
	if !arrow.TypeEqual(plain.Type, inputField.Type) && textreader.FieldTypeTag(inputField) == "" {
		fi.reportChange(fmt.Sprintf("keeps its values, but changes from the type %s to %s", inputField.Type, plain.Type))
	}
	plain.Nullable = plain.Nullable || data.NullN() > 0
	return plain, data
}

// inferNestedField returns the field for values that are nested in other values. The argument inputField is the
// matching field of the input. Its type is nil if the input has no such field.
func (fi fieldInferrer) inferNestedField(name string, values []*pyValue, inputField arrow.Field) arrow.Field {
	fi.nestingDepth++
	f, data := fi.tryKeepInputType(values, inputField)
	if data == nil {
		f = fi.inferField(values, inputField)
	}
	f.Name = name
	f.Nullable = true
	return f
}

// inferField returns an unnamed field for values that don't fit inputField.
func (fi fieldInferrer) inferField(values []*pyValue, inputField arrow.Field) arrow.Field {
	switch variants := distinctVariants(values); {
	case len(variants) == 0:
		return arrow.Field{Type: arrow.BinaryTypes.String, Metadata: pythonTypeMetadata(unknownTypeMarker)}
	case fi.nestingDepth > maxTypedNestingDepth || len(variants) > maxStructFields:
		fi.reportChange("has values that are nested too deeply or have too many types, which become JSON")
		return jsonField
	case len(variants) > 1:
		fields := make([]arrow.Field, len(variants))
		for i, v := range variants {
			fields[i] = arrow.Field{Name: v.String(), Type: arrow.FixedWidthTypes.Boolean, Nullable: true}
			if v.kind != kindAbsentKey {
				fields[i] = fi.inferNestedField(v.String(), v.replaceOthersWithNone(values), inputField)
			}
		}
		return arrow.Field{Type: arrow.StructOf(fields...), Metadata: pythonTypeMetadata(mixedTypeMarker)}
	case variants[0].kind == kindAbsentKey:
		absent := arrow.Field{Name: variants[0].String(), Type: arrow.FixedWidthTypes.Boolean, Nullable: true}
		return arrow.Field{Type: arrow.StructOf(absent), Metadata: pythonTypeMetadata(mixedTypeMarker)}
	case originalPythonType(inputField) == mixedTypeMarker:
		return fi.inferNestedField("", values, childField(inputField, variants[0].String()))
	default:
		return fi.inferSingleVariantField(variants[0].kind, values, inputField)
	}
}

// inferSingleVariantField is like inferField, for values of a single variant.
func (fi fieldInferrer) inferSingleVariantField(k pyKind, values []*pyValue, inputField arrow.Field) arrow.Field {
	if at := slices.IndexFunc(values, func(v *pyValue) bool { return v.substitution > substitutionListForArray }); at >= 0 {
		fi.reportChange(substitutionMessages[values[at].substitution])
	}

	// Summarize the values. For the simplest kinds, the type doesn't depend on the individual values.
	var s valueSummary
	switch {
	case k == kindDict:
		return fi.inferDictField(values, inputField)
	case k&listLikeKinds != 0:
		return fi.inferListField(k, values, inputField)
	case k == kindNumpyColumn:
		s.observeArray(values[0], values[0].array.shape[1:])
	case k&(kindStr|binaryKinds|kindBool|kindFloat) != 0, k == kindInt && !slices.ContainsFunc(values, exceedsInt64):
		s.kinds = k
		s.dtypeBitset = 1 << firstNonNone(values).dtype
	default:
		for _, v := range values {
			s.observe(v, nestingDepth{})
		}
	}

	c := s.chooseField("")
	if c.valueChangeMessage != "" {
		fi.reportChange(c.valueChangeMessage)
	}
	if k == kindNumpyArray && hasExcessiveNullPadding(values, c.Type) {
		c.Type = arrow.ListOfField(childField(c.Field, "item"))
	}
	return c.Field
}

func exceedsInt64(v *pyValue) bool { return v.text != nil }

// inferListField infers the field for lists, sets or tuples. Tuples with items of different types become a struct with
// the fields "0", "1" and so on, if they all have the same length.
func (fi fieldInferrer) inferListField(k pyKind, values []*pyValue, inputField arrow.Field) (f arrow.Field) {
	if firstNonNone(values).substitution == substitutionListForArray {
		f.Metadata = pythonTypeMetadata(kindNumpyArray.String())
	} else if k != kindList {
		f.Metadata = pythonTypeMetadata(k.String())
	}
	items := collectItems(values, 0, 1)
	if size := len(firstNonNone(values).items); k == kindTuple && size <= maxStructFields && len(distinctVariants(items)) > 1 {
		names := make([]string, size)
		for i := range names {
			names[i] = strconv.Itoa(i)
		}
		f.Type = fi.inferStructType(names, values, inputField)
	}
	if f.Type == nil {
		f.Type = arrow.ListOfField(fi.inferNestedField("item", items, childField(inputField, "item")))
	}
	return f
}

// inferDictField infers a struct if all dicts have the same str keys and the input column wasn't a map. Otherwise it
// infers a map, or JSON as a last resort.
func (fi fieldInferrer) inferDictField(values []*pyValue, inputField arrow.Field) (f arrow.Field) {
	var names []string
	for _, key := range collectItems([]*pyValue{firstNonNone(values)}, 0, 2) {
		names = append(names, string(key.text))
	}
	if _, wasMap := inputField.Type.(*arrow.MapType); !wasMap {
		f.Type = fi.inferStructType(names, values, inputField)
		if f.Type != nil {
			return f
		}
	}
	keys := collectItems(values, 0, 2)
	if slices.ContainsFunc(keys, func(key *pyValue) bool { return key.kind == kindNone || key.kind == kindDict }) {
		fi.reportChange("has dicts with None or a record as a key, which become JSON")
		return jsonField
	}
	keyField := fi.inferNestedField("key", keys, childField(inputField, "key"))
	valueField := fi.inferNestedField("value", collectItems(values, 1, 2), childField(inputField, "value"))
	f.Type = newMapType(keyField, valueField)
	return f
}

// inferStructType returns a struct type for dicts or tuples that all have the named fields. It returns nil if the
// values don't fit such a struct.
func (fi fieldInferrer) inferStructType(names []string, values []*pyValue, inputField arrow.Field) arrow.DataType {
	if !areValidStructFieldNames(names) {
		return nil
	}
	columns, ok := acceptRoundTripOnly.splitByField(values, names)
	if !ok {
		return nil
	}
	fields := make([]arrow.Field, len(names))
	for i, name := range names {
		fields[i] = fi.inferNestedField(name, columns[i], childField(inputField, name))
	}
	return arrow.StructOf(fields...)
}

// firstNonNone returns the first value other than None. The list must contain such a value.
func firstNonNone(values []*pyValue) *pyValue {
	return values[slices.IndexFunc(values, func(v *pyValue) bool { return v.kind != kindNone })]
}

// collectItems collects the items at the indexes first, first+step, first+2*step and so on, from each of the values.
// For dicts, (0, 2) selects the keys and (1, 2) the values.
func collectItems(values []*pyValue, first, step int) []*pyValue {
	count := 0
	for _, v := range values {
		count += len(v.items)
	}
	items := make([]*pyValue, 0, count/step)
	for _, v := range values {
		for i := first; i < len(v.items); i += step {
			items = append(items, &v.items[i])
		}
	}
	return items
}

// childField returns the named child field of f. A map has the children "key" and "value", and a list has the child
// "item". If there is no such child, the result's type is nil.
func childField(f arrow.Field, name string) (child arrow.Field) {
	switch t := f.Type.(type) {
	case *arrow.StructType:
		child, _ = t.FieldByName(name)
	case *arrow.MapType:
		child = map[string]arrow.Field{"key": t.KeyField(), "value": t.ItemField()}[name]
	case arrow.ListLikeType:
		if name == "item" {
			child = t.ElemField()
		}
	}
	return child
}

// withStandardLayout returns the field with an ordinary Arrow layout for the same values, if buildArray can't write the
// field's own layout.
func withStandardLayout(f arrow.Field) arrow.Field {
	switch t := f.Type.(type) {
	case *arrow.DictionaryType:
		f.Type = t.ValueType
	case *arrow.RunEndEncodedType:
		f.Type = t.Encoded()
	case *arrow.StringViewType:
		f.Type = arrow.BinaryTypes.String
	case *arrow.BinaryViewType:
		f.Type = arrow.BinaryTypes.Binary
	case *arrow.ListViewType, *arrow.LargeListViewType:
		f.Type = arrow.ListOfField(t.(arrow.ListLikeType).ElemField())
	default:
		return f
	}
	return withStandardLayout(f)
}
