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
	// Expansion is how many times larger compressed text or Parquet becomes when it is read.
	Expansion = 4
	// fieldBytes is the typical size of one value in a text file. For JSON, the estimate is doubled to include the
	// field's name.
	fieldBytes = 8
	// lineBytes is the typical size of a line of text.
	lineBytes = 100
)

// expandedBytes estimates the size of an input's records.
func expandedBytes(in processor.Input) (total int64) {
	for _, part := range in.Parts {
		if part.Compressed || in.Format == pb.Format_FORMAT_PARQUET {
			part.Bytes *= Expansion
		}
		total += part.Bytes
	}
	return total
}

// estimatedRows estimates the number of records in an input. It returns 0 if nothing is known, as for the output
// of another step. DuckDB uses the estimate to order joins and to choose the build side of a hash join.
func estimatedRows(in processor.Input) (rows int64) {
	for _, part := range in.Parts {
		rows += part.Rows + max(part.ToRow-part.FromRow, 0)
	}
	rowBytes := fieldBytes * int64(max(len(in.Columns), 1))
	switch {
	case rows > 0:
		return rows
	case in.Format == pb.Format_FORMAT_JSON:
		rowBytes *= 2
	case in.Format == pb.Format_FORMAT_LINES:
		rowBytes = lineBytes
	}
	return (expandedBytes(in) + rowBytes - 1) / rowBytes
}

// batchRows returns the number of rows that DuckDB should expect in `batch`, or 0 if the number doesn't matter. If
// the batch is joined only with small lookup files, the number is deliberately high. DuckDB then builds its hash
// tables from the files, and the batch's rows pass through the joins in source order.
func (r *run) batchRows() int64 {
	tables := r.q.step.GetTables()
	switch rows := estimatedRows(r.in); {
	case len(tables) == 0:
		return 0
	case r.a.OnlyBatch || slices.ContainsFunc(tables, (*workpb.Table).GetOfStages):
		return rows
	default:
		return max(rows, duckdb.GuessedRows)
	}
}
