package function

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file implements the phases SCATTER and GATHER of a keyed function, which shuffle its values by key range through
// an exchange. Many batches can then produce the result in parallel, instead of one final merge.

// maxExchangeBatchRows limits the rows per record batch in an exchange, because a consumer always reads whole record
// batches.
const maxExchangeBatchRows = 2048

// mapToExchange calls the function for each record, and writes the combined values to a range exchange. It appends a
// copy of the key as the last column. The exchange sorts by that column and then removes it.
func (k *keyedFunction[R, K, V]) mapToExchange(ctx context.Context, attempt *attemptState) error {
	key := arrow.Field{Name: "key", Type: arrow.BinaryTypes.Binary}
	rangeKey := arrow.Field{Name: "__sort_key", Type: arrow.BinaryTypes.Binary}
	schema := arrow.NewSchema(slices.Concat([]arrow.Field{key}, k.codec.Fields, []arrow.Field{rangeKey}), nil)

	return k.mapAndAggregate(ctx, attempt, func(batch arrow.RecordBatch) error {
		rows := batch.NumRows()
		withKey := array.NewRecordBatch(schema, append(slices.Clone(batch.Columns()), batch.Column(0)), rows)
		defer withKey.Release()
		for from := int64(0); from < rows; from += maxExchangeBatchRows {
			frame := withKey.NewSlice(from, min(from+maxExchangeBatchRows, rows))
			err := attempt.out.WriteRecords(frame)
			frame.Release()
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// reduceKeyRange reads one key range of the exchange, combines the values of each key, and writes that part of the
// result. The values of each key arrive in source order.
func (k *keyedFunction[R, K, V]) reduceKeyRange(ctx context.Context, attempt *attemptState) error {
	o := k.aggregatorOptions(attempt)
	layout, write := k.result.newWriter(attempt)
	o.ResultLayout = layout
	aggregator := k.acquireAggregator(o)
	defer k.releaseAggregator(aggregator)

	for _, part := range attempt.in.Parts {
		if part.Records == nil {
			return processor.Fatal("function %s can combine only its own outputs", attempt.functionName)
		}
		if err := aggregator.AddRecords(attempt.withReadCounting(part.Records(ctx), part.EstimatedBytes)); err != nil {
			return err
		}
	}

	// Write an empty batch first, so that later steps learn the columns even if this range has no keys.
	if err := write(newEmptyResult(layout)); err != nil {
		return err
	}
	return aggregator.Finish(ctx, write)
}
