package extsort

import (
	"context"
	"fmt"
	"sort"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// decodedBatch is one decoded record batch of a sorted stream.
type decodedBatch[V any] struct {
	keyPrefixes []uint64 // the keyPrefix of each row, which decides most comparisons
	keyOffsets  []int32  // key i is keyBytes[keyOffsets[i]:keyOffsets[i+1]]
	keyBytes    []byte
	values      []V
	batch       arrow.RecordBatch // the other fields may point into this batch's memory
}

// decodeBatch decodes a batch of a sorted stream. It retains the batch, and the caller must release the result's batch.
func decodeBatch[V any](batch arrow.RecordBatch, codec Codec[V]) (*decodedBatch[V], error) {
	columns := batch.Columns()
	if len(columns) != 1+len(codec.Fields) {
		return nil, processor.Fatal("a sorted output has %d columns where %d are wanted: "+
			"it is not this function's", len(columns), 1+len(codec.Fields))
	}
	keys, ok := columns[0].(*array.Binary)
	if !ok {
		return nil, processor.Fatal("a sorted output has keys of type %s where binary is wanted", columns[0].DataType())
	}
	values, err := codec.Decode(columns[1:])
	if err != nil {
		return nil, fmt.Errorf("decode values: %w", err)
	}

	batch.Retain()
	b := &decodedBatch[V]{keyOffsets: keys.ValueOffsets(), values: values, batch: batch, keyPrefixes: make([]uint64, len(values))}
	if data := keys.Data().Buffers()[2]; data != nil { // the buffer is nil if the only key is empty
		b.keyBytes = data.Bytes()
	}
	for i := range b.keyPrefixes {
		b.keyPrefixes[i] = keyPrefix(unsafeString(b.key(i)))
	}
	return b, nil
}

func (b *decodedBatch[V]) key(i int) []byte { return b.keyBytes[b.keyOffsets[i]:b.keyOffsets[i+1]] }

// rowRef is one row of a decodedBatch.
type rowRef[V any] struct {
	decoded *decodedBatch[V]
	row     int
}

func (r rowRef[V]) less(q rowRef[V]) bool {
	a := r.decoded.keyPrefixes[r.row]
	b := q.decoded.keyPrefixes[q.row]
	if a != b {
		return a < b
	}
	return compareKeySuffixes(r.decoded.key(r.row), q.decoded.key(q.row)) < 0
}

// rowRange is the rows [from, to) of a decodedBatch.
type rowRange[V any] struct {
	decoded  *decodedBatch[V]
	from, to int
}

// lowerBound returns the first row of the range whose key is not less than p's key.
func (r rowRange[V]) lowerBound(p rowRef[V]) int {
	return r.from + sort.Search(r.to-r.from, func(i int) bool { return !rowRef[V]{r.decoded, r.from + i}.less(p) })
}

// upperBound returns the first row of the range whose key is greater than p's key.
func (r rowRange[V]) upperBound(p rowRef[V]) int {
	return r.from + sort.Search(r.to-r.from, func(i int) bool { return p.less(rowRef[V]{r.decoded, r.from + i}) })
}

// mergeInput reads ahead in one input of a merge.
type mergeInput[V any] struct {
	decodedBatches chan *decodedBatch[V] // closed when the input ends
	unmergedRows   rowRange[V]           // the unmerged rows of the current batch
}

// decodeAhead decodes an input's batches until its end.
func (in *mergeInput[V]) decodeAhead(ctx context.Context, input processor.Records, codec Codec[V]) error {
	defer close(in.decodedBatches)
	for batch, err := range input {
		if err != nil {
			return err
		}
		if batch.NumRows() == 0 {
			continue
		}

		b, err := decodeBatch(batch, codec)
		if err != nil {
			return err
		}
		select {
		case in.decodedBatches <- b:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// loadNextIfExhausted loads the next batch if the current one is used up. It returns false at the end.
func (in *mergeInput[V]) loadNextIfExhausted(ctx context.Context) (bool, error) {
	if in.unmergedRows.from < in.unmergedRows.to {
		return true, nil
	}
	if in.unmergedRows.decoded != nil {
		in.unmergedRows.decoded.batch.Release()
		in.unmergedRows = rowRange[V]{}
	}

	select {
	case b, ok := <-in.decodedBatches:
		if ok {
			in.unmergedRows = rowRange[V]{b, 0, len(b.values)}
		}
		return ok, ctx.Err()
	case <-ctx.Done():
		return false, ctx.Err()
	}
}
