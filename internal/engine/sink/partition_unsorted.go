package sink

import (
	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
)

// groupByPartition splits an unsorted batch by partition, and keeps the order of the rows within each partition.
// It appends each partition's rows, without the partition columns, to an entry of the map folders. The key is the
// folder name that a partition step would use, and ends in a slash. The caller must release the appended batches.
func groupByPartition(
	batch arrow.RecordBatch, partitionBy []string, o format.EncoderOptions, folders map[string][]arrow.RecordBatch,
) error {
	// Collect each partition's row indexes. Every call receives the same batch, which is retained once.
	var whole arrow.RecordBatch
	rowIndexesByFolder := map[string][]int64{}
	err := forEachPartitionRange(batch, partitionBy, o, func(folder []byte, stored arrow.RecordBatch, from, to int) error {
		if whole == nil {
			whole = stored
			whole.Retain()
		}
		indexes := rowIndexesByFolder[string(folder)]
		for row := from; row < to; row++ {
			indexes = append(indexes, int64(row))
		}
		rowIndexesByFolder[string(folder)] = indexes
		return nil
	})
	if whole == nil {
		return err
	}
	defer whole.Release()

	// Copy each partition's rows. If the iteration above has failed, its error is returned afterwards.
	for folder, indexes := range rowIndexesByFolder {
		taken, err := exchange.TakeRows(whole, indexes)
		if err != nil {
			return err
		}
		folders[folder] = append(folders[folder], taken)
	}
	return err
}

// concatBatches joins batches into one, because an encoder has a fixed cost per batch. It returns the batches
// unchanged if Arrow can't concatenate one of their types.
func concatBatches(batches []arrow.RecordBatch) []arrow.RecordBatch {
	if len(batches) == 1 {
		return batches
	}

	columns := make([]arrow.Array, batches[0].NumCols())
	parts := make([]arrow.Array, len(batches))
	for c := range columns {
		for i, batch := range batches {
			parts[i] = batch.Column(c)
		}
		column, err := array.Concatenate(parts, memory.DefaultAllocator)
		if err != nil {
			return batches
		}
		defer column.Release()
		columns[c] = column
	}

	all := array.NewRecordBatch(batches[0].Schema(), columns, int64(columns[0].Len()))
	for _, batch := range batches {
		batch.Release()
	}
	return []arrow.RecordBatch{all}
}
