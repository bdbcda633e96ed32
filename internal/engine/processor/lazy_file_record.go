package processor

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
)

// LazyFileRecord is a record that describes one file whose content has not been read yet. Its content column is NULL.
// Only a Python step may receive a LazyFileRecord. That step reads the file only if the function or the output needs
// the content.
type LazyFileRecord struct {
	arrow.RecordBatch
	// FileBytes is the file's size.
	FileBytes int64
	// LoadContent returns the column that holds the file's content. It reads the file only once, and is safe for
	// concurrent use. If the file is too large for a record, it returns a failure of the class BAD_DATA.
	LoadContent func(context.Context) (arrow.Array, error)
}

// NewSlice returns a slice of the record that is also a *LazyFileRecord.
func (r *LazyFileRecord) NewSlice(from, end int64) arrow.RecordBatch {
	return PreserveLazyContent(r, r.RecordBatch.NewSlice(from, end))
}

// PreserveLazyContent returns the batch `derived`, which was computed from the batch `original`. If `original` is a
// *LazyFileRecord, so is the result, unless it has no rows.
func PreserveLazyContent(original, derived arrow.RecordBatch) arrow.RecordBatch {
	if lazy, ok := original.(*LazyFileRecord); ok && derived.NumRows() > 0 {
		return &LazyFileRecord{derived, lazy.FileBytes, lazy.LoadContent}
	}
	return derived
}

// LazyRecordOutput marks an Output that accepts a *LazyFileRecord, because the next step is a Python step.
type LazyRecordOutput struct{ Output }
