package sql

import (
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// IdentityQuery is the query that returns a batch unchanged. The record batches that it outputs implement
// processor.RowLocator, so each row can be traced to its file and offset.
const IdentityQuery = "SELECT * FROM batch"

// batchWithPositions is a record batch of the query's output that knows the input file and offset of each row.
type batchWithPositions struct {
	arrow.RecordBatch
	spans []rowSpan
}

// rowSpan is a range of rows in a text reader's batch, or in a Parquet file.
type rowSpan struct {
	batch    processor.RowLocator
	from, to int
}

// LocateRow returns a record's file and its offset there: in bytes for text, and in rows for Parquet.
func (p batchWithPositions) LocateRow(row int) (file string, offset int64) {
	for _, s := range p.spans {
		if row < s.to-s.from {
			return s.batch.LocateRow(s.from + row)
		}
		row -= s.to - s.from
	}
	return "", -1
}

// rowPositionQueue remembers the file and offset of each record while the records pass through DuckDB, which would lose
// them. The reader appends to the queue, and the writer of the result removes as many rows as it writes. This is
// correct only for IdentityQuery, which keeps all rows in their order.
type rowPositionQueue struct {
	lock  sync.Mutex
	spans []rowSpan
}

// addPartRanges queues the row range of each part, if that range is known.
func (q *rowPositionQueue) addPartRanges(parts []processor.Part) {
	for _, p := range parts {
		file := format.PositionedBatch{File: p.Name, FirstRowNumber: p.FromRow}
		q.spans = append(q.spans, rowSpan{batch: file, from: 0, to: int(max(p.ToRow-p.FromRow, 0))})
	}
}

// recordPositions passes the text reader's records through unchanged, and queues the file and offset of each record.
func (q *rowPositionQueue) recordPositions(records processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				q.lock.Lock()
				q.spans = append(q.spans, rowSpan{batch.(processor.RowLocator), 0, int(batch.NumRows())})
				q.lock.Unlock()
			}
			if !yield(batch, err) {
				return
			}
		}
	}
}

// dequeueRows removes the next `rows` rows from the queue, and returns where they came from.
func (q *rowPositionQueue) dequeueRows(rows int64) (taken []rowSpan) {
	q.lock.Lock()
	defer q.lock.Unlock()

	for left := int(rows); left > 0 && len(q.spans) > 0; {
		s := q.spans[0]
		s.to = min(s.to, s.from+left)
		taken = append(taken, s)
		left -= s.to - s.from

		q.spans[0].from = s.to
		if s.to == q.spans[0].to {
			q.spans[0] = rowSpan{} // drop the reference to the batch
			q.spans = q.spans[1:]
		}
	}
	return taken
}
