package cli

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/term"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// tableRows is how many rows a table shows on a terminal: the first and the last
// ones. In a pipe, where somebody asked for a table, it shows them all.
const tableRows = 40

// recordWriter writes the Arrow streams of a result as one table, file or stream.
type recordWriter struct {
	format  string
	to      *output
	encoder format.Encoder // made with the first stream's schema
	schema  *arrow.Schema
}

// writeRecords writes a result of Arrow records in a format.
func writeRecords(result *api.Result, as string, to *output) error {
	w := &recordWriter{format: as, to: to}
	for stream, err := range result.Outputs() {
		if err != nil {
			return err
		}
		if err := w.all(format.ArrowRecords(stream)); err != nil && !errors.Is(err, io.EOF) { // an output may have no bytes
			return err
		}
	}
	if w.encoder == nil {
		if err := w.begin(format.SchemaOf(result.Header().GetColumns())); err != nil {
			return err
		}
	}
	return w.encoder.Close()
}

func (w *recordWriter) begin(schema *arrow.Schema) (err error) {
	w.schema = schema
	if w.format == formatTable {
		w.encoder = format.NewTable(w.to, schema, w.table())
		return nil
	}
	file := w.to.file
	options := format.EncoderOptions{
		Header: true, Delimiter: file.delimiter(), ArrowFile: file != nil && file.extension() != ".arrows",
		Threads: min(runtime.GOMAXPROCS(0), 8),
	}
	w.encoder, err = format.NewEncoder(formatNamed(w.format), w.to, schema, options)
	return err
}

func (w *recordWriter) table() format.TableOptions {
	width, _, err := term.GetSize(int(w.to.to.Fd()))
	if err != nil {
		return format.TableOptions{MaxRows: int(^uint(0) >> 1)}
	}
	return format.TableOptions{Width: width, MaxRows: tableRows}
}

// all writes the records of one output.
func (w *recordWriter) all(records processor.Records) error {
	for batch, err := range records {
		switch {
		case err != nil:
		case w.encoder == nil:
			err = w.begin(batch.Schema())
		case !w.schema.Equal(batch.Schema()):
			err = sameColumns(w.schema, batch.Schema())
		}
		if err == nil && batch.NumRows() > 0 {
			err = w.encoder.Write(batch)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// sameColumns fails when outputs don't make one table: a program may answer each
// batch with other columns.
func sameColumns(first, next *arrow.Schema) error {
	one, other := columnsOf(first), columnsOf(next)
	if one == other {
		return nil
	}
	return fmt.Errorf("can't combine batches that have different columns: first (%s), then (%s); declare the columns with --columns", one, other)
}

func columnsOf(schema *arrow.Schema) string {
	columns := make([]string, schema.NumFields())
	for i, field := range schema.Fields() {
		columns[i] = field.Name + " " + field.Type.String()
	}
	return strings.Join(columns, ", ")
}
