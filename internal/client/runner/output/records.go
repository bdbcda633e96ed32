package output

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"runtime"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/rowgroups"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxTerminalRows is the maximum number of table rows on a terminal. A longer table shows only its first and
// last rows. In a pipe or a file, and for an incremental job, a table shows all rows.
const maxTerminalRows = 40

// RecordWriter combines several sequences of Arrow records into one table, file or stream.
type RecordWriter struct {
	format     string
	output     *Writer
	encoder    format.Encoder // nil until the first batch provides the schema
	schema     *arrow.Schema
	firstRowAt time.Time // when the first row arrived
}

// NewRecordWriter returns a RecordWriter that encodes records in the writer's format.
func (w *Writer) NewRecordWriter() *RecordWriter {
	return &RecordWriter{format: cmp.Or(w.Format, w.defaultRecordFormat()), output: w}
}

// writeArrow writes a result that is an Arrow stream, of records or of encoded Parquet row groups.
func (w *Writer) writeArrow(result io.Reader, as string) error {
	records := &RecordWriter{format: as, output: w}
	from := &errorRecordingReader{Reader: result}
	if err := rowgroups.CopyResult(records, format.ReadArrowRecords(from)); err != nil {
		return cmp.Or(from.err, err)
	}
	return records.Close()
}

// errorRecordingReader wraps a reader and remembers its original error, because Arrow's reader would reword that error.
type errorRecordingReader struct {
	io.Reader
	err error
}

func (r *errorRecordingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != io.EOF {
		r.err = err
	}
	return n, err
}

// tableRenderDelay is how long a table collects rows before it draws any, so that it can choose column widths that fit.
const tableRenderDelay = 2 * time.Second

// flush writes out the buffered rows. It does nothing for an output file, which becomes visible only at the end
// anyway.
func (w *RecordWriter) flush() error {
	isCollectingRows := w.format == Table && time.Since(w.firstRowAt) < tableRenderDelay
	if w.output.file != nil || w.firstRowAt.IsZero() || isCollectingRows {
		return nil
	}
	return format.Flush(w.encoder)
}

// Write encodes Arrow record batches. All batches must have the same columns.
func (w *RecordWriter) Write(records processor.Records) error {
	for batch, err := range records {
		if err != nil {
			return err
		}
		if err := w.writeBatch(batch); err != nil {
			return err
		}
	}
	return nil
}

// writeBatch encodes one batch. The first batch determines the columns, even if it has no rows.
func (w *RecordWriter) writeBatch(batch arrow.RecordBatch) error {
	if w.encoder == nil {
		if err := w.createEncoder(batch.Schema()); err != nil {
			return err
		}
	} else if !w.schema.Equal(batch.Schema()) {
		if err := checkSameColumns(w.schema, batch.Schema()); err != nil {
			return err
		}
	}

	if batch.NumRows() > 0 {
		w.firstRowAt = cmp.Or(w.firstRowAt, time.Now())
		w.output.preview.addRecords(batch)
		if err := w.encoder.Write(batch); err != nil {
			return err
		}
	}
	return w.flush()
}

// Join appends the row groups of a Parquet file without decoding them. It returns false if the output has another
// format, or if the preview still needs rows.
func (w *RecordWriter) Join(file []byte) (joined bool, err error) {
	if w.output.preview.needsRows() {
		return false, nil
	}
	return format.TryAppendRowGroups(w.encoder, file)
}

// Close writes the end of the table or file, if any batch was written.
func (w *RecordWriter) Close() error {
	if w.encoder == nil {
		return nil
	}
	return w.encoder.Close()
}

// createEncoder creates the encoder for records with the given schema.
func (w *RecordWriter) createEncoder(schema *arrow.Schema) (err error) {
	w.schema = schema
	w.output.preview.resetForRecords(schema)

	if w.format == Table {
		options := format.TableOptions{MaxRows: math.MaxInt}
		if terminal := w.output.terminal; terminal != nil && !w.output.showsFullTable {
			options = format.TableOptions{TerminalWidth: terminal.Width, MaxRows: maxTerminalRows}
		}
		w.encoder = format.NewTableEncoder(w.output, schema, options)
		return nil
	}

	fileOptions := w.output.file.encoderOptions()
	options := format.EncoderOptions{
		WriteHeader:        !w.output.CSV.NoHeader,
		Delimiter:          cmp.Or(w.output.CSV.Delimiter, fileOptions.Delimiter),
		UseArrowFileFormat: fileOptions.UseArrowFileFormat,
		Threads:            min(runtime.GOMAXPROCS(0), format.MaxEncoderThreads),
		Parquet:            w.output.parquetOptions,
		OnNote:             w.output.addNote,
	}
	w.encoder, err = format.NewEncoder(parseFormat(w.format), w.output, schema, options)
	return err
}

// checkSameColumns fails if two schemas have different column names or types. That happens when a program
// returns different columns for different batches.
func checkSameColumns(first, next *arrow.Schema) error {
	one := format.FormatSchema(first)
	other := format.FormatSchema(next)
	if one == other {
		return nil
	}
	return fmt.Errorf("can't combine batches that have different columns: first (%s), then (%s); declare the columns with --columns", one, other)
}
