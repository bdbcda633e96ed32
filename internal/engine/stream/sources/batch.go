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
	noMoreFits := b.hasEnded || isFull
	var records, bytes int64
	for i := 0; i < len(b.chunks) && records < b.FullBatchRecords && bytes < MaxBatchBytes; i++ {
		p := &b.chunks[i]
		if bytes == 0 {
			first = laterTime(laterTime(p.bufferedAt, b.unblockedAt), p.ProducedAt.Add(delay))
		}
		records += p.recordCount
		bytes += p.size()
		if noMoreFits {
			complete = laterTime(complete, p.ProducedAt.Add(delay))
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
		p := &b.chunks[i]
		if p.size() > maxBytes {
			return records + p.recordCount*maxBytes/p.size()
		}
		records += p.recordCount
		maxBytes -= p.size()
	}
	return records
}

// CountRecords returns the number of records in pieces that Take has returned.
func CountRecords(chunks []Chunk) (records int64) {
	for _, p := range chunks {
		records += p.recordCount
	}
	return records
}

// hasCapacityFor reports whether a piece may be added. The buffer grows beyond Most while its batch is incomplete.
func (b *Buffer) hasCapacityFor(p *Chunk) bool {
	size := b.bufferedBytes + b.metadataBytes + p.size()
	completesBatch := b.bufferedRecords < b.FullBatchRecords && size <= MaxBatchBytes
	needsPiece := b.bufferedBytes == 0 || b.isReaderStarved
	return needsPiece || size <= b.MaxBytes || completesBatch
}

// countRecords returns the number of records in a piece, or 0 if the buffer doesn't count records.
func (b *Buffer) countRecords(p *Chunk) int64 {
	switch {
	case b.FullBatchRecords == 0:
		return 0
	case p.MessageEnds != nil:
		return int64(len(p.MessageEnds))
	}
	_, records := b.Dialect.CompleteRecords(p.Text, true)
	return int64(records)
}

// splitRecordCount divides the count of a piece that was just split between its two parts.
func (b *Buffer) splitRecordCount(head, tail Chunk) (Chunk, Chunk) {
	head.recordCount = b.countRecords(&head)
	tail.recordCount -= head.recordCount
	return head, tail
}

// firstRecordsLength returns the length of the first records of a piece, or of the whole piece if it has no more.
func (b *Buffer) firstRecordsLength(records int64, p *Chunk) (n int) {
	if records >= p.recordCount {
		return len(p.Text)
	}
	for i := range records {
		if p.MessageEnds != nil {
			n += p.MessageEnds[i].Bytes
		} else {
			n += b.Dialect.FirstRecordEnd(p.Text[n:], true)
		}
	}
	return n
}
