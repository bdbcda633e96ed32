package processor

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
)

// Unread is the record of one file, with NULL in place of the content. Only a Python step may get one, and it
// reads the file if the function or the output needs it.
type Unread struct {
	arrow.RecordBatch
	// Bytes is the file's size.
	Bytes int64
	// Content returns the column with the content. It reads the file once, and is safe for concurrent use.
	// A file that is too large for a record gives a failure of the class BAD_DATA.
	Content func(context.Context) (arrow.Array, error)
}
