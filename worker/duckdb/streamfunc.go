//go:build cgo

package duckdb

// #include <stdlib.h>
// #include "arrow.h"
import "C"

import (
	"runtime/cgo"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow/array"
	bindings "github.com/duckdb/duckdb-go-bindings"
)

// streams is what an instance's table function of streams works on.
type streams struct {
	threads int
	handle  *cgo.Handle // in C's memory; nil until the function is registered
	current *Stream
	binds   int // how often the function was bound
}

// guessedRows is how many rows DuckDB is told to expect of a stream: enough to
// plan for many, since nobody knows.
const guessedRows = 1 << 20

// registerStreams makes the table function, once.
func (d *DB) registerStreams() error {
	if d.streams.handle != nil {
		return nil
	}
	d.streams.threads = max(d.threads, 1)
	d.streams.handle = (*cgo.Handle)(C.malloc(C.size_t(unsafe.Sizeof(cgo.Handle(0)))))
	*d.streams.handle = cgo.NewHandle(&d.streams)
	function := bindings.CreateTableFunction()
	defer bindings.DestroyTableFunction(&function)
	bindings.TableFunctionSetName(function, StreamFunction)
	bindings.TableFunctionSetExtraInfo(function, unsafe.Pointer(d.streams.handle), nil)
	bindings.TableFunctionSetBind(function, C.millrace_stream_bind())
	bindings.TableFunctionSetInit(function, C.millrace_stream_init())
	bindings.TableFunctionSetFunction(function, C.millrace_stream_next())
	bindings.TableFunctionSupportsProjectionPushdown(function, true)
	if bindings.RegisterTableFunction(d.conn, function) == bindings.StateError {
		return &Error{Kind: KindInternal, Message: "DuckDB took no table function for streams"}
	}
	return nil
}

// free drops what C's side of the instance holds.
func (s *streams) free() {
	if s.handle != nil {
		s.handle.Delete()
		C.free(unsafe.Pointer(s.handle))
		s.handle = nil
	}
}

// streamsOf are the streams that a callback's extra info stands for.
func streamsOf(extra unsafe.Pointer) *streams {
	return (*cgo.Handle)(extra).Value().(*streams)
}

//export millraceStreamBind
func millraceStreamBind(p unsafe.Pointer) {
	info := bindings.BindInfo{Ptr: p}
	s := streamsOf(bindings.BindGetExtraInfo(info))
	s.binds++
	if s.current == nil {
		bindings.BindSetError(info, "no records are attached")
		return
	}
	bindings.BindSetCardinality(info, guessedRows, false)
	for _, column := range s.current.columns {
		bindings.BindAddResultColumn(info, column.name, column.duck)
	}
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
	if err := s.current.begin(wanted); err != nil {
		bindings.InitSetError(info, err.Error())
	}
}

// begin readies the stream for the one query that reads it.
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
			continue // a query that only counts asks for a column that is not there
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
	if err := streamsOf(bindings.FunctionGetExtraInfo(info)).current.next(chunk); err != nil {
		bindings.FunctionSetError(info, err.Error())
	}
}

// next fills a chunk with the next rows; it stays empty at the end.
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
