package postgres

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// copyFlushBytes is how much text one COPY sends. An attempt holds no lock between two COPY statements.
const copyFlushBytes = 4 << 20

// attemptAndRowCountFormat is the format string for OutputFile.aside. It holds the number that labels an attempt's rows
// in the staging table, followed by the count of these rows.
const attemptAndRowCountFormat = "%d-%d"

// stagingWriter copies the rows of one attempt into the staging table, which all attempts of a job share. It labels
// each row with the attempt's random ID, so that the commit can select the accepted attempts, and with a row number, so
// that the commit can restore the rows' order.
type stagingWriter struct {
	ctx        context.Context
	tableSink  *TableSink
	workerName string
	attemptID  int64
	session    *sinkSession // nil before the first batch
	columns    []column     // the columns of the first batch
	buffer     *copyBuffer  // the rows that have not been sent yet

	checkedTextColumns []column // see checkFitsEmptyText

	rowCount, byteCount int64
	notifyUser          func(*pb.Note)
}

// Begin starts an attempt's output, if this worker may reach the database.
func (t *TableSink) Begin(ctx context.Context, worker, _ string, _ []*workpb.Split) (sink.AttemptWriter, error) {
	return &stagingWriter{ctx: ctx, tableSink: t, workerName: worker, attemptID: rand.Int64()}, pg.CheckURL(t.networkRules, t.spec.GetUrl())
}

// OnNote implements sink.NoteReporter.
func (w *stagingWriter) OnNote(note func(*pb.Note)) { w.notifyUser = note }

// Write always fails, because a table accepts only records. An earlier step must decode any text.
func (w *stagingWriter) Write([]byte) (int, error) { return 0, processor.Fatal(needsColumnsMessage) }

// WriteRecords buffers a batch's rows, and sends them whenever the buffer is full. The first batch opens the
// connection.
func (w *stagingWriter) WriteRecords(batch arrow.RecordBatch) error {
	columns := columnsFromSchema(batch.Schema())
	if len(columns) == 0 {
		return nil
	}
	if w.buffer == nil {
		w.columns = columns
		if err := w.connectAndPrepareStaging(batch.Schema()); err != nil {
			return err
		}
	} else if !slices.Equal(columns, w.columns) {
		return processor.Fatal("the result's columns differ between its batches: declare them (--columns)")
	}

	if err := w.checkFitsEmptyText(batch); err != nil {
		return err
	}

	// Warn about NULL keys only if the job reads a topic. In other jobs, a NULL key is probably just a GROUP BY
	// group.
	if w.tableSink.hasKafkaSource {
		w.tableSink.warnIfNullKey(w.buffer.columnMapping, batch, w.notifyUser)
	}

	add := w.buffer.newRowAppender(batch)
	leading := fmt.Appendf(nil, "%d\t", w.attemptID)
	attemptBytes := len(leading)
	for row := range int(batch.NumRows()) {
		leading = append(strconv.AppendInt(leading[:attemptBytes], w.rowCount, 10), '\t')
		before := len(w.buffer.encodedRows) + len(leading)
		add(leading, row)
		w.rowCount++
		w.byteCount += int64(len(w.buffer.encodedRows) - before)
		if len(w.buffer.encodedRows) >= copyFlushBytes {
			if err := w.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// connectAndPrepareStaging opens the attempt's connection, and prepares the staging table.
func (w *stagingWriter) connectAndPrepareStaging(schema *arrow.Schema) (err error) {
	w.session, err = w.tableSink.openSession(w.ctx, databaseOutageTimeout)
	if err != nil {
		return err
	}
	return w.tableSink.explainWriteError(w.session.withAdvisoryLock(w.ctx, w.tableSink.stagingTable, func() error {
		staged, err := w.ensureStagingColumns()
		if err != nil {
			return err
		}
		w.buffer, err = w.session.newCopyBuffer(schema, staged, w.notifyUser)
		return err
	}))
}

// flush sends the buffered rows in a transaction of their own.
func (w *stagingWriter) flush() error {
	defer w.buffer.clear()
	return w.tableSink.explainWriteError(w.session.conn.RunInTransaction(w.ctx, "BEGIN", func() error {
		return w.buffer.copyToTable(w.ctx, w.session.nameInOutputSchema(w.tableSink.stagingTable),
			"_millrace_attempt, _millrace_row, ", 0, w.buffer.rowCount())
	}))
}

// ensureStagingColumns adds the result's columns to the staging table, unless another attempt has done so, and returns
// them. If the output table exists, the columns get its types, so that PostgreSQL converts the values in parallel while
// the attempts run.
func (w *stagingWriter) ensureStagingColumns() ([]column, error) {
	s := w.session
	existing, err := s.queryColumns(w.ctx, s.quotedTableName())
	if err != nil {
		return nil, err
	}
	if staged, err := w.tableSink.queryStagedColumns(w.ctx, s); err != nil || len(staged) > 0 {
		return staged, cmp.Or(err, w.tableSink.checkColumnsUnchanged(staged, existing))
	}

	mapping, err := s.mapResultColumns(w.columns, existing)
	if err != nil {
		return nil, err
	}
	var changes []string
	for _, c := range mapping.targetColumns {
		changes = append(changes, "ADD "+c.definitionSQL())
	}
	if refusesNull, err := s.indexTreatsNullsAsDistinct(w.ctx, mapping.keyColumns); err != nil {
		return nil, err
	} else if refusesNull {
		changes = append(changes, mapping.addKeyNotNullClause())
	}
	return mapping.targetColumns, s.execf(w.ctx, "ALTER TABLE %s %s",
		s.nameInOutputSchema(w.tableSink.stagingTable), strings.Join(changes, ", "))
}

// Finish sends the remaining rows, and returns an output that identifies the attempt's rows in the staging table.
// It returns nil if the attempt wrote no rows.
func (w *stagingWriter) Finish() (*workpb.Output, error) {
	defer w.Abandon()
	if w.buffer == nil {
		return nil, nil
	}
	if err := w.flush(); err != nil || w.rowCount == 0 {
		return nil, err
	}
	return sink.EncodeOutputFiles(&workpb.OutputFile{
		Aside: fmt.Sprintf(attemptAndRowCountFormat, w.attemptID, w.rowCount), Bytes: w.byteCount, Worker: w.workerName,
	})
}

// Abandon closes the connection. The attempt's rows are dropped with the staging table.
func (w *stagingWriter) Abandon() {
	if w.session != nil {
		w.session.Close()
	}
}
