package infer

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
)

// QueryLosesNanoseconds reports whether the files store a column in nanoseconds that DuckDB reads in microseconds.
func (in *Input) QueryLosesNanoseconds(column string) bool {
	return slices.ContainsFunc(in.sniffResult.FileSchemas, func(s *source.FileSchema) bool {
		return s.DataLossOnRead[column] == format.NanosecondLossWarning
	})
}
