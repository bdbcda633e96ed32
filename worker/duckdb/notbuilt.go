//go:build !cgo

package duckdb

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// Built reports whether this build has SQL.
const Built = false

// StreamFunction is the table function of streams; there is none.
const StreamFunction = "millrace_stream"

// DB is an instance of DuckDB; there is none in this build.
type DB struct{}

// Open returns ErrNotBuilt.
func Open() (*DB, error) { return nil, ErrNotBuilt }

// Close does nothing.
func (*DB) Close() error { return nil }

// Lock returns ErrNotBuilt.
func (*DB) Lock(context.Context, Options) error { return ErrNotBuilt }

// Exec returns ErrNotBuilt.
func (*DB) Exec(context.Context, string) error { return ErrNotBuilt }

// Rows returns ErrNotBuilt.
func (*DB) Rows(context.Context, string, ...string) ([][]string, error) { return nil, ErrNotBuilt }

// Describe returns ErrNotBuilt.
func (*DB) Describe(context.Context, string) ([]*pb.Column, error) { return nil, ErrNotBuilt }

// Query returns ErrNotBuilt.
func (*DB) Query(context.Context, string) (*Result, error) { return nil, ErrNotBuilt }

// Again returns ErrNotBuilt.
func (*DB) Again(context.Context, string) (*Result, error) { return nil, ErrNotBuilt }

// Attach returns ErrNotBuilt.
func (*DB) Attach(*Stream) error { return ErrNotBuilt }

// Forget does nothing.
func (*DB) Forget() {}

// Reads returns ErrNotBuilt.
func (*DB) Reads(string) (int, error) { return 0, ErrNotBuilt }

// Result is the answer to a query.
type Result struct{}

// Schema is nil.
func (*Result) Schema() *arrow.Schema { return nil }

// Records returns ErrNotBuilt.
func (*Result) Records() processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) { yield(nil, ErrNotBuilt) }
}

// Close does nothing.
func (*Result) Close() {}

// Stream is a stream of records that a query can read.
type Stream struct{}

// NewStream returns ErrNotBuilt.
func NewStream(context.Context, processor.Records) (*Stream, error) { return nil, ErrNotBuilt }

// NewProjectedStream returns a stream that no query can read.
func NewProjectedStream(context.Context, *arrow.Schema, func(context.Context, []int) processor.Records) *Stream {
	return &Stream{}
}

// Schema is nil.
func (*Stream) Schema() *arrow.Schema { return nil }

// Err is ErrNotBuilt.
func (*Stream) Err() error { return ErrNotBuilt }

// Close does nothing.
func (*Stream) Close() {}

// Statements returns ErrNotBuilt.
func Statements(context.Context, string, string) ([]string, error) { return nil, ErrNotBuilt }
