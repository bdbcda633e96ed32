package postgres

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/format"
)

// maxFirstRefusals is how many rows a table may refuse before it accepts its first row. If it refuses more, the
// table is assumed not to fit the results at all.
const maxFirstRefusals = 20

// copier writes the rows of an epoch that have the same schema.
type copier struct {
	*Table
	rows     *rows
	batches  []arrow.RecordBatch
	into     string // the table that COPY writes to
	leading  string // names of extra columns that precede the result's, each followed by a comma
	afterSQL string
	refused  int
}

// prepare reads the table's definition, and creates the table if it is missing. It does nothing if the definition
// was read before and has all of the result's columns.
func (t *Table) prepare(ctx context.Context, result []column) error {
	if t.existing != nil && len(t.lacking) == 0 {
		return nil
	}
	existing, err := t.columns(ctx, t.table())
	if err == nil && len(existing) > 0 {
		existing, err = t.grow(ctx, result, existing)
	}
	if err != nil {
		return err
	}
	d, err := t.destinationOf(t.taken(result), existing)
	if err == nil && len(existing) == 0 {
		err = t.create(ctx, d)
	}
	if err != nil {
		return err
	}
	t.refusesNull, err = t.refusesNullKeys(ctx, d.key)
	if err == nil {
		t.existing, err = t.columns(ctx, t.table())
	}
	return err
}

// write adds an epoch's rows to the table. Batches may have different columns if a user's function doesn't declare
// them.
func (t *Table) write(ctx context.Context, batches []arrow.RecordBatch, note func(*pb.Note)) error {
	for len(batches) > 0 {
		n := 1
		for n < len(batches) && batches[n].Schema().Equal(batches[0].Schema()) {
			n++
		}
		c := &copier{Table: t, batches: batches[:n], into: t.table(), afterSQL: "RELEASE part"}
		if err := c.run(ctx, note); err != nil {
			return err
		}
		batches = batches[n:]
	}
	return nil
}

// run writes the batches. If the job has a key, the rows pass through a temporary table. Each row gets a sequence
// number there, because a scan may not return the rows in their original order: PostgreSQL can put a later row
// into a gap in an earlier page.
func (c *copier) run(ctx context.Context, note func(*pb.Note)) (err error) {
	schema := c.batches[0].Schema()
	if schema.NumFields() == 0 {
		return nil
	}
	if err := c.prepare(ctx, columnsOf(schema)); err != nil {
		return err
	}
	defer c.dropLacking()()
	c.rows, err = c.newRows(c.batches[0].Schema(), c.existing, note)
	if err != nil {
		return err
	}
	if d := c.rows.destination; len(d.key) > 0 {
		if err := c.useTemporary(ctx, d); err != nil {
			return err
		}
		c.into = c.temporary
		c.leading = "_millrace_row, "
		c.afterSQL = c.merge(c.temporary, d, "_millrace_row DESC") + "; " + c.afterSQL
	}
	var number []byte
	for _, batch := range c.batches {
		if !c.refusesNull {
			c.noteNullKey(c.rows.destination, batch, c.tell)
		}
		add := c.rows.adder(batch)
		for row := range int(batch.NumRows()) {
			if c.leading != "" {
				number = append(strconv.AppendInt(number[:0], int64(c.rows.count()), 10), '\t')
			}
			add(number, row)
		}
	}
	return c.insert(ctx, 0, c.rows.count())
}

// useTemporary prepares the temporary table for a destination's columns. The table lasts as long as the
// connection, because a new table per commit would bloat the catalog. Behind a connection pooler, each commit may
// get a different connection, so each commit checks that the table exists.
func (t *Table) useTemporary(ctx context.Context, d destination) error {
	name := fmt.Sprintf("pg_temp.millrace_rows_%.8x", sha256.Sum256(fmt.Append(nil, t.table(), d, t.refusesNull)))
	earlier := t.temporary
	t.temporary = name
	if exists, err := t.finds(ctx, "WHERE to_regclass($1) IS NOT NULL", name); err != nil || exists {
		return err
	}
	err := t.exec(ctx, "DROP TABLE IF EXISTS %s; CREATE TEMP TABLE %s ON COMMIT DELETE ROWS AS SELECT 0::bigint AS _millrace_row, %s, false AS %s FROM %s LIMIT 0",
		cmp.Or(earlier, name), name, nameList(d.stored()), deleteFlag.Name, t.table())
	if err == nil && t.refusesNull {
		err = t.exec(ctx, "ALTER TABLE %s %s", name, d.addKeyNotNull())
	}
	return err
}

// insert writes the rows [from, to). If the database refuses them, insert finds the offending rows by bisection
// and dead-letters them as bad records.
func (c *copier) insert(ctx context.Context, from, to int) error {
	begin := "SAVEPOINT part"
	if c.hasRows {
		begin = "TRUNCATE " + c.into + "; " + begin
	}
	c.hasRows = c.into == c.temporary
	err := c.exec(ctx, "%s", begin)
	if err == nil {
		err = c.rows.copy(ctx, c.into, c.leading, from, to)
	}
	if err == nil {
		err = c.exec(ctx, "%s", c.afterSQL)
	}
	c.proven = c.proven || err == nil
	reason := faultOfRow(err)
	if reason == "" || !c.proven && c.refused == maxFirstRefusals {
		return err
	}
	if err := c.exec(ctx, "ROLLBACK TO part; RELEASE part"); err != nil {
		return err
	}
	if to-from <= 1 {
		c.refused++
		return c.Reject(c.rowAsJSON(from), reason)
	}
	middle := (from + to) / 2
	if err := c.insert(ctx, from, middle); err != nil {
		return err
	}
	return c.insert(ctx, middle, to)
}

// faultOfRow describes an error that a single row can cause: a changed or bad value, a violated constraint, a size
// limit or a trigger's exception. It returns "" for other errors.
func faultOfRow(err error) string {
	if change, is := errors.AsType[*changedValue](err); is {
		return change.Error()
	}
	switch refusal, is := errors.AsType[*pgconn.PgError](err); {
	case !is || !slices.Contains([]string{"22", "23", "54", "P0"}, pg.ClassOf(refusal)):
		return ""
	case refusal.ConstraintName == keyNotNull:
		return nullInKey
	default:
		return "PostgreSQL refuses the row: " + refusal.Message
	}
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
