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

// readAhead is the number of batches that are buffered for a query, so that the query rarely waits for the
// producer.
const readAhead = 4

// errReread is the error for a query that reads a stream twice.
var errReread = errors.New("a stream of records can be read once")

// Stream is a stream of records that a query can read. A separate goroutine produces the records. That is
// necessary because DuckDB requests records from its own C threads, and a Go iterator can't be pulled from such a
// thread.
type Stream struct {
	// Rows is the expected number of rows, which [DB.Attach] passes to DuckDB's optimizer. If it is 0, GuessedRows
	// is used.
	Rows int64

	batches chan arrow.RecordBatch // nil until the producer runs
	ctx     context.Context
	cancel  context.CancelFunc
	schema  *arrow.Schema // nil when there are no records
	columns []*column     // set when the stream is attached
	// project returns records with only the given columns. It is nil if the records always have all columns.
	project func(ctx context.Context, columns []int) processor.Records

	lock    sync.Mutex
	started bool              // a query has started to read the stream
	wanted  []wantedColumn    // the columns that the query reads
	batch   arrow.RecordBatch // the batch that is being read
	at      int64             // the index of the next row in batch
	err     error             // the producer's error; set before the channel batches is closed
}

// wantedColumn holds a column's three indexes: in the stream's schema, in the stream's batches, and in DuckDB's
// chunks.
type wantedColumn struct{ schema, batch, chunk int }

// NewStream starts a stream and waits for its first batch.
func NewStream(ctx context.Context, records processor.Records) (*Stream, error) {
	s := NewProjectedStream(ctx, nil, nil)
	s.start(records)
	s.batch = <-s.batches
	if s.batch != nil {
		s.schema = s.batch.Schema()
		return s, nil
	}
	s.Close()
	return s, s.err
}

// NewProjectedStream returns a stream that produces only the columns that its query reads. When the query starts,
// the stream calls the given function with the indexes of these columns in the schema. The function must return
// records that have just these columns.
func NewProjectedStream(
	ctx context.Context, schema *arrow.Schema, project func(ctx context.Context, columns []int) processor.Records,
) *Stream {
	s := &Stream{schema: schema, project: project}
	s.ctx, s.cancel = context.WithCancel(ctx)
	return s
}

func (s *Stream) start(records processor.Records) {
	s.batches = make(chan arrow.RecordBatch, readAhead)
	go s.produce(s.ctx, records)
}

// produce sends batches to the query until the records end or ctx is cancelled.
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

// checkTypes returns an error if a batch's column types differ from those of the stream's first batch. DuckDB
// would misread the memory of such a batch.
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

// Schema returns the schema of the records, or nil if there are none.
func (s *Stream) Schema() *arrow.Schema { return s.schema }

// Close ends the stream, waits for its producer, and releases the buffered batches. The query that reads the
// stream must have ended. Afterwards, Err returns nil if all records were read, context.Canceled if the query
// stopped reading early, or else the error that ended the records.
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

// Err returns the reason why the records ended early. Call it after Close.
func (s *Stream) Err() error { return s.err }

// rows returns the next rows, at most one vector's worth, as the range [from, to) of a batch. The caller releases
// the batch. At the end of the stream, the batch is nil.
func (s *Stream) rows() (batch arrow.RecordBatch, from, to int64, err error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for s.batch == nil || s.at >= s.batch.NumRows() {
		if s.batch != nil {
			s.batch.Release()
		}
		s.batch = <-s.batches
		s.at = 0
		if s.batch == nil {
			return nil, 0, 0, s.err
		}
	}
	from = s.at
	s.at = min(from+vectorRows, s.batch.NumRows())
	s.batch.Retain()
	return s.batch, from, s.at, nil
}

// Attach makes StreamFunction return a stream's records, until another stream is attached. The stream must have a
// schema. Close the stream only after the query that reads it has ended.
func (d *DB) Attach(s *Stream) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	if err := d.registerStreams(); err != nil {
		return err
	}
	if rows := cmp.Or(s.Rows, GuessedRows); rows > 2*d.streams.rows || 2*rows < d.streams.rows {
		d.streams.rows = rows
		// The row count has changed a lot, so drop the prepared queries, whose join order may no longer suit it.
		d.forget()
	}
	columns, err := newColumns(d.conn, s.schema)
	s.columns = columns
	d.streams.current = s
	return err
}

// Reads returns how many times a query would read the attached stream. The query stays prepared for [DB.Again].
func (d *DB) Reads(query string) (int, error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	s, err := d.prepare(query, true)
	if err != nil {
		return 0, err
	}
	return s.reads, nil
}
