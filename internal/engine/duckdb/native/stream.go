//go:build cgo

package native

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A Stream carries Arrow records from Go into a query. Its life has four steps:
//
//  1. NewStream starts the goroutine that produces the records. NewProjectedStream postpones that until the query
//     starts, when the needed columns are known.
//  2. DB.AttachStream makes the stream the source of the SQL table function StreamFunctionName.
//  3. DuckDB's threads call takeNextRows, through the callbacks in streamfunc.go, until the records end.
//  4. After the query has ended, Close stops the producer, and Err reports whether it failed.

// rowsPerVector is how many rows DuckDB handles at a time.
var rowsPerVector = int64(bindings.VectorSize())

// readAheadBatches is the number of batches that are buffered for a query, so that the query rarely waits for the
// producer.
const readAheadBatches = 4

// errStreamAlreadyRead is the error for a query that reads a stream twice.
var errStreamAlreadyRead = errors.New("a stream of records can be read once")

// Stream is a stream of records that a query can read. A separate goroutine produces the records. That is
// necessary because DuckDB requests records from its own C threads, and a Go iterator can't be pulled from such a
// thread.
type Stream struct {
	estimatedRows int64 // see SetEstimatedRows

	batches    chan arrow.RecordBatch // nil until the producer runs
	ctx        context.Context
	cancel     context.CancelFunc
	schema     *arrow.Schema      // nil when there are no records
	converters []*columnConverter // set when the stream is attached
	// readColumns returns records with only the given columns. It is nil if the records always have all columns.
	readColumns func(ctx context.Context, columns []int) processor.Records

	lock             sync.Mutex
	hasScanStarted   bool              // a query has started to read the stream
	projectedColumns []projectedColumn // the columns that the query reads
	currentBatch     arrow.RecordBatch // the batch that is being read
	nextRow          int64             // the index of the next row in currentBatch
	err              error             // the producer's error; set before the channel batches is closed
}

// projectedColumn holds a column's three indexes: in the stream's schema, in the stream's batches, and in DuckDB's
// chunks.
type projectedColumn struct{ schemaIndex, batchIndex, chunkIndex int }

// NewStream implements duckdb.Driver.
func (driver) NewStream(ctx context.Context, records processor.Records) (duckdb.Stream, error) {
	s := &Stream{}
	s.ctx, s.cancel = context.WithCancel(ctx)
	s.startProducer(records)
	s.currentBatch = <-s.batches
	if s.currentBatch != nil {
		s.schema = s.currentBatch.Schema()
		return s, nil
	}

	s.Close()
	return s, s.err
}

// NewProjectedStream implements duckdb.Driver.
func (driver) NewProjectedStream(
	ctx context.Context, schema *arrow.Schema, project func(ctx context.Context, columns []int) processor.Records,
) duckdb.Stream {
	s := &Stream{schema: schema, readColumns: project}
	s.ctx, s.cancel = context.WithCancel(ctx)
	return s
}

func (s *Stream) startProducer(records processor.Records) {
	s.batches = make(chan arrow.RecordBatch, readAheadBatches)
	go s.produceBatches(s.ctx, records)
}

// produceBatches sends batches to the query until the records end or ctx is cancelled.
func (s *Stream) produceBatches(ctx context.Context, records processor.Records) {
	defer close(s.batches)
	defer recoverAsError(&s.err)

	var first *arrow.Schema
	for batch, err := range records {
		if err == nil {
			first = cmp.Or(first, batch.Schema())
			err = checkSameColumnTypes(first, batch)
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

// checkSameColumnTypes returns an error if a batch's column types differ from those of the stream's first batch. DuckDB
// would misread the memory of such a batch.
func checkSameColumnTypes(first *arrow.Schema, batch arrow.RecordBatch) error {
	schema := batch.Schema()
	if schema == first || batch.NumRows() == 0 {
		return nil
	}
	if !slices.EqualFunc(first.Fields(), schema.Fields(), haveSameMemoryLayout) {
		return processor.Fatal("a query's input changes its columns from %v to %v: declare the columns of the stage before it",
			first.Fields(), schema.Fields())
	}
	return nil
}

// haveSameMemoryLayout compares the types of two fields. It ignores names, metadata, the names of time zones
// and whether NULL is allowed.
func haveSameMemoryLayout(a, b arrow.Field) bool {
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
	return slices.EqualFunc(x.Fields(), b.Type.(arrow.NestedType).Fields(), haveSameMemoryLayout)
}

// Schema implements duckdb.Stream.
func (s *Stream) Schema() *arrow.Schema { return s.schema }

// SetEstimatedRows implements duckdb.Stream.
func (s *Stream) SetEstimatedRows(rows int64) { s.estimatedRows = rows }

// Close implements duckdb.Stream.
func (s *Stream) Close() {
	s.cancel()
	if s.currentBatch != nil {
		s.currentBatch.Release()
		s.currentBatch = nil
	}
	if s.batches != nil {
		for batch := range s.batches {
			batch.Release()
		}
	}
	for _, column := range s.converters {
		column.close()
	}
	s.converters = nil
}

// Err implements duckdb.Stream.
func (s *Stream) Err() error { return s.err }

// takeNextRows returns the next rows, at most one vector's worth, as the range [from, to) of a batch. The caller
// releases the batch. At the end of the stream, the batch is nil.
func (s *Stream) takeNextRows() (batch arrow.RecordBatch, from, to int64, err error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for s.currentBatch == nil || s.nextRow >= s.currentBatch.NumRows() {
		if s.currentBatch != nil {
			s.currentBatch.Release()
		}
		s.currentBatch = <-s.batches
		s.nextRow = 0
		if s.currentBatch == nil {
			return nil, 0, 0, s.err
		}
	}

	from = s.nextRow
	s.nextRow = min(from+rowsPerVector, s.currentBatch.NumRows())
	s.currentBatch.Retain()
	return s.currentBatch, from, s.nextRow, nil
}

// AttachStream implements duckdb.DB.
func (d *DB) AttachStream(stream duckdb.Stream) error {
	s := stream.(*Stream)
	d.lock.Lock()
	defer d.lock.Unlock()
	if err := d.registerStreamFunction(); err != nil {
		return err
	}

	// If the row count has more than doubled or halved, drop the prepared queries, whose join order may no longer suit
	// it.
	rows := cmp.Or(s.estimatedRows, duckdb.DefaultRowEstimate)
	if planned := d.streamFunc.plannedRowCount; rows > 2*planned || 2*rows < planned {
		d.streamFunc.plannedRowCount = rows
		d.clearPreparedLocked()
	}

	columns, err := newColumnConverters(d.conn, s.schema)
	s.converters = columns
	d.streamFunc.attachedStream = s
	return err
}

// CountStreamScans implements duckdb.DB.
func (d *DB) CountStreamScans(query string) (int, error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	s, err := d.prepare(query, true)
	if err != nil {
		return 0, err
	}
	return s.streamScanCount, nil
}
