package duckdb

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// DB is an instance of DuckDB in memory, with one connection. It runs one query at a time.
type DB interface {
	// Exec runs one or several trusted statements, and discards their results.
	Exec(ctx context.Context, statements string) error
	// Rows runs a query with a small result, and returns all rows as text. The arguments are bound as VARCHAR. NULL is
	// returned as the empty string, and other values are formatted by the Arrow library.
	Rows(ctx context.Context, query string, args ...string) ([][]string, error)
	// Describe returns the columns of a trusted SELECT, without running it.
	Describe(ctx context.Context, query string) ([]*workpb.Column, error)
	// Query runs one statement and streams its result. When ctx ends the query is interrupted, and the stream ends with
	// ctx's error.
	Query(ctx context.Context, query string) (Result, error)
	// QueryCached is like Query, but keeps the statement prepared if its plan is safe to reuse. Use it for a statement
	// that will run again over other records.
	QueryCached(ctx context.Context, query string) (Result, error)
	// ClearPreparedQueries drops the cached prepared queries. Call it after changing a view that reads a Stream, because
	// DuckDB doesn't notice that the prepared queries are then out of date.
	ClearPreparedQueries()
	// Progress returns the fraction of the running query that is finished. It may be called from any goroutine. The
	// result is always 0 for a query that reads a Stream.
	Progress() float64

	// AttachStream makes StreamFunctionName return a stream's records, until another stream is attached. The stream must
	// have a schema. Close the stream only after the query that reads it has ended.
	AttachStream(s Stream) error
	// CountStreamScans returns how many times a query would read the attached stream. The query stays prepared for
	// QueryCached.
	CountStreamScans(query string) (int, error)
	// AttachTable makes a table available to queries under a name. Queries read it with the SQL from [TableScanSQL]. If
	// the name belonged to another table before, queries that were prepared for that table fail.
	AttachTable(name string, t Table) error

	// Snapshot returns a second connection that sees a snapshot of the database that holds the given table. Later
	// changes and temporary tables are invisible to it. To close the connection, call the returned release function
	// instead of Close, and do so before closing the instance.
	Snapshot(ctx context.Context, table string) (_ DB, release func(), _ error)
	// EndPlanning switches an instance that was opened with Options.PlanningOnly from planning queries to running them.
	// PlanningLimits no longer apply afterwards. The instance can still read only the same files.
	EndPlanning(ctx context.Context, s Settings) error
	// IsAbandoned reports whether a statement has exceeded its PlanningLimits. The instance can't be used any more.
	IsAbandoned() bool
	// Close closes the instance and frees its resources. No query may be running. If a statement was abandoned for
	// exceeding its PlanningLimits, the instance stays open, because that statement is still running.
	Close() error
}

// Result is the result of a running query. The DB can't run another query until the Result is closed.
type Result interface {
	// Schema returns the schema of the result.
	Schema() *arrow.Schema
	// AnnotateColumnTypes annotates the result's schema with the DuckDB types of the given columns. It does so only for
	// types that Arrow lacks, and stores them in the fields' metadata.
	AnnotateColumnTypes(columns []*workpb.Column)
	// Records streams the result. It can be ranged over once.
	Records() processor.Records
	// Close ends the query, even if some rows are still unread. The DB can then run another query.
	Close()
}

// Stream is a stream of records that a query can read once. Only [NewStream] and [NewProjectedStream] create streams
// that a DB accepts.
type Stream interface {
	// Schema returns the schema of the records, or nil if there are none.
	Schema() *arrow.Schema
	// SetEstimatedRows sets the expected number of rows, which [DB.AttachStream] passes to DuckDB's optimizer. If it is
	// 0, DefaultRowEstimate is used.
	SetEstimatedRows(rows int64)
	// Close ends the stream, waits for its producer, and releases the buffered batches. The query that reads the
	// stream must have ended.
	Close()
	// Err returns nil if all records were read, context.Canceled if the query stopped reading early, or else the error
	// that ended the records. Call it after Close.
	Err() error
}

// Table is a source of records that queries may scan several times, as in a self-join. Only [NewTable] creates tables
// that a DB accepts.
type Table interface {
	// Close stops all scans, and returns the first error that occurred while reading their records. All queries over
	// the table must have ended.
	Close() error
}
