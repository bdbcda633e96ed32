package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/engine/format"
)

// maxFirstRefusals is how many rows a table may refuse before it has accepted any. More mean
// that the table doesn't fit the results.
const maxFirstRefusals = 20

// copier writes the rows of one epoch.
type copier struct {
	*Stream
	tx          pgx.Tx
	batches     []arrow.RecordBatch
	text        []byte // the rows in COPY's text format
	offsets     []int  // row i is text[offsets[i]:offsets[i+1]]
	into, names string // the table and the columns of each COPY
	afterSQL    string
	refused     int
}

// prepare creates the table if it is missing, and reads its definition, unless that is done.
func (s *Stream) prepare(ctx context.Context, columns []column) (err error) {
	if s.existing != nil {
		return nil
	}
	if err := s.create(ctx, columns); err != nil {
		return err
	}
	if s.refusesNull, err = s.refusesNullKeys(ctx); err == nil {
		s.existing, err = s.columns(ctx, s.table())
	}
	return err
}

// write adds rows to the table. With a key they pass through a temporary table.
func (s *Stream) write(ctx context.Context, tx pgx.Tx, batches []arrow.RecordBatch) error {
	columns := columnsOf(batches[0].Schema())
	if err := s.prepare(ctx, columns); err != nil {
		return err
	}
	c := &copier{Stream: s, tx: tx, batches: batches, offsets: []int{0}, into: s.table(), names: nameList(columns), afterSQL: "RELEASE part"}
	if len(s.to.GetKey()) > 0 {
		c.into = "millrace_rows"
		c.afterSQL = fmt.Sprintf("%s; TRUNCATE %s; %s", s.merge(c.into, columns, "ctid DESC"), c.into, c.afterSQL)
		if err := s.exec(ctx, "CREATE TEMP TABLE %s ON COMMIT DROP AS SELECT %s FROM %s LIMIT 0", c.into, c.names, s.table()); err != nil {
			return err
		}
	}
	if s.refusesNull {
		if err := s.exec(ctx, "ALTER TABLE millrace_rows %s", s.addKeyNotNull()); err != nil {
			return err
		}
	}
	for _, batch := range batches {
		appendRow := rowEncoder(batch, s.existing)
		for row := range int(batch.NumRows()) {
			c.text = appendRow(c.text, row)
			c.offsets = append(c.offsets, len(c.text))
		}
	}
	return c.insert(ctx, 0, len(c.offsets)-1)
}

// insert writes the rows [from, to). It finds refused rows by bisection and sets them aside.
func (c *copier) insert(ctx context.Context, from, to int) error {
	_, err := c.tx.Exec(ctx, "SAVEPOINT part")
	if err == nil {
		err = c.copy(ctx, c.into, c.names, c.text[c.offsets[from]:c.offsets[to]])
	}
	if err == nil {
		_, err = c.tx.Exec(ctx, c.afterSQL)
	}
	c.proven = c.proven || err == nil
	refusal, is := errors.AsType[*pgconn.PgError](err)
	if !is || !causedByRow(refusal) || !c.proven && c.refused == maxFirstRefusals {
		return err
	}
	if _, err := c.tx.Exec(ctx, "ROLLBACK TO part; RELEASE part"); err != nil {
		return err
	}
	if to-from <= 1 {
		c.refused++
		if refusal.ConstraintName == keyNotNull {
			return c.Reject(c.rowAsJSON(from), nullInKey)
		}
		return c.Reject(c.rowAsJSON(from), "PostgreSQL refuses the row: "+refusal.Message)
	}
	middle := (from + to) / 2
	if err := c.insert(ctx, from, middle); err != nil {
		return err
	}
	return c.insert(ctx, middle, to)
}

// causedByRow is true for bad values, violated constraints, size limits and triggers' exceptions.
func causedByRow(err *pgconn.PgError) bool {
	return slices.Contains([]string{"22", "23", "54", "P0"}, errorClass(err))
}

func (c *copier) rowAsJSON(row int) []byte {
	for _, batch := range c.batches {
		if row < int(batch.NumRows()) {
			return format.RowText(batch, row)
		}
		row -= int(batch.NumRows())
	}
	return nil
}
