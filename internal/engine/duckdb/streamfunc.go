//go:build cgo

package duckdb

// #include <stdlib.h>
// #include "arrow.h"
import "C"

import (
	"cmp"
	"runtime/cgo"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow/array"
	bindings "github.com/duckdb/duckdb-go-bindings"
)

// streams holds the state of the table function StreamFunction in one DuckDB instance.
type streams struct {
	threads int
	handle  unsafe.Pointer // nil until the function is registered
	current *Stream
	rows    int64 // the row count that the prepared queries assume for the current stream
	binds   int   // how many times DuckDB has bound StreamFunction to the current stream
	tables  map[string]*Table
}

// newHandle returns a handle for a Go value. C code may keep the handle, and frees it with millraceStreamDrop.
func newHandle(value any) unsafe.Pointer {
	p := C.malloc(C.size_t(unsafe.Sizeof(cgo.Handle(0))))
	*(*C.uintptr_t)(p) = C.uintptr_t(cgo.NewHandle(value))
	return p
}

// valueOf returns the value of a handle; nil for a nil handle.
func valueOf(handle unsafe.Pointer) any {
	if handle == nil {
		return nil
	}
	return (*cgo.Handle)(handle).Value()
}

//export millraceStreamDrop
func millraceStreamDrop(handle unsafe.Pointer) {
	if s, ok := valueOf(handle).(scan); ok {
		s.end()
	}
	(*cgo.Handle)(handle).Delete()
	C.free(handle)
}

// registerStreams registers StreamFunction with the instance, unless that has already happened.
func (d *DB) registerStreams() error {
	if d.streams.handle != nil {
		return nil
	}
	d.streams.threads = max(d.threads, 1)
	d.streams.handle, d.streams.tables = newHandle(&d.streams), map[string]*Table{}
	text := bindings.CreateLogicalType(bindings.TypeVarchar)
	defer bindings.DestroyLogicalType(&text)
	function := bindings.CreateTableFunction()
	defer bindings.DestroyTableFunction(&function)
	bindings.TableFunctionSetName(function, StreamFunction)
	bindings.TableFunctionAddNamedParameter(function, tableParameter, text)
	bindings.TableFunctionSetExtraInfo(function, d.streams.handle, nil)
	bindings.TableFunctionSetBind(function, C.millrace_stream_bind())
	bindings.TableFunctionSetInit(function, C.millrace_stream_init())
	bindings.TableFunctionSetFunction(function, C.millrace_stream_next())
	bindings.TableFunctionSupportsProjectionPushdown(function, true)
	if bindings.RegisterTableFunction(d.conn, function) == bindings.StateError {
		return &Error{Kind: KindInternal, Message: "DuckDB took no table function for streams"}
	}
	return nil
}

// free releases the C resources of s.
func (s *streams) free() {
	if s.handle != nil {
		millraceStreamDrop(s.handle)
		s.handle = nil
	}
}

// streamsOf returns the streams that a callback's extra info points to.
func streamsOf(extra unsafe.Pointer) *streams { return valueOf(extra).(*streams) }

//export millraceStreamBind
func millraceStreamBind(p unsafe.Pointer) {
	info := bindings.BindInfo{Ptr: p}
	s := streamsOf(bindings.BindGetExtraInfo(info))
	var columns []*column
	rows := s.rows
	if name := bindings.BindGetNamedParameter(info, tableParameter); name.Ptr != nil {
		defer bindings.DestroyValue(&name)
		if t := s.table(name); t != nil {
			columns, rows = t.columns, cmp.Or(t.rows, GuessedRows)
			bindings.BindSetBindData(info, newHandle(t), C.millrace_stream_drop())
		}
	} else {
		s.binds++
		if s.current != nil {
			columns = s.current.columns
		}
	}
	if len(columns) == 0 {
		bindings.BindSetError(info, "no records are attached")
		return
	}
	bindings.BindSetCardinality(info, bindings.IdxT(max(rows, 1)), false)
	for _, column := range columns {
		bindings.BindAddResultColumn(info, column.name, column.duck)
	}
}

// table returns the attached table with the given name, or nil if there is none. The name may be a DuckDB value of
// any type, because it can come from a user's query.
func (s *streams) table(name bindings.Value) *Table {
	if bindings.IsNullValue(name) {
		return nil
	}
	return s.tables[bindings.GetVarchar(name)]
}

//export millraceStreamInit
func millraceStreamInit(p unsafe.Pointer) {
	info := bindings.InitInfo{Ptr: p}
	s := streamsOf(bindings.InitGetExtraInfo(info))
	bindings.InitSetMaxThreads(info, bindings.IdxT(s.threads))
	wanted := make([]int, bindings.InitGetColumnCount(info))
	for i := range wanted {
		wanted[i] = int(bindings.InitGetColumnIndex(info, bindings.IdxT(i)))
	}
	stream := s.current
	if t, ok := valueOf(bindings.InitGetBindData(info)).(*Table); ok {
		started, err := t.scan()
		if err != nil {
			bindings.InitSetError(info, err.Error())
			return
		}
		bindings.InitSetInitData(info, newHandle(started), C.millrace_stream_drop())
		stream = started.Stream
	}
	if err := stream.begin(wanted); err != nil {
		bindings.InitSetError(info, err.Error())
	}
}

// begin prepares the stream for a query that reads the given columns. A stream can begin only once.
func (s *Stream) begin(columns []int) error {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.started {
		return errReread
	}
	s.started = true
	var known []int
	for i, c := range columns {
		if c < 0 || c >= len(s.columns) {
			continue // skip the dummy column that DuckDB requests if a query only counts rows
		}
		w := wantedColumn{schema: c, batch: c, chunk: i}
		if s.project != nil {
			w.batch = len(known)
		}
		known, s.wanted = append(known, c), append(s.wanted, w)
	}
	if s.project != nil {
		s.start(s.project(s.ctx, known))
	}
	return nil
}

//export millraceStreamNext
func millraceStreamNext(p, out unsafe.Pointer) {
	info, chunk := bindings.FunctionInfo{Ptr: p}, bindings.DataChunk{Ptr: out}
	stream := streamsOf(bindings.FunctionGetExtraInfo(info)).current
	if s, ok := valueOf(bindings.FunctionGetInitData(info)).(scan); ok {
		stream = s.Stream
	}
	if err := stream.next(chunk); err != nil {
		bindings.FunctionSetError(info, err.Error())
	}
}

// next fills a chunk with the next rows. At the end of the stream, it leaves the chunk empty.
func (s *Stream) next(out bindings.DataChunk) (err error) {
	defer recovered(&err)
	batch, from, to, err := s.rows()
	if err != nil || batch == nil {
		return err
	}
	defer batch.Release()
	for _, w := range s.wanted {
		column, vector := s.columns[w.schema], bindings.DataChunkGetVector(out, bindings.IdxT(w.chunk))
		if column.copies(batch.Column(w.batch)) && copyRows(vector, batch.Column(w.batch), int(from), int(to)) {
			continue
		}
		values := array.NewSlice(batch.Column(w.batch), from, to)
		err := column.fill(vector, values)
		values.Release()
		if err != nil {
			return err
		}
	}
	bindings.DataChunkSetSize(out, bindings.IdxT(to-from))
	return nil
}
