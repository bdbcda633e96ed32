package sources

import "time"

// This file counts the waiting records, for a stream that names a batch size or an interval; see Buffer.FullBatchRecords.

// MaxBatchBytes is the size at which a batch is complete, however few records it has.
const MaxBatchBytes = 32 << 20

// NextBatchTimes returns when the next batch got its first record, and when it is complete. Both count a record only once
// it is as old as delay. The second time is zero if the batch lacks records that may still come.
//
// The first time is by this process's clock, because the records of a backlog were produced long ago. It is never
// before the source last had to wait for room, because the source could deliver no more records until then.
func (b *Buffer) NextBatchTimes(delay time.Duration) (first, complete time.Time) {
	b.lock.Lock()
	defer b.lock.Unlock()
	isFull := b.isSourceBlocked || b.bufferedRecords >= b.FullBatchRecords || b.bufferedBytes >= MaxBatchBytes
	isComplete := b.hasEnded || isFull
	var records, bytes int64
	for i := 0; i < len(b.chunks) && records < b.FullBatchRecords && bytes < MaxBatchBytes; i++ {
		c := &b.chunks[i]
		if bytes == 0 {
			first = laterTime(laterTime(c.bufferedAt, b.unblockedAt), c.ProducedAt.Add(delay))
		}
		records += c.recordCount
		bytes += c.size()
		if isComplete {
			complete = laterTime(complete, c.ProducedAt.Add(delay))
		} else if bytes > 0 {
			break
		}
	}
	return first, complete
}

func laterTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// EstimateRecords estimates how many of the waiting records fit into `most` bytes and arrived before the given time. The
// estimate is never above the number of such records that wait.
func (b *Buffer) EstimateRecords(maxBytes int64, before time.Time) (records int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for i := 0; i < len(b.chunks) && !b.chunks[i].ProducedAt.After(before); i++ {
		c := &b.chunks[i]
		if c.size() > maxBytes {
			return records + c.recordCount*maxBytes/c.size()
		}
		records += c.recordCount
		maxBytes -= c.size()
	}
	return records
}

// CountRecords returns the number of records in pieces that Take has returned.
func CountRecords(chunks []Chunk) (records int64) {
	for _, c := range chunks {
		records += c.recordCount
	}
	return records
}

// hasCapacityFor reports whether a piece may be added. The buffer grows beyond Most while its batch is incomplete.
func (b *Buffer) hasCapacityFor(c *Chunk) bool {
	size := b.bufferedBytes + b.metadataBytes + c.size()
	fitsIncompleteBatch := b.bufferedRecords < b.FullBatchRecords && size <= MaxBatchBytes
	readerNeedsChunk := b.bufferedBytes == 0 || b.isReaderStarved
	return readerNeedsChunk || size <= b.MaxBytes || fitsIncompleteBatch
}

// countRecords returns the number of records in a piece, or 0 if the buffer doesn't count records.
func (b *Buffer) countRecords(c *Chunk) int64 {
	switch {
	case b.FullBatchRecords == 0:
		return 0
	case c.MessageEnds != nil:
		return int64(len(c.MessageEnds))
	}
	_, records := b.Dialect.CompleteRecords(c.Text, true)
	return int64(records)
}

// splitRecordCount divides the count of a piece that was just split between its two parts.
func (b *Buffer) splitRecordCount(head, tail Chunk) (Chunk, Chunk) {
	head.recordCount = b.countRecords(&head)
	tail.recordCount -= head.recordCount
	return head, tail
}

// firstRecordsLength returns the length of the first records of a piece, or of the whole piece if it has no more.
func (b *Buffer) firstRecordsLength(records int64, c *Chunk) (n int) {
	if records >= c.recordCount {
		return len(c.Text)
	}
	for i := range records {
		if c.MessageEnds != nil {
			n += c.MessageEnds[i].Bytes
		} else {
			n += b.Dialect.FirstRecordEnd(c.Text[n:], true)
		}
	}
	return n
}
