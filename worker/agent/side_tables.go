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

// A side table is a small table that a program or function receives in addition to its input. A program receives the
// path of a copy in the worker's temporary folder, whereas a function receives the records in memory.
//
// A table is normally read from its files. A stream instead saves a snapshot of each table (writeTableSnapshot), and
// its steps read that snapshot (readTableSnapshot). Table.OfStages marks such a table.

// tableLoadingStep wraps the step of a program or a function that has side tables. It reads the tables before its first
// batch, and keeps them until it is closed.
type tableLoadingStep struct {
	processor.Step
	agent       *Agent
	job         *workpb.JobContext
	plannedStep *workpb.Step

	mu                sync.Mutex
	tables            []processor.SideTable // nil until they are read
	tableCopiesFolder string                // the folder with the copies of the tables, if the step is a program
}

// Run runs the step with the tables.
func (s *tableLoadingStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	own := *a
	own.SideTables, own.SideTableDir, err = s.loadTables(ctx, a)
	if err != nil {
		return err
	}
	return s.Step.Run(ctx, &own, in, out)
}

// Close closes the step, and removes the copies.
func (s *tableLoadingStep) Close() error {
	return errors.Join(s.Step.Close(), os.RemoveAll(s.tableCopiesFolder))
}

// loadTables returns the step's tables and the folder with their copies, and reads them if necessary.
func (s *tableLoadingStep) loadTables(ctx context.Context, a *processor.Attempt) (tables []processor.SideTable, folder string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Reuse the loaded tables, unless the temporary folder with their copies has been removed.
	_, statErr := os.Stat(s.tableCopiesFolder)
	areCopiesIntact := s.tableCopiesFolder == "" || statErr == nil
	if s.tables != nil && areCopiesIntact {
		return s.tables, s.tableCopiesFolder, nil
	}

	if s.plannedStep.GetCommand() != nil {
		if folder, err = os.MkdirTemp(s.agent.tempFolder.Path(), "tables-"); err != nil {
			return nil, "", err
		}
	}
	for i, t := range s.plannedStep.GetTables() {
		table := processor.SideTable{Name: t.GetName()}
		if folder != "" {
			table.Path, err = s.copyTableToFolder(ctx, a, t, filepath.Join(folder, strconv.Itoa(i)))
		} else {
			table.Input, err = s.readTableIntoMemory(ctx, a, t)
		}
		if err != nil {
			return nil, "", errors.Join(source.AddTableNameToFailure(t, err), os.RemoveAll(folder))
		}
		tables = append(tables, table)
	}

	s.tables = tables
	s.tableCopiesFolder = folder
	return tables, folder, nil
}

// sourceOptions returns the options for reading a table's files. The caller must close Options.Uploads.
func (s *tableLoadingStep) sourceOptions(ctx context.Context, t *workpb.Table) source.Options {
	return source.Options{
		Roots: s.agent.config.DataRoots, Uploads: s.agent.runner.Uploads.OpenJobFiles(ctx, s.job).ForTable(t),
		TempDir: s.agent.tempFolder.Path(), MaxTempCopyBytes: s.agent.runner.MaxInputCopyBytes,
	}
}

// readTableSnapshot returns the saved content of a stream's table, as writeTableSnapshot has written it.
func readTableSnapshot(ctx context.Context, a *processor.Attempt, t *workpb.Table) ([]byte, error) {
	for _, read := range a.UpstreamInputs {
		if read.TableName == t.GetName() && len(read.Parts) == 1 && read.Parts[0].OpenText != nil {
			content, err := read.Parts[0].OpenText(ctx)
			if err != nil {
				return nil, err
			}
			defer content.Close()
			return io.ReadAll(content)
		}
	}
	return nil, processor.Fatal("the plan is invalid: the stage doesn't read it")
}

// copyTableToFolder copies a program's table into a new folder, and returns the path for the program.
func (s *tableLoadingStep) copyTableToFolder(ctx context.Context, a *processor.Attempt, t *workpb.Table, folder string) (string, error) {
	if !t.GetOfStages() {
		options := s.sourceOptions(ctx, t)
		defer options.Uploads.Close()
		return source.CopyTable(ctx, t, options, folder)
	}

	content, err := readTableSnapshot(ctx, a, t)
	if err != nil {
		return "", err
	}
	archive, err := zip.NewReader(bytes.NewReader(content), int64(len(content)))
	if err != nil {
		return "", err
	}
	archive.RegisterDecompressor(zip.Deflate, flate.NewReader)
	path := filepath.Join(folder, filepath.Clean("/"+archive.Comment)) // see writeTableAsZip
	return path, os.CopyFS(folder, archive)
}

func (s *tableLoadingStep) readTableIntoMemory(ctx context.Context, a *processor.Attempt, t *workpb.Table) (in processor.Input, err error) {
	var content []byte
	if t.GetOfStages() {
		content, err = readTableSnapshot(ctx, a, t)
	} else {
		buffer := &arrowBufferOutput{}
		err = s.writeTableSnapshot(ctx, a, t, buffer)
		content = buffer.Bytes()
	}
	if err != nil {
		return processor.Input{}, err
	}

	in = source.NewReader(t.GetSource(), t.GetFiles(), source.Options{}).StepInput(nil)
	if in.Format == pb.Format_FORMAT_LINES {
		open := func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil }
		in.Parts = []processor.Part{{Offset: -1, OpenText: open}}
		return in, nil
	}
	records := func(context.Context) processor.Records { return format.ReadArrowRecords(bytes.NewReader(content)) }
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Columns: t.GetColumns(), Parts: []processor.Part{{Records: records}}}, nil
}

// writeTableSnapshot writes a table's content to an output. For a program, it writes the table's files as a ZIP
// archive. For a function, it writes a table of lines as text. It writes any other table as records, with the columns
// that a query would see.
func (s *tableLoadingStep) writeTableSnapshot(ctx context.Context, a *processor.Attempt, t *workpb.Table, to processor.Output) error {
	if s.plannedStep.GetCommand() != nil {
		return s.writeTableAsZip(ctx, a, t, to)
	}

	options := s.sourceOptions(ctx, t)
	defer options.Uploads.Close()
	options.OnNote = a.EmitNote
	in, _, err := source.OpenTable(ctx, t, options)
	if err != nil {
		return err
	}

	// The table is not the batch's input, so reading it must not count as progress.
	quiet := *a
	quiet.ReportRead = func(int64, int64) {}
	quiet.SkipBadRecord = source.TableBadRecordHandler(t)
	quiet.UpstreamInputs = nil

	if in.Format == pb.Format_FORMAT_LINES {
		return format.Encode(ctx, &quiet, in, in.Format, format.EncoderOptions{}, to)
	}
	convert := format.NewReadStep(&workpb.ReadStep{Columns: t.GetColumns()})
	if formats.Lookup(in.Format).IsBinary() {
		convert = s.agent.sqlEngine.NewStep(&workpb.SqlStep{Query: sql.IdentityQuery, Columns: t.GetColumns(), Result: t.GetColumns()}, nil)
	}
	defer convert.Close()
	return convert.Run(ctx, &quiet, in, to)
}

// writeTableAsZip writes a table's files as a ZIP archive. The archive's comment holds the table's relative path, which
// is passed to the program.
func (s *tableLoadingStep) writeTableAsZip(ctx context.Context, a *processor.Attempt, t *workpb.Table, to io.Writer) error {
	folder, err := os.MkdirTemp(s.agent.tempFolder.Path(), "tables-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	path, err := s.copyTableToFolder(ctx, a, t, folder)
	if err != nil {
		return err
	}

	archive := zip.NewWriter(to)
	return errors.Join(archive.AddFS(os.DirFS(folder)), archive.SetComment(strings.TrimPrefix(path, folder)), archive.Close())
}

// arrowBufferOutput is an output that copies its records into an Arrow stream in memory. Unlike DuckDB's record
// batches, the copy stays valid after the step ends.
type arrowBufferOutput struct {
	bytes.Buffer
	ipcWriter *ipc.Writer
}

// WriteRecords appends records.
func (o *arrowBufferOutput) WriteRecords(batch arrow.RecordBatch) error {
	if o.ipcWriter == nil {
		o.ipcWriter = ipc.NewWriter(&o.Buffer, ipc.WithSchema(batch.Schema()))
	}
	return o.ipcWriter.Write(batch)
}
