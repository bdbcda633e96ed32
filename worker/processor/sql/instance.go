package sql

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// kind is what a batch needs of an instance beside its size. Its zero value
// needs nothing.
type kind struct {
	// files says that DuckDB reads the batch's files by itself.
	files bool
	// folder is the one that it reads them in; the engine's folders when empty.
	folder string
	// stream is how the table `batch` will read a stream; empty for what is none.
	stream string
	// beside are the files of tables, with a NUL byte between them.
	beside string
}

// aloneMemory is how much of its memory an attempt with several threads leaves
// to the rest of the process, in bytes; less where a quarter is less. It alone
// may use all that a worker has.
const aloneMemory = 128 << 20

// instances counts those that were ever opened: each spills into a folder of
// its own, since their files have the same names.
var instances atomic.Uint64

// instance is a locked instance of DuckDB that has a table `batch`.
type instance struct {
	db      *duckdb.DB
	job     string // whose it is: it holds data of one job at a time
	threads int
	memory  int64
	zone    string
	// dirty means that the job ran its own statements, so no other job may use the instance.
	dirty bool
	files bool // it may read files in its folder
	// folder is its own; the engine's folders when empty.
	folder string
	// temp is where it spills; empty where it may not. DuckDB makes the folder
	// when it needs it.
	temp string
	// sort is what the table `batch` is: a VIEW or a TABLE; empty while there is
	// none.
	sort   string
	beside string                 // the Parquet tables that it may read
	tables map[string]fileVersion // that are loaded, by name
	// view is the query with which the table `batch` reads a stream; empty if it reads none.
	view string
	// schema is that of the stream then.
	schema *arrow.Schema
}

// serves says whether the instance will do for a batch: one of its own job, or else of any,
// where nothing tells the one job of the other.
func (i *instance) serves(k kind, a *processor.Attempt) bool {
	if i.job != a.JobID && (i.dirty || len(i.tables) > 0 || i.folder != "" || i.zone != a.TimeZone) {
		return false
	}
	if i.beside != k.beside || i.threads != a.Threads || i.memory != a.MemoryBytes {
		return false
	}
	return i.files && i.folder == k.folder || !k.files
}

// ready reports whether the table `batch` already reads the batch's stream.
func (i *instance) ready(k kind) bool { return k.stream != "" && i.view == k.stream }

// define makes the table `batch` the view of a query.
func (i *instance) define(ctx context.Context, query string) error {
	err := i.create(ctx, "VIEW", "AS "+query)
	if kind, _ := duckdb.KindOf(err); kind == duckdb.KindData { // of a file: no record was read
		return &duckdb.Error{Kind: duckdb.KindQuery, Message: err.Error()}
	}
	return err
}

// store makes the table `batch` a table of its own.
func (i *instance) store(ctx context.Context, definition string) error {
	return i.create(ctx, "TABLE", definition)
}

func (i *instance) create(ctx context.Context, sort, definition string) error {
	statement := fmt.Sprintf("CREATE OR REPLACE TEMP %s batch %s", sort, definition)
	if i.sort != sort && i.sort != "" {
		statement = fmt.Sprintf("DROP %s IF EXISTS batch; %s", i.sort, statement)
	}
	i.sort, i.view = sort, ""
	i.db.Forget()
	return i.db.Exec(ctx, statement)
}

// clear drops a stored table `batch`, for its memory.
func (i *instance) clear(ctx context.Context) error {
	if i.sort != "TABLE" {
		return nil
	}
	i.sort = ""
	return i.db.Exec(ctx, "DROP TABLE batch")
}

// spilled says whether the instance has something on the disk.
func (i *instance) spilled() bool {
	if i.temp == "" {
		return false
	}
	_, err := os.Lstat(i.temp)
	return err == nil
}

func (i *instance) close() error {
	err := i.db.Close()
	if i.temp != "" {
		err = errors.Join(err, os.RemoveAll(i.temp))
	}
	return err
}

// open makes a locked instance of a kind.
func (e *Engine) open(ctx context.Context, k kind, a *processor.Attempt) (i *instance, err error) {
	i = &instance{job: a.JobID, threads: a.Threads, memory: a.MemoryBytes, zone: a.TimeZone, files: k.files, folder: k.folder, beside: k.beside}
	o := duckdb.Options{
		Threads: a.Threads, MemoryBytes: a.MemoryBytes,
		MaxTempBytes: e.opts.MaxTempBytes, TimeZone: a.TimeZone,
	}
	switch {
	case k.folder != "":
		o.AllowedFolders = []string{k.folder}
	case k.files:
		o.AllowedFolders = e.opts.Folders
	}
	if err := e.spill(i, &o); err != nil {
		return nil, err
	}
	if i.db, err = e.takeSpare(); err != nil {
		return nil, err
	}
	if a.Threads > 1 {
		o.MemoryBytes -= min(a.MemoryBytes/4, aloneMemory)
	}
	if k.beside != "" {
		o.AllowedPaths = strings.Split(k.beside, "\x00")
	}
	if err := i.db.Lock(ctx, o); err != nil {
		i.close()
		return nil, err
	}
	return i, nil
}

// spill gives an instance a folder to spill to.
func (e *Engine) spill(i *instance, o *duckdb.Options) error {
	if e.opts.TempDir == "" {
		return nil
	}
	folder, err := filepath.EvalSymlinks(e.opts.TempDir)
	if err != nil {
		return err
	}
	i.temp = filepath.Join(folder, "duckdb-"+strconv.FormatUint(instances.Add(1), 10))
	o.TempDir = i.temp
	return nil
}
