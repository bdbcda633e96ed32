package processor

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
)

// Unread is the record for one file, with NULL in place of the file's content. Only a Python step may receive an
// Unread. That step reads the file only if the function or the output needs the content.
type Unread struct {
	arrow.RecordBatch
	// Bytes is the file's size.
	Bytes int64
	// Content returns the column with the content. It reads the file once, and is safe for concurrent use.
	// A file that is too large for a record gives a failure of the class BAD_DATA.
	Content func(context.Context) (arrow.Array, error)
}

// NewSlice returns a slice of the record that is also an *Unread.
func (u *Unread) NewSlice(from, end int64) arrow.RecordBatch {
	return KeepUnread(u, u.RecordBatch.NewSlice(from, end))
}

// KeepUnread returns derived, wrapped in an *Unread if original is an *Unread.
func KeepUnread(original, derived arrow.RecordBatch) arrow.RecordBatch {
	if u, ok := original.(*Unread); ok && derived.NumRows() > 0 {
		return &Unread{derived, u.Bytes, u.Content}
	}
	return derived
}

// UnreadOutput is an output that takes an *Unread, because a Python step reads it.
type UnreadOutput struct{ Output }
