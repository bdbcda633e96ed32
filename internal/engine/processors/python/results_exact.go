package python

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// These marks in a field's metadata occur only in records that pass between Python steps. Unite converts the
// marked fields to ordinary types.
const (
	// markMixed marks a struct that holds values of different Python types. The struct has one field for each
	// variant. In each row, the field for that row's variant is not NULL.
	markMixed = "mixed"
	// markUnknown marks a field whose type is unknown because it has no values.
	markUnknown = "unknown"
)

func markOf(name string) arrow.Metadata {
	return arrow.NewMetadata([]string{format.PythonKey}, []string{name})
}

func isSettled(f arrow.Field) bool {
	return !format.AnyField(f, func(f arrow.Field) bool { return formerType(f) == markMixed || formerType(f) == markUnknown })
}

// sameField reports whether two fields have the same type and marks.
func sameField(a, b arrow.Field) bool {
	return arrow.TypeEqual(a.Type, b.Type) && format.SameMarks(a, b)
}

var jsonField = arrow.Field{Type: arrow.BinaryTypes.String, Metadata: reader.JSONText}

func mapOf(key, item arrow.Field) arrow.DataType {
	key.Nullable = false
	return arrow.MapOfFields(key, item)
}

// variant is a value's Python type together with the details that affect its Arrow type. Values can be stored
// unchanged in one Arrow type only if they have the same variant.
type variant struct {
	kind       kind
	dtype      dtype
	dimensions int
	zone       string
}

func (v *value) variant() variant {
	switch v.kind {
	case kindArray:
		return variant{kind: v.kind, dtype: v.dtype, dimensions: len(v.array.sizes)}
	case kindList:
		if v.standIn == standsForArray {
			return variant{kind: v.kind, dimensions: 1}
		}
	case kindAware:
		return variant{kind: v.kind, zone: v.zone()}
	}
	return variant{kind: v.kind, dtype: v.dtype}
}

// String returns the variant's field name in a struct that has the mark markMixed.
func (v variant) String() string {
	if v == (variant{kind: v.kind}) {
		return kindNames[v.kind]
	}
	return fmt.Sprint(kindNames[v.kind], " ", v.dimensions, dtypes[v.dtype].code, v.zone)
}

// isSurelyLike is a fast test for whether two values have the same variant. It may return false even if they do.
func (v *value) isSurelyLike(other *value) bool {
	return v.kind == other.kind && v.dtype == other.dtype && v.kind&(kindArray|kindAware|kindList) == 0
}

// variantsOf lists the distinct variants of the values, ignoring None. It stops after maxFields variants.
func variantsOf(values []*value) (all []variant) {
	last := noneValue
	for _, v := range values {
		if v.kind == kindNone || v.isSurelyLike(last) {
			continue
		}
		last = v
		if len(all) <= maxFields && !slices.Contains(all, v.variant()) {
			all = append(all, v.variant())
		}
	}
	return all
}

// only returns a copy of the values in which every value of another variant is replaced by None.
func (v variant) only(values []*value) []*value {
	values = slices.Clone(values)
	for i := range values {
		if values[i].kind != v.kind || values[i].variant() != v {
			values[i] = noneValue
		}
	}
	return values
}

// exact chooses an Arrow field that can store a result column's values unchanged. It handles one column of one
// record batch.
type exact struct {
	fit   fit // how closely values must fit the input's fields
	tell  func(change string)
	level int
}

// keep tries to store the values in `given`, the field that the column had in the input. The returned data is nil
// if the values don't fit that field.
func (e exact) keep(values []*value, given arrow.Field) (arrow.Field, arrow.ArrayData) {
	if given.Type == nil || !isSettled(given) {
		return given, nil
	}
	plain := format.MapField(given, plainLayout)
	data := e.fit.build(values, plain)
	if data == nil {
		return given, nil
	}
	// Tell the user that the type changes, unless the field has a type mark, from which an ENUM is restored later.
	if !arrow.TypeEqual(plain.Type, given.Type) && reader.MarkOf(given) == "" {
		e.tell(fmt.Sprintf("keeps its values, but changes from the type %s to %s", given.Type, plain.Type))
	}
	plain.Nullable = plain.Nullable || data.NullN() > 0
	return plain, data
}

// inner returns the field for values that are nested in other values. The `given` argument is the matching field
// of the input. Its type is nil if the input has no such field.
func (e exact) inner(name string, values []*value, given arrow.Field) arrow.Field {
	e.level++
	f, data := e.keep(values, given)
	if data == nil {
		f = e.infer(values, given)
	}
	f.Name = name
	f.Nullable = true
	return f
}

// infer returns an unnamed field for values that don't fit the field `given`.
func (e exact) infer(values []*value, given arrow.Field) arrow.Field {
	switch variants := variantsOf(values); {
	case len(variants) == 0:
		return arrow.Field{Type: arrow.BinaryTypes.String, Metadata: markOf(markUnknown)}
	case e.level > maxNesting || len(variants) > maxFields:
		e.tell("has values that are nested too deeply or have too many types, which become JSON")
		return jsonField
	case len(variants) > 1:
		fields := make([]arrow.Field, len(variants))
		for i, v := range variants {
			fields[i] = arrow.Field{Name: v.String(), Type: arrow.FixedWidthTypes.Boolean, Nullable: true}
			if v.kind != kindAbsent {
				fields[i] = e.inner(v.String(), v.only(values), given)
			}
		}
		return arrow.Field{Type: arrow.StructOf(fields...), Metadata: markOf(markMixed)}
	case variants[0].kind == kindAbsent:
		absent := arrow.Field{Name: variants[0].String(), Type: arrow.FixedWidthTypes.Boolean, Nullable: true}
		return arrow.Field{Type: arrow.StructOf(absent), Metadata: markOf(markMixed)}
	case formerType(given) == markMixed:
		return e.inner("", values, childOf(given, variants[0].String()))
	default:
		return e.uniform(variants[0].kind, values, given)
	}
}

// uniform is like infer, for values of a single variant.
func (e exact) uniform(k kind, values []*value, given arrow.Field) arrow.Field {
	if at := slices.IndexFunc(values, func(v *value) bool { return v.standIn > standsForArray }); at >= 0 {
		e.tell(standIns[values[at].standIn])
	}
	var s shape
	switch {
	case k == kindDict:
		return e.dicts(values, given)
	case k&kindItems != 0:
		return e.lists(k, values, given)
	case k == kindRows:
		s.observeArray(values[0], values[0].array.sizes[1:])
	case k&(kindStr|kindBinary|kindBool|kindFloat) != 0, k == kindInt && !slices.ContainsFunc(values, isHuge):
		s.kinds = k
		s.dtypes = 1 << firstOf(values).dtype
	default:
		for _, v := range values {
			s.observe(v, place{})
		}
	}
	c := s.choose("")
	if c.change != "" {
		e.tell(c.change)
	}
	if k == kindArray && isMostlyPadding(values, c.Type) {
		c.Type = arrow.ListOfField(childOf(c.Field, "item"))
	}
	return c.Field
}

func isHuge(v *value) bool { return v.text != nil }

func (e exact) lists(k kind, values []*value, given arrow.Field) (f arrow.Field) {
	if firstOf(values).standIn == standsForArray {
		f.Metadata = markOf(kindArray.String())
	} else if k != kindList {
		f.Metadata = markOf(k.String())
	}
	items := itemsOf(values, 0, 1)
	if size := len(firstOf(values).items); k == kindTuple && size <= maxFields && len(variantsOf(items)) > 1 {
		names := make([]string, size)
		for i := range names {
			names[i] = strconv.Itoa(i)
		}
		f.Type = e.structOf(names, values, given)
	}
	if f.Type == nil {
		f.Type = arrow.ListOfField(e.inner("item", items, childOf(given, "item")))
	}
	return f
}

func (e exact) dicts(values []*value, given arrow.Field) (f arrow.Field) {
	var names []string
	for _, key := range itemsOf([]*value{firstOf(values)}, 0, 2) {
		names = append(names, string(key.text))
	}
	if _, wasMap := given.Type.(*arrow.MapType); !wasMap {
		f.Type = e.structOf(names, values, given)
		if f.Type != nil {
			return f
		}
	}
	keys := itemsOf(values, 0, 2)
	if slices.ContainsFunc(keys, func(key *value) bool { return key.kind == kindNone || key.kind == kindDict }) {
		e.tell("has dicts with None or a record as a key, which become JSON")
		return jsonField
	}
	f.Type = mapOf(e.inner("key", keys, childOf(given, "key")), e.inner("value", itemsOf(values, 1, 2), childOf(given, "value")))
	return f
}

// structOf returns a struct type for dicts or tuples that all have the named fields. It returns nil if the values
// don't fit such a struct.
func (e exact) structOf(names []string, values []*value, given arrow.Field) arrow.DataType {
	if !areFieldNames(names) {
		return nil
	}
	columns, ok := fitSame.byField(values, names)
	if !ok {
		return nil
	}
	fields := make([]arrow.Field, len(names))
	for i, name := range names {
		fields[i] = e.inner(name, columns[i], childOf(given, name))
	}
	return arrow.StructOf(fields...)
}

// firstOf returns the first value other than None. The list must contain such a value.
func firstOf(values []*value) *value {
	return values[slices.IndexFunc(values, func(v *value) bool { return v.kind != kindNone })]
}

// itemsOf collects the items at the indexes first, first+step, first+2*step and so on, from each of the values.
func itemsOf(values []*value, first, step int) []*value {
	count := 0
	for _, v := range values {
		count += len(v.items)
	}
	items := make([]*value, 0, count/step)
	for _, v := range values {
		for i := first; i < len(v.items); i += step {
			items = append(items, &v.items[i])
		}
	}
	return items
}

// childOf returns the named child field of f. A map has the children "key" and "value", and a list has the child
// "item". If there is no such child, the result's type is nil.
func childOf(f arrow.Field, name string) (child arrow.Field) {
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

// plainLayout returns the field with an ordinary Arrow layout for the same values, if build can't write the
// field's own layout.
func plainLayout(f arrow.Field) arrow.Field {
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
	return plainLayout(f)
}
