package sql

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
)

// An instance's settings are locked when it opens, so a batch can reuse it only if they match. An instance also retains
// state between batches: the view or table `batch`, small loaded tables, frozen clocks, and cached Parquet footers.
// This file tracks that state, and canRunAttempt ensures that it neither leaks to another job nor becomes stale.

// instanceRequirements describes what a batch needs from an instance, apart from its size.
type instanceRequirements struct {
	allowedFolders []string     // the folders in which DuckDB may read Parquet files
	parquetFiles   ctimesByPath // the Parquet files that DuckDB reads
	batchViewSQL   string       // the SQL of the view over the batch's Arrow stream; empty without a stream
	tracksProgress bool         // DuckDB measures the query's progress
}

// maxCachedFooters is the number of Parquet files whose metadata an instance may keep.
const maxCachedFooters = 256

// minCacheableFileAge is how old a file's ctime must be before any further change is sure to give the file a new ctime.
// The coarsest timestamps, on FAT, have a resolution of 2 seconds. The rest of the margin allows for a file server
// whose clock is behind.
const minCacheableFileAge = 10 * time.Second

// ctimesByPath maps file paths to their ctime. Unlike the modification time, the ctime can't be preserved by `cp
// -p`.
type ctimesByPath map[string]int64

// addInputFiles adds the files of a Parquet input.
func (c ctimesByPath) addInputFiles(in processor.Input) {
	for _, part := range in.Parts {
		// Mark a remote file as not cacheable. DuckDB reads a local copy of the needed parts, and that copy is a new
		// file each time.
		if part.OpenRemoteObject != nil {
			c[part.Name] = math.MaxInt64
			continue
		}

		// Ignore errors, because the query will report them.
		var stat unix.Stat_t
		if path, err := resolveLocalPath(part); err == nil && unix.Stat(path, &stat) == nil {
			c[path] = stat.Ctim.Nano()
		}
	}
}

// areFootersCacheable reports whether an instance may cache the files' metadata. There must be few files, and each must
// be old enough that any later change gives it a new ctime.
func (c ctimesByPath) areFootersCacheable() bool {
	newestCacheable := time.Now().Add(-minCacheableFileAge).UnixNano()
	for _, changed := range c {
		if changed > newestCacheable {
			return false
		}
	}
	return len(c) <= maxCachedFooters
}

// readableFolders returns the folders that hold a job's files: the folder of its uploads if it has any, and otherwise
// the data roots.
func (e *Engine) readableFolders(uploads string) []string {
	if uploads != "" {
		return []string{uploads}
	}
	return e.opts.DataRoots.LocalPaths()
}

// processReserveBytes is how many bytes a multi-threaded attempt leaves for the rest of the process. The reserve is
// needed because such an attempt may be given all of the worker's memory. It is capped at a quarter of the attempt's
// memory.
const processReserveBytes = 128 << 20

// newInstanceFolderPath returns a new folder path for one instance's files, or "" if TempDir is empty.
func (o Options) newInstanceFolderPath() (string, error) {
	if o.TempDir == "" {
		return "", nil
	}
	parent, err := filepath.EvalSymlinks(o.TempDir)
	return filepath.Join(parent, "duckdb-"+rand.Text()), err
}

// instance is a DuckDB instance whose settings are locked, so that queries can't change them.
type instance struct {
	db                 duckdb.DB
	options            duckdb.Options
	attemptMemoryBytes int64  // the memory limit of the attempts that the instance serves
	lastJobID          string // the job that used the instance last
	// outputMemoryBytes is the part of memory that the instance leaves for an attempt's output. The instance also
	// serves attempts whose output needs less, because otherwise a slot would open a new instance around every shuffle.
	outputMemoryBytes int64
	// isExclusiveToJob means that no other job may use the instance, because its job has run its own statements, or
	// because the instance can read that job's uploads.
	isExclusiveToJob   bool
	loadedTables       map[string]loadedTable // by lowercase name
	cachedFooterCtimes ctimesByPath           // the files whose metadata DuckDB may have cached
	frozenNowMicros    int64                  // the time at which SQL's clock functions are frozen; 0 if they aren't

	batchObjectType string        // the kind of `batch`: VIEW, TABLE, or empty if there is none
	batchViewSQL    string        // the SQL of the view `batch`, if it reads an Arrow stream; otherwise empty
	batchSchema     *arrow.Schema // the schema of the Arrow stream that `batch` reads
}

// loadedTable describes a table that an instance keeps between batches.
type loadedTable struct {
	version, columnDefinitions string
	lastUsedBy                 *queryStep // the last step that read the table
	reloadsOnChange            bool       // the table belongs to a stream job, and is reloaded when its files change
}

// freezeClocks freezes the instance's clock functions at the time `now`, which is 0 for a query that reads no
// clock.
func (i *instance) freezeClocks(ctx context.Context, now int64) error {
	if now == 0 || now == i.frozenNowMicros {
		return nil
	}
	i.frozenNowMicros = now
	i.db.ClearPreparedQueries()
	return i.db.Exec(ctx, duckdb.FreezeClocksSQL(now))
}

// dropLoadedTable drops a loaded table, if there is one.
func (i *instance) dropLoadedTable(ctx context.Context, name string) error {
	if _, loaded := i.loadedTables[name]; !loaded {
		return nil
	}
	delete(i.loadedTables, name)
	i.db.ClearPreparedQueries()
	return i.db.Exec(ctx, "DROP TABLE "+duckdb.QuoteName(name))
}

// dropTablesOfClosedSteps drops the tables of closed steps.
func (i *instance) dropTablesOfClosedSteps() (err error) {
	for name, t := range i.loadedTables {
		if t.lastUsedBy.isClosed.Load() {
			err = errors.Join(err, i.dropLoadedTable(context.Background(), name))
		}
	}
	return err
}

// canRunAttempt reports whether the instance can run a batch. The instance must hold no traces of another job.
func (i *instance) canRunAttempt(needs instanceRequirements, a *processor.Attempt) bool {
	if needs.tracksProgress && !i.options.TrackProgress || i.outputMemoryBytes < a.OutputMemoryBytes {
		return false
	}

	isFreeForAnyJob := !i.isExclusiveToJob && len(i.loadedTables) == 0
	suitsJob := i.lastJobID == a.JobID || isFreeForAnyJob && i.options.TimeZone == a.TimeZone
	hasSameSize := i.options.Threads == a.Threads && i.attemptMemoryBytes == a.MemoryBytes
	mayReadFiles := containsAll(i.options.AllowedFolders, needs.allowedFolders)
	return suitsJob && hasSameSize && mayReadFiles && i.isFooterCacheSafeFor(needs.parquetFiles)
}

// isFooterCacheSafeFor reports whether the instance may read the given Parquet files. The instance must have no stale
// metadata for these files. If it caches metadata, the files must also be safe to cache.
func (i *instance) isFooterCacheSafeFor(files ctimesByPath) bool {
	count := len(i.cachedFooterCtimes)
	for path, now := range files {
		if before, known := i.cachedFooterCtimes[path]; !known {
			count++
		} else if before != now {
			return false
		}
	}
	return !i.options.CacheParquetFooters || count <= maxCachedFooters && files.areFootersCacheable()
}

func containsAll(all, some []string) bool {
	return !slices.ContainsFunc(some, func(s string) bool { return !slices.Contains(all, s) })
}

// hasMatchingBatchView reports whether the view `batch` is already defined as the batch needs it.
func (i *instance) hasMatchingBatchView(needs instanceRequirements) bool {
	return needs.batchViewSQL != "" && i.batchViewSQL == needs.batchViewSQL
}

// createBatchView creates `batch` as a view with the given query.
func (i *instance) createBatchView(ctx context.Context, query string) error {
	err := i.createBatchObject(ctx, "VIEW", "AS "+query)
	// No record was read yet, so the error is about a file. Don't report it as bad data.
	if kind, _ := duckdb.KindOf(err); kind == duckdb.KindData {
		return &duckdb.Error{Kind: duckdb.KindQuery, Message: err.Error()}
	}
	return err
}

// createBatchObject replaces `batch` with a new VIEW or TABLE, as the object argument specifies.
func (i *instance) createBatchObject(ctx context.Context, object, definition string) error {
	statement := fmt.Sprintf("CREATE OR REPLACE TEMP %s batch %s", object, definition)
	if i.batchObjectType != object && i.batchObjectType != "" {
		statement = fmt.Sprintf("DROP %s IF EXISTS batch; %s", i.batchObjectType, statement)
	}
	i.batchObjectType = object
	i.batchViewSQL = ""
	i.db.ClearPreparedQueries()
	return i.db.Exec(ctx, statement)
}

// hasSpilled reports whether the instance has files on the disk.
func (i *instance) hasSpilled() bool {
	_, err := os.Lstat(i.options.TempDir)
	return err == nil
}

func (i *instance) close() error { return errors.Join(i.db.Close(), os.RemoveAll(i.options.TempDir)) }

// newInstance opens an instance that meets the requirements, with the attempt's threads and memory.
func (e *Engine) newInstance(ctx context.Context, needs instanceRequirements, a *processor.Attempt) (*instance, error) {
	s := duckdb.Settings{
		Threads:       a.Threads,
		MemoryBytes:   a.MemoryBytes - a.OutputMemoryBytes,
		MaxTempBytes:  e.opts.MaxTempBytes,
		TimeZone:      a.TimeZone,
		TrackProgress: needs.tracksProgress,
	}
	// Don't cache Parquet footers for a stream job, because its instance must stay usable when the files of its
	// tables change.
	s.CacheParquetFooters = needs.parquetFiles.areFootersCacheable() && e.opts.MinIdleInstances == 0
	if a.Threads > 1 {
		s.MemoryBytes -= min(a.MemoryBytes/4, processReserveBytes)
	}

	i := &instance{
		options:            duckdb.Options{AllowedFolders: needs.allowedFolders, Settings: s},
		attemptMemoryBytes: a.MemoryBytes,
		outputMemoryBytes:  a.OutputMemoryBytes,
		lastJobID:          a.JobID,
		isExclusiveToJob:   !containsAll(e.readableFolders(""), needs.allowedFolders),
		loadedTables:       map[string]loadedTable{},
		cachedFooterCtimes: ctimesByPath{},
	}
	return i, e.openDatabase(ctx, i)
}

// openDatabase opens an instance's database, and assigns a folder for its temporary files.
func (e *Engine) openDatabase(ctx context.Context, i *instance) (err error) {
	if e.opts.Disabled {
		return ErrDisabled
	}

	// Taking over an idle planner's database is faster than opening one; see Options.SingleUser.
	if e.opts.SingleUser && len(i.options.AllowedFolders) == 0 {
		if p := e.takeIdlePlanner(); p != nil {
			i.db = p.DB
			i.options.TempDir = p.scratchFolder
			if err = i.db.EndPlanning(ctx, i.options.Settings); err != nil {
				i.close()
			}
			return err
		}
	}

	i.options.TempDir, err = e.opts.newInstanceFolderPath()
	if err != nil {
		return err
	}
	i.db, err = duckdb.Open(i.options)
	return err
}
