package agent

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
)

// withTables is the step of a program or a function that has small tables beside its input. It reads
// them before its first batch, and keeps them until it is closed.
type withTables struct {
	processor.Step
	agent   *Agent
	job     *pb.JobContext
	planned *pb.Step

	mu     sync.Mutex
	tables []processor.Table // nil until they are read
	folder string            // has a program's copies
}

// Run runs the step with the tables.
func (w *withTables) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	own := *a
	if own.Tables, own.TableFolder, err = w.load(ctx, a); err != nil {
		return err
	}
	return w.Step.Run(ctx, &own, in, out)
}

// Close closes the step, and removes the copies.
func (w *withTables) Close() error { return errors.Join(w.Step.Close(), os.RemoveAll(w.folder)) }

func (w *withTables) load(ctx context.Context, a *processor.Attempt) (tables []processor.Table, folder string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, err := os.Stat(w.folder); w.tables != nil && (w.folder == "" || err == nil) { // the temporary folder can be lost
		return w.tables, w.folder, nil
	}
	if w.planned.GetCommand() != nil {
		if folder, err = os.MkdirTemp(w.agent.temp.Path(), "tables-"); err != nil {
			return nil, "", err
		}
	}
	for i, t := range w.planned.GetTables() {
		table := processor.Table{Name: t.GetName()}
		options := source.Options{Roots: w.agent.config.Roots, Uploads: w.agent.runner.Uploads.Of(ctx, w.job).Table(t)}
		if folder != "" {
			table.Path, err = source.CopyTable(ctx, t, options, filepath.Join(folder, strconv.Itoa(i)))
		} else {
			table.Input, err = w.read(ctx, a, t, options)
		}
		if options.Uploads.Close(); err != nil {
			return nil, "", errors.Join(source.TableFailure(t, err), os.RemoveAll(folder))
		}
		tables = append(tables, table)
	}
	w.tables, w.folder = tables, folder
	return tables, folder, nil
}

// read reads a table into memory: lines as text, and other formats as records with a query's columns.
func (w *withTables) read(ctx context.Context, a *processor.Attempt, t *pb.Table, o source.Options) (processor.Input, error) {
	in, _, err := source.OpenTable(ctx, t, o)
	if err != nil {
		return in, err
	}
	quiet := *a
	quiet.Read, quiet.Skip, quiet.Reads = func(int64, int64) {}, source.BadInTable(t), nil
	if in.Format == pb.Format_FORMAT_LINES {
		var text bytes.Buffer
		err := format.Encode(ctx, &quiet, in, in.Format, format.EncoderOptions{}, &text)
		open := func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(text.Bytes())), nil }
		in.Parts = []processor.Part{{Offset: -1, Open: open}}
		return in, err
	}
	convert := format.NewReadStep(&pb.ReadStep{Columns: t.GetColumns()})
	if in.Format == pb.Format_FORMAT_PARQUET || in.Format == pb.Format_FORMAT_ARROW {
		convert = w.agent.engine.Step(&pb.SqlStep{Query: sql.Table, Columns: t.GetColumns(), Result: t.GetColumns()}, nil)
	}
	defer convert.Close()
	kept := &keptRecords{}
	err = convert.Run(ctx, &quiet, in, kept)
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Columns: t.GetColumns(), Parts: []processor.Part{{Records: kept.records}}}, err
}

// keptRecords is an output that keeps its records as an Arrow stream. Unlike the batches of DuckDB,
// that memory can outlive the step.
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

func (k *keptRecords) records(context.Context) processor.Records {
	return format.ArrowRecords(bytes.NewReader(k.Bytes()))
}
