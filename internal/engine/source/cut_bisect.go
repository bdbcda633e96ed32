package source

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/bits"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Bisect returns the positions at which to cut a failed batch, in order to isolate the record that makes it fail.
// If the batch contains the given bad record, the cuts lie before and after that record. Otherwise one cut divides
// the records in half. Positions count from the batch's start. There are no cuts if the records can't be
// separated.
func (r *Reader) Bisect(ctx context.Context, splits []*workpb.Split, bad *pb.BadRecord) (cuts []int64, err error) {
	// First pass: count the records, and look for the bad one.
	var recordCount, first int64     // first is the position of the first record
	var splitStarts []recordPosition // the first record of each split except the first split
	from := int64(-1)                // the position of the bad record; -1 until it is found
	to := int64(-1)                  // the position of the record after it
	err = r.forEachRecordPosition(ctx, splits, func(p recordPosition) error {
		recordCount++
		if recordCount == 1 {
			first = p.batchPosition
		} else if p.isFirstInSplit {
			splitStarts = append(splitStarts, p)
		}
		isBad := p.file != "" && p.file == bad.GetFile() && p.fileOffset <= bad.GetOffset() && bad.GetOffset() <= p.fileEndOffset
		if from < 0 && isBad {
			from = p.batchPosition
		} else if from >= 0 && to < 0 && p.batchPosition > from {
			to = p.batchPosition
		}
		return nil
	})

	// A cut at or before the first record would separate nothing.
	cuts = slices.DeleteFunc([]int64{from, to}, func(at int64) bool { return at <= first })
	if err != nil || len(cuts) > 0 || recordCount < 2 {
		return cuts, err
	}

	// Prefer a cut between two splits, because the halves are then cheaper to read. Don't use it if the halves
	// would be so uneven that the search takes more rounds.
	largerHalf := func(p recordPosition) int64 { return max(p.index, recordCount-p.index) }
	if len(splitStarts) > 0 {
		best := slices.MinFunc(splitStarts, func(a, b recordPosition) int { return cmp.Compare(largerHalf(a), largerHalf(b)) })
		// The larger half must not exceed the largest power of two below recordCount, nor 3/4 of the records.
		// For example, the limit is 64 of 100 records.
		maxHalf := min(int64(1)<<(bits.Len64(uint64(recordCount-1))-1), (recordCount+recordCount/2)/2)
		if largerHalf(best) <= maxHalf {
			return []int64{best.batchPosition}, nil
		}
	}

	// Second pass: find the position of the middle record.
	errFound := errors.New("found")
	err = r.forEachRecordPosition(ctx, splits, func(p recordPosition) error {
		if p.index < recordCount/2 || p.batchPosition == first {
			return nil
		}
		cuts = append(cuts, p.batchPosition)
		return errFound
	})
	if err == errFound {
		err = nil
	}
	return cuts, err
}

// recordPosition describes where a record lies in a batch.
type recordPosition struct {
	index          int64 // the number of records before it
	batchPosition  int64 // its position from the batch's start
	isFirstInSplit bool  // it is the first record of its split

	file                      string
	fileOffset, fileEndOffset int64 // in bytes or rows; fileEndOffset is inclusive
}

// forEachRecordPosition calls f for each record of a batch, until f fails.
func (r *Reader) forEachRecordPosition(ctx context.Context, splits []*workpb.Split, f func(recordPosition) error) error {
	var index, splitStart int64
	r = r.withPrefetching(splits)
	for i, part := range r.Parts(splits) {
		s := splits[i]
		splitFirstIndex := index
		byBytes := part.OpenText != nil && part.Name != "" && !r.usesRecordNumbers(s.GetSource())
		last := s.GetTo() - 1 - s.GetFrom()

		err := r.forEachRecordRange(ctx, s, part, func(offset, size int64) error {
			// Cap the position. If a file's positions are record numbers, its last position covers all remaining
			// records.
			at := min(index-splitFirstIndex, last)
			if isTopicSplit(s) && at > 0 {
				at = offset - part.Offset
			} else if byBytes && at > 0 {
				at = offset - sectionSkippedBytes(s.GetSource()) - s.GetFrom()
			}
			index++
			position := recordPosition{
				index: index - 1, batchPosition: splitStart + at, isFirstInSplit: index-1 == splitFirstIndex,
				file: part.Name, fileOffset: offset, fileEndOffset: offset + size,
			}
			return cmp.Or(ctx.Err(), f(position))
		})
		splitStart += s.GetTo() - s.GetFrom()
		if err != nil {
			return err
		}
	}
	return nil
}

// forEachRecordRange calls f with the offset and size of each record of a split. The size is 0 for rows of a binary
// format and for Kafka messages.
func (r *Reader) forEachRecordRange(ctx context.Context, s *workpb.Split, part processor.Part, f func(offset, size int64) error) error {
	end := min(s.GetTo(), s.GetSource().GetRecords()) // counted in rows or inline records
	switch isSingleRecord, err := r.isSingleRecordFile(ctx, s); {
	case err != nil:
		return err
	case isSingleRecord:
		return f(0, math.MaxInt64)
	case isTopicSplit(s):
		return r.forEachMessage(ctx, s, 0, func(record Record) error { return f(record.Offset, 0) })
	case !s.GetSource().GetUnit().IsBytes(): // the fragment gives the number of rows, so nothing needs to be read
	case part.OpenText != nil:
		return r.forEachTextRecord(ctx, s, 0, func(record Record) error { return f(record.Offset, record.SizeBytes) })
	default: // a binary file without blocks
		end = s.GetFrom()
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return err
			}
			end += batch.NumRows()
		}
	}

	for row := s.GetFrom(); row < end; row++ {
		if err := f(row, 0); err != nil {
			return err
		}
	}
	return nil
}
