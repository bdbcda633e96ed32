package format

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Arrow lacks some of DuckDB's types, such as UUID and HUGEINT. Values of such a type are stored in a field of another
// type. The field then carries a type tag, which is a metadata entry that names the DuckDB type (see
// textreader.NewTypeTag). Parquet and Arrow files keep the tags, so that a query reads these columns back with their
// original types.

var (
	// typesExportedAsText are exported from DuckDB as text, because DuckDB's export to Arrow would change their values.
	typesExportedAsText = []string{"UHUGEINT", "BIGNUM", "BIT", "TIME WITH TIME ZONE", "UNION", "VARIANT"}
	// unrestorableTypes are the types whose values can't be restored from their text.
	unrestorableTypes = []string{"UNION", "VARIANT"}
	// typesExportedWithTag are the types that DuckDB exports to Arrow without changing their values. They still need a
	// tag, because each has the same Arrow type as another DuckDB type.
	typesExportedWithTag = []string{"HUGEINT", "UUID", "JSON", "ENUM", "GEOMETRY"}
)

// PythonTypeKey is the metadata key that names a field's Python type. It is used if the Arrow type alone doesn't
// determine the Python type.
const PythonTypeKey = "millrace.python"

// baseTypeName returns the name of a type without its parameters: ENUM for ENUM('a', 'b').
func baseTypeName(typ string) string {
	kind, _, _ := strings.Cut(typ, "(")
	return kind
}

// CastTypeForExport returns the type to which a query casts a column before the column leaves DuckDB. Types that the
// export to Arrow would change become text. So does a GEOMETRY inside a nested value, because GeoParquet describes
// only whole columns.
func CastTypeForExport(typ string) string {
	return textreader.TransformLeafTypes(typ, func(leaf string) string {
		if kind := baseTypeName(leaf); slices.Contains(typesExportedAsText, kind) || kind == "GEOMETRY" && leaf != typ {
			return "VARCHAR"
		}
		return leaf
	})
}

// ColumnsAfterRoundTrip returns the columns with the types that a later query will see when it reads the records. A
// type that is listed in unrestorableTypes becomes VARCHAR.
func ColumnsAfterRoundTrip(columns []*workpb.Column) []*workpb.Column {
	restorable := slices.Clone(columns)
	for i, c := range columns {
		typ := textreader.TransformLeafTypes(c.GetType(), func(leaf string) string {
			if slices.Contains(unrestorableTypes, baseTypeName(leaf)) {
				return "VARCHAR"
			}
			return leaf
		})
		if typ != c.GetType() {
			restorable[i] = &workpb.Column{Name: c.GetName(), Type: typ}
		}
	}
	return restorable
}

// WithTypeTags returns the schema with a type tag on every field, at any depth, whose DuckDB type Arrow lacks.
func WithTypeTags(schema *arrow.Schema, columns []*workpb.Column) *arrow.Schema {
	fields := schema.Fields()
	for i := range min(len(fields), len(columns)) {
		fields[i] = withNestedTypeTags(fields[i], columns[i].GetType())
	}
	return arrow.NewSchema(fields, nil)
}

func withNestedTypeTags(f arrow.Field, typ string) arrow.Field {
	nested := textreader.ParseNestedType(typ)
	kind := baseTypeName(typ)
	needsTag := slices.Contains(typesExportedAsText, kind) || slices.Contains(typesExportedWithTag, kind)
	if nested.Kind == "" && needsTag {
		return withTypeTag(f, typ)
	}

	if children := typeChildren(f.Type); len(children) > 0 && len(children) == len(nested.ChildTypes) {
		for i := range children {
			children[i] = withNestedTypeTags(children[i], nested.ChildTypes[i])
		}
		f.Type = withChildren(f.Type, children)
	}
	return f
}

// withTypeTag records a DuckDB type in a field's metadata, unless the field already has such a tag.
func withTypeTag(f arrow.Field, typ string) arrow.Field {
	if tag := textreader.NewTypeTag(typ); textreader.FieldTypeTag(f) == "" {
		f.Metadata = arrow.NewMetadata(slices.Concat(f.Metadata.Keys(), tag.Keys()), slices.Concat(f.Metadata.Values(), tag.Values()))
	}
	return f
}

// typeChildren returns the fields of a struct, the key and the value of a map, or the element of a list.
func typeChildren(t arrow.DataType) []arrow.Field {
	switch t := t.(type) {
	case *arrow.MapType:
		return []arrow.Field{t.KeyField(), t.ItemField()}
	case *arrow.StructType, *arrow.ListType, *arrow.LargeListType, *arrow.FixedSizeListType:
		return t.(arrow.NestedType).Fields()
	}
	return nil
}

// withChildren replaces the fields that typeChildren returns.
func withChildren(t arrow.DataType, children []arrow.Field) arrow.DataType {
	switch t := t.(type) {
	case *arrow.MapType:
		return arrow.MapOfFields(children[0], children[1])
	case *arrow.StructType:
		return arrow.StructOf(children...)
	case *arrow.ListType:
		return arrow.ListOfField(children[0])
	case *arrow.LargeListType:
		return arrow.LargeListOfField(children[0])
	case *arrow.FixedSizeListType:
		return arrow.FixedSizeListOfField(t.Len(), children[0])
	}
	return t
}

// TransformField applies a change to a field, and then recursively to each field nested in the result.
func TransformField(f arrow.Field, change func(arrow.Field) arrow.Field) arrow.Field {
	f = change(f)
	children := typeChildren(f.Type)
	for i := range children {
		children[i] = TransformField(children[i], change)
	}
	f.Type = withChildren(f.Type, children)
	return f
}

// SameSchema reports whether two schemas have equal fields, with equal metadata at any depth.
func SameSchema(a, b *arrow.Schema) bool {
	return a == b || slices.EqualFunc(a.Fields(), b.Fields(), func(x, y arrow.Field) bool { return x.Equal(y) && SameMetadata(x, y) })
}

// SameMetadata reports whether two fields have equal metadata at any depth.
func SameMetadata(a, b arrow.Field) bool {
	return a.Metadata.Equal(b.Metadata) && slices.EqualFunc(typeChildren(a.Type), typeChildren(b.Type), SameMetadata)
}

// AnyNestedField reports whether test returns true for a field, or for any field nested in it.
func AnyNestedField(f arrow.Field, test func(arrow.Field) bool) bool {
	return test(f) || slices.ContainsFunc(typeChildren(f.Type), func(child arrow.Field) bool { return AnyNestedField(child, test) })
}

// HasTypeTags reports whether a field, or any field nested in it, has a tag that names a DuckDB type.
func HasTypeTags(f arrow.Field) bool {
	return AnyNestedField(f, func(f arrow.Field) bool { return textreader.FieldTypeTag(f) != "" })
}

var (
	// typeTagPattern matches the tags that name a type to restore. The check is needed because tags come from files,
	// and are inserted into SQL.
	typeTagPattern = regexp.MustCompile(`^(U?HUGEINT|BIGNUM|BIT|UUID|JSON|INTERVAL|TIME WITH TIME ZONE|TIME_NS|TIMESTAMP_M?S|GEOMETRY|(ENUM|GEOMETRY)\('[^']*'((, )?'[^']*')*\))$`)
	// arraySizeTagPattern matches a tag such as [3], which says that a list is really an array of that fixed size.
	arraySizeTagPattern = regexp.MustCompile(`^\[[1-9]\d{0,4}\]$`)
)

// storedTypesByTag maps the DuckDB type in a tag to the types in which a file may store the values. The stored types
// are spelled as SQLTypeName returns them. A tagged type that is not listed here is stored as VARCHAR.
var storedTypesByTag = map[string][]string{
	"HUGEINT": {"DECIMAL(38,0)"}, "TIMESTAMP_S": {"TIMESTAMP_MS"}, "TIMESTAMP_MS": {"TIMESTAMP_MS"}, "INTERVAL": {"BLOB"},
	"UUID": {"VARCHAR", "BLOB", "UUID"}, "JSON": {"VARCHAR", "BLOB", "JSON"}, "GEOMETRY": {"VARCHAR", "BLOB"},
}

// isValidTypeTag reports whether Millrace could have put a tag on a field of the given type. Other programs may change
// a column's type but keep its metadata. Casting to the tag's type would then change the values.
func isValidTypeTag(tag string, t arrow.DataType) bool {
	switch types, listed := storedTypesByTag[baseTypeName(tag)]; {
	case tag == "":
		return false
	case t.ID() == arrow.LIST:
		return arraySizeTagPattern.MatchString(tag)
	case listed:
		return typeTagPattern.MatchString(tag) && slices.Contains(types, SQLTypeName(t))
	}
	return typeTagPattern.MatchString(tag) && SQLTypeName(t) == "VARCHAR"
}

// FieldSQLType returns DuckDB's name for a field's type. Unlike SQLTypeName, it uses the type that a tag in the field's
// metadata names, and it turns large arrays into lists.
func FieldSQLType(f arrow.Field) string {
	tag := textreader.FieldTypeTag(f)
	list, isList := f.Type.(*arrow.ListType)
	switch isTagged := isValidTypeTag(tag, f.Type); {
	case isTagged && isList:
		return FieldSQLType(list.ElemField()) + tag
	case isTagged:
		return tag
	case IsOversizedArray(f.Type):
		return FieldSQLType(typeChildren(f.Type)[0]) + "[]"
	case isGeometry(f):
		return "GEOMETRY"
	}
	return formatSQLType(f.Type, FieldSQLType)
}

// RestoreTypeTags returns a Parquet file's field with its type tags restored. It copies the tags from the Arrow
// field that is recorded in the file's footer, and skips tags that don't fit the stored type. If the recorded
// field is a fixed-size array, its size becomes a tag.
func RestoreTypeTags(stored, recorded arrow.Field) arrow.Field {
	children, recordedChildren := typeChildren(stored.Type), typeChildren(recorded.Type)
	if len(children) > 0 && len(children) == len(recordedChildren) {
		for i := range children {
			children[i] = RestoreTypeTags(children[i], recordedChildren[i])
		}
		stored.Type = withChildren(stored.Type, children)
	}

	tag := textreader.FieldTypeTag(recorded)
	if size := FixedArrayLength(recorded.Type); size > 0 && !IsOversizedArray(recorded.Type) {
		tag = fmt.Sprintf("[%d]", size)
	}
	if isValidTypeTag(tag, stored.Type) {
		return withTypeTag(stored, tag)
	}
	return stored
}

// ThirdPartyMetadataKeys returns the metadata keys that other programs have added. Results don't keep such metadata.
func ThirdPartyMetadataKeys(keys []string) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		hasPrefix := func(prefix string) bool { return strings.HasPrefix(key, prefix) }
		return key == "geo" || key == "PARQUET:field_id" || slices.ContainsFunc([]string{"ARROW:", "avro.", "millrace."}, hasPrefix)
	})
}

// partitionTypesKey is the key in a schema's metadata that holds the types of a file's partition columns.
const partitionTypesKey = "millrace.folders"

// PartitionTypeMetadata returns the metadata that records the types of a file's partition columns.
func PartitionTypeMetadata(fields []arrow.Field) *arrow.Metadata {
	types := map[string]string{}
	for _, f := range fields {
		types[f.Name] = FieldSQLType(f)
	}
	text, _ := json.Marshal(types) // strings always encode
	return new(arrow.NewMetadata([]string{partitionTypesKey}, []string{string(text)}))
}

// RecordedPartitionTypes returns the types that PartitionTypeMetadata has recorded, by column. The caller must check
// them.
func RecordedPartitionTypes(schema *arrow.Schema) (types map[string]string) {
	if text, ok := schema.Metadata().GetValue(partitionTypesKey); !ok || json.Unmarshal([]byte(text), &types) != nil {
		return nil
	}
	return types
}
