package native

// #include <stdlib.h>
// #include "arrow.h"
import "C"

import (
	"cmp"
	"runtime/cgo"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow/array"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file implements the SQL table function StreamFunctionName, which reads the attached Stream or an attached Table.
// DuckDB calls it through four callbacks, which stream.c exposes as C function pointers:
//
//   - millraceStreamBind declares the columns and the estimated row count, when a query is prepared.
//   - millraceStreamInit starts a scan of the columns that the query needs, each time the query runs.
//   - millraceStreamNext fills one chunk of rows. Several of DuckDB's threads may call it at once.
//   - millraceStreamDrop frees a handle that bind or init has created, and ends the scan of a Table.
//
// The callbacks run on behalf of a caller that already holds DB.lock, so they must not acquire it.

// streamFunctionState holds the state of the table function StreamFunctionName in one DuckDB instance.
type streamFunctionState struct {
	threads         int
	handle          unsafe.Pointer // nil until the function is registered
	attachedStream  *Stream
	plannedRowCount int64 // the row count that the prepared queries assume for the current stream
	bindCount       int   // how many times DuckDB has bound StreamFunctionName to the current stream
	tablesByName    map[string]*Table
}

// newCgoHandle returns a handle for a Go value. C code may keep the handle, and frees it with millraceStreamDrop.
func newCgoHandle(value any) unsafe.Pointer {
	p := C.malloc(C.size_t(unsafe.Sizeof(cgo.Handle(0))))
	*(*C.uintptr_t)(p) = C.uintptr_t(cgo.NewHandle(value))
	return p
}

// cgoHandleValue returns the value of a handle; nil for a nil handle.
func cgoHandleValue(handle unsafe.Pointer) any {
	if handle == nil {
		return nil
	}
	return (*cgo.Handle)(handle).Value()
}

//export millraceStreamDrop
func millraceStreamDrop(handle unsafe.Pointer) {
	if s, ok := cgoHandleValue(handle).(tableScan); ok {
		s.end()
	}
	(*cgo.Handle)(handle).Delete()
	C.free(handle)
}

// registerStreamFunction registers StreamFunctionName with the instance, unless that has already happened.
func (d *DB) registerStreamFunction() error {
	if d.streamFunc.handle != nil {
		return nil
	}

	d.streamFunc.threads = max(d.threads, 1)
	d.streamFunc.handle = newCgoHandle(&d.streamFunc)
	d.streamFunc.tablesByName = map[string]*Table{}

	text := bindings.CreateLogicalType(bindings.TypeVarchar)
	defer bindings.DestroyLogicalType(&text)
	function := bindings.CreateTableFunction()
	defer bindings.DestroyTableFunction(&function)
	bindings.TableFunctionSetName(function, duckdb.StreamFunctionName)
	bindings.TableFunctionAddNamedParameter(function, duckdb.TableParameterName, text)
	bindings.TableFunctionSetExtraInfo(function, d.streamFunc.handle, nil)
	bindings.TableFunctionSetBind(function, C.millrace_stream_bind())
	bindings.TableFunctionSetInit(function, C.millrace_stream_init())
	bindings.TableFunctionSetFunction(function, C.millrace_stream_next())
	bindings.TableFunctionSupportsProjectionPushdown(function, true)

	if bindings.RegisterTableFunction(d.conn, function) == bindings.StateError {
		return &duckdb.Error{Kind: duckdb.KindInternal, Message: "cannot register the table function for streams with DuckDB"}
	}
	return nil
}

// freeHandle releases the C resources of s.
func (s *streamFunctionState) freeHandle() {
	if s.handle != nil {
		millraceStreamDrop(s.handle)
		s.handle = nil
	}
}

// stateFromExtraInfo returns the state that a callback's extra info points to.
func stateFromExtraInfo(extra unsafe.Pointer) *streamFunctionState {
	return cgoHandleValue(extra).(*streamFunctionState)
}

//export millraceStreamBind
func millraceStreamBind(p unsafe.Pointer) {
	info := bindings.BindInfo{Ptr: p}
	s := stateFromExtraInfo(bindings.BindGetExtraInfo(info))

	var columns []*columnConverter
	rows := s.plannedRowCount
	if name := bindings.BindGetNamedParameter(info, duckdb.TableParameterName); name.Ptr != nil {
		defer bindings.DestroyValue(&name)
		if t := s.lookUpTable(name); t != nil {
			columns, rows = t.converters, cmp.Or(t.estimatedRows, duckdb.DefaultRowEstimate)
			bindings.BindSetBindData(info, newCgoHandle(t), C.millrace_stream_drop())
		}
	} else {
		s.bindCount++
		if s.attachedStream != nil {
			columns = s.attachedStream.converters
		}
	}

	if len(columns) == 0 {
		bindings.BindSetError(info, "no records are attached")
		return
	}
	bindings.BindSetCardinality(info, bindings.IdxT(max(rows, 1)), false)
	for _, column := range columns {
		bindings.BindAddResultColumn(info, column.name, column.duckDBType)
	}
}

// lookUpTable returns the attached table with the given name, or nil if there is none. The name may be a DuckDB value
// of any type, because it can come from a user's query.
func (s *streamFunctionState) lookUpTable(name bindings.Value) *Table {
	if bindings.IsNullValue(name) {
		return nil
	}
	return s.tablesByName[bindings.GetVarchar(name)]
}

//export millraceStreamInit
func millraceStreamInit(p unsafe.Pointer) {
	info := bindings.InitInfo{Ptr: p}
	s := stateFromExtraInfo(bindings.InitGetExtraInfo(info))
	bindings.InitSetMaxThreads(info, bindings.IdxT(s.threads))
	wanted := make([]int, bindings.InitGetColumnCount(info))
	for i := range wanted {
		wanted[i] = int(bindings.InitGetColumnIndex(info, bindings.IdxT(i)))
	}

	stream := s.attachedStream
	if t, ok := cgoHandleValue(bindings.InitGetBindData(info)).(*Table); ok {
		started, err := t.startScan()
		if err != nil {
			bindings.InitSetError(info, err.Error())
			return
		}
		bindings.InitSetInitData(info, newCgoHandle(started), C.millrace_stream_drop())
		stream = started.Stream
	}
	if err := stream.beginScan(wanted); err != nil {
		bindings.InitSetError(info, err.Error())
	}
}

// beginScan prepares the stream for a query that reads the given columns. A stream can begin only once.
func (s *Stream) beginScan(columns []int) error {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.hasScanStarted {
		return errStreamAlreadyRead
	}
	s.hasScanStarted = true

	var known []int
	for i, c := range columns {
		if c < 0 || c >= len(s.converters) {
			continue // skip the dummy column that DuckDB requests if a query only counts rows
		}
		w := projectedColumn{schemaIndex: c, batchIndex: c, chunkIndex: i}
		if s.readColumns != nil {
			w.batchIndex = len(known)
		}
		known = append(known, c)
		s.projectedColumns = append(s.projectedColumns, w)
	}

	if s.readColumns != nil {
		s.startProducer(s.readColumns(s.ctx, known))
	}
	return nil
}

//export millraceStreamNext
func millraceStreamNext(p, out unsafe.Pointer) {
	info, chunk := bindings.FunctionInfo{Ptr: p}, bindings.DataChunk{Ptr: out}
	stream := stateFromExtraInfo(bindings.FunctionGetExtraInfo(info)).attachedStream
	if s, ok := cgoHandleValue(bindings.FunctionGetInitData(info)).(tableScan); ok {
		stream = s.Stream
	}
	if err := stream.fillNextChunk(chunk); err != nil {
		bindings.FunctionSetError(info, err.Error())
	}
}

// fillNextChunk fills a chunk with the next rows. At the end of the stream, it leaves the chunk empty.
func (s *Stream) fillNextChunk(out bindings.DataChunk) (err error) {
	defer recoverAsError(&err)
	batch, from, to, err := s.takeNextRows()
	if err != nil || batch == nil {
		return err
	}
	defer batch.Release()

	for _, w := range s.projectedColumns {
		column, vector := s.converters[w.schemaIndex], bindings.DataChunkGetVector(out, bindings.IdxT(w.chunkIndex))
		if column.canCopyDirectly(batch.Column(w.batchIndex)) && tryCopyToVector(vector, batch.Column(w.batchIndex), int(from), int(to)) {
			continue
		}
		values := array.NewSlice(batch.Column(w.batchIndex), from, to)
		err := column.fillVector(vector, values)
		values.Release()
		if err != nil {
			return err
		}
	}
	bindings.DataChunkSetSize(out, bindings.IdxT(to-from))
	return nil
}
