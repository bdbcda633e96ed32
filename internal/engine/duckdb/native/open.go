//go:build cgo

package native

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

// Open implements duckdb.Driver.
func (driver) Open(o duckdb.Options) (duckdb.DB, error) {
	d, err := openUnrestricted()
	if err != nil {
		return nil, err
	}

	d.threads = o.Threads
	d.isPlanningOnly = o.PlanningOnly
	statements := fmt.Sprintf("SET temp_directory = %s; SET allowed_directories = %s; ", duckdb.QuoteString(o.TempDir), duckdb.QuoteStrings(o.AllowedFolders))
	if o.PlanningOnly {
		statements += "SET allowed_configs = " + duckdb.QuoteStrings(unlockedPlannerSettings) + "; "
	} else {
		statements += setStatements(o.Settings)
	}
	if !AllowAnyFileForTests.Load() {
		statements += "SET enable_external_access = false; "
	}

	if err := d.execWithoutPlanningLimits(context.Background(), statements+"SET lock_configuration = true"); err != nil {
		return nil, errors.Join(err, d.Close())
	}
	return d, nil
}

// unlockedPlannerSettings are the DuckDB settings that stay unlocked in an instance that was opened with
// Options.PlanningOnly. None of these settings names a file.
var unlockedPlannerSettings = []string{
	"disabled_optimizers", "storage_compatibility_version",
	"threads", "TimeZone", "parquet_metadata_cache", "enable_progress_bar", "enable_progress_bar_print", "memory_limit", "max_temp_directory_size",
}

// setStatements returns the SQL that applies the settings.
func setStatements(s duckdb.Settings) string {
	statements := fmt.Sprintf("SET threads = %d; SET TimeZone = %s; ", max(s.Threads, 1), duckdb.QuoteString(cmp.Or(s.TimeZone, "UTC")))
	if s.CacheParquetFooters {
		statements += "SET parquet_metadata_cache = true; "
	}
	if s.TrackProgress {
		statements += "SET enable_progress_bar_print = false; SET enable_progress_bar = true; "
	}
	if s.MemoryBytes > 0 {
		statements += fmt.Sprintf("SET memory_limit = '%dB'; ", s.MemoryBytes)
	}
	if s.MaxTempBytes > 0 {
		statements += fmt.Sprintf("SET max_temp_directory_size = '%dB'; ", s.MaxTempBytes)
	}
	return statements
}

// EndPlanning implements duckdb.DB.
func (d *DB) EndPlanning(ctx context.Context, s duckdb.Settings) error {
	d.threads = s.Threads
	d.isPlanningOnly = false
	return d.Exec(ctx, setStatements(s))
}

// OpenInBackground implements duckdb.Driver.
func (driver) OpenInBackground() { startup.OpenInBackground() }

// AllowAnyFileForTests lets new instances read any file. A security test sets it to prove that its attacks would
// succeed against an unlocked instance.
var AllowAnyFileForTests atomic.Bool

// OpenUnrestricted implements duckdb.Driver.
func (driver) OpenUnrestricted() (duckdb.DB, error) {
	d, err := openUnrestricted()
	if err != nil {
		return nil, err
	}
	return d, nil
}

func openUnrestricted() (*DB, error) {
	db, err := startup.Open()
	if err != nil {
		return nil, &duckdb.Error{Kind: duckdb.KindInternal, Message: err.Error()}
	}

	d := &DB{db: db, isPlanningOnly: true, preparedByQuery: map[string]*preparedQuery{}}
	if bindings.Connect(d.db, &d.conn) == bindings.StateError {
		bindings.Close(&d.db)
		return nil, &duckdb.Error{Kind: duckdb.KindInternal, Message: "DuckDB refused a connection"}
	}

	// Profiling reveals a query's operators, which lastPlanIsReusable needs.
	enableProfiling := "SET enable_profiling = 'no_output'; SET custom_profiling_settings = '" + operatorProfilingSetting + "'"
	return d, d.execWithoutPlanningLimits(context.Background(), enableProfiling)
}
