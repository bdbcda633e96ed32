//go:build !cgo

package duckdb

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// IsAvailable reports whether this build has SQL.
const IsAvailable = false

// Version is empty.
func Version() string { return "" }

// DB is a placeholder for a DuckDB instance in a build without SQL. Its methods are never called, because Open
// fails.
type DB struct{ instance }

type instance interface {
	Close() error
	IsAbandoned() bool
	EndPlanning(context.Context, Settings) error
	Exec(context.Context, string) error
	Rows(context.Context, string, ...string) ([][]string, error)
	Describe(context.Context, string) ([]*workpb.Column, error)
	Query(context.Context, string) (Result, error)
	QueryCached(context.Context, string) (Result, error)
	AttachStream(*Stream) error
	AttachTable(string, *Table) error
	Snapshot(context.Context, string) (*DB, func(), error)
	ClearPreparedQueries()
	Progress() float64
	CountStreamScans(string) (int, error)
}

// Result is the result of a query.
type Result interface {
	AnnotateColumnTypes([]*workpb.Column)
	Schema() *arrow.Schema
	Records() processor.Records
	Close()
}

// Open returns ErrNotBuilt.
func Open(Options) (*DB, error) { return nil, ErrNotBuilt }

// OpenUnrestricted returns ErrNotBuilt.
func OpenUnrestricted() (*DB, error) { return nil, ErrNotBuilt }

// OpenInBackground does nothing.
func OpenInBackground() {}

// ConfigureMallocToFreePages does nothing.
func ConfigureMallocToFreePages() {}

// Stream is a stream of records that a query can read.
type Stream struct{ EstimatedRows int64 }

// Table is a source of records that queries may scan several times.
type Table struct{}

// NewTable returns a table that no query can read.
func NewTable(int64, *Stream, func() (*Stream, error)) *Table { return &Table{} }

// Close returns ErrNotBuilt.
func (*Table) Close() error { return ErrNotBuilt }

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
