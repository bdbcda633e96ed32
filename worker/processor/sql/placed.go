package sql

import (
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/worker/processor"
)

// Table is the query for a batch's records as they are. The records of its answer know
// their places.
const Table = "SELECT * FROM batch"

// withPlaces adds places to the next records of the query Table, which keeps their order.
func (r *run) withPlaces(batch arrow.RecordBatch) arrow.RecordBatch {
	if len(r.in.Parts) > 0 && r.in.Parts[0].Open != nil {
		return placedText{batch, r.places.take(batch.NumRows())}
	}
	return placedRows{batch, r.in.Parts, r.written}
}

// placedRows are rows of Parquet files.
type placedRows struct {
	arrow.RecordBatch
	parts []processor.Part
	from  int64 // the number of rows before these
}

// Place returns a row's file and its number there.
func (p placedRows) Place(row int) (file string, offset int64) {
	left := p.from + int64(row)
	for _, part := range p.parts {
		if left < part.ToRow-part.FromRow {
			return part.Name, part.FromRow + left
		}
		left -= part.ToRow - part.FromRow
	}
	return "", -1
}

// placedText are records of a text.
type placedText struct {
	arrow.RecordBatch
	spans []span
}

// span is some rows of a batch of the text reader.
type span struct {
	batch    processor.Placed
	from, to int
}

// Place returns a record's file and its offset in bytes.
func (p placedText) Place(row int) (file string, offset int64) {
	for _, s := range p.spans {
		if row < s.to-s.from {
			return s.batch.Place(s.from + row)
		}
		row -= s.to - s.from
	}
	return "", -1
}

// placeQueue holds the places of records while they pass through DuckDB.
type placeQueue struct {
	lock  sync.Mutex
	spans []span
}

// note passes on the records of the text reader, and queues their places.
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

// take removes the places of the next rows.
func (q *placeQueue) take(rows int64) (taken []span) {
	q.lock.Lock()
	defer q.lock.Unlock()
	for left := int(rows); left > 0 && len(q.spans) > 0; {
		s := q.spans[0]
		s.to = min(s.to, s.from+left)
		taken, left = append(taken, s), left-(s.to-s.from)
		if q.spans[0].from = s.to; s.to == q.spans[0].to {
			q.spans[0], q.spans = span{}, q.spans[1:]
		}
	}
	return taken
}
