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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/rowgroups"
)

// terminalRows is the maximum number of table rows on a terminal. A longer table shows only its first and
// last rows. In a pipe or a file, and for an incremental job, a table shows all rows.
const terminalRows = 40

// RecordWriter combines several sequences of Arrow records into one table, file or stream.
type RecordWriter struct {
	format   string
	to       *Writer
	encoder  format.Encoder // nil until the first batch provides the schema
	schema   *arrow.Schema
	firstRow time.Time // when the first row arrived
}

// Records returns a RecordWriter that encodes records in the writer's format.
func (w *Writer) Records() *RecordWriter {
	return &RecordWriter{format: cmp.Or(w.Format, w.defaultRecordFormat()), to: w}
}

// writeArrow writes a result that is an Arrow stream, of records or of pieces.
func (w *Writer) writeArrow(result io.Reader, as string) error {
	records := &RecordWriter{format: as, to: w}
	from := &errorKeeper{Reader: result}
	if err := rowgroups.Copy(records, format.ArrowRecords(from)); err != nil {
		return cmp.Or(from.err, err)
	}
	return records.Close()
}

// errorKeeper wraps a reader and remembers its original error, because Arrow's reader would reword that error.
type errorKeeper struct {
	io.Reader
	err error
}

func (k *errorKeeper) Read(p []byte) (int, error) {
	n, err := k.Reader.Read(p)
	if err != io.EOF {
		k.err = err
	}
	return n, err
}

// tableDelay is how long a table collects rows before it draws any, so that it can choose column widths that fit.
const tableDelay = 2 * time.Second

// flush writes out the buffered rows. It does nothing for an output file, which becomes visible only at the end
// anyway.
func (w *RecordWriter) flush() error {
	if w.to.file != nil || w.firstRow.IsZero() || w.format == Table && time.Since(w.firstRow) < tableDelay {
		return nil
	}
	return format.Flush(w.encoder)
}

// Write encodes Arrow record batches. All batches must have the same columns.
func (w *RecordWriter) Write(records processor.Records) error {
	for batch, err := range records {
		switch {
		case err != nil:
		case w.encoder == nil:
			err = w.start(batch.Schema())
		case !w.schema.Equal(batch.Schema()):
			err = checkSameColumns(w.schema, batch.Schema())
		}
		if err == nil && batch.NumRows() > 0 {
			w.firstRow = cmp.Or(w.firstRow, time.Now())
			w.to.preview.addRecords(batch)
			err = w.encoder.Write(batch)
		}
		if err == nil {
			err = w.flush()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Join appends the row groups of a Parquet file without decoding them. It returns false if the output has another
// format, or if the preview still needs rows.
func (w *RecordWriter) Join(file []byte) (joined bool, err error) {
	if w.to.preview.needsRows() {
		return false, nil
	}
	return format.JoinRowGroups(w.encoder, file)
}

// Close writes the end of the table or file, if any batch was written.
func (w *RecordWriter) Close() error {
	if w.encoder == nil {
		return nil
	}
	return w.encoder.Close()
}

// start creates the encoder for records with the given schema.
func (w *RecordWriter) start(schema *arrow.Schema) (err error) {
	w.schema = schema
	w.to.preview.startRecords(schema)
	if w.format == Table {
		options := format.TableOptions{MaxRows: math.MaxInt}
		if terminal := w.to.terminal; terminal != nil && !w.to.showsAll {
			options = format.TableOptions{Width: terminal.Width, MaxRows: terminalRows}
		}
		w.encoder = format.NewTable(w.to, schema, options)
		return nil
	}
	called := w.to.file.options()
	options := format.EncoderOptions{
		Header: !w.to.CSV.NoHeader, Delimiter: cmp.Or(w.to.CSV.Delimiter, called.Delimiter), ArrowFile: called.ArrowFile,
		Threads: min(runtime.GOMAXPROCS(0), format.MaxThreads), Parquet: w.to.parquet, Note: w.to.note,
	}
	w.encoder, err = format.NewEncoder(parseFormat(w.format), w.to, schema, options)
	return err
}

// checkSameColumns fails if two schemas have different column names or types. That happens when a program
// returns different columns for different batches.
func checkSameColumns(first, next *arrow.Schema) error {
	one := format.DescribeColumns(first)
	other := format.DescribeColumns(next)
	if one == other {
		return nil
	}
	return fmt.Errorf("can't combine batches that have different columns: first (%s), then (%s); declare the columns with --columns", one, other)
}
