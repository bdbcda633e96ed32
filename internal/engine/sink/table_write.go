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
	// maxTableBufferBytes limits the records that a TableWriter buffers to group them by partition.
	maxTableBufferBytes = 64 << 20
	// columnOverheadBytes estimates the memory that a column of a buffered batch takes in addition to its values.
	columnOverheadBytes = 512
)

// TableWriter writes one attempt's records as the Parquet files of a table, with one file open at a time. The records
// must have the table's columns, and be sorted by partition.
//
// If the plan has computed partitions, the records end with those values, and may come in any order. The writer then
// buffers the records, and writes a file for each of their partitions whenever the buffer reaches maxTableBufferBytes.
type TableWriter struct {
	*fileWriter
	ctx     context.Context
	encoder *partitionEncoder

	batchesByPartition map[string][]arrow.RecordBatch // by folder
	bufferedBytes      int64
}

func newTableWriter(ctx context.Context, files *fileWriter) *TableWriter {
	encoder := &partitionEncoder{step: files.layout.encoding, options: files.layout.encoderOptions(nil), out: files}
	return &TableWriter{fileWriter: files, ctx: ctx, encoder: encoder, batchesByPartition: map[string][]arrow.RecordBatch{}}
}

// Write fails, because an earlier step must convert text to records.
func (w *TableWriter) Write([]byte) (int, error) { return 0, textForTableError() }

func textForTableError() error {
	return processor.Fatal("a table needs columns, but the last stage writes text: declare its columns")
}

// WriteRecords implements AttemptWriter.
func (w *TableWriter) WriteRecords(batch arrow.RecordBatch) error {
	if !w.layout.hasComputedPartitions {
		return w.encoder.writeBatch(w.ctx, batch)
	}

	parts := map[string][]arrow.RecordBatch{}
	err := groupByPartition(batch, w.layout.partitionBy, w.encoder.options, parts)
	for _, column := range batch.Columns() {
		w.bufferedBytes += int64(column.Data().SizeInBytes())
	}
	for folder, rows := range parts {
		w.batchesByPartition[folder] = append(w.batchesByPartition[folder], rows...)
		w.bufferedBytes += int64(len(rows)) * batch.NumCols() * columnOverheadBytes
	}

	if err != nil || w.bufferedBytes < maxTableBufferBytes {
		return err
	}
	return w.flushBuffered()
}

// flushBuffered writes the buffered records, one file for each partition.
func (w *TableWriter) flushBuffered() error {
	defer w.releaseBuffered()
	for _, folder := range slices.Sorted(maps.Keys(w.batchesByPartition)) {
		w.batchesByPartition[folder] = concatBatches(w.batchesByPartition[folder])
		for _, rows := range w.batchesByPartition[folder] {
			if err := w.encoder.writeToFolder(w.ctx, []byte(folder), rows); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *TableWriter) releaseBuffered() {
	for _, batches := range w.batchesByPartition {
		(&EpochResults{Records: batches}).Release()
	}
	clear(w.batchesByPartition)
	w.bufferedBytes = 0
}

// Abandon implements AttemptWriter.
func (w *TableWriter) Abandon() {
	w.releaseBuffered()
	w.fileWriter.Abandon()
}

// EndFile writes the buffered records, and ends the current file, if there is one. The next records may then
// have other columns.
func (w *TableWriter) EndFile() error {
	if err := w.flushBuffered(); err != nil {
		return err
	}
	err := w.encoder.endFile()
	w.encoder.encoder = nil
	return err
}

// Finish is like AttemptWriter.Finish. It also stores the given columns in the description of the first file.
func (w *TableWriter) Finish(columns []*workpb.LakeField) (*workpb.Output, error) {
	if err := w.EndFile(); err != nil {
		w.Abandon()
		return nil, err
	}

	for _, file := range w.createdFiles {
		file.Name = w.layout.dataFileName(file.GetName(), file.GetAside())
		file.Columns = columns
		columns = nil
	}
	return w.fileWriter.Finish()
}

// TableLog is the log of a table that a stream writes to. An epoch is committed by its manifest, as in any folder,
// and then added to the log. So an epoch without rows only moves the committed offsets, and creates no new version of
// the table.
type TableLog interface {
	// LastEpoch returns the number of the stream's last epoch in the log, or -1.
	LastEpoch(ctx context.Context) (int64, error)
	// AddEpoch adds an epoch's files, which are in place. It does nothing if the log has that epoch or a later one.
	AddEpoch(ctx context.Context, number int64, files []*workpb.OutputFile) error
}

// StreamSink implements TableFolder.
func (e *epochCommitter) StreamSink(log TableLog) FileProducer {
	e.tableLog = log
	e.areFilesCompatible = true
	return e
}

// filesMissingFromLog returns the current epoch's files, or nil if the table's log already has that epoch.
func (e *epochCommitter) filesMissingFromLog(ctx context.Context, files []*workpb.OutputFile) ([]*workpb.OutputFile, error) {
	switch logged, err := e.tableLog.LastEpoch(ctx); {
	case err != nil, logged == int64(e.currentEpoch.number):
		return nil, err
	case logged < int64(e.currentEpoch.number):
		return files, nil
	}

	// The log is ahead of the progress folder. Either a newer writer has taken over, or the folder has lost entries.
	_, err := e.listEntriesUnlessFenced(ctx)
	return nil, cmp.Or(err, error(processor.Fatal("%s in %s lacks the stream's last commits to the table: put that folder back, or start the stream over with --overwrite",
		e.output.progressFolderName(), e.output.path)))
}

// addEpochToTableLog adds the current epoch's files to the table's log, if there is one.
func (e *epochCommitter) addEpochToTableLog(ctx context.Context, files []*workpb.OutputFile) error {
	if e.tableLog == nil || len(files) == 0 {
		return nil
	}
	if err := e.tableLog.AddEpoch(ctx, int64(e.currentEpoch.number), files); err != nil {
		return fmt.Errorf("commit to the table: %w", err)
	}
	return nil
}
