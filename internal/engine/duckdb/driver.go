package duckdb

import (
	"context"
	"errors"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Driver is the part of this package that needs the DuckDB library. Each method implements the function of the same
// name.
type Driver interface {
	Version() string
	Open(Options) (DB, error)
	OpenUnrestricted() (DB, error)
	OpenInBackground()
	NewStream(context.Context, processor.Records) (Stream, error)
	NewProjectedStream(context.Context, *arrow.Schema, func(context.Context, []int) processor.Records) Stream
	NewTable(rows int64, first Stream, open func() (Stream, error)) Table
	SetProcessMemoryLimit(bytes int64)
}

// driver is nil unless the program links package native.
var driver Driver

// Register installs the driver. Package native calls it from an init function.
func Register(d Driver) { driver = d }

// ErrNotBuilt is the error of every function that needs the DuckDB library, in a program that doesn't link the driver.
var ErrNotBuilt = errors.New("this build has no SQL: build with cgo and a C++ compiler")

// Version returns the version of the DuckDB library, such as v1.5.0, or "" without the driver. It opens no database.
func Version() string {
	if driver == nil {
		return ""
	}
	return driver.Version()
}

// Open starts a locked instance. Such an instance reads only the allowed folders, loads no extensions, and refuses
// changes to its options. Except in tests, every instance is created by Open.
func Open(o Options) (DB, error) {
	if driver == nil {
		return nil, ErrNotBuilt
	}
	return driver.Open(o)
}

// OpenUnrestricted starts an instance that may read and write any file. Tests use such an instance to compute their
// expected results.
func OpenUnrestricted() (DB, error) {
	if driver == nil {
		return nil, ErrNotBuilt
	}
	return driver.OpenUnrestricted()
}

// OpenInBackground starts the slow part of the next Open in the background.
func OpenInBackground() {
	if driver != nil {
		driver.OpenInBackground()
	}
}

// NewStream starts a stream and waits for its first batch.
func NewStream(ctx context.Context, records processor.Records) (Stream, error) {
	if driver == nil {
		return nil, ErrNotBuilt
	}
	return driver.NewStream(ctx, records)
}

// NewProjectedStream returns a stream that produces only the columns that its query reads. When the query starts,
// the stream calls the given function with the indexes of these columns in the schema. The function must return
// records that have just these columns.
func NewProjectedStream(
	ctx context.Context, schema *arrow.Schema, project func(ctx context.Context, columns []int) processor.Records,
) (Stream, error) {
	if driver == nil {
		return nil, ErrNotBuilt
	}
	return driver.NewProjectedStream(ctx, schema, project), nil
}

// NewTable returns a table with approximately the given number of rows. The first scan of the table reads the
// given stream, which must have a schema. Each later scan calls the given function to get a new stream.
func NewTable(rows int64, first Stream, open func() (Stream, error)) Table {
	return driver.NewTable(rows, first, open) // the driver exists, because it has created the first stream
}

// SetProcessMemoryLimit limits the memory of all instances in this process together, in bytes. A query that exceeds it
// fails with KindMemory. It has an effect only on Linux, and with the driver.
func SetProcessMemoryLimit(bytes int64) {
	if driver != nil {
		driver.SetProcessMemoryLimit(bytes)
	}
}
