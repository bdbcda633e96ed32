package sources

import "time"

// Fill takes more records that arrived before the given time, until the pieces hold a multiple of n records or no
// record is waiting.
func (b *Buffer) Fill(pieces []Piece, n int, before time.Time) []Piece {
	if n <= 1 {
		return pieces
	}
	records, bytes := b.measure(pieces)
	for wanted := (records + n - 1) / n * n; records < wanted; {
		more := b.Take(int64(max((wanted-records)*bytes/records/4, 1)), before, nil) // the next records may be shorter
		if len(more) == 0 {
			break
		}
		moreRecords, moreBytes := b.measure(more)
		pieces, records, bytes = append(pieces, more...), records+moreRecords, bytes+moreBytes
	}
	return together(pieces)
}

func (b *Buffer) measure(pieces []Piece) (records, bytes int) {
	for _, p := range pieces {
		n := len(p.Ends)
		if p.Ends == nil {
			_, n = b.Dialect.Whole(p.Text, true)
		}
		records, bytes = records+n, bytes+len(p.Text)
	}
	return records, bytes
}
