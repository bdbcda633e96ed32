package native

// #include "arrow.h"
import "C"

import (
	"fmt"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/cdata"
	"github.com/apache/arrow-go/v18/arrow/memory"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/format"
)

// columnConverter converts one column of a Stream from Arrow to DuckDB's vectors. Each column is converted separately.
// If several were converted together, duckdb_data_chunk_from_arrow would make the first vector the sole owner of the
// memory of all of them.
type columnConverter struct {
	name              string
	conn              bindings.Connection
	wrapperStructType arrow.DataType // a struct type whose only field is this column, as normalizeField converts it
	convertedSchema   unsafe.Pointer // the same schema, converted by duckdb_schema_from_arrow
	duckDBType        bindings.LogicalType
}

// newColumnConverters creates a converter for each column of a schema. The caller must close the returned columns, even
// if there is an error.
func newColumnConverters(conn bindings.Connection, schema *arrow.Schema) ([]*columnConverter, error) {
	columns := make([]*columnConverter, 0, schema.NumFields())
	for i, name := range format.UniqueColumnNames(schema) {
		field := schema.Field(i)
		c := &columnConverter{name: name, conn: conn}
		columns = append(columns, c)
		if err := c.initTypes(field); err != nil {
			return columns, fmt.Errorf("column %q of the records, of Arrow's type %s, can't be read by a query: %w", name, field.Type, err)
		}
	}
	return columns, nil
}

// initTypes converts the column's Arrow field to DuckDB's representation, and records the column's DuckDB type.
func (c *columnConverter) initTypes(field arrow.Field) (err error) {
	defer recoverAsError(&err)
	field = normalizeField(field)
	field.Name = c.name
	field.Nullable = true
	c.wrapperStructType = arrow.StructOf(field)

	var schema cdata.CArrowSchema
	cdata.ExportArrowSchema(arrow.NewSchema([]arrow.Field{field}, nil), &schema)
	defer cdata.ReleaseCArrowSchema(&schema)
	failure := C.duckdb_schema_from_arrow(c.conn.Ptr, (*C.struct_ArrowSchema)(unsafe.Pointer(&schema)), &c.convertedSchema)
	if err := consumeErrorData(failure); err != nil {
		return err
	}

	none := array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, 0)
	defer none.Release()
	return c.withVector(none, func(v bindings.Vector) { c.duckDBType = bindings.VectorGetColumnType(v) })
}

// withVector wraps an Arrow array in a DuckDB vector without copying it, and passes the vector to the given function.
// The array must be a result of normalizeArray. Its memory stays valid as long as the vector exists, or any
// other vector refers to it.
func (c *columnConverter) withVector(values arrow.Array, use func(bindings.Vector)) error {
	data := array.NewData(c.wrapperStructType, values.Len(), []*memory.Buffer{nil}, []arrow.ArrayData{values.Data()}, 0, 0)
	defer data.Release()
	batch := array.NewStructData(data)
	defer batch.Release()

	var out cdata.CArrowArray
	cdata.ExportArrowArray(batch, &out, nil)
	defer cdata.ReleaseCArrowArray(&out) // does nothing if DuckDB has taken ownership

	var chunk bindings.DataChunk
	failure := C.duckdb_data_chunk_from_arrow(c.conn.Ptr, (*C.struct_ArrowArray)(unsafe.Pointer(&out)), c.convertedSchema, &chunk.Ptr)
	if err := consumeErrorData(failure); err != nil {
		return err
	}
	defer bindings.DestroyDataChunk(&chunk)
	use(bindings.DataChunkGetVector(chunk, 0))
	return nil
}

// canCopyDirectly reports whether an Arrow array can be copied directly into the column's vectors, without any
// conversion.
func (c *columnConverter) canCopyDirectly(values arrow.Array) bool {
	field := c.wrapperStructType.(*arrow.StructType).Field(0)
	return !field.HasMetadata() && field.Type.ID() == values.DataType().ID()
}

// fillVector converts an Arrow array for DuckDB, and makes the vector out refer to the converted data.
func (c *columnConverter) fillVector(out bindings.Vector, values arrow.Array) error {
	values, err := normalizeArray(values)
	if err != nil {
		return fmt.Errorf("column %q of the records: %w", c.name, err)
	}
	defer values.Release()
	return c.withVector(values, func(v bindings.Vector) { bindings.VectorReferenceVector(out, v) })
}

func (c *columnConverter) close() {
	C.duckdb_destroy_arrow_converted_schema(&c.convertedSchema)
	bindings.DestroyLogicalType(&c.duckDBType)
}

// recoverAsError turns a panic into an error. Malformed records must not end the process, and a panic
// can't cross a callback from C.
func recoverAsError(err *error) {
	if p := recover(); p != nil {
		*err = fmt.Errorf("malformed records: %v", p)
	}
}
