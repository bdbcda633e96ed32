package sinks

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/engine/format"
)

// maxFirstRefusals is how many rows a table may refuse before it has accepted any. More mean
// that the table doesn't fit the results.
const maxFirstRefusals = 20

// copier writes the rows of one epoch.
type copier struct {
	*Postgres
	tx                pgx.Tx
	batches           []arrow.RecordBatch
	text              []byte // the rows in COPY's text format
	offsets           []int  // row i is text[offsets[i]:offsets[i+1]]
	copySQL, afterSQL string
	refused           int
}

// write adds rows to the table. With a key they pass through a temporary table.
func (p *Postgres) write(ctx context.Context, tx pgx.Tx, batches []arrow.RecordBatch) error {
	schema := batches[0].Schema()
	table := pgx.Identifier(strings.Split(p.To.GetTable(), ".")).Sanitize()
	if !p.made {
		if _, err := tx.Exec(ctx, p.definition(table, schema)); err != nil {
			return err
		}
		p.made = true
	}
	columns := make([]string, schema.NumFields())
	for i, f := range schema.Fields() {
		columns[i] = pgx.Identifier{f.Name}.Sanitize()
	}
	c := &copier{Postgres: p, tx: tx, batches: batches, offsets: []int{0}, afterSQL: "RELEASE part"}
	into, list := table, strings.Join(columns, ", ")
	if len(p.To.GetKey()) > 0 {
		into = "millrace_rows"
		c.afterSQL = fmt.Sprintf("%s; TRUNCATE %s; %s", p.merge(table, into, columns), into, c.afterSQL)
		if _, err := tx.Exec(ctx, fmt.Sprintf("CREATE TEMP TABLE %s ON COMMIT DROP AS SELECT %s FROM %s LIMIT 0", into, list, table)); err != nil {
			return err
		}
	}
	c.copySQL = fmt.Sprintf("COPY %s (%s) FROM STDIN WITH (ENCODING 'UTF8')", into, list)
	for _, batch := range batches {
		c.encode(batch)
	}
	return c.insert(ctx, 0, len(c.offsets)-1)
}

// insert writes the rows [from, to). It finds refused rows by bisection and sets them aside.
func (c *copier) insert(ctx context.Context, from, to int) error {
	_, err := c.tx.Exec(ctx, "SAVEPOINT part")
	if err == nil {
		_, err = c.conn.PgConn().CopyFrom(ctx, bytes.NewReader(c.text[c.offsets[from]:c.offsets[to]]), c.copySQL)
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
		return c.reject(c.rowAsJSON(from), "PostgreSQL refuses the row: "+refusal.Message)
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

// encode appends a batch in COPY's text format, where no value can look like the end marker
// `\.`. The CSV format can't escape that marker. The binary format needs the table's exact types.
func (c *copier) encode(batch arrow.RecordBatch) {
	special := make([][][]byte, batch.NumCols())
	for i, column := range batch.Columns() {
		special[i] = converted(column)
	}
	valueOf := format.ValueTexts(batch)
	var value []byte
	for row := range int(batch.NumRows()) {
		for column := range int(batch.NumCols()) {
			if column > 0 {
				c.text = append(c.text, '\t')
			}
			var null bool
			if special[column] != nil && !batch.Column(column).IsNull(row) {
				c.text = appendEscaped(c.text, special[column][row])
			} else if value, null = valueOf(value[:0], row, column); null {
				c.text = append(c.text, `\N`...)
			} else {
				c.text = appendEscaped(c.text, value)
			}
		}
		c.text = append(c.text, '\n')
		c.offsets = append(c.offsets, len(c.text))
	}
}

// copyEscapes maps a special byte to the letter that follows its backslash.
var copyEscapes = [256]byte{'\\': '\\', '\t': 't', '\n': 'n', '\r': 'r'}

func appendEscaped(text, value []byte) []byte {
	for _, b := range value {
		if letter := copyEscapes[b]; letter != 0 {
			text = append(text, '\\', letter)
		} else {
			text = append(text, b)
		}
	}
	return text
}

// converted returns nested values as JSON, and bytes as hexadecimal digits. It returns nil for other
// columns, whose usual text PostgreSQL can read.
func converted(column arrow.Array) (values [][]byte) {
	switch typeOf(column.DataType()) {
	case "bytea":
		for row := range column.Len() {
			values = append(values, fmt.Appendf(nil, `\x%x`, column.(interface{ Value(int) []byte }).Value(row)))
		}
	case "jsonb":
		batch := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{{Name: "v", Type: column.DataType()}}, nil), []arrow.Array{column}, int64(column.Len()))
		defer batch.Release()
		for line := range bytes.Lines(format.JSONLines(batch)) {
			values = append(values, bytes.TrimSuffix(bytes.TrimPrefix(line, []byte(`{"v":`)), []byte("}\n")))
		}
	}
	return values
}
