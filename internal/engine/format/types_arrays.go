package format

import (
	"bytes"
	"context"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/metadata"
)

// Here, an array is a list of a fixed size, and a tensor is an array whose field has a shape in its metadata.
// Parquet has only ordinary lists, so readers of Parquet take the sizes and shapes from the Arrow schema in the
// file's footer.

const arrowSchemaKey = "ARROW:schema"

// FooterArrowSchema returns the Arrow schema in the metadata of a Parquet file. If there is none, it returns an empty
// schema.
func FooterArrowSchema(footer metadata.KeyValueMetadata) *arrow.Schema {
	if encoded := footer.FindValue(arrowSchemaKey); encoded != nil {
		if stream, err := ReadArrowStream(base64.NewDecoder(base64.StdEncoding, strings.NewReader(*encoded))); err == nil {
			return stream.Schema()
		}
	}
	return arrow.NewSchema(nil, nil)
}

func hasFixedSizeArrays(f arrow.Field) bool {
	return AnyNestedField(f, func(f arrow.Field) bool { return FixedArrayLength(f.Type) > 0 })
}

// forgetSizesOfNullArrays finds the columns that contain a NULL array, and keeps their array sizes out of the footer.
// Many versions of pyarrow can't read such a column if it is declared with a fixed size.
func (e *parquetEncoder) forgetSizesOfNullArrays(batch arrow.RecordBatch) {
	for k := range e.fixedArrayFields {
		if anyNestedColumn(batch.Column(k), func(c arrow.Array) bool { return arrow.IsNested(c.DataType().ID()) && c.NullN() > 0 }) {
			delete(e.fixedArrayFields, k)
		}
	}
}

// forgetSizesMissingInFooter is like forgetSizesOfNullArrays, for the rows of a file that another encoder has written.
func (e *parquetEncoder) forgetSizesMissingInFooter(footer *metadata.FileMetaData) {
	if len(e.fixedArrayFields) == 0 {
		return
	}
	fields := FooterArrowSchema(footer.KeyValueMetadata()).Fields()
	maps.DeleteFunc(e.fixedArrayFields, func(k int, _ arrow.Field) bool { return k >= len(fields) || !hasFixedSizeArrays(fields[k]) })
}

// updateFooterSchema updates the Arrow schema in a footer with the sizes of arrays, the shapes of tensors, and the
// types of categorical columns.
func (e *parquetEncoder) updateFooterSchema(footer *metadata.FileMetaData) error {
	if len(e.fixedArrayFields) == 0 && len(e.categoricalColumns) == 0 {
		return nil
	}

	recorded := FooterArrowSchema(footer.KeyValueMetadata())
	fields := recorded.Fields()
	// The schema was too large for FooterArrowSchema to read, so leave it unchanged.
	if len(fields) == 0 {
		return nil
	}

	for k, input := range e.fixedArrayFields {
		fields[k] = withFixedArraySizes(fields[k], input)
	}
	for k, field := range fields {
		if slices.Contains(e.categoricalColumns, field.Name) {
			fields[k].Type = &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int32, ValueType: arrow.BinaryTypes.String}
		}
	}

	var stream bytes.Buffer
	err := ipc.NewWriter(&stream, ipc.WithSchema(arrow.NewSchema(fields, new(recorded.Metadata())))).Close()
	*footer.KeyValueMetadata().FindValue(arrowSchemaKey) = base64.StdEncoding.EncodeToString(stream.Bytes())
	return err
}

// withFixedArraySizes returns a copy of the stored field, in which a list becomes a fixed-size array wherever the input
// field has such an array.
func withFixedArraySizes(stored, input arrow.Field) arrow.Field {
	children := typeChildren(stored.Type)
	inputChildren := typeChildren(input.Type)
	if len(children) == 0 || len(children) != len(inputChildren) {
		return stored
	}

	for i := range children {
		children[i] = withFixedArraySizes(children[i], inputChildren[i])
	}
	stored.Type = withChildren(stored.Type, children)
	if size := FixedArrayLength(input.Type); size > 0 {
		stored.Type = arrow.FixedSizeListOfField(size, children[0])
		stored.Metadata = input.Metadata
	}
	return stored
}

// IsTensor reports whether a field has Arrow's fixed-shape tensor type.
func IsTensor(f arrow.Field) bool {
	name, _ := f.Metadata.GetValue(extensionNameKey)
	return name == tensorExtensionName && FixedArrayLength(f.Type) > 0
}

// maxArrayLengthInQuery is the maximum length of an array in a query. DuckDB reserves room for 2,048 arrays at once,
// which would be over 1 GiB for images.
const maxArrayLengthInQuery = 1 << 14

// IsOversizedArray reports whether a type is a fixed-size array that is too large for a query. A query sees such an
// array as an ordinary list.
func IsOversizedArray(t arrow.DataType) bool {
	values := 1
	for ; FixedArrayLength(t) > 0 && values <= maxArrayLengthInQuery; t = typeChildren(t)[0].Type {
		values *= int(FixedArrayLength(t))
	}
	return values > maxArrayLengthInQuery
}

// castToFixedSizeArrays converts lists to fixed-size arrays. It fails if a list has the wrong length.
func castToFixedSizeArrays(ctx context.Context, c array.ListLike, to *arrow.FixedSizeListType) (arrow.Array, error) {
	values, err := Cast(ctx, c.ListValues(), to.Elem())
	if err != nil {
		return nil, err
	}
	defer values.Release()

	// A NULL array still occupies its full length in the child array.
	padding := array.MakeArrayOfNull(memory.DefaultAllocator, to.Elem(), int(to.Len()))
	rows := []arrow.Array{array.NewSlice(padding, 0, 0)}
	valid := make([]byte, bitutil.BytesForBits(int64(c.Len())))
	for i := range c.Len() {
		row := padding
		if c.IsValid(i) {
			from, end := c.ValueOffsets(i)
			if end-from != int64(to.Len()) {
				return nil, fmt.Errorf("a list has %d values instead of %d", end-from, to.Len())
			}
			bitutil.SetBit(valid, i)
			row = array.NewSlice(values, from, end)
			defer row.Release()
		}
		rows = append(rows, row)
	}

	all, err := array.Concatenate(rows, memory.DefaultAllocator)
	if err != nil {
		return nil, err
	}
	return array.MakeFromData(array.NewData(
		to, c.Len(), []*memory.Buffer{memory.NewBufferBytes(valid)}, []arrow.ArrayData{all.Data()}, c.NullN(), 0,
	)), nil
}
