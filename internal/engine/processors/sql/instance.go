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

// kind describes what a batch needs from an instance, apart from its size.
type kind struct {
	folders []string    // the folders in which DuckDB may read Parquet files
	files   changeTimes // the Parquet files that DuckDB reads
	stream  string      // the SQL of the view over the batch's Arrow stream; empty without a stream
	tracked bool        // DuckDB measures the query's progress
}

// maxFooters is the number of Parquet files whose metadata an instance may keep.
const maxFooters = 256

// racyAge is how old a file's ctime must be before any further change is sure to give the file a new ctime. The
// coarsest timestamps, on FAT, have a resolution of 2 seconds. The rest of the margin allows for a file server
// whose clock is behind.
const racyAge = 10 * time.Second

// changeTimes maps file paths to their ctime. Unlike the modification time, the ctime can't be preserved by `cp
// -p`.
type changeTimes map[string]int64

// add adds the files of a Parquet input.
func (c changeTimes) add(in processor.Input) {
	for _, part := range in.Parts {
		var stat unix.Stat_t
		// Mark a remote file as not cacheable. DuckDB reads a local copy of the needed parts, and that copy is a
		// new file each time.
		if part.Object != nil {
			c[part.Name] = math.MaxInt64
		} else if path, err := realPath(part); err == nil && unix.Stat(path, &stat) == nil { // ignore errors: the query will fail too
			c[path] = stat.Ctim.Nano()
		}
	}
}

// cacheable reports whether an instance may cache the files' metadata. There must be few files, and each must be
// old enough that any later change gives it a new ctime.
func (c changeTimes) cacheable() bool {
	settled := time.Now().Add(-racyAge).UnixNano()
	for _, changed := range c {
		if changed > settled {
			return false
		}
	}
	return len(c) <= maxFooters
}

// folders returns the folders that hold a job's files: the folder of its uploads if it has any, and otherwise the
// data roots.
func (e *Engine) folders(uploads string) []string {
	if uploads != "" {
		return []string{uploads}
	}
	return e.opts.Roots.Folders()
}

// aloneMemory is how many bytes a multi-threaded attempt leaves for the rest of the process. The reserve is needed
// because such an attempt may be given all of the worker's memory. It is capped at a quarter of the attempt's
// memory.
const aloneMemory = 128 << 20

// instanceFolder returns a new folder path for one instance's files, or "" if TempDir is empty.
func (o Options) instanceFolder() (string, error) {
	if o.TempDir == "" {
		return "", nil
	}
	parent, err := filepath.EvalSymlinks(o.TempDir)
	return filepath.Join(parent, "duckdb-"+rand.Text()), err
}

// instance is a DuckDB instance whose settings are locked, so that queries can't change them.
type instance struct {
	db      *duckdb.DB
	options duckdb.Options
	memory  int64  // the memory limit of the attempts that the instance serves
	job     string // the job that used the instance last
	// outputMemory is the part of memory that the instance leaves for an attempt's output. The instance also serves
	// attempts whose output needs less, because otherwise a slot would open a new instance around every shuffle.
	outputMemory int64
	// dirty means that no other job may use the instance, because its job has run its own statements, or because
	// the instance can read that job's uploads.
	dirty   bool
	tables  map[string]loadedTable // by lowercase name
	footers changeTimes            // the files whose metadata DuckDB may have cached
	now     int64                  // the time at which SQL's clock functions are frozen; 0 if they aren't

	batchIs string        // the kind of `batch`: VIEW, TABLE, or empty if there is none
	view    string        // the SQL of the view `batch`, if it reads an Arrow stream; otherwise empty
	schema  *arrow.Schema // the schema of the Arrow stream that `batch` reads
}

// loadedTable describes a table that an instance keeps between batches.
type loadedTable struct {
	version, columns string
	user             *query // the last step that read the table
	reloads          bool   // the table belongs to a stream job, and is reloaded when its files change
}

// freezeClocks freezes the instance's clock functions at the time `now`, which is 0 for a query that reads no
// clock.
func (i *instance) freezeClocks(ctx context.Context, now int64) error {
	if now == 0 || now == i.now {
		return nil
	}
	i.now = now
	i.db.Forget()
	return i.db.Exec(ctx, duckdb.FreezeClocks(now))
}

// unload drops a loaded table, if there is one.
func (i *instance) unload(ctx context.Context, name string) error {
	if _, loaded := i.tables[name]; !loaded {
		return nil
	}
	delete(i.tables, name)
	i.db.Forget()
	return i.db.Exec(ctx, "DROP TABLE "+duckdb.QuoteName(name))
}

// unloadClosed drops the tables of closed steps.
func (i *instance) unloadClosed() (err error) {
	for name, t := range i.tables {
		if t.user.closed.Load() {
			err = errors.Join(err, i.unload(context.Background(), name))
		}
	}
	return err
}

// serves reports whether the instance can run a batch. The instance must hold no traces of another job.
func (i *instance) serves(k kind, a *processor.Attempt) bool {
	if k.tracked && !i.options.Progress || i.outputMemory < a.OutputMemoryBytes {
		return false
	}
	return (i.job == a.JobID || !i.dirty && len(i.tables) == 0 && i.options.TimeZone == a.TimeZone) &&
		i.options.Threads == a.Threads && i.memory == a.MemoryBytes && includes(i.options.AllowedFolders, k.folders) && i.mayRead(k.files)
}

// mayRead reports whether the instance may read the given Parquet files. The instance must have no stale metadata
// for these files. If it caches metadata, the files must also be safe to cache.
func (i *instance) mayRead(files changeTimes) bool {
	count := len(i.footers)
	for path, now := range files {
		if before, known := i.footers[path]; !known {
			count++
		} else if before != now {
			return false
		}
	}
	return !i.options.KeepFooters || count <= maxFooters && files.cacheable()
}

func includes(all, some []string) bool {
	return !slices.ContainsFunc(some, func(s string) bool { return !slices.Contains(all, s) })
}

// ready reports whether the view `batch` is already defined as k.stream requires.
func (i *instance) ready(k kind) bool { return k.stream != "" && i.view == k.stream }

// define creates `batch` as a view with the given query.
func (i *instance) define(ctx context.Context, query string) error {
	err := i.create(ctx, "VIEW", "AS "+query)
	// No record was read yet, so the error is about a file. Don't report it as bad data.
	if kind, _ := duckdb.KindOf(err); kind == duckdb.KindData {
		return &duckdb.Error{Kind: duckdb.KindQuery, Message: err.Error()}
	}
	return err
}

func (i *instance) create(ctx context.Context, object, definition string) error {
	statement := fmt.Sprintf("CREATE OR REPLACE TEMP %s batch %s", object, definition)
	if i.batchIs != object && i.batchIs != "" {
		statement = fmt.Sprintf("DROP %s IF EXISTS batch; %s", i.batchIs, statement)
	}
	i.batchIs = object
	i.view = ""
	i.db.Forget()
	return i.db.Exec(ctx, statement)
}

// spilled reports whether the instance has files on the disk.
func (i *instance) spilled() bool {
	_, err := os.Lstat(i.options.TempDir)
	return err == nil
}

func (i *instance) close() error { return errors.Join(i.db.Close(), os.RemoveAll(i.options.TempDir)) }

// open returns a new instance of a kind.
func (e *Engine) open(ctx context.Context, k kind, a *processor.Attempt) (*instance, error) {
	s := duckdb.Settings{
		Threads:      a.Threads,
		MemoryBytes:  a.MemoryBytes - a.OutputMemoryBytes,
		MaxTempBytes: e.opts.MaxTempBytes,
		TimeZone:     a.TimeZone,
		Progress:     k.tracked,
	}
	// Don't cache Parquet footers for a stream job, because its instance must stay usable when the files of its
	// tables change.
	s.KeepFooters = k.files.cacheable() && e.opts.Idle == 0
	if a.Threads > 1 {
		s.MemoryBytes -= min(a.MemoryBytes/4, aloneMemory)
	}
	i := &instance{
		options: duckdb.Options{AllowedFolders: k.folders, Settings: s},
		memory:  a.MemoryBytes, outputMemory: a.OutputMemoryBytes, job: a.JobID, dirty: !includes(e.folders(""), k.folders),
		tables: map[string]loadedTable{}, footers: changeTimes{},
	}
	return i, e.start(ctx, i)
}

// start opens an instance's database, and assigns a folder for its temporary files.
func (e *Engine) start(ctx context.Context, i *instance) (err error) {
	if e.opts.Off {
		return ErrOff
	}
	if e.opts.SingleUser && len(i.options.AllowedFolders) == 0 {
		if p := e.takePlanner(); p != nil {
			i.db = p.DB
			i.options.TempDir = p.folder
			if err = i.db.EndPlanning(ctx, i.options.Settings); err != nil {
				i.close()
			}
			return err
		}
	}
	i.options.TempDir, err = e.opts.instanceFolder()
	if err == nil {
		i.db, err = duckdb.Open(i.options)
	}
	return err
}
