//go:build !cgo

package duckdb

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Built reports whether this build has SQL.
const Built = false

// Version is empty.
func Version() string { return "" }

// DB is a placeholder for a DuckDB instance in a build without SQL. Its methods are never called, because Open
// fails.
type DB struct{ instance }

type instance interface {
	Close() error
	Abandoned() bool
	EndPlanning(context.Context, Settings) error
	Exec(context.Context, string) error
	Rows(context.Context, string, ...string) ([][]string, error)
	Describe(context.Context, string) ([]*workpb.Column, error)
	Query(context.Context, string) (Result, error)
	Again(context.Context, string) (Result, error)
	Attach(*Stream) error
	AttachTable(string, *Table) error
	Snapshot(context.Context, string) (*DB, func(), error)
	Forget()
	Progress() float64
	Reads(string) (int, error)
}

// Result is the answer to a query.
type Result interface {
	Mark([]*workpb.Column)
	Schema() *arrow.Schema
	Records() processor.Records
	Close()
}

// Open returns ErrNotBuilt.
func Open(Options) (*DB, error) { return nil, ErrNotBuilt }

// OpenUnlocked returns ErrNotBuilt.
func OpenUnlocked() (*DB, error) { return nil, ErrNotBuilt }

// OpenAhead does nothing.
func OpenAhead() {}

// ReturnMemory does nothing.
func ReturnMemory() {}

// Stream is a stream of records that a query can read.
type Stream struct{ Rows int64 }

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
