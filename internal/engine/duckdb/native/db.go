//go:build cgo

package native

import (
	"context"
	"strings"
	"sync"

	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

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

// Close implements duckdb.DB.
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

// Snapshot implements duckdb.DB.
func (d *DB) Snapshot(ctx context.Context, table string) (_ duckdb.DB, release func(), _ error) {
	second := &DB{threads: d.threads, preparedByQuery: map[string]*preparedQuery{}}
	if bindings.Connect(d.db, &second.conn) == bindings.StateError {
		return nil, nil, &duckdb.Error{Kind: duckdb.KindInternal, Message: "DuckDB refused a connection"}
	}
	release = func() {
		second.clearPreparedLocked()
		bindings.Disconnect(&second.conn)
	}

	// Read from the table now, because a transaction takes its snapshot only at its first read.
	if err := second.execWithoutPlanningLimits(ctx, "BEGIN; FROM "+duckdb.QuoteName(table)+" LIMIT 1"); err != nil {
		release()
		return nil, nil, err
	}
	return second, release, nil
}

// ClearPreparedQueries implements duckdb.DB.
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

// IsAbandoned implements duckdb.DB.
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

// Exec implements duckdb.DB.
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

// Rows implements duckdb.DB.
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

// Describe implements duckdb.DB.
func (d *DB) Describe(ctx context.Context, query string) ([]*workpb.Column, error) {
	rows, err := d.Rows(ctx, "DESCRIBE "+query)
	var columns []*workpb.Column
	for _, row := range rows {
		columns = append(columns, &workpb.Column{Name: row[0], Type: row[1]})
	}
	return columns, err
}
