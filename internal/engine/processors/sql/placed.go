package sql

import (
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Table is the query that returns a batch unchanged. The record batches that it outputs implement
// processor.Placed, so each row can be traced to its file and offset.
const Table = "SELECT * FROM batch"

// placedBatch is a record batch of the query's output that knows the input file and offset of each row.
type placedBatch struct {
	arrow.RecordBatch
	spans []span
}

// span is a range of rows in a text reader's batch, or in a Parquet file.
type span struct {
	batch    processor.Placed
	from, to int
}

// Place returns a record's file and its offset there: in bytes for text, and in rows for Parquet.
func (p placedBatch) Place(row int) (file string, offset int64) {
	for _, s := range p.spans {
		if row < s.to-s.from {
			return s.batch.Place(s.from + row)
		}
		row -= s.to - s.from
	}
	return "", -1
}

// placeQueue remembers the file and offset of each record while the records pass through DuckDB.
type placeQueue struct {
	lock  sync.Mutex
	spans []span
}

// addRows queues the row range of each part, if that range is known.
func (q *placeQueue) addRows(parts []processor.Part) {
	for _, p := range parts {
		q.spans = append(q.spans, span{format.Rows{File: p.Name, First: p.FromRow}, 0, int(max(p.ToRow-p.FromRow, 0))})
	}
}

// note passes the text reader's records through unchanged, and queues the file and offset of each record.
func (q *placeQueue) note(records processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				q.lock.Lock()
				q.spans = append(q.spans, span{batch.(processor.Placed), 0, int(batch.NumRows())})
				q.lock.Unlock()
			}
			if !yield(batch, err) {
				return
			}
		}
	}
}

// take removes the next `rows` rows from the queue, and returns where they came from.
func (q *placeQueue) take(rows int64) (taken []span) {
	q.lock.Lock()
	defer q.lock.Unlock()
	for left := int(rows); left > 0 && len(q.spans) > 0; {
		s := q.spans[0]
		s.to = min(s.to, s.from+left)
		taken = append(taken, s)
		left = left - (s.to - s.from)
		q.spans[0].from = s.to
		if s.to == q.spans[0].to {
			q.spans[0], q.spans = span{}, q.spans[1:]
		}
	}
	return taken
}
