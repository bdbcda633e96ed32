package agent

import (
	"archive/zip"
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/klauspost/compress/flate"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// withTables is the step of a program or a function that has small tables in addition to its input. It reads the
// tables before its first batch, and keeps them until it is closed.
type withTables struct {
	processor.Step
	agent   *Agent
	job     *workpb.JobContext
	planned *workpb.Step

	mu     sync.Mutex
	tables []processor.Table // nil until they are read
	folder string            // the folder with the copies of the tables, if the step is a program
}

// Run runs the step with the tables.
func (w *withTables) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	own := *a
	own.Tables, own.TableFolder, err = w.load(ctx, a)
	if err != nil {
		return err
	}
	return w.Step.Run(ctx, &own, in, out)
}

// Close closes the step, and removes the copies.
func (w *withTables) Close() error { return errors.Join(w.Step.Close(), os.RemoveAll(w.folder)) }

func (w *withTables) load(ctx context.Context, a *processor.Attempt) (tables []processor.Table, folder string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	// Reuse the loaded tables, unless the temporary folder with their copies has been removed.
	if _, err := os.Stat(w.folder); w.tables != nil && (w.folder == "" || err == nil) {
		return w.tables, w.folder, nil
	}
	if w.planned.GetCommand() != nil {
		if folder, err = os.MkdirTemp(w.agent.temp.Path(), "tables-"); err != nil {
			return nil, "", err
		}
	}
	for i, t := range w.planned.GetTables() {
		table := processor.Table{Name: t.GetName()}
		if folder != "" {
			table.Path, err = w.copy(ctx, a, t, filepath.Join(folder, strconv.Itoa(i)))
		} else {
			table.Input, err = w.read(ctx, a, t)
		}
		if err != nil {
			return nil, "", errors.Join(source.TableFailure(t, err), os.RemoveAll(folder))
		}
		tables = append(tables, table)
	}
	w.tables = tables
	w.folder = folder
	return tables, folder, nil
}

// options returns the options for reading a table's files. The caller must close Options.Uploads.
func (w *withTables) options(ctx context.Context, t *workpb.Table) source.Options {
	return source.Options{
		Roots: w.agent.config.Roots, Uploads: w.agent.runner.Uploads.Of(ctx, w.job).Table(t),
		TempDir: w.agent.temp.Path(), MaxCopyBytes: w.agent.runner.MaxCopyBytes,
	}
}

// snapshotOf returns the saved content of a stream's table, as the method snapshot has written it.
func snapshotOf(ctx context.Context, a *processor.Attempt, t *workpb.Table) ([]byte, error) {
	for _, read := range a.Reads {
		if read.Table == t.GetName() && len(read.Parts) == 1 && read.Parts[0].Open != nil {
			content, err := read.Parts[0].Open(ctx)
			if err != nil {
				return nil, err
			}
			defer content.Close()
			return io.ReadAll(content)
		}
	}
	return nil, processor.Fatal("the plan is invalid: the stage doesn't read it")
}

// copy copies a program's table into a new folder, and returns the path for the program.
func (w *withTables) copy(ctx context.Context, a *processor.Attempt, t *workpb.Table, folder string) (string, error) {
	if !t.GetOfStages() {
		o := w.options(ctx, t)
		defer o.Uploads.Close()
		return source.CopyTable(ctx, t, o, folder)
	}
	content, err := snapshotOf(ctx, a, t)
	if err != nil {
		return "", err
	}
	archive, err := zip.NewReader(bytes.NewReader(content), int64(len(content)))
	if err != nil {
		return "", err
	}
	archive.RegisterDecompressor(zip.Deflate, flate.NewReader)
	return filepath.Join(folder, filepath.Clean("/"+archive.Comment)), os.CopyFS(folder, archive)
}

// read reads a function's table into memory.
func (w *withTables) read(ctx context.Context, a *processor.Attempt, t *workpb.Table) (in processor.Input, err error) {
	var content []byte
	if t.GetOfStages() {
		content, err = snapshotOf(ctx, a, t)
	} else {
		kept := &keptRecords{}
		err = w.snapshot(ctx, a, t, kept)
		content = kept.Bytes()
	}
	in = source.NewReader(t.GetSource(), t.GetFiles(), source.Options{}).Input(nil)
	if in.Format == pb.Format_FORMAT_LINES {
		open := func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil }
		in.Parts = []processor.Part{{Offset: -1, Open: open}}
		return in, err
	}
	records := func(context.Context) processor.Records { return format.ArrowRecords(bytes.NewReader(content)) }
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Columns: t.GetColumns(), Parts: []processor.Part{{Records: records}}}, err
}

// snapshot writes a table's content to an output. For a program, it writes the table's files as a ZIP archive. For
// a function, it writes a table of lines as text. It writes any other table as records, with the columns that a
// query would see.
func (w *withTables) snapshot(ctx context.Context, a *processor.Attempt, t *workpb.Table, to processor.Output) error {
	if w.planned.GetCommand() != nil {
		return w.zipFiles(ctx, a, t, to)
	}
	o := w.options(ctx, t)
	defer o.Uploads.Close()
	o.Note = a.Note
	in, _, err := source.OpenTable(ctx, t, o)
	if err != nil {
		return err
	}
	quiet := *a
	quiet.Read = func(int64, int64) {}
	quiet.Skip = source.BadInTable(t)
	quiet.Reads = nil
	if in.Format == pb.Format_FORMAT_LINES {
		return format.Encode(ctx, &quiet, in, in.Format, format.EncoderOptions{}, to)
	}
	convert := format.NewReadStep(&workpb.ReadStep{Columns: t.GetColumns()})
	if formats.Of(in.Format).Binary() {
		convert = w.agent.engine.Step(&workpb.SqlStep{Query: sql.Table, Columns: t.GetColumns(), Result: t.GetColumns()}, nil)
	}
	defer convert.Close()
	return convert.Run(ctx, &quiet, in, to)
}

// zipFiles writes a table's files as a ZIP archive. The archive's comment holds the table's relative path, which
// is passed to the program.
func (w *withTables) zipFiles(ctx context.Context, a *processor.Attempt, t *workpb.Table, to io.Writer) error {
	folder, err := os.MkdirTemp(w.agent.temp.Path(), "tables-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	path, err := w.copy(ctx, a, t, folder)
	if err != nil {
		return err
	}
	archive := zip.NewWriter(to)
	return errors.Join(archive.AddFS(os.DirFS(folder)), archive.SetComment(strings.TrimPrefix(path, folder)), archive.Close())
}

// keptRecords is an output that copies its records into an Arrow stream in memory. Unlike DuckDB's record batches,
// the copy stays valid after the step ends.
type keptRecords struct {
	bytes.Buffer
	stream *ipc.Writer
}

// WriteRecords appends records.
func (k *keptRecords) WriteRecords(batch arrow.RecordBatch) error {
	if k.stream == nil {
		k.stream = ipc.NewWriter(&k.Buffer, ipc.WithSchema(batch.Schema()))
	}
	return k.stream.Write(batch)
}
