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
	"github.com/millrace/millrace/internal/storage/store/output"
)

// keyRange is the range of records between two bounds.
type keyRange struct{ low, high bound }

// allKeys is the range of all records.
var allKeys = keyRange{high: bound{key: afterAll}}

// afterAll is a key that sorts after every truncated key.
var afterAll = bytes.Repeat([]byte{0xff}, maxKeyBytes+1)

// below reports whether a key belongs before a bound. As in an index, only the start of the key is compared.
func below(key, bound []byte) bool {
	return bytes.Compare(key[:min(len(key), maxKeyBytes)], bound) < 0
}

// fraction says where a bound cuts a frame if several rows have the same key as the bound. It is the proportion of
// those rows that come before the bound, on a scale from 0 to allRows.
type fraction int64

const allRows fraction = 1 << 30

// pass moves past the next block of an input, and returns the fraction at which the bound cuts that block's
// frames. A later bound in the same partition never gets a smaller fraction, so each row belongs to exactly one
// share.
func (at *bound) pass(b block) fraction {
	if at.into <= 0 {
		return 0
	}
	partition := numberOf(at.key)
	before := at.into
	b.weigh(func(first, last, weight int64) {
		if first <= partition && partition <= last {
			at.into -= weight
		}
	})
	return fraction(portion(int64(allRows), before, before-at.into))
}

// rowsBefore counts a frame's rows before the bound.
func (at *bound) rowsBefore(keys *keyColumn, rows int, f fraction) int64 {
	first := sort.Search(rows, func(row int) bool { return !below(keys.at(row), at.key) })
	equal := sort.Search(rows-first, func(row int) bool { return !bytes.Equal(keys.at(first+row), at.key) })
	return int64(first) + portion(int64(equal), int64(f), int64(allRows))
}

// touches reports whether a block may contain records of the range. The arguments low and high are the fractions
// at which the range's two bounds cut this block.
func (k keyRange) touches(b block, low, high fraction) bool {
	last := b.keys[len(b.keys)-1] // may be a truncated form of the last row's key
	toLow := bytes.Compare(last, k.low.key[:min(len(last), len(k.low.key))])
	toHigh := bytes.Compare(b.keys[0], k.high.key)
	endsAfterLow := toLow > 0 || toLow == 0 && low < allRows
	beginsBeforeHigh := toHigh < 0 || toHigh == 0 && high > 0
	empty := low == high && bytes.Equal(k.low.key, k.high.key)
	return endsAfterLow && beginsBeforeHigh && !empty
}

// segment is a run of adjacent frames that may contain records of a key range. The frames all belong to one
// batch's output.
type segment struct {
	span
	head      []byte
	skip      int64 // the bytes to skip after the previous segment of its object
	low, high fraction
}

// segments returns the segments that may contain the range's records. For each output, it also returns the span of
// bytes that covers the output's segments. Unless indexes is empty, there is at least one segment, so that the
// reader learns the columns.
func (k keyRange) segments(outputs []*workpb.Output, indexes [][]index) (segments []segment, spans []span) {
	for i, o := range outputs {
		covered := span{of: o}
		for _, x := range indexes[i] {
			var open *segment
			x.each(func(offset int64, b block) {
				low := k.low.pass(b)
				high := k.high.pass(b)
				if !k.touches(b, low, high) {
					open = nil
					return
				}
				if open == nil || open.low != low || open.high != high {
					segments = append(segments, segment{
						span: span{of: o},
						head: x.head,
						skip: offset - cmp.Or(covered.to, offset),
						low:  low,
						high: high,
					})
					open = &segments[len(segments)-1]
				}
				open.extend(offset, offset+b.stored)
				covered.extend(offset, offset+b.stored)
			})
			if len(segments) == 0 {
				segments = append(segments, segment{span: span{of: o}, head: x.head})
			}
		}
		if covered.to > 0 {
			spans = append(spans, covered)
		}
	}
	return segments, spans
}

// extend extends a span to include the later bytes [from, to).
func (s *span) extend(from, to int64) {
	if s.to == 0 {
		s.from = from
	}
	s.to = to
}

// records streams the range's records in the order of the outputs, without their keys.
func (k keyRange) records(ctx context.Context, from store.Store, segments []segment, spans []span) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		all := readAhead(ctx, from, slices.Clone(spans))
		defer all.close()
		for _, s := range segments {
			if !k.yieldSegment(ctx, from, s, all, yield) {
				return
			}
		}
	}
}

// outputEnd is the empty frame that ends an output.
var outputEnd = output.Append(nil)

// yieldSegment yields the records of a segment that lie within the range, without their keys. It reports whether
// the caller should continue.
func (k keyRange) yieldSegment(
	ctx context.Context, from store.Store, s segment, all io.Reader, yield func(arrow.RecordBatch, error) bool,
) bool {
	open := func(ctx context.Context) (*output.Reader, error) {
		_, err := io.CopyN(io.Discard, all, s.skip)
		whole := io.MultiReader(bytes.NewReader(s.head), io.LimitReader(all, s.to-s.from), bytes.NewReader(outputEnd))
		return output.NewReader(ctx, from, s.of.GetObject(), whole, s.from-int64(len(s.head))), err
	}
	var schema *arrow.Schema
	for batch, err := range records(ctx, s.of, open) {
		if err != nil {
			yield(nil, err)
			return false
		}
		keys, err := keysOf(batch)
		if err != nil {
			yield(nil, damaged(ctx, s.of, err.Error()))
			return false
		}
		rows := int(batch.NumRows())
		width := batch.NumCols() - 1
		if schema == nil {
			schema = arrow.NewSchema(batch.Schema().Fields()[:width], nil)
		}
		keyless := array.NewRecordBatch(schema, batch.Columns()[:width], int64(rows))
		trimmed := keyless.NewSlice(k.low.rowsBefore(keys, rows, s.low), k.high.rowsBefore(keys, rows, s.high))
		keyless.Release()
		more := yield(trimmed, nil)
		trimmed.Release()
		if !more {
			return false
		}
	}
	return true
}
