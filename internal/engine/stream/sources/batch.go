package sources

import "time"

// This file counts the buffered records, for a stream whose user has specified a batch size or a delay, as in
// `--batch 500 --delay 5s`. The driver uses the counts to decide when the next batch is due, and to take exactly that many
// records. Counting requires a scan of the text, so it is enabled only if Buffer.FullBatchRecords is set.

// MaxBatchBytes is the size at which a batch is complete, however few records it has.
const MaxBatchBytes = 32 << 20

// NextBatchTimes returns when the next batch received its first record, and when it is complete. A record counts only
// once it is as old as delay (--start-after). The result complete is zero if the batch lacks records that may still
// come.
//
// The result first is measured by this process's clock, because the records of a backlog were produced long ago. It is
// never before the source last had to wait for room, because the source could deliver no more records until then.
func (b *Buffer) NextBatchTimes(delay time.Duration) (first, complete time.Time) {
	b.lock.Lock()
	defer b.lock.Unlock()

	isFull := b.isSourceBlocked || b.bufferedRecords >= b.FullBatchRecords || b.bufferedBytes >= MaxBatchBytes
	isComplete := b.hasEnded || isFull

	// Visit the batch's chunks. The first with any text determines first, and the newest determines complete.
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

// EstimateRecords estimates how many of the waiting records fit into maxBytes and arrived before the given time. The
// estimate is never above the number of such records that wait.
func (b *Buffer) EstimateRecords(maxBytes int64, before time.Time) (records int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for i := 0; i < len(b.chunks) && !b.chunks[i].ProducedAt.After(before); i++ {
		c := &b.chunks[i]
		if c.size() > maxBytes {
			return records + c.recordCount*maxBytes/c.size() // assume that the records are of equal size
		}
		records += c.recordCount
		maxBytes -= c.size()
	}
	return records
}

// CountRecords returns the number of records in chunks that Take has returned.
func CountRecords(chunks []Chunk) (records int64) {
	for _, c := range chunks {
		records += c.recordCount
	}
	return records
}

// hasCapacityFor reports whether a chunk may be added. The buffer grows beyond MaxBytes if the reader could otherwise
// make no progress, or while its batch is incomplete. The caller must hold the lock.
func (b *Buffer) hasCapacityFor(c *Chunk) bool {
	size := b.bufferedBytes + b.metadataBytes + c.size()
	fitsIncompleteBatch := b.bufferedRecords < b.FullBatchRecords && size <= MaxBatchBytes
	readerNeedsChunk := b.bufferedBytes == 0 || b.isReaderStarved
	return readerNeedsChunk || size <= b.MaxBytes || fitsIncompleteBatch
}

// countRecords returns the number of records in a chunk, or 0 if the buffer doesn't count records.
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

// splitRecordCount corrects the record counts after a chunk was split. Both halves start with the whole chunk's count.
func (b *Buffer) splitRecordCount(head, tail Chunk) (Chunk, Chunk) {
	head.recordCount = b.countRecords(&head)
	tail.recordCount -= head.recordCount
	return head, tail
}

// firstRecordsLength returns the length in bytes of the given number of records at the start of a chunk. If the chunk
// has fewer records, it returns the chunk's length.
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
