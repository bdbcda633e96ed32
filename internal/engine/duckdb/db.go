//go:build cgo

package duckdb

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"

	bindings "github.com/duckdb/duckdb-go-bindings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

// Built reports whether this build has SQL.
const Built = true

// Version returns the version of the DuckDB library, such as v1.5.0. It opens no database.
func Version() string { return bindings.LibraryVersion() }

// DB is an instance of DuckDB in memory, with one connection. It runs one query at a time.
type DB struct {
	db   bindings.Database
	conn bindings.Connection
	// threads is 0 before Lock.
	threads int

	lock     sync.Mutex // held while a query runs
	streams  streams
	prepared map[string]*statement // by query; never nil
	watchdog watchdog
}

// statement is a prepared query.
type statement struct {
	bindings.PreparedStatement
	kept   bool // it is in DB.prepared
	seeded bool // its plan holds the seed of a sample, so a second run would draw the same rows
	ran    bool // once at least
	reads  int  // how often it reads an attached stream
}

// maxPrepared is how many prepared queries an instance keeps.
const maxPrepared = 8

// Open starts an instance with one thread, which doesn't spill. It may read files until Lock is
// called. It never installs or loads an extension.
func Open() (*DB, error) {
	returnMemory()
	db, err := startup.Open()
	if err != nil {
		return nil, &Error{Kind: KindInternal, Message: err.Error()}
	}
	d := &DB{db: db, prepared: map[string]*statement{}}
	if bindings.Connect(d.db, &d.conn) == bindings.StateError {
		bindings.Close(&d.db)
		return nil, &Error{Kind: KindInternal, Message: "DuckDB refused a connection"}
	}
	return d, d.exec(context.Background(), "SET enable_profiling = 'no_output'; SET custom_profiling_settings = '"+profiled+"'")
}

// Lock applies the options. Afterwards the instance reads only the allowed folders, and
// no setting can be changed.
func (d *DB) Lock(ctx context.Context, o Options) error {
	d.threads = max(o.Threads, 1)
	var folders []string
	for _, folder := range o.AllowedFolders {
		folders = append(folders, QuoteString(folder))
	}
	statements := fmt.Sprintf("SET threads = %d; SET temp_directory = %s; SET allowed_directories = [%s]; SET TimeZone = %s; ",
		d.threads, QuoteString(o.TempDir), strings.Join(folders, ", "), QuoteString(cmp.Or(o.TimeZone, "UTC")))
	if o.KeepFooters {
		statements += "SET parquet_metadata_cache = true; "
	}
	if o.Progress {
		statements += "SET enable_progress_bar_print = false; SET enable_progress_bar = true; "
	}
	if o.MemoryBytes > 0 {
		statements += fmt.Sprintf("SET memory_limit = '%dB'; ", o.MemoryBytes)
	}
	if o.MaxTempBytes > 0 {
		statements += fmt.Sprintf("SET max_temp_directory_size = '%dB'; ", o.MaxTempBytes)
	}
	return d.Exec(ctx, statements+"SET enable_external_access = false; SET lock_configuration = true")
}

// Close ends the instance and frees all that it has. No query may be running. An instance with an
// abandoned statement stays open, because that statement still runs.
func (d *DB) Close() error {
	if d.Abandoned() {
		return nil
	}
	d.lock.Lock()
	defer d.lock.Unlock()
	d.forget()
	bindings.Disconnect(&d.conn)
	bindings.Close(&d.db)
	d.streams.free()
	return nil
}

// Snapshot returns a second connection, which keeps seeing the present content of a table's database. It doesn't
// see temporary tables. Call release in place of its Close, and before the instance is closed.
func (d *DB) Snapshot(ctx context.Context, table string) (_ *DB, release func(), _ error) {
	second := &DB{threads: d.threads, prepared: map[string]*statement{}}
	if bindings.Connect(d.db, &second.conn) == bindings.StateError {
		return nil, nil, &Error{Kind: KindInternal, Message: "DuckDB refused a connection"}
	}
	release = func() {
		second.forget()
		bindings.Disconnect(&second.conn)
	}
	if err := second.exec(ctx, "BEGIN; FROM "+QuoteName(table)+" LIMIT 1"); err != nil { // a transaction starts with its first read
		release()
		return nil, nil, err
	}
	return second, release, nil
}

// Forget drops the prepared queries. Call it after a change to a view over a stream, which DuckDB
// doesn't notice.
func (d *DB) Forget() {
	d.lock.Lock()
	defer d.lock.Unlock()
	d.forget()
}

func (d *DB) forget() {
	for query, s := range d.prepared {
		bindings.DestroyPrepare(&s.PreparedStatement)
		delete(d.prepared, query)
	}
}

// Abandoned reports whether a statement has exceeded its Limits. The instance can't be used any more.
func (d *DB) Abandoned() bool { return d.watchdog.abandoned != nil }

// limited calls do within the context's Limits, unless the instance is locked.
func (d *DB) limited(ctx context.Context, do func()) error {
	if d.threads > 0 && !d.Abandoned() {
		do()
		return nil
	}
	return d.watchdog.run(ctx, do)
}

// Exec runs one or several trusted statements.
func (d *DB) Exec(ctx context.Context, statements string) error {
	var err error
	if abandoned := d.limited(ctx, func() { err = d.exec(ctx, statements) }); abandoned != nil {
		return abandoned
	}
	return err
}

func (d *DB) exec(ctx context.Context, statements string) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	defer d.interruptOn(ctx)()
	var result bindings.Result
	state := bindings.Query(d.conn, statements, &result)
	defer bindings.DestroyResult(&result)
	if state == bindings.StateError {
		return orCancelled(ctx, newError(bindings.ResultError(&result)))
	}
	return nil
}

// Rows returns all rows of a small query as text. The arguments are bound as VARCHAR. NULL is the
// empty string, and other types are spelled as in Arrow.
func (d *DB) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	var rows [][]string
	var err error
	if abandoned := d.limited(ctx, func() { rows, err = d.rows(ctx, query, args) }); abandoned != nil {
		return nil, abandoned
	}
	return rows, err
}

func (d *DB) rows(ctx context.Context, query string, args []string) ([][]string, error) {
	result, err := d.query(ctx, query, args, len(args) > 0) // queries with arguments are few, and recur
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
					row[c] = strings.Clone(column.ValueStr(i)) // the batch's memory is DuckDB's
				}
			}
			rows = append(rows, row)
		}
	}
	return rows, nil
}

// Describe returns the columns of a trusted SELECT, without running it.
func (d *DB) Describe(ctx context.Context, query string) ([]*pb.Column, error) {
	rows, err := d.Rows(ctx, "DESCRIBE "+query)
	var columns []*pb.Column
	for _, row := range rows {
		columns = append(columns, &pb.Column{Name: row[0], Type: row[1]})
	}
	return columns, err
}
