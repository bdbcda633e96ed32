package postgres

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// copyBytes is how much text one COPY sends. Between two, an attempt holds no lock.
const copyBytes = 4 << 20

// stagedName is the format of OutputFile.aside: an attempt's number in the staging table, and its count of rows.
const stagedName = "%d-%d"

// writer copies the rows of one attempt into the staging table.
type writer struct {
	ctx     context.Context
	table   *Table
	worker  string
	attempt int64
	session *session // nil before connect
	staged  []column // of the staging table; nil before connect
	columns []column // nil before the first batch
	text    []byte   // rows that are not sent yet

	rows, bytes int64
}

// Begin starts an attempt's output, if this worker may reach the database.
func (t *Table) Begin(ctx context.Context, worker, _ string, _ []*workpb.Split) (sink.Writer, error) {
	_, err := configOf(t.rules, t.to.GetUrl())
	return &writer{ctx: ctx, table: t, worker: worker, attempt: rand.Int64()}, err
}

// Write fails, because an earlier step must decode text.
func (w *writer) Write([]byte) (int, error) { return 0, processor.Fatal(needsColumns) }

// WriteRecords takes rows.
func (w *writer) WriteRecords(batch arrow.RecordBatch) error {
	if columns := columnsOf(batch.Schema()); w.columns == nil {
		w.columns = columns
	} else if !slices.Equal(columns, w.columns) {
		return processor.Fatal("the result's columns differ between its batches: declare them (--columns)")
	}
	if slices.ContainsFunc(batch.Schema().Fields(), isList) { // the text of a list depends on its column's type
		if err := w.connect(); err != nil {
			return err
		}
	}
	appendRow, prefix := rowEncoder(batch, w.staged), fmt.Sprintf("%d\t", w.attempt)
	for row := range int(batch.NumRows()) {
		w.text = append(strconv.AppendInt(append(w.text, prefix...), w.rows, 10), '\t')
		before := len(w.text)
		w.text = appendRow(w.text, row)
		w.rows, w.bytes = w.rows+1, w.bytes+int64(len(w.text)-before)
		if len(w.text) >= copyBytes {
			if err := w.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// connect opens the attempt's connection and prepares the staging table, unless that is done.
func (w *writer) connect() (err error) {
	if w.session != nil {
		return nil
	}
	if w.session, err = w.table.open(w.ctx, outage); err != nil {
		return err
	}
	return w.table.describe(w.session.locked(w.ctx, w.table.staging, w.addColumns))
}

// flush sends the waiting rows.
func (w *writer) flush() error {
	if err := w.connect(); err != nil {
		return err
	}
	err := w.session.copy(w.ctx, w.table.staging, "_millrace_attempt, _millrace_row, "+nameList(w.columns), w.text)
	w.text = w.text[:0]
	return w.table.describe(err)
}

// addColumns gives the staging table the result's columns, unless another attempt was first. They have the types
// of the output table if that exists, so that PostgreSQL converts the values in parallel.
func (w *writer) addColumns() (err error) {
	s := w.session
	if w.staged, err = w.table.stagedColumns(w.ctx, s); err != nil || len(w.staged) > 0 {
		return err
	}
	if err := s.checkKey(w.columns); err != nil {
		return err
	}
	existing, err := s.columns(w.ctx, s.table())
	if err != nil {
		return err
	}
	refusesNull, err := s.refusesNullKeys(w.ctx)
	if err != nil {
		return err
	}
	var changes []string
	for _, c := range w.columns {
		if at := indexOf(existing, c.Name); at >= 0 {
			c = existing[at]
		} else if len(existing) > 0 {
			return processor.Fatal("the table %s has no column %q: rename it with AS, or leave it out; the table has %.500s", s.to.GetTable(), c.Name, nameList(existing))
		}
		w.staged, changes = append(w.staged, c), append(changes, "ADD "+c.definition())
	}
	if refusesNull {
		changes = append(changes, s.addKeyNotNull())
	}
	return s.exec(w.ctx, "ALTER TABLE %s %s", w.table.staging, strings.Join(changes, ", "))
}

// addKeyNotNull returns the clause of ALTER TABLE that refuses a NULL in a key.
func (s *session) addKeyNotNull() string {
	return fmt.Sprintf("ADD CONSTRAINT %s CHECK (num_nulls(%s) = 0)", keyNotNull, strings.Join(s.keys(), ", "))
}

// refusesNullKeys reports whether the table exists, and its key's index can't find a key with a NULL. Such rows
// would be merged within a commit, and added again by the next one.
func (s *session) refusesNullKeys(ctx context.Context) (refuses bool, err error) {
	if len(s.to.GetKey()) > 0 { // PostgreSQL 14 lacks the column, so it is read from JSON
		err = s.conn.QueryRow(ctx, `SELECT coalesce(bool_and(NOT to_jsonb(i) @> '{"indnullsnotdistinct": true}'), false)
			FROM pg_index i, LATERAL (SELECT array_agg(attname::text) AS names FROM pg_attribute
				WHERE attrelid = indrelid AND attnum = ANY (indkey[0:indnkeyatts-1])) a
			WHERE indrelid = to_regclass($1) AND indisunique AND indpred IS NULL AND names @> $2 AND names <@ $2`, s.table(), s.to.GetKey()).Scan(&refuses)
	}
	return refuses, err
}

// Finish sends the last rows, and returns an output that names them; nil if there are none.
func (w *writer) Finish() (*workpb.Output, error) {
	defer w.Abandon()
	if len(w.columns) == 0 {
		return nil, nil
	}
	if err := w.flush(); err != nil || w.rows == 0 {
		return nil, err
	}
	return sink.OutputOf(&workpb.OutputFile{Aside: fmt.Sprintf(stagedName, w.attempt, w.rows), Bytes: w.bytes, Worker: w.worker})
}

// Abandon ends the connection. The rows go with the staging table.
func (w *writer) Abandon() {
	if w.session != nil {
		w.session.Close()
	}
}
