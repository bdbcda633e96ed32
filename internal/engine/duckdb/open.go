//go:build cgo

package duckdb

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

// Open starts a locked instance. Such an instance reads only the allowed folders, loads no extensions, and refuses
// changes to its options. Except in tests, every instance is created by Open.
func Open(o Options) (*DB, error) {
	d, err := OpenUnrestricted()
	if err != nil {
		return nil, err
	}

	d.threads = o.Threads
	d.isPlanningOnly = o.PlanningOnly
	statements := fmt.Sprintf("SET temp_directory = %s; SET allowed_directories = %s; ", QuoteString(o.TempDir), QuoteStrings(o.AllowedFolders))
	if o.PlanningOnly {
		statements += "SET allowed_configs = " + QuoteStrings(unlockedPlannerSettings) + "; "
	} else {
		statements += o.toSetStatements()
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

func (s Settings) toSetStatements() string {
	statements := fmt.Sprintf("SET threads = %d; SET TimeZone = %s; ", max(s.Threads, 1), QuoteString(cmp.Or(s.TimeZone, "UTC")))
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

// EndPlanning switches an instance that was opened with Options.PlanningOnly from planning queries to running them.
// PlanningLimits no longer apply afterwards. The instance can still read only the same files.
func (d *DB) EndPlanning(ctx context.Context, s Settings) error {
	d.threads = s.Threads
	d.isPlanningOnly = false
	return d.Exec(ctx, s.toSetStatements())
}

// OpenInBackground starts the slow part of the next Open in the background.
func OpenInBackground() { startup.OpenInBackground() }

// AllowAnyFileForTests lets new instances read any file. A security test sets it to prove that its attacks would
// succeed against an unlocked instance.
var AllowAnyFileForTests atomic.Bool

// OpenUnrestricted starts an instance that may read and write any file. Tests use such an instance to compute their
// expected results.
func OpenUnrestricted() (*DB, error) {
	db, err := startup.Open()
	if err != nil {
		return nil, &Error{Kind: KindInternal, Message: err.Error()}
	}

	d := &DB{db: db, isPlanningOnly: true, preparedByQuery: map[string]*preparedQuery{}}
	if bindings.Connect(d.db, &d.conn) == bindings.StateError {
		bindings.Close(&d.db)
		return nil, &Error{Kind: KindInternal, Message: "DuckDB refused a connection"}
	}

	// Profiling reveals a query's operators, which lastPlanIsReusable needs.
	enableProfiling := "SET enable_profiling = 'no_output'; SET custom_profiling_settings = '" + operatorProfilingSetting + "'"
	return d, d.execWithoutPlanningLimits(context.Background(), enableProfiling)
}
