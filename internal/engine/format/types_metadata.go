package format

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An Arrow field can have properties that DuckDB's types can't express: a tensor's shape, the size of a large array, a
// Python type, a time zone or half precision. They would be lost in a query, so ExtractFieldMetadata saves them in a
// workpb.Form, called the column's form. If the query passes the column through unchanged, RestoreFieldMetadata applies
// the form to the result. The form of a nested type contains the forms of its children.

const (
	// tensorAsListKey is the metadata key for the size and the shape of a tensor that Parquet stores as a list.
	tensorAsListKey     = "millrace.tensor"
	tensorExtensionName = "arrow.fixed_shape_tensor"
	tensorShapeKey      = "ARROW:extension:metadata"
)

// ExtractFieldMetadata returns a field's form, or nil if it has none. Time zones and half floats are part of the form
// only for values from Python.
func ExtractFieldMetadata(f arrow.Field, fromPython bool) *workpb.Form {
	form := &workpb.Form{Parts: map[string]*workpb.Form{}, Half: fromPython && f.Type.ID() == arrow.FLOAT16}
	form.Python, _ = f.Metadata.GetValue(PythonTypeKey)

	if IsOversizedArray(f.Type) || IsTensor(f) {
		form.Size = FixedArrayLength(f.Type)
	}
	if IsTensor(f) {
		form.Tensor, _ = f.Metadata.GetValue(tensorShapeKey)
	} else if sizeAndShape, ok := f.Metadata.GetValue(tensorAsListKey); ok {
		// The value is the array's size, a space, and the shape; see arrayAsListMetadata.
		digits, shape, _ := strings.Cut(sizeAndShape, " ")
		size, _ := strconv.ParseInt(digits, 10, 32)
		form.Size = int32(size)
		form.Tensor = shape
	}
	if t, ok := f.Type.(*arrow.TimestampType); ok && fromPython {
		form.Zone = t.TimeZone
	}

	for i, child := range typeChildren(f.Type) {
		// Inside a Python value or a tensor, the children keep their zone and precision too.
		if part := ExtractFieldMetadata(child, fromPython || form.Python+form.Tensor != ""); part != nil {
			form.Parts[childMetadataKey(f.Type, i)] = part
		}
	}
	if proto.Size(form) == 0 {
		return nil
	}
	return form
}

// childMetadataKey returns the key under which Form.parts stores the form of child i of a nested type.
func childMetadataKey(t arrow.DataType, i int) string {
	if s, ok := t.(*arrow.StructType); ok {
		return sqlname.FoldCase(s.Field(i).Name)
	}
	return strconv.Itoa(i)
}

// CommonFieldMetadata returns the form of a column whose values come from two columns with the forms a and b. It keeps
// only the properties that a and b share.
func CommonFieldMetadata(a, b *workpb.Form) *workpb.Form {
	switch {
	case proto.Equal(a, b):
		return a
	case a == nil || b == nil:
		return nil
	}

	common := &workpb.Form{Parts: map[string]*workpb.Form{}}
	if a.GetPython() == b.GetPython() {
		common.Python = a.GetPython()
	}
	for name, part := range a.GetParts() {
		part = CommonFieldMetadata(part, b.GetParts()[name])
		if part != nil {
			common.Parts[name] = part
		}
	}
	return common
}

// arrayAsListMetadata returns the metadata for a fixed-size array that is stored as an ordinary list. The metadata
// preserves the field's tensor shape or Python type.
func arrayAsListMetadata(f arrow.Field) arrow.Metadata {
	switch form := ExtractFieldMetadata(f, false); {
	case form.GetTensor() != "":
		return arrow.NewMetadata([]string{tensorAsListKey}, []string{fmt.Sprint(form.GetSize(), " ", form.GetTensor())})
	case form.GetPython() != "":
		return arrow.NewMetadata([]string{PythonTypeKey}, []string{form.GetPython()})
	}
	return arrow.Metadata{}
}

// HasFieldMetadata reports whether any of the columns has a form.
func HasFieldMetadata(columns []*workpb.Column) bool {
	return slices.ContainsFunc(columns, func(c *workpb.Column) bool { return c.GetForm() != nil })
}

// RestoreFieldMetadata restores the properties that DuckDB drops from a query's records, such as a tensor's shape. It
// takes them from the forms of the result columns. The caller releases the returned batch.
func RestoreFieldMetadata(batch arrow.RecordBatch, result []*workpb.Column) (arrow.RecordBatch, error) {
	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for i := range min(len(fields), len(result)) {
		if result[i].GetForm() == nil {
			continue
		}
		fields[i] = withFieldMetadata(fields[i], result[i].GetForm())
		cast, err := Cast(context.Background(), columns[i], fields[i].Type)
		if err != nil {
			return nil, processor.Fatal("the column %q doesn't have its recorded shape: %v", fields[i].Name, err)
		}
		defer cast.Release()
		columns[i] = ReinterpretAs(cast.Data(), fields[i].Type)
		defer columns[i].Release()
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows()), nil
}

// withFieldMetadata returns the field with the properties of a form applied to it. It skips the properties that don't
// fit the field's type.
func withFieldMetadata(f arrow.Field, form *workpb.Form) arrow.Field {
	if form == nil {
		return f
	}

	children := typeChildren(f.Type)
	metadata := f.Metadata.ToMap()
	for i := range children {
		children[i] = withFieldMetadata(children[i], form.GetParts()[childMetadataKey(f.Type, i)])
	}
	f.Type = withChildren(f.Type, children)

	switch time, isTime := f.Type.(*arrow.TimestampType); {
	case f.Type.ID() == arrow.LIST && form.GetSize() > 0:
		f.Type = arrow.FixedSizeListOfField(form.GetSize(), children[0])
	case f.Type.ID() == arrow.FLOAT32 && form.GetHalf():
		f.Type = arrow.FixedWidthTypes.Float16
	case isTime && time.TimeZone != "" && form.GetZone() != "":
		f.Type = &arrow.TimestampType{Unit: time.Unit, TimeZone: form.GetZone()}
	}

	if form.GetTensor() != "" && FixedArrayLength(f.Type) == form.GetSize() {
		metadata[extensionNameKey] = tensorExtensionName
		metadata[tensorShapeKey] = form.GetTensor()
	}
	if form.GetPython() != "" {
		metadata[PythonTypeKey] = form.GetPython()
	}
	f.Metadata = arrow.MetadataFrom(metadata)
	return f
}

// ReinterpretAs returns the same values with a new type. The new type may differ from the old one in only two ways: in
// its metadata, and in replacing some types by Null. The caller releases the result.
func ReinterpretAs(data arrow.ArrayData, to arrow.DataType) arrow.Array {
	nested, isNested := to.(arrow.NestedType)
	switch {
	case to.ID() == arrow.NULL:
		return array.NewNull(data.Len())
	case !isNested:
		return array.MakeFromData(data)
	}

	children := slices.Clone(data.Children())
	for i, f := range nested.Fields() {
		child := ReinterpretAs(children[i], f.Type)
		defer child.Release()
		children[i] = child.Data()
	}
	data = array.NewData(to, data.Len(), data.Buffers(), children, data.NullN(), data.Offset())
	defer data.Release()
	return array.MakeFromData(data)
}
