package postgres

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/format"
)

// column is a column of a table.
type column struct {
	Name     string // unquoted
	Type     string // as PostgreSQL prints it
	BaseType string // the underlying type, with domains resolved, and without [], length or precision
	IsArray  bool
}

func (c column) definitionSQL() string { return quoteIdentifier(c.Name) + " " + c.Type }

// columnsFromSchema returns the columns that a new table needs to store records of the given schema.
func columnsFromSchema(schema *arrow.Schema) (columns []column) {
	for i, name := range format.UniqueColumnNames(schema) {
		t := postgresTypeForField(schema.Field(i))
		columns = append(columns, column{Name: name, Type: t, BaseType: t})
	}
	return columns
}

// execf formats and runs statements. The names in them must be quoted.
func (s *sinkSession) execf(ctx context.Context, statements string, args ...any) error {
	_, err := s.conn.Exec(ctx, fmt.Sprintf(statements, args...))
	return err
}

// idleTransactionTimeoutSQL is a statement that makes the server end the transaction if this worker freezes between two
// statements. Ending the transaction frees its locks.
const idleTransactionTimeoutSQL = "SET LOCAL idle_in_transaction_session_timeout = '30s'"

// withAdvisoryLock runs a function in a transaction that holds the advisory lock for name.
func (s *sinkSession) withAdvisoryLock(ctx context.Context, name string, do func() error) error {
	const begin = "BEGIN ISOLATION LEVEL READ COMMITTED; " + idleTransactionTimeoutSQL
	return s.conn.RunInTransaction(ctx, begin, func() error {
		if err := s.acquireAdvisoryLock(ctx, name); err != nil {
			return err
		}
		return do()
	})
}

// acquireAdvisoryLock takes the advisory lock for name, and holds it until the transaction ends.
func (s *sinkSession) acquireAdvisoryLock(ctx context.Context, name string) error {
	_, err := s.conn.Exec(ctx, "SELECT pg_advisory_xact_lock(hashtext('millrace'), hashtext(lower($1)))", name)
	return err
}

// queryExists reports whether a query returns any row. The query is given without its SELECT clause, so it begins with
// FROM or WHERE.
func (s *sinkSession) queryExists(ctx context.Context, query string, args ...any) (found bool, err error) {
	err = s.conn.QueryRow(ctx, "SELECT EXISTS (SELECT "+query+")", args...).Scan(&found)
	return found, err
}

// countRows returns the number of rows of a query. The argument from is the query's text after FROM.
func (s *sinkSession) countRows(ctx context.Context, from string, args ...any) (rows int64, err error) {
	err = s.conn.QueryRow(ctx, "SELECT count(*) FROM "+from, args...).Scan(&rows)
	return rows, err
}

// queryColumns returns the columns of a table, or no columns if the table doesn't exist.
func (s *sinkSession) queryColumns(ctx context.Context, table string) ([]column, error) {
	rows, err := s.conn.Query(ctx, `WITH RECURSIVE types AS (
			SELECT attnum, attname, format_type(atttypid, atttypmod) AS type, atttypid AS base, false AS is_array, 0 AS depth
			FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped
			UNION ALL
			SELECT attnum, attname, type, coalesce(nullif(typbasetype, 0), typelem), is_array OR typcategory = 'A', depth + 1
			FROM types JOIN pg_type ON oid = base WHERE typtype = 'd' OR typcategory = 'A')
		SELECT DISTINCT ON (attnum) attname, type, format_type(base, NULL), is_array FROM types ORDER BY attnum, depth DESC`, table)
	if err != nil {
		return nil, err
	}
	columns, err := pgx.CollectRows(rows, pgx.RowToStructByPos[column])
	for i, c := range columns {
		columns[i].Type = unquoteBuiltinType(c.Type)
		columns[i].BaseType = unquoteBuiltinType(c.BaseType)
	}
	return columns, err
}

// unquoteBuiltinType removes the quotes that the setting quote_all_identifiers puts around the names of some types, which
// would make them look like unknown types.
func unquoteBuiltinType(name string) string {
	unquoted := strings.ReplaceAll(name, `"`, "")
	if slices.Contains([]string{"bytea", "date", "json", "jsonb", "money", "text", "uuid"}, strings.TrimSuffix(unquoted, "[]")) {
		return unquoted
	}
	return name
}

// upsertSQL returns the statement that upserts one row per key: the first in the given order. The statement sorts by
// key, so that concurrent jobs don't deadlock. It rewrites an existing row even if the row has only key columns.
// That changes the row's xmin, so a retry of an earlier job no longer mistakes the row for its own; see commitReceipt.
// Deletes are separate statements that run before the upsert.
func (s *sinkSession) upsertSQL(from string, mapping columnMapping, order string) string {
	var set []string
	for _, c := range mapping.outputColumns() {
		if !slices.Contains(mapping.keyColumns, c) || mapping.hasOnlyKeyColumns() {
			set = append(set, quoteIdentifier(c.Name)+" = excluded."+quoteIdentifier(c.Name))
		}
	}

	deletes := ""
	rows := fmt.Sprintf("SELECT DISTINCT ON (%[1]s) %[2]s FROM %[3]s ORDER BY %[1]s, %[4]s",
		joinQuotedNames(mapping.keyColumns), joinQuotedNames(mapping.targetColumns), from, order)
	if mapping.hasDeleteFlag() {
		deletes = s.deleteFlaggedRowsSQL(from, mapping) + "; "
		rows = fmt.Sprintf("SELECT %s FROM (%s) newest WHERE %s IS NOT TRUE",
			joinQuotedNames(mapping.outputColumns()), rows, deleteFlagColumn.Name)
	}
	return fmt.Sprintf("%sINSERT INTO %s (%s) %s ON CONFLICT (%s) DO UPDATE SET %s",
		deletes, s.quotedTableName(), joinQuotedNames(mapping.outputColumns()), rows, joinQuotedNames(mapping.keyColumns), strings.Join(set, ", "))
}

func (m columnMapping) hasOnlyKeyColumns() bool {
	return !slices.ContainsFunc(m.outputColumns(), func(c column) bool { return !slices.Contains(m.keyColumns, c) })
}

// createOutputTable creates the output table if it is missing.
func (s *sinkSession) createOutputTable(ctx context.Context, mapping columnMapping) error {
	var parts []string
	for _, c := range mapping.outputColumns() {
		parts = append(parts, c.definitionSQL())
	}
	if len(mapping.keyColumns) > 0 {
		unique := "UNIQUE NULLS NOT DISTINCT" // treat NULLs as equal, because a GROUP BY key may be NULL
		major, _, _ := strings.Cut(s.conn.PgConn().ParameterStatus("server_version"), ".")
		if version, _ := strconv.Atoi(major); 0 < version && version < 15 {
			unique = "PRIMARY KEY" // older PostgreSQL versions lack NULLS NOT DISTINCT
		}
		parts = append(parts, unique+" ("+joinQuotedNames(mapping.keyColumns)+")")
	}
	return s.execf(ctx, "CREATE TABLE IF NOT EXISTS %s (%s); COMMENT ON TABLE %[1]s IS '%[3]s'",
		s.quotedTableName(), strings.Join(parts, ", "), createdByMillraceComment)
}

// addKeyNotNullClause returns the ALTER TABLE clause for a constraint that forbids NULL in the key columns.
func (m columnMapping) addKeyNotNullClause() string {
	return fmt.Sprintf("ADD CONSTRAINT %s CHECK (num_nulls(%s) = 0)", keyNotNullConstraint, joinQuotedNames(m.keyColumns))
}

// indexTreatsNullsAsDistinct reports whether the table exists and its unique index can't match keys that contain NULL.
// Rows with such keys must be refused: they would be merged within one commit, but added again by the next commit.
func (s *sinkSession) indexTreatsNullsAsDistinct(ctx context.Context, key []column) (refuses bool, err error) {
	if len(key) == 0 {
		return false, nil
	}

	// The query reads indnullsnotdistinct through JSON, because PostgreSQL 14 lacks that column.
	err = s.conn.QueryRow(ctx, `SELECT coalesce(bool_and(NOT to_jsonb(i) @> '{"indnullsnotdistinct": true}'), false)
			FROM pg_index i, LATERAL (SELECT array_agg(attname::text) AS names FROM pg_attribute
				WHERE attrelid = indrelid AND attnum = ANY (indkey[0:indnkeyatts-1])) a
			WHERE indrelid = to_regclass($1) AND indisunique AND indpred IS NULL AND names @> $2 AND names <@ $2`,
		s.quotedTableName(), columnNames(key)).Scan(&refuses)
	return refuses, err
}
