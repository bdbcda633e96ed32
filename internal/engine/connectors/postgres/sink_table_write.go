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

// copyBytes is how much text one COPY sends. An attempt holds no lock between two COPY statements.
const copyBytes = 4 << 20

// stagedName is the format string for OutputFile.aside. It holds the number that labels an attempt's rows in the
// staging table, followed by the count of these rows.
const stagedName = "%d-%d"

// writer copies the rows of one attempt into the staging table.
type writer struct {
	ctx     context.Context
	table   *Table
	worker  string
	attempt int64
	session *session // nil before the first batch
	columns []column // the columns of the first batch
	waiting *rows    // the rows that have not been sent yet

	rows, bytes int64
	note        func(*pb.Note)
}

// Begin starts an attempt's output, if this worker may reach the database.
func (t *Table) Begin(ctx context.Context, worker, _ string, _ []*workpb.Split) (sink.Writer, error) {
	return &writer{ctx: ctx, table: t, worker: worker, attempt: rand.Int64()}, pg.CheckURL(t.rules, t.to.GetUrl())
}

// OnNote implements sink.Noter.
func (w *writer) OnNote(note func(*pb.Note)) { w.note = note }

// Write fails, because an earlier step must decode text.
func (w *writer) Write([]byte) (int, error) { return 0, processor.Fatal(needsColumns) }

// WriteRecords takes rows.
func (w *writer) WriteRecords(batch arrow.RecordBatch) error {
	if columns := columnsOf(batch.Schema()); len(columns) == 0 {
		return nil
	} else if w.waiting == nil {
		w.columns = columns
		if err := w.connect(batch.Schema()); err != nil {
			return err
		}
	} else if !slices.Equal(columns, w.columns) {
		return processor.Fatal("the result's columns differ between its batches: declare them (--columns)")
	}
	// Warn about NULL keys only if the job reads a topic. In other jobs, a NULL key is probably just a GROUP BY
	// group.
	if w.table.readsTopic {
		w.table.noteNullKey(w.waiting.destination, batch, w.note)
	}
	add := w.waiting.adder(batch)
	leading := fmt.Appendf(nil, "%d\t", w.attempt)
	attemptBytes := len(leading)
	for row := range int(batch.NumRows()) {
		leading = append(strconv.AppendInt(leading[:attemptBytes], w.rows, 10), '\t')
		before := len(w.waiting.text) + len(leading)
		add(leading, row)
		w.rows++
		w.bytes += int64(len(w.waiting.text) - before)
		if len(w.waiting.text) >= copyBytes {
			if err := w.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// connect opens the attempt's connection, and prepares the staging table.
func (w *writer) connect(schema *arrow.Schema) (err error) {
	w.session, err = w.table.open(w.ctx, outage)
	if err != nil {
		return err
	}
	return w.table.describe(w.session.locked(w.ctx, w.table.staging, func() error {
		staged, err := w.addColumns()
		if err == nil {
			w.waiting, err = w.session.newRows(schema, staged, w.note)
		}
		return err
	}))
}

// flush sends the waiting rows.
func (w *writer) flush() error {
	defer w.waiting.clear()
	return w.table.describe(w.session.conn.Transact(w.ctx, "BEGIN", func() error {
		return w.waiting.copy(w.ctx, w.session.beside(w.table.staging), "_millrace_attempt, _millrace_row, ", 0, w.waiting.count())
	}))
}

// addColumns adds the result's columns to the staging table, unless another attempt has done so, and returns them.
// If the output table exists, the columns get its types, so that PostgreSQL converts the values in parallel while
// the attempts run.
func (w *writer) addColumns() ([]column, error) {
	s := w.session
	existing, err := s.columns(w.ctx, s.table())
	if err != nil {
		return nil, err
	}
	if staged, err := w.table.stagedColumns(w.ctx, s); err != nil || len(staged) > 0 {
		return staged, cmp.Or(err, w.table.checkUnchanged(staged, existing))
	}
	d, err := s.destinationOf(w.columns, existing)
	if err != nil {
		return nil, err
	}
	var changes []string
	for _, c := range d.columns {
		changes = append(changes, "ADD "+c.definition())
	}
	if refusesNull, err := s.refusesNullKeys(w.ctx, d.key); err != nil {
		return nil, err
	} else if refusesNull {
		changes = append(changes, d.addKeyNotNull())
	}
	return d.columns, s.exec(w.ctx, "ALTER TABLE %s %s", s.beside(w.table.staging), strings.Join(changes, ", "))
}

// Finish sends the remaining rows, and returns an output that identifies the attempt's rows in the staging table.
// It returns nil if the attempt wrote no rows.
func (w *writer) Finish() (*workpb.Output, error) {
	defer w.Abandon()
	if w.waiting == nil {
		return nil, nil
	}
	if err := w.flush(); err != nil || w.rows == 0 {
		return nil, err
	}
	return sink.OutputOf(&workpb.OutputFile{Aside: fmt.Sprintf(stagedName, w.attempt, w.rows), Bytes: w.bytes, Worker: w.worker})
}

// Abandon closes the connection. The attempt's rows are dropped with the staging table.
func (w *writer) Abandon() {
	if w.session != nil {
		w.session.Close()
	}
}
