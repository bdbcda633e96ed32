package exchange

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"sort"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file reads one range of keys from sorted outputs. findSegments uses their indexes to find the frames that may
// contain the range, readRecords fetches those, and yieldSegment trims each frame to the range by binary search.
//
// A bound can lie among rows with equal keys, if it splits a partition (see key_ranges.go). Such a bound is given as a
// weight, or estimated size, into the partition. As the blocks of the index are visited in order, each uses up some of
// that weight. For example, if the bound lies at weight 150 and the partition weighs 100 in each block, then the first
// block's rows all come before the bound, half of the second block's do, and none of the third's.

// keyRange is the range of records between two bounds.
type keyRange struct{ low, high keyBound }

// allKeys is the range of all records.
var allKeys = keyRange{high: keyBound{key: keyAfterAll}}

// keyAfterAll is a key that sorts after every truncated key.
var keyAfterAll = bytes.Repeat([]byte{0xff}, maxKeyBytes+1)

// isKeyBelowBound reports whether a key belongs before a bound. As in an index, only the start of the key is compared.
func isKeyBelowBound(key, bound []byte) bool {
	return bytes.Compare(key[:min(len(key), maxKeyBytes)], bound) < 0
}

// tieFraction says where a bound cuts a frame if several rows have the same key as the bound. It is the proportion of
// those rows that come before the bound, on a scale from 0 to allTiedRows.
type tieFraction int64

const allTiedRows tieFraction = 1 << 30

// advancePastBlock subtracts the weight of an input's next block from the bound, and returns the fraction at which the
// bound cuts that block's frames. It must be called once for every block, in order. A later bound in the same partition
// never gets a smaller fraction, so each row belongs to exactly one share.
func (kb *keyBound) advancePastBlock(b indexBlock) tieFraction {
	if kb.weightIntoPartition <= 0 {
		return 0
	}

	partition := decodePartitionKey(kb.key)
	remainingWeight := kb.weightIntoPartition
	b.estimatePartitionWeights(func(first, last, weight int64) {
		if first <= partition && partition <= last {
			kb.weightIntoPartition -= weight
		}
	})
	blockWeight := remainingWeight - kb.weightIntoPartition
	return tieFraction(scaleByFraction(int64(allTiedRows), remainingWeight, blockWeight))
}

// countRowsBefore counts a frame's rows before the bound.
func (kb *keyBound) countRowsBefore(keys *keyColumn, rows int, f tieFraction) int64 {
	first := sort.Search(rows, func(row int) bool { return !isKeyBelowBound(keys.keyAt(row), kb.key) })
	equal := sort.Search(rows-first, func(row int) bool { return !bytes.Equal(keys.keyAt(first+row), kb.key) })
	return int64(first) + scaleByFraction(int64(equal), int64(f), int64(allTiedRows))
}

// mayOverlapBlock reports whether a block may contain records of the range. The arguments low and high are the
// fractions at which the range's two bounds cut this block.
func (k keyRange) mayOverlapBlock(b indexBlock, low, high tieFraction) bool {
	last := b.sampledKeys[len(b.sampledKeys)-1] // may be a truncated form of the last row's key
	toLow := bytes.Compare(last, k.low.key[:min(len(last), len(k.low.key))])
	toHigh := bytes.Compare(b.sampledKeys[0], k.high.key)

	endsAfterLow := toLow > 0 || toLow == 0 && low < allTiedRows
	beginsBeforeHigh := toHigh < 0 || toHigh == 0 && high > 0
	empty := low == high && bytes.Equal(k.low.key, k.high.key)
	return endsAfterLow && beginsBeforeHigh && !empty
}

// frameSegment is a run of adjacent frames that may contain records of a key range. The frames all belong to one
// batch's output.
type frameSegment struct {
	outputSpan
	schemaFrames                    []byte
	gapBytes                        int64 // the bytes to skip after the previous segment of its object
	lowTieFraction, highTieFraction tieFraction
}

// findSegments returns the segments that may contain the range's records. For each output, it also returns the span of
// bytes that covers the output's segments. Unless indexes is empty, there is at least one segment, so that the
// reader learns the columns.
func (k keyRange) findSegments(outputs []*workpb.Output, indexes [][]outputIndex) (segments []frameSegment, spans []outputSpan) {
	for i, o := range outputs {
		covered := outputSpan{output: o}
		for _, x := range indexes[i] {
			var current *frameSegment
			x.forEachBlock(func(offset int64, b indexBlock) {
				low := k.low.advancePastBlock(b)
				high := k.high.advancePastBlock(b)
				if !k.mayOverlapBlock(b, low, high) {
					current = nil
					return
				}

				// All frames of a segment are trimmed alike, so a different fraction starts a new segment.
				if current == nil || current.lowTieFraction != low || current.highTieFraction != high {
					segments = append(segments, frameSegment{
						outputSpan:      outputSpan{output: o},
						schemaFrames:    x.schemaFrames,
						gapBytes:        offset - cmp.Or(covered.to, offset),
						lowTieFraction:  low,
						highTieFraction: high,
					})
					current = &segments[len(segments)-1]
				}
				current.extendTo(offset, offset+b.storedBytes)
				covered.extendTo(offset, offset+b.storedBytes)
			})
			if len(segments) == 0 {
				segments = append(segments, frameSegment{outputSpan: outputSpan{output: o}, schemaFrames: x.schemaFrames})
			}
		}
		if covered.to > 0 {
			spans = append(spans, covered)
		}
	}
	return segments, spans
}

// extendTo extends a span to include the later bytes [from, to).
func (s *outputSpan) extendTo(from, to int64) {
	if s.to == 0 {
		s.from = from
	}
	s.to = to
}

// readRecords streams the range's records in the order of the outputs, without their keys.
func (k keyRange) readRecords(ctx context.Context, from store.Store, segments []frameSegment, spans []outputSpan) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		content := newPrefetchReader(ctx, from, slices.Clone(spans))
		defer content.close()
		for _, s := range segments {
			if !k.yieldSegment(ctx, from, s, content, yield) {
				return
			}
		}
	}
}

// endOfOutputFrame is the empty frame that ends an output.
var endOfOutputFrame = jobdata.AppendFrame(nil)

// yieldSegment yields the records of a segment that lie within the range, without their keys. It reports whether
// the caller should continue.
func (k keyRange) yieldSegment(
	ctx context.Context, from store.Store, s frameSegment, content io.Reader, yield func(arrow.RecordBatch, error) bool,
) bool {
	// Present the segment as a complete output: the schema from the index, the segment's frames, and an end marker.
	open := func(ctx context.Context) (*jobdata.Reader, error) {
		_, err := io.CopyN(io.Discard, content, s.gapBytes)
		whole := io.MultiReader(bytes.NewReader(s.schemaFrames), io.LimitReader(content, s.to-s.from), bytes.NewReader(endOfOutputFrame))
		return jobdata.NewReader(ctx, from, s.output.GetObject(), whole, s.from-int64(len(s.schemaFrames))), err
	}

	var schema *arrow.Schema
	for batch, err := range readOutputRecords(ctx, s.output, open) {
		if err != nil {
			yield(nil, err)
			return false
		}
		keys, err := sortedKeyColumn(batch)
		if err != nil {
			yield(nil, damageError(ctx, s.output, err.Error()))
			return false
		}

		rows := int(batch.NumRows())
		width := batch.NumCols() - 1
		if schema == nil {
			schema = arrow.NewSchema(batch.Schema().Fields()[:width], nil)
		}
		keyless := array.NewRecordBatch(schema, batch.Columns()[:width], int64(rows))
		first := k.low.countRowsBefore(keys, rows, s.lowTieFraction)
		end := k.high.countRowsBefore(keys, rows, s.highTieFraction)
		trimmed := keyless.NewSlice(first, end)
		keyless.Release()
		more := yield(trimmed, nil)
		trimmed.Release()
		if !more {
			return false
		}
	}
	return true
}
