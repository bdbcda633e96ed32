package sources

import "time"

// Fill tops up the pieces from the buffer until they hold a multiple of n records, or no record is left. It takes
// only records that arrived before the given time.
func (b *Buffer) Fill(pieces []Piece, n int, before time.Time) []Piece {
	if n <= 1 {
		return pieces
	}
	records, bytes := b.measure(pieces)
	for wanted := (records + n - 1) / n * n; records < wanted; {
		// Take only a quarter of the estimated bytes, so as not to overshoot if the next records are shorter.
		more := b.Take(int64(max((wanted-records)*bytes/records/4, 1)), before, nil)
		if len(more) == 0 {
			break
		}
		moreRecords, moreBytes := b.measure(more)
		pieces = append(pieces, more...)
		records += moreRecords
		bytes += moreBytes
	}
	return together(pieces)
}

func (b *Buffer) measure(pieces []Piece) (records, bytes int) {
	for _, p := range pieces {
		n := len(p.Ends)
		if p.Ends == nil {
			_, n = b.Dialect.Whole(p.Text, true)
		}
		records += n
		bytes += len(p.Text)
	}
	return records, bytes
}
