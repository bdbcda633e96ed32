//go:build cgo

package duckdb

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/processor"
)

// vectorRows is how many rows DuckDB handles at a time.
var vectorRows = int64(bindings.VectorSize())

// readAhead is how many batches wait for a query, so that it rarely waits for their producer.
const readAhead = 4

// errReread is a query that reads a stream twice.
var errReread = errors.New("a stream of records can be read once")

// Stream is a stream of records for a query. DuckDB asks for them from threads of its own, so
// a goroutine produces them: an iterator can't be pulled from a thread that called in from C.
type Stream struct {
	// Rows is the expected number of rows, for [DB.Attach]; GuessedRows if 0.
	Rows int64

	batches chan arrow.RecordBatch // nil until the producer runs
	ctx     context.Context
	cancel  context.CancelFunc
	schema  *arrow.Schema // nil when there are no records
	columns []*column     // since it was attached
	// project returns records with only some columns; nil if the records have all.
	project func(ctx context.Context, columns []int) processor.Records

	lock    sync.Mutex
	started bool              // a query reads it
	wanted  []wantedColumn    // by the query
	batch   arrow.RecordBatch // what is being read
	at      int64             // the next row of it
	err     error             // set before batches is closed
}

// wantedColumn gives a column's index in the stream's schema, in its batches, and in DuckDB's chunks.
type wantedColumn struct{ schema, batch, chunk int }

// NewStream starts a stream and waits for its first batch.
func NewStream(ctx context.Context, records processor.Records) (*Stream, error) {
	s := NewProjectedStream(ctx, nil, nil)
	s.start(records)
	if s.batch = <-s.batches; s.batch != nil {
		s.schema = s.batch.Schema()
		return s, nil
	}
	s.Close()
	return s, s.err
}

// NewProjectedStream returns a stream that produces only the columns that its query reads. When
// the query starts, project gets their indexes in the schema, and returns records with just those.
func NewProjectedStream(ctx context.Context, schema *arrow.Schema, project func(ctx context.Context, columns []int) processor.Records) *Stream {
	s := &Stream{schema: schema, project: project}
	s.ctx, s.cancel = context.WithCancel(ctx)
	return s
}

func (s *Stream) start(records processor.Records) {
	s.batches = make(chan arrow.RecordBatch, readAhead)
	go s.produce(s.ctx, records)
}

// produce hands batches over until they or the query's patience end.
func (s *Stream) produce(ctx context.Context, records processor.Records) {
	defer close(s.batches)
	defer recovered(&s.err)
	var first *arrow.Schema
	for batch, err := range records {
		if err == nil {
			first = cmp.Or(first, batch.Schema())
			err = checkTypes(first, batch)
		}
		if err != nil {
			s.err = err
			return
		}
		batch.Retain()
		select {
		case s.batches <- batch:
		case <-ctx.Done():
			batch.Release()
			s.err = context.Cause(ctx)
			return
		}
	}
}

// checkTypes refuses rows whose types differ from the first batch's. DuckDB would misread their memory.
func checkTypes(first *arrow.Schema, batch arrow.RecordBatch) error {
	if schema := batch.Schema(); schema != first && batch.NumRows() > 0 && !slices.EqualFunc(first.Fields(), schema.Fields(), sameLayout) {
		return processor.Fatal("a query's input changes its columns from %v to %v: declare the columns of the stage before it", first.Fields(), schema.Fields())
	}
	return nil
}

// sameLayout compares the types of two fields. It ignores names, metadata, the names of time zones
// and whether NULL is allowed.
func sameLayout(a, b arrow.Field) bool {
	if x, ok := a.Type.(*arrow.TimestampType); ok && x.TimeZone != "" {
		y, ok := b.Type.(*arrow.TimestampType)
		return ok && y.TimeZone != "" && x.Unit == y.Unit
	}
	x, nested := a.Type.(arrow.NestedType)
	if !nested || a.Type.ID() != b.Type.ID() {
		return arrow.TypeEqual(a.Type, b.Type)
	}
	if list, ok := a.Type.(*arrow.FixedSizeListType); ok && list.Len() != b.Type.(*arrow.FixedSizeListType).Len() {
		return false
	}
	return slices.EqualFunc(x.Fields(), b.Type.(arrow.NestedType).Fields(), sameLayout)
}

// Schema of the records; nil when there are none.
func (s *Stream) Schema() *arrow.Schema { return s.schema }

// Close ends the stream, waits for its producer and drops what it holds. The
// query that reads it must have ended. Afterwards Err is why its records ended
// early, and context.Canceled where the query did not want them all; nil when
// they were all read.
func (s *Stream) Close() {
	s.cancel()
	if s.batch != nil {
		s.batch.Release()
		s.batch = nil
	}
	if s.batches != nil {
		for batch := range s.batches {
			batch.Release()
		}
	}
	for _, column := range s.columns {
		column.close()
	}
	s.columns = nil
}

// Err is why the records ended early, once the stream is closed.
func (s *Stream) Err() error { return s.err }

// rows is a batch, to be released, and which of its rows are next, for one
// vector; nil at the end.
func (s *Stream) rows() (batch arrow.RecordBatch, from, to int64, err error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for s.batch == nil || s.at >= s.batch.NumRows() {
		if s.batch != nil {
			s.batch.Release()
		}
		if s.batch, s.at = <-s.batches, 0; s.batch == nil {
			return nil, 0, 0, s.err
		}
	}
	from = s.at
	s.at = min(from+vectorRows, s.batch.NumRows())
	s.batch.Retain()
	return s.batch, from, s.at, nil
}

// Attach makes StreamFunction give a stream's records, which must have a
// schema, until another stream is attached. The stream is closed after the
// query that reads it.
func (d *DB) Attach(s *Stream) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	if err := d.registerStreams(); err != nil {
		return err
	}
	if rows := cmp.Or(s.Rows, GuessedRows); rows > 2*d.streams.rows || 2*rows < d.streams.rows {
		d.streams.rows = rows
		d.forget() // the prepared queries may have the wrong join order
	}
	columns, err := newColumns(d.conn, s.schema)
	s.columns, d.streams.current = columns, s
	return err
}

// Reads tells how often a query over an attached stream would read it. The query is prepared
// then for [DB.Again].
func (d *DB) Reads(query string) (int, error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	s, err := d.prepare(query, true)
	if err != nil {
		return 0, err
	}
	return s.reads, nil
}
