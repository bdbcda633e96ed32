package agent

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/source"
)

// tabled is a query that reads private copies of its tables. The SQL engine opens tables by
// their paths, and a user could replace one with a link to any file of the worker. The copies
// come from the data roots, or from the job's uploads.
type tabled struct {
	processor.Step
	agent  *Agent
	job    *pb.JobContext
	tables []*pb.Table
	folder string // of the copies
	mu     sync.Mutex
}

// query makes a query's step, if this worker can read its tables.
func (a *Agent) query(engine *sql.Engine, job *pb.JobContext, step *pb.SqlStep) (processor.Step, error) {
	for _, t := range step.GetTables() {
		if err := a.config.Roots.Check(t.GetPath()); err != nil && !isUploadedTable(job, t) {
			return nil, processor.Unable("the table %s: %v", t.GetName(), err)
		}
	}
	needsCopy := func(t *pb.Table) bool { return !a.config.Roots.Plain() || isUploadedTable(job, t) }
	if !slices.ContainsFunc(step.GetTables(), needsCopy) {
		return engine.Step(step), nil
	}
	folder, err := os.MkdirTemp(a.temp.Path(), "tables-")
	if err == nil {
		folder, err = filepath.EvalSymlinks(folder)
	}
	if err != nil {
		return nil, err
	}
	copied := &tabled{agent: a, job: job, tables: step.GetTables(), folder: folder}
	step = proto.CloneOf(step)
	for _, t := range step.GetTables() {
		t.Path = copied.pathOf(t)
	}
	copied.Step = engine.Step(step)
	return copied, nil
}

func isUploadedTable(job *pb.JobContext, t *pb.Table) bool {
	return slices.ContainsFunc(job.GetUploads(), func(u *pb.Upload) bool { return u.GetTable() && u.GetPath() == t.GetPath() })
}

// pathOf returns the path of a table's copy. It ends with the original path, whose folders may be
// named after columns. An upload's path may contain "..", which must not lead out of the folder.
func (t *tabled) pathOf(table *pb.Table) string {
	return filepath.Join(t.folder, filepath.Join("/", table.GetPath()))
}

// Run runs the query over a batch.
func (t *tabled) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if err := t.copy(ctx); err != nil {
		return err
	}
	err := t.Step.Run(ctx, a, in, out)
	if f, ok := errors.AsType[*processor.Failure](err); ok {
		f.Detail.Message = strings.ReplaceAll(f.Detail.GetMessage(), t.folder, "")
	}
	return err
}

// Close removes the copies.
func (t *tabled) Close() error { return errors.Join(t.Step.Close(), os.RemoveAll(t.folder)) }

// copy copies the tables that have no copy yet, and a stream's tables that have changed. If a
// changed table can't be read, its old copy stays.
func (t *tabled) copy(ctx context.Context) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, table := range t.tables {
		old, missing := os.Stat(t.pathOf(table))
		if missing == nil && table.ModifiedUnixNanos != nil {
			continue
		}
		if err := t.fetch(ctx, table, old); err != nil && missing != nil {
			return err
		}
	}
	return nil
}

func (t *tabled) open(ctx context.Context, table *pb.Table) (source.File, error) {
	if isUploadedTable(t.job, table) {
		return t.agent.runner.Uploads.Of(ctx, t.job).Open(table.GetPath())
	}
	return t.agent.config.Roots.Open(table.GetPath())
}

// fetch copies a table with its modification time, from which the engine detects changes.
func (t *tabled) fetch(ctx context.Context, table *pb.Table, old os.FileInfo) error {
	gone := func(err error) error { return processor.InputGone("the table %s: %v", table.GetName(), err) }
	from, err := t.open(ctx, table)
	if err != nil {
		return gone(err)
	}
	defer from.Close()
	info, err := from.Stat()
	if err != nil {
		return gone(err)
	}
	if err := sql.CheckUnchanged(table, info); err != nil || old != nil && old.ModTime().Equal(info.ModTime()) && old.Size() == info.Size() {
		return err
	}
	to := t.pathOf(table)
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	fresh, err := os.Create(to + ".new")
	if err != nil {
		return err
	}
	_, err = io.Copy(fresh, io.NewSectionReader(from, 0, info.Size()))
	if err = errors.Join(err, fresh.Close(), os.Chtimes(fresh.Name(), info.ModTime(), info.ModTime())); err != nil {
		return err
	}
	return os.Rename(fresh.Name(), to)
}
