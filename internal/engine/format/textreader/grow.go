package textreader

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
)

// A stream infers its types from very few records, so they must be able to grow. This file computes how. Only three
// changes are allowed, because they leave the rows that the stream has already written correct: an object gains a field,
// a number type widens, and a field that has had only NULLs takes the type of its first value. The types here have
// NullOnlyType for such fields.

// GrowJSONType returns the type that a stream's column needs in order to hold a JSON value, which must come from
// VisitJSONMembers. It leaves those parts of the type unchanged that no allowed change would help. If addsFields is false,
// it ignores new fields.
func GrowJSONType(typ, value string, addsFields bool) string {
	n := ParseNestedType(typ)
	switch {
	case value == "null":
		return typ
	case typ == NullOnlyType:
		return detectJSONType([]byte(value))
	case n.Kind == "LIST" && value[0] == '[':
		p := jsonParser{text: []byte(value)}
		p.visitElements(0, func(at int) int {
			end := p.skipValue(at)
			n.ChildTypes[0] = GrowJSONType(n.ChildTypes[0], value[at:end], addsFields)
			return end
		})
		return n.String()
	case (n.Kind == "STRUCT" || n.Kind == "MAP") && value[0] == '{':
		VisitJSONMembers([]byte(value), func(key, value string) { n.growMember(key, value, addsFields) }) //nolint:errcheck // the value is valid
		return n.String()
	case typ == "UUID" && value[0] == '"' && !isUUID([]byte(UnquoteJSON(value))): // both types keep the text
		return "VARCHAR"
	case sqltype.IsNumber(typ):
		b := newColumnBuilder("", typ, &Column{IsTypeInferred: true}, &DecoderOptions{Dialect: Dialect{Format: JSON}})
		if !b.appendValue([]byte(value)) {
			return widenNumberType(typ, b.widerTypeFor([]byte(value)))
		}
	}
	return typ
}

// growMember makes a STRUCT or a MAP hold one member of an object.
func (n *NestedType) growMember(key, value string, addsFields bool) {
	if n.Kind == "MAP" {
		n.ChildTypes[1] = GrowJSONType(n.ChildTypes[1], value, addsFields)
		return
	}
	for i := range n.ChildTypes {
		if n.FieldName(i) == key {
			n.ChildTypes[i] = GrowJSONType(n.ChildTypes[i], value, addsFields)
		}
		if sqlname.Equal(n.FieldName(i), key) { // the fields of a STRUCT must differ in more than case
			return
		}
	}
	if addsFields && value != "null" && isUsableSQLName(key) {
		n.FieldNamePrefixes = append(n.FieldNamePrefixes, QuoteFieldNameIfNeeded(key)+" ")
		n.ChildTypes = append(n.ChildTypes, detectJSONType([]byte(value)))
	}
}

// GrowCSVType returns the type that a stream's CSV column needs in order to hold a value that didn't fit.
func GrowCSVType(m TypeMismatch) string {
	if !m.IsFirstValue {
		return widenNumberType(m.Column.Type, m.WiderType)
	}
	if _, isBoolean := parseBoolean([]byte(m.Value), true); isBoolean {
		return "BOOLEAN"
	}
	switch detected := DetectValueList("", []string{m.Value}); {
	case m.WiderType == "DOUBLE": // the value is a number in the column's notation
		return m.WiderType
	case !detected.Doubt.Exists() && detected.TimeFormat == "":
		return detected.Type
	case m.WiderType != "": // the value has two readings, and a query depends on the column's type
		return NullOnlyType
	}
	return "VARCHAR"
}

// VersionSample returns the Column.SampledVersionNumbers of a column whose first decimal number is the given one.
func VersionSample(value string) string {
	var c Column
	if _, places, ok := parseShortDecimal([]byte(value)); ok && places > 0 {
		c.MergeSampledVersions(value)
	}
	return c.SampledVersionNumbers
}

// widenNumberType returns a number type that holds both types, or typ if there is none.
func widenNumberType(typ, needed string) string {
	if !sqltype.IsNumber(typ) || !sqltype.IsNumber(needed) {
		return typ
	}
	return cmp.Or(WidenTypes(typ, needed), typ)
}

// detectJSONType returns the type of a single JSON value.
func detectJSONType(value []byte) string {
	var d jsonDetector
	d.addRecord(value)
	return (&sqlTypeNamer{nullOnlyFieldType: NullOnlyType}).typeForShape(&d.rootShape, 0)
}

// WithTextForNulls returns the type in which values are read: it has VARCHAR in place of each NullOnlyType.
func WithTextForNulls(typ string) string {
	return TransformLeafTypes(typ, func(leaf string) string {
		if leaf == NullOnlyType {
			return "VARCHAR"
		}
		return leaf
	})
}

// markUntypedLeaves sets awaitsType in each text builder that has NullOnlyType in the given type.
func (b *columnBuilder) markUntypedLeaves(typ string) {
	b.awaitsType = typ == NullOnlyType && b.sqlType == "VARCHAR"
	children := b.children
	if b.kind == kindMap {
		children = children[0].children
	}
	if n := ParseNestedType(typ); len(n.ChildTypes) == len(children) {
		for i, child := range children {
			child.markUntypedLeaves(n.ChildTypes[i])
		}
	}
}

// MayNeedGrowth reports whether a record that is bad for the given reason might fit once a stream's columns have grown.
func MayNeedGrowth(reason error) bool {
	switch err := reason.(type) {
	case UnknownFieldError:
		return true
	case TypeMismatches:
		return slices.ContainsFunc(err, func(m TypeMismatch) bool {
			isInferred := m.Column.IsTypeInferred || m.Column.IsTypeFromSchema
			return isInferred && (m.IsFirstValue || m.WiderType != "")
		})
	}
	return false
}
