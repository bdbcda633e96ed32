package exchange

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"slices"
	"sort"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
)

// keyRange is the keys [low, high).
type keyRange struct{ low, high []byte }

// afterAll is a bound above every cut key.
var afterAll = bytes.Repeat([]byte{0xff}, maxKeyBytes+1)

// below reports whether a key belongs before a bound. Only the key's start counts, as in an index.
func below(key, bound []byte) bool {
	return bytes.Compare(key[:min(len(key), maxKeyBytes)], bound) < 0
}

// numberKey returns the key of a partition number.
func numberKey(n int64) []byte { return binary.BigEndian.AppendUint32(nil, uint32(n)) }

// quantiles returns the bounds of n partitions of about equal size. Partition p has the keys from bound p to
// bound p+1. The bounds don't depend on the order of the outputs, or on how they are packed.
func quantiles(indexes [][]index, n int64) [][]byte {
	type sample struct {
		key   []byte
		bytes int64
	}
	var samples []sample
	var total int64
	for _, x := range slices.Concat(indexes...) {
		x.each(func(_ int64, b block) {
			share := b.size / int64(len(b.keys))
			for _, key := range b.keys {
				samples, total = append(samples, sample{key, share}), total+share
			}
		})
	}
	slices.SortFunc(samples, func(a, b sample) int { return bytes.Compare(a.key, b.key) })
	bounds, passed := [][]byte{nil}, int64(0)
	for _, s := range samples {
		passed += s.bytes
		for p := int64(len(bounds)); p < n && total/n*p+total%n*p/n < passed; p++ {
			bounds = append(bounds, s.key)
		}
	}
	return append(bounds, slices.Repeat([][]byte{afterAll}, int(n)+1-len(bounds))...)
}

// segment is the frames of one batch's output that may have keys of a range.
type segment struct {
	span
	head []byte
	skip int64 // the bytes to skip after the previous segment, in a pack
}

// segments returns the segments of a range, and the spans that cover them: one for each output. If there are
// indexes, there is at least one segment, so that the reader learns the columns.
func (k keyRange) segments(outputs []*pb.Output, indexes [][]index) (segments []segment, spans []span) {
	for i, o := range outputs {
		covered := span{of: o}
		for _, x := range indexes[i] {
			s := segment{span: span{of: o}, head: x.head}
			x.each(func(offset int64, b block) {
				if below(b.keys[0], k.high) && !below(b.keys[len(b.keys)-1], k.low) {
					s.extend(offset, offset+b.stored)
				}
			})
			if s.to > 0 && covered.to > 0 {
				s.skip = s.from - covered.to
			}
			if s.to > 0 {
				covered.extend(s.from, s.to)
			}
			if s.to > 0 || len(segments) == 0 {
				segments = append(segments, s)
			}
		}
		if covered.to > 0 {
			spans = append(spans, covered)
		}
	}
	return segments, spans
}

// extend makes a span end with later bytes.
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

// yieldSegment reads a segment as if it were a whole output. It reports whether to go on.
func (k keyRange) yieldSegment(ctx context.Context, from store.Store, s segment, all io.Reader, yield func(arrow.RecordBatch, error) bool) bool {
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
		rows, width := int(batch.NumRows()), batch.NumCols()-1
		if schema == nil {
			schema = arrow.NewSchema(batch.Schema().Fields()[:width], nil)
		}
		first := sort.Search(rows, func(row int) bool { return !below(keys.at(row), k.low) })
		end := sort.Search(rows, func(row int) bool { return !below(keys.at(row), k.high) })
		keyless := array.NewRecordBatch(schema, batch.Columns()[:width], int64(rows))
		trimmed := keyless.NewSlice(int64(first), int64(end))
		keyless.Release()
		more := yield(trimmed, nil)
		if trimmed.Release(); !more {
			return false
		}
	}
	return true
}
