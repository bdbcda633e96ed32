package exchange

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// In a pipeline, a hundred batches of the next stage may each need just one record of an output. So an output in a
// pipeline's queue has seek points, which are offsets at which a reader can start. Such an output is stored inline
// only if it is tiny, because the lease of each of those batches would carry a copy.

const (
	maxQueuedInlineBytes = 4 << 10
	// The distance between seek points is minSeekPointGapBytes, or the output's size so far divided by
	// seekPointGapDivisor if that is larger.
	minSeekPointGapBytes, seekPointGapDivisor = 512 << 10, 8
)

// writeSeekable writes a batch of a queued output. A seek point can lie only between batches, so it splits a batch that
// spans more than eight gaps between seek points, if the batch's types allow that.
func (w *Writer) writeSeekable(batch arrow.RecordBatch) error {
	rows := int(batch.NumRows())
	rowBytes := meanRowBytes(batch)
	if rows*rowBytes <= 8*w.seekPointGapBytes() {
		return w.writeWithSeekPoint(batch)
	}

	for from, to := 0, 0; from < rows; from = to {
		to = min(from+w.seekPointGapBytes()/rowBytes+1, rows)
		part, err := gatherRows([]arrow.RecordBatch{batch}, []rowRange{{0, from, to}})
		if err != nil {
			// gatherRows doesn't support a column's type, so write the remaining rows together.
			part = batch.NewSlice(int64(from), int64(rows))
			to = rows
		}
		rowBytes = meanRowBytes(part)
		err = w.writeWithSeekPoint(part)
		part.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) seekPointGapBytes() int {
	return int(max(minSeekPointGapBytes, w.frameWriter.Size()/seekPointGapDivisor))
}

// writeWithSeekPoint writes a batch. It first adds a seek point, if enough bytes have been written since the last
// one.
func (w *Writer) writeWithSeekPoint(batch arrow.RecordBatch) error {
	points := w.output.SeekPoints
	bytesSinceSeekPoint := w.frameWriter.Size()
	if len(points) > 0 {
		bytesSinceSeekPoint -= points[len(points)-1].Offset
	}
	if bytesSinceSeekPoint >= int64(w.seekPointGapBytes()) && len(points) < jobdata.MaxSeekPoints {
		// A reader that starts here needs the schema, so begin a new Arrow stream.
		if err := w.closeArrowStream(); err != nil {
			return err
		}
		w.output.SeekPoints = append(points, &workpb.SeekPoint{Records: w.recordCount, Offset: w.frameWriter.Size()})
	}

	w.recordCount += batch.NumRows()
	return w.writeBatch(batch)
}

// partsFromRecord is like ToInputParts, but may skip some of the records before record number first. It also returns
// the number of skipped records.
func partsFromRecord(from store.Store, outputs []*workpb.Output, first int64) (parts []processor.Part, skipped int64) {
	parts = ToInputParts(from, outputs)
	if len(parts) == 0 {
		return nil, 0
	}

	// Seek points are in ascending order, so the last one that matches is the nearest.
	o := outputs[0]
	for _, point := range o.GetSeekPoints() {
		if point.Records <= first {
			open := func(ctx context.Context) (*jobdata.Reader, error) {
				return jobdata.OpenRange(ctx, from, o.GetObject(), point.Offset, -1)
			}
			parts[0] = newOutputPart(o, open)
			skipped = point.Records
		}
	}
	return parts, skipped
}
