package function

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// frameRows limits the rows per record batch in an exchange, because a consumer always reads whole record batches.
const frameRows = 2048

// scatter calls the function for each record, and writes the combined values to a range exchange. It appends a
// copy of the key as the last column. The exchange sorts by that column and then removes it.
func (k *keyed[R, K, V]) scatter(ctx context.Context, e *env) error {
	key := arrow.Field{Name: "key", Type: arrow.BinaryTypes.Binary}
	rangeKey := arrow.Field{Name: "__sort_key", Type: arrow.BinaryTypes.Binary}
	schema := arrow.NewSchema(slices.Concat([]arrow.Field{key}, k.codec.Fields, []arrow.Field{rangeKey}), nil)
	return k.mapTo(ctx, e, func(batch arrow.RecordBatch) error {
		rows := batch.NumRows()
		withKey := array.NewRecordBatch(schema, append(slices.Clone(batch.Columns()), batch.Column(0)), rows)
		defer withKey.Release()
		for from := int64(0); from < rows; from += frameRows {
			frame := withKey.NewSlice(from, min(from+frameRows, rows))
			err := e.out.WriteRecords(frame)
			frame.Release()
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// gatherRange reads one key range of the exchange, combines the values of each key, and writes that part of the
// result. The values of each key arrive in source order.
func (k *keyed[R, K, V]) gatherRange(ctx context.Context, e *env) error {
	o := k.options(e)
	o.Form = k.form
	g := k.gather(o)
	defer k.recycle(g)
	for _, part := range e.in.Parts {
		if part.Records == nil {
			return processor.Fatal("function %s can combine only its own outputs", e.name)
		}
		if err := g.AddRecords(e.counted(part.Records(ctx), part.Bytes)); err != nil {
			return err
		}
	}
	if err := e.out.WriteRecords(k.noResult()); err != nil {
		return err
	}
	return g.Finish(ctx, e.out.WriteRecords)
}
