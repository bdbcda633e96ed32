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

// This file writes the rows of a stream's epoch, within the transaction that Commit has opened. Without a key, COPY
// adds the rows directly to the output table. With a key, it fills a temporary table, from which they are upserted. Rows
// also take that detour if the output is a view, or has INSERT rules or row-level security, which COPY doesn't support.
//
// One bad row makes PostgreSQL refuse a whole COPY. Each COPY therefore runs under a savepoint, and is repeated for
// both halves of its rows if it fails, until the bad rows are isolated and become dead letters.

// maxRejectsBeforeFirstWrite is how many rows a table may refuse before it accepts its first row. If it refuses more,
// the table is assumed not to fit the results at all.
const maxRejectsBeforeFirstWrite = 20

// epochCopier writes the rows of an epoch that have the same schema.
type epochCopier struct {
	*TableSink
	buffer           *copyBuffer
	batches          []arrow.RecordBatch
	copyTargetTable  string // the table that COPY writes to
	extraColumnNames string // names of extra columns that precede the result's, each followed by a comma
	afterCopySQL     string // the statements that follow a successful COPY: any upsert, and the savepoint's release
	rejectedRowCount int
}

// ensureOutputTable reads the table's definition, and creates the table if it is missing. It does nothing if the
// definition was read before.
func (t *TableSink) ensureOutputTable(ctx context.Context, result []column) error {
	if t.existingColumns != nil {
		return nil
	}

	existing, err := t.queryColumns(ctx, t.quotedTableName())
	if err != nil {
		return err
	}
	if len(existing) > 0 {
		if existing, err = t.evolveTableSchema(ctx, result, existing); err != nil {
			return err
		}
	}

	mapping, err := t.mapResultColumns(result, existing)
	if err != nil {
		return err
	}
	if len(existing) == 0 {
		if err := t.createOutputTable(ctx, mapping); err != nil {
			return err
		}
	}

	t.mustRejectNullKeys, err = t.indexTreatsNullsAsDistinct(ctx, mapping.keyColumns)
	if err != nil {
		return err
	}
	t.needsInsert, err = t.queryExists(ctx, `FROM pg_class c WHERE oid = to_regclass($1) AND (relkind = 'v'
		OR relrowsecurity AND row_security_active(oid)
		OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid AND ev_type = '3'))`, t.quotedTableName()) // 3 means ON INSERT
	if err != nil {
		return err
	}
	t.existingColumns, err = t.queryColumns(ctx, t.quotedTableName())
	return err
}

// writeEpochBatches adds an epoch's rows to the table. Batches may have different columns if a user's function doesn't
// declare them.
func (t *TableSink) writeEpochBatches(ctx context.Context, batches []arrow.RecordBatch, note func(*pb.Note)) error {
	for len(batches) > 0 {
		n := 1
		for n < len(batches) && batches[n].Schema().Equal(batches[0].Schema()) {
			n++
		}
		c := &epochCopier{TableSink: t, batches: batches[:n], copyTargetTable: t.quotedTableName(), afterCopySQL: "RELEASE part"}
		if err := c.writeBatches(ctx, note); err != nil {
			return err
		}
		batches = batches[n:]
	}
	return nil
}

// writeBatches writes the batches. If the rows pass through a temporary table, each gets a sequence number there,
// because a scan may not return the rows in their original order: PostgreSQL can put a later row into a gap in an
// earlier page.
func (c *epochCopier) writeBatches(ctx context.Context, note func(*pb.Note)) (err error) {
	schema := c.batches[0].Schema()
	if schema.NumFields() == 0 {
		return nil
	}
	if err := c.ensureOutputTable(ctx, columnsFromSchema(schema)); err != nil {
		return err
	}

	c.buffer, err = c.newCopyBuffer(c.batches[0].Schema(), c.existingColumns, note)
	if err != nil {
		return err
	}
	if mapping := c.buffer.columnMapping; len(mapping.keyColumns) > 0 || c.needsInsert {
		if err := c.ensureUpsertTempTable(ctx, mapping); err != nil {
			return err
		}
		c.copyTargetTable = c.upsertTempTable
		c.extraColumnNames = "_millrace_row, "
		c.afterCopySQL = c.moveTempRowsSQL(mapping) + "; " + c.afterCopySQL
	}

	var number []byte
	for _, batch := range c.batches {
		if !c.mustRejectNullKeys {
			c.warnIfNullKey(c.buffer.columnMapping, batch, c.notifyUser)
		}
		add := c.buffer.newRowAppender(batch)
		for row := range int(batch.NumRows()) {
			if c.extraColumnNames != "" {
				number = append(strconv.AppendInt(number[:0], int64(c.buffer.rowCount()), 10), '\t')
			}
			add(number, row)
		}
	}
	return c.copyOrBisectRows(ctx, 0, c.buffer.rowCount())
}

// moveTempRowsSQL returns the statement that adds the temporary table's rows to the output table. Without a key, it
// stores the given values of identity columns, as COPY does.
func (t *TableSink) moveTempRowsSQL(mapping columnMapping) string {
	if len(mapping.keyColumns) > 0 {
		return t.upsertSQL(t.upsertTempTable, mapping, "_millrace_row DESC")
	}
	return fmt.Sprintf("INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE SELECT %[2]s FROM %s ORDER BY _millrace_row",
		t.quotedTableName(), joinQuotedNames(mapping.outputColumns()), t.upsertTempTable)
}

// ensureUpsertTempTable prepares the temporary table for the mapped columns. The table lasts as long as the
// connection, because a new table per commit would bloat the catalog. Behind a connection pooler, each commit may
// get a different connection, so each commit checks that the table exists.
func (t *TableSink) ensureUpsertTempTable(ctx context.Context, mapping columnMapping) error {
	name := fmt.Sprintf("pg_temp.millrace_rows_%.8x", sha256.Sum256(fmt.Append(nil, t.quotedTableName(), mapping, t.mustRejectNullKeys)))
	earlier := t.upsertTempTable
	t.upsertTempTable = name
	if exists, err := t.queryExists(ctx, "WHERE to_regclass($1) IS NOT NULL", name); err != nil || exists {
		return err
	}

	err := t.execf(ctx, "DROP TABLE IF EXISTS %s; CREATE TEMP TABLE %s %s", cmp.Or(earlier, name), name, t.tempTableDefinitionSQL(mapping))
	if err != nil || !t.mustRejectNullKeys {
		return err
	}
	return t.execf(ctx, "ALTER TABLE %s %s", name, mapping.addKeyNotNullClause())
}

// tempTableDefinitionSQL returns what follows the temporary table's name in CREATE TABLE. A writer without a key may
// lack the right SELECT. An upsert needs that right anyway, and uses it to copy the collations that compare its keys.
func (t *TableSink) tempTableDefinitionSQL(mapping columnMapping) string {
	if len(mapping.keyColumns) > 0 {
		return fmt.Sprintf("ON COMMIT DELETE ROWS AS SELECT 0::bigint AS _millrace_row, %s, false AS %s FROM %s LIMIT 0",
			joinQuotedNames(mapping.outputColumns()), deleteFlagColumn.Name, t.quotedTableName())
	}
	definitions := "_millrace_row bigint"
	for _, c := range mapping.targetColumns {
		definitions += ", " + c.definitionSQL()
	}
	return "(" + definitions + ") ON COMMIT DELETE ROWS"
}

// copyOrBisectRows writes the rows [from, to). If the database refuses them, it finds the offending rows by bisection
// and dead-letters them as bad records.
func (c *epochCopier) copyOrBisectRows(ctx context.Context, from, to int) error {
	err := c.copyUnderSavepoint(ctx, from, to)
	if err == nil {
		c.hasWrittenSuccessfully = true
		return nil
	}

	reason := rowRejectionReason(err)
	refusesAllRows := !c.hasWrittenSuccessfully && c.rejectedRowCount == maxRejectsBeforeFirstWrite
	if reason == "" || refusesAllRows {
		return err
	}
	if err := c.execf(ctx, "ROLLBACK TO part; RELEASE part"); err != nil {
		return err
	}

	if to-from <= 1 {
		c.rejectedRowCount++
		return c.Reject(c.rowAsJSON(from), reason)
	}
	middle := (from + to) / 2
	if err := c.copyOrBisectRows(ctx, from, middle); err != nil {
		return err
	}
	return c.copyOrBisectRows(ctx, middle, to)
}

// copyUnderSavepoint tries to write the rows [from, to). After an error, the caller can roll back to the savepoint.
func (c *epochCopier) copyUnderSavepoint(ctx context.Context, from, to int) error {
	begin := "SAVEPOINT part"
	if c.tempTableMayHaveRows {
		begin = "TRUNCATE " + c.copyTargetTable + "; " + begin
	}
	c.tempTableMayHaveRows = c.copyTargetTable == c.upsertTempTable

	if err := c.execf(ctx, "%s", begin); err != nil {
		return err
	}
	if err := c.buffer.copyToTable(ctx, c.copyTargetTable, c.extraColumnNames, from, to); err != nil {
		return err
	}
	return c.execf(ctx, "%s", c.afterCopySQL)
}

// rowRejectionReason describes an error that a single row can cause: a changed or bad value, a violated constraint, a
// size limit or a trigger's exception. It returns "" for other errors.
func rowRejectionReason(err error) string {
	if change, is := errors.AsType[*lossyCastError](err); is {
		return change.Error()
	}
	switch refusal, is := errors.AsType[*pgconn.PgError](err); {
	case !is || !slices.Contains([]string{"22", "23", "54", "P0"}, pg.SQLStateClass(refusal)):
		return ""
	case refusal.ConstraintName == keyNotNullConstraint:
		return nullInKeyMessage
	default:
		return "PostgreSQL refuses the row: " + refusal.Message
	}
}

func (c *epochCopier) rowAsJSON(row int) []byte {
	for _, batch := range c.batches {
		if row < int(batch.NumRows()) {
			return format.FormatRowAsJSON(batch, row)
		}
		row -= int(batch.NumRows())
	}
	return nil
}
