//go:build cgo

package duckdb

// #include <stdlib.h>
// #include "arrow.h"
import "C"

import (
	"encoding/json"
	"errors"
	"fmt"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/cdata"
	bindings "github.com/duckdb/duckdb-go-bindings"
)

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
	failure := C.duckdb_to_arrow_schema(r.options.Ptr, unsafe.SliceData(types), unsafe.SliceData(names),
		C.uint64_t(columns), (*C.struct_ArrowSchema)(unsafe.Pointer(&schema)))
	if err := takeError(failure); err != nil {
		return nil, err
	}
	found, err := cdata.ImportCArrowSchema(&schema)
	if err != nil {
		return nil, err
	}
	fields := found.Fields()
	for i := range fields {
		fields[i] = typed(fields[i], bindings.ColumnLogicalType(&r.result, bindings.IdxT(i)))
	}
	return arrow.NewSchema(fields, nil), nil
}

// importChunk converts a chunk to a batch, which the caller releases.
func (r *Result) importChunk(chunk bindings.DataChunk) (arrow.RecordBatch, error) {
	var out cdata.CArrowArray
	failure := C.duckdb_data_chunk_to_arrow(r.options.Ptr, chunk.Ptr, (*C.struct_ArrowArray)(unsafe.Pointer(&out)))
	if err := takeError(failure); err != nil {
		return nil, err
	}
	batch, err := cdata.ImportCRecordBatchWithSchema(&out, r.schema)
	if err != nil {
		return nil, fmt.Errorf("take DuckDB's records: %w", err)
	}
	return batch, nil
}

// takeError converts and frees the error data of a DuckDB function; nil if it has succeeded. Exceptions
// arrive as JSON.
func takeError(data unsafe.Pointer) error {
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
