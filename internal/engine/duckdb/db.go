//go:build cgo

package duckdb

import (
	"context"
	"strings"
	"sync"

	bindings "github.com/duckdb/duckdb-go-bindings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// IsAvailable reports whether this build has SQL.
const IsAvailable = true

// Version returns the version of the DuckDB library, such as v1.5.0. It opens no database.
func Version() string { return bindings.LibraryVersion() }

// DB is an instance of DuckDB in memory, with one connection. It runs one query at a time.
type DB struct {
	db             bindings.Database
	conn           bindings.Connection
	threads        int
	isPlanningOnly bool // see Options.PlanningOnly

	lock            sync.Mutex // held while a query runs
	streamFunc      streamFunctionState
	preparedByQuery map[string]*preparedQuery // the prepared statements by their SQL text; never nil
	watchdog        planningWatchdog
}

// preparedQuery is a prepared query.
type preparedQuery struct {
	bindings.PreparedStatement
	query              string
	isCached           bool // the statement is cached in DB.preparedByQuery
	hasFixedSampleSeed bool // the plan has a fixed seed for sampling, so a second run would draw the same rows
	hasRun             bool // it has run at least once
	streamScanCount    int  // how many times the query reads the attached stream
}

// maxPreparedQueries is how many prepared queries an instance keeps.
const maxPreparedQueries = 8

// Close closes the instance and frees its resources. No query may be running. If a statement was abandoned for
// exceeding its PlanningLimits, the instance stays open, because that statement is still running.
func (d *DB) Close() error {
	if d.IsAbandoned() {
		return nil
	}

	d.lock.Lock()
	defer d.lock.Unlock()
	d.clearPreparedLocked()
	bindings.Disconnect(&d.conn)
	bindings.Close(&d.db)
	d.streamFunc.freeHandle()
	return nil
}

// Snapshot returns a second connection that sees a snapshot of the database that holds the given table. Later
// changes and temporary tables are invisible to it. To close the connection, call the returned release function
// instead of Close, and do so before closing the instance.
func (d *DB) Snapshot(ctx context.Context, table string) (_ *DB, release func(), _ error) {
	second := &DB{threads: d.threads, preparedByQuery: map[string]*preparedQuery{}}
	if bindings.Connect(d.db, &second.conn) == bindings.StateError {
		return nil, nil, &Error{Kind: KindInternal, Message: "DuckDB refused a connection"}
	}
	release = func() {
		second.clearPreparedLocked()
		bindings.Disconnect(&second.conn)
	}

	// Read from the table now, because a transaction takes its snapshot only at its first read.
	if err := second.execWithoutPlanningLimits(ctx, "BEGIN; FROM "+QuoteName(table)+" LIMIT 1"); err != nil {
		release()
		return nil, nil, err
	}
	return second, release, nil
}

// ClearPreparedQueries drops the cached prepared queries. Call it after changing a view that reads a Stream, because
// DuckDB doesn't notice that the prepared queries are then out of date.
func (d *DB) ClearPreparedQueries() {
	d.lock.Lock()
	defer d.lock.Unlock()
	d.clearPreparedLocked()
}

func (d *DB) clearPreparedLocked() {
	for query, s := range d.preparedByQuery {
		bindings.DestroyPrepare(&s.PreparedStatement)
		delete(d.preparedByQuery, query)
	}
}

// IsAbandoned reports whether a statement has exceeded its PlanningLimits. The instance can't be used any more.
func (d *DB) IsAbandoned() bool { return d.watchdog.limitErr != nil }

// runWithPlanningLimits calls the given function. If the instance was opened with Options.PlanningOnly, the call is
// subject to the PlanningLimits in ctx.
func (d *DB) runWithPlanningLimits(ctx context.Context, do func()) error {
	if !d.isPlanningOnly && !d.IsAbandoned() {
		do()
		return nil
	}
	return d.watchdog.runWithPlanningLimits(ctx, do)
}

// Exec runs one or several trusted statements, and discards their results.
func (d *DB) Exec(ctx context.Context, statements string) error {
	var err error
	if abandoned := d.runWithPlanningLimits(ctx, func() { err = d.execWithoutPlanningLimits(ctx, statements) }); abandoned != nil {
		return abandoned
	}
	return err
}

func (d *DB) execWithoutPlanningLimits(ctx context.Context, statements string) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	defer d.interruptOnCancel(ctx)()

	var result bindings.Result
	state := bindings.Query(d.conn, statements, &result)
	defer bindings.DestroyResult(&result)
	if state == bindings.StateError {
		return causeIfInterrupted(ctx, newError(bindings.ResultError(&result)))
	}
	return nil
}

// Rows runs a query with a small result, and returns all rows as text. The arguments are bound as VARCHAR. NULL is
// returned as the empty string, and other values are formatted by the Arrow library.
func (d *DB) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	var rows [][]string
	var err error
	if abandoned := d.runWithPlanningLimits(ctx, func() { rows, err = d.rowsWithoutPlanningLimits(ctx, query, args) }); abandoned != nil {
		return nil, abandoned
	}
	return rows, err
}

func (d *DB) rowsWithoutPlanningLimits(ctx context.Context, query string, args []string) ([][]string, error) {
	// If the query has arguments, keep it prepared. There are only a few such queries, and they run repeatedly.
	result, err := d.startQuery(ctx, query, args, len(args) > 0)
	if err != nil {
		return nil, err
	}
	defer result.Close()

	var rows [][]string
	for batch, err := range result.Records() {
		if err != nil {
			return nil, err
		}
		for i := range int(batch.NumRows()) {
			row := make([]string, batch.NumCols())
			for c, column := range batch.Columns() {
				if column.IsValid(i) {
					row[c] = strings.Clone(column.ValueStr(i)) // copy the string, because DuckDB owns the batch's memory
				}
			}
			rows = append(rows, row)
		}
	}
	return rows, nil
}

// Describe returns the columns of a trusted SELECT, without running it.
func (d *DB) Describe(ctx context.Context, query string) ([]*workpb.Column, error) {
	rows, err := d.Rows(ctx, "DESCRIBE "+query)
	var columns []*workpb.Column
	for _, row := range rows {
		columns = append(columns, &workpb.Column{Name: row[0], Type: row[1]})
	}
	return columns, err
}
