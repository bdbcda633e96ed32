package native

// #include <stdlib.h>
// #include "arrow.h"
import "C"

import (
	"encoding/json"
	"errors"
	"fmt"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/cdata"
	bindings "github.com/duckdb/duckdb-go-bindings"
)

// This file converts a query's result to Arrow, through Arrow's C data interface.

// importSchema returns the result's Arrow schema.
func (r *Result) importSchema() (*arrow.Schema, error) {
	columns := int(bindings.ColumnCount(&r.result))
	if columns == 0 {
		return nil, errors.New("DuckDB returned no schema for the result")
	}

	types, names := make([]unsafe.Pointer, columns), make([]*C.char, columns)
	for i := range columns {
		logical := bindings.ColumnLogicalType(&r.result, bindings.IdxT(i))
		defer bindings.DestroyLogicalType(&logical)
		types[i] = logical.Ptr
		names[i] = C.CString(bindings.ColumnName(&r.result, bindings.IdxT(i)))
		defer C.free(unsafe.Pointer(names[i]))
	}

	var schema cdata.CArrowSchema
	failure := C.duckdb_to_arrow_schema(r.arrowOptions.Ptr, unsafe.SliceData(types), unsafe.SliceData(names),
		C.uint64_t(columns), (*C.struct_ArrowSchema)(unsafe.Pointer(&schema)))
	if err := consumeErrorData(failure); err != nil {
		return nil, err
	}
	return cdata.ImportCArrowSchema(&schema)
}

// importChunk converts a chunk to a batch, which the caller releases.
func (r *Result) importChunk(chunk bindings.DataChunk) (arrow.RecordBatch, error) {
	if err := checkIntervalOverflow(chunk, r.schema); err != nil {
		return nil, err
	}

	var out cdata.CArrowArray
	failure := C.duckdb_data_chunk_to_arrow(r.arrowOptions.Ptr, chunk.Ptr, (*C.struct_ArrowArray)(unsafe.Pointer(&out)))
	if err := consumeErrorData(failure); err != nil {
		return nil, err
	}

	batch, err := cdata.ImportCRecordBatchWithSchema(&out, r.schema)
	if err != nil {
		return nil, fmt.Errorf("cannot import DuckDB's result as Arrow records: %w", err)
	}
	for _, column := range batch.Columns() {
		clearNullIndices(column.Data())
	}
	return batch, nil
}

// clearNullIndices sets the dictionary index of each NULL in an ENUM column to zero, also inside nested types.
// DuckDB leaves these indices uninitialized, and Polars rejects an index outside the dictionary.
func clearNullIndices(d arrow.ArrayData) {
	for _, child := range d.Children() {
		clearNullIndices(child)
	}

	t, ok := d.DataType().(*arrow.DictionaryType)
	if !ok || d.NullN() == 0 || d.Len() == 0 {
		return
	}
	valid, indices := d.Buffers()[0].Bytes(), d.Buffers()[1].Bytes()
	for i := d.Offset(); i < d.Offset()+d.Len(); i++ {
		if bitutil.BitIsNotSet(valid, i) {
			clear(indices[i*t.Bytes():][:t.Bytes()])
		}
	}
}

// consumeErrorData converts the error data of a DuckDB function to an error, and frees the data. It returns nil if the
// function succeeded. DuckDB reports exceptions as JSON.
func consumeErrorData(data unsafe.Pointer) error {
	failure := bindings.ErrorData{Ptr: data}
	defer bindings.DestroyErrorData(&failure)
	if !bindings.ErrorDataHasError(failure) {
		return nil
	}

	message := bindings.ErrorDataMessage(failure)
	var e struct {
		Type    string `json:"exception_type"`
		Message string `json:"exception_message"`
	}
	if json.Unmarshal([]byte(message), &e) == nil {
		message = e.Type + " Error: " + e.Message
	}
	return newError(message)
}
