package sql

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Typical sizes, for estimates.
const (
	// DecompressionFactor is how many times larger compressed text or Parquet becomes when it is read.
	DecompressionFactor = 4
	// typicalFieldBytes is the typical size of one value in a text file. For JSON, the estimate is doubled to include
	// the field's name.
	typicalFieldBytes = 8
	// typicalLineBytes is the typical size of a line of text.
	typicalLineBytes = 100
)

// estimatedDecodedBytes estimates the size of an input's records.
func estimatedDecodedBytes(in processor.Input) (total int64) {
	for _, part := range in.Parts {
		if part.IsCompressed || in.Format == pb.Format_FORMAT_PARQUET {
			part.EstimatedBytes *= DecompressionFactor
		}
		total += part.EstimatedBytes
	}
	return total
}

// estimatedRows estimates the number of records in an input. It returns 0 if nothing is known, as for the output
// of another step. DuckDB uses the estimate to order joins and to choose the build side of a hash join.
func estimatedRows(in processor.Input) (rows int64) {
	for _, part := range in.Parts {
		rows += part.EstimatedRows + max(part.ToRow-part.FromRow, 0)
	}

	rowBytes := typicalFieldBytes * int64(max(len(in.Columns), 1))
	switch {
	case rows > 0:
		return rows
	case in.Format == pb.Format_FORMAT_JSON:
		rowBytes *= 2
	case in.Format == pb.Format_FORMAT_LINES:
		rowBytes = typicalLineBytes
	}
	return (estimatedDecodedBytes(in) + rowBytes - 1) / rowBytes
}

// batchCardinalityHint returns the number of rows that DuckDB should expect in `batch`, or 0 if the number doesn't
// matter. If the batch is joined only with small lookup files, the number is deliberately high. DuckDB then builds its
// hash tables from the files, and the batch's rows pass through the joins in source order.
func (r *queryRun) batchCardinalityHint() int64 {
	tables := r.step.spec.GetTables()
	switch rows := estimatedRows(r.in); {
	case len(tables) == 0:
		return 0
	case r.attempt.IsOnlyBatch || slices.ContainsFunc(tables, (*workpb.Table).GetOfStages):
		return rows
	default:
		return max(rows, duckdb.DefaultRowEstimate)
	}
}
