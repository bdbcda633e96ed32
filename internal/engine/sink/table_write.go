package sink

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxHeldBytes limits the records that a TableWriter holds back to group them by partition.
	maxHeldBytes = 64 << 20
	// heldColumnBytes estimates the memory that a column of a held batch takes beside its values.
	heldColumnBytes = 512
)

// TableWriter writes one attempt's records as the Parquet files of a table, with one file open at a time. The records
// must have the table's columns, and be sorted by partition.
//
// If the plan has computed partitions, the records end with those values, and may come in any order. The writer then
// holds records back, and writes a file for each of their partitions whenever it holds maxHeldBytes.
type TableWriter struct {
	*fileWriter
	ctx     context.Context
	encoder *partitioner

	held      map[string][]arrow.RecordBatch // by folder
	heldBytes int64
}

func newTableWriter(ctx context.Context, files *fileWriter) *TableWriter {
	encoder := &partitioner{step: files.folder.encoding, options: files.folder.options(nil), out: files}
	return &TableWriter{fileWriter: files, ctx: ctx, encoder: encoder, held: map[string][]arrow.RecordBatch{}}
}

// Write fails, because an earlier step must convert text to records.
func (w *TableWriter) Write([]byte) (int, error) { return 0, errTextForTable() }

func errTextForTable() error {
	return processor.Fatal("a table needs columns, but the last stage writes text: declare its columns")
}

// WriteRecords implements Writer.
func (w *TableWriter) WriteRecords(batch arrow.RecordBatch) error {
	if !w.folder.unsorted {
		return w.encoder.write(w.ctx, batch)
	}
	parts := map[string][]arrow.RecordBatch{}
	err := partitionUnsorted(batch, w.folder.partitionBy, w.encoder.options, parts)
	for _, column := range batch.Columns() {
		w.heldBytes += int64(column.Data().SizeInBytes())
	}
	for folder, rows := range parts {
		w.held[folder] = append(w.held[folder], rows...)
		w.heldBytes += int64(len(rows)) * batch.NumCols() * heldColumnBytes
	}
	if err != nil || w.heldBytes < maxHeldBytes {
		return err
	}
	return w.writeHeld()
}

// writeHeld writes the records that are held back.
func (w *TableWriter) writeHeld() error {
	defer w.releaseHeld()
	for _, folder := range slices.Sorted(maps.Keys(w.held)) {
		w.held[folder] = concatenated(w.held[folder])
		for _, rows := range w.held[folder] {
			if err := w.encoder.writeIn(w.ctx, []byte(folder), rows); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *TableWriter) releaseHeld() {
	for _, batches := range w.held {
		(&Results{Records: batches}).Release()
	}
	clear(w.held)
	w.heldBytes = 0
}

// Abandon implements Writer.
func (w *TableWriter) Abandon() {
	w.releaseHeld()
	w.fileWriter.Abandon()
}

// EndFile writes the records that are held back, and ends the current file, if there is one. The next records may then
// have other columns.
func (w *TableWriter) EndFile() error {
	if err := w.writeHeld(); err != nil {
		return err
	}
	err := w.encoder.endFile()
	w.encoder.encoder = nil
	return err
}

// Finish is like Writer.Finish. It also stores the given columns in the description of the first file.
func (w *TableWriter) Finish(columns []*workpb.LakeField) (*workpb.Output, error) {
	if err := w.EndFile(); err != nil {
		w.Abandon()
		return nil, err
	}
	for _, file := range w.files {
		file.Name = w.folder.dataName(file.GetName(), file.GetAside())
		file.Columns = columns
		columns = nil
	}
	return w.fileWriter.Finish()
}

// TableLog is the log of a table that a stream writes to. An epoch is committed by its manifest, as in any folder,
// and then added to the log. So an epoch without rows only moves the committed offsets, and creates no new version of the
// table.
type TableLog interface {
	// LastEpoch returns the number of the stream's last epoch in the log, or -1.
	LastEpoch(ctx context.Context) (int64, error)
	// AddEpoch adds an epoch's files, which are in place. It does nothing if the log has that epoch or a later one.
	AddEpoch(ctx context.Context, number int64, files []*workpb.OutputFile) error
}

// Epochs implements TableFolder.
func (e *epochs) Epochs(log TableLog) Gatherer {
	e.log = log
	e.fits = true
	return e
}

// unlogged returns the current epoch's files, or nil if the table's log already has that epoch.
func (e *epochs) unlogged(ctx context.Context, files []*workpb.OutputFile) ([]*workpb.OutputFile, error) {
	switch logged, err := e.log.LastEpoch(ctx); {
	case err != nil, logged == int64(e.current.number):
		return nil, err
	case logged < int64(e.current.number):
		return files, nil
	}
	_, err := e.entriesUnlessFenced(ctx)
	return nil, cmp.Or(err, error(processor.Fatal("%s in %s lacks the stream's last commits to the table: put that folder back, or start the stream over with --overwrite",
		e.output.progressName(), e.output.path)))
}

// logEpoch adds the current epoch's files to the table's log, if there is one.
func (e *epochs) logEpoch(ctx context.Context, files []*workpb.OutputFile) error {
	if e.log == nil || len(files) == 0 {
		return nil
	}
	if err := e.log.AddEpoch(ctx, int64(e.current.number), files); err != nil {
		return fmt.Errorf("commit to the table: %w", err)
	}
	return nil
}
