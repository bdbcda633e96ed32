package postgres

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// column is a column's unquoted name, and its type in PostgreSQL.
type column struct{ Name, Type string }

func (c column) definition() string { return quote(c.Name) + " " + c.Type }

func quote(name string) string { return pgx.Identifier{name}.Sanitize() }

// maxNameBytes is the length to which PostgreSQL cuts names.
const maxNameBytes = 63

// columnsOf returns the columns of a new table for records.
func columnsOf(schema *arrow.Schema) (columns []column) {
	for i, name := range format.Distinct(schema) {
		columns = append(columns, column{strings.ToValidUTF8(name[:min(len(name), maxNameBytes)], ""), columnType(schema.Field(i))})
	}
	return columns
}

func indexOf(columns []column, name string) int {
	return slices.IndexFunc(columns, func(c column) bool { return c.Name == name })
}

// nameList returns the quoted names, separated by commas.
func nameList(columns []column) string {
	names := make([]string, len(columns))
	for i, c := range columns {
		names[i] = quote(c.Name)
	}
	return strings.Join(names, ", ")
}

// table returns the output table's quoted name.
func (s *session) table() string {
	return pgx.Identifier(strings.Split(s.to.GetTable(), ".")).Sanitize()
}

// keys returns the quoted names of the key columns.
func (s *session) keys() (quoted []string) {
	for _, name := range s.to.GetKey() {
		quoted = append(quoted, quote(name))
	}
	return quoted
}

// checkKey fails unless a result has the key columns.
func (s *session) checkKey(columns []column) error {
	for _, name := range s.to.GetKey() {
		if indexOf(columns, name) < 0 {
			return processor.Fatal("the result has no column %q for the key of the table %s; its columns are %.500s", name, s.to.GetTable(), nameList(columns))
		}
	}
	return nil
}

// exec formats and runs statements. The names in them must be quoted.
func (s *session) exec(ctx context.Context, statements string, args ...any) error {
	_, err := s.conn.Exec(ctx, fmt.Sprintf(statements, args...))
	return err
}

// locked runs a function in a transaction that holds the lock of a name. The server ends the transaction if this
// worker freezes.
func (s *session) locked(ctx context.Context, name string, do func() error) error {
	const begin = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '30s'"
	return pgx.BeginTxFunc(ctx, s.conn, pgx.TxOptions{BeginQuery: begin}, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT pg_advisory_xact_lock(hashtext('millrace'), hashtext($1))", name); err != nil {
			return err
		}
		return do()
	})
}

// exists reports whether a table exists.
func (s *session) exists(ctx context.Context, table string) (bool, error) {
	columns, err := s.columns(ctx, table)
	return len(columns) > 0, err
}

// columns returns the columns of a table; none if it is missing.
func (s *session) columns(ctx context.Context, table string) ([]column, error) {
	rows, err := s.conn.Query(ctx, `SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
		WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum`, table)
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, pgx.RowToStructByPos[column])
}

// copy adds rows from a rowEncoder to a table.
func (s *session) copy(ctx context.Context, table, names string, text []byte) error {
	_, err := s.conn.PgConn().CopyFrom(ctx, bytes.NewReader(text), fmt.Sprintf("COPY %s (%s) FROM STDIN", table, names))
	return err
}

// merge returns the statement that upserts each key's first row in the given order. It sorts by key, so that
// concurrent jobs don't deadlock.
func (s *session) merge(from string, columns []column, order string) string {
	var set []string
	for _, c := range columns {
		if !slices.Contains(s.to.GetKey(), c.Name) {
			set = append(set, quote(c.Name)+" = excluded."+quote(c.Name))
		}
	}
	do := "NOTHING"
	if len(set) > 0 {
		do = "UPDATE SET " + strings.Join(set, ", ")
	}
	return fmt.Sprintf("INSERT INTO %[1]s (%[2]s) SELECT DISTINCT ON (%[3]s) %[2]s FROM %[4]s ORDER BY %[3]s, %[5]s ON CONFLICT (%[3]s) DO %[6]s",
		s.table(), nameList(columns), strings.Join(s.keys(), ", "), from, order, do)
}

// create creates the output table if it is missing.
func (s *session) create(ctx context.Context, columns []column) error {
	if err := s.checkKey(columns); err != nil {
		return err
	}
	var parts []string
	for _, c := range columns {
		parts = append(parts, c.definition())
	}
	if keys := s.keys(); len(keys) > 0 {
		unique := "UNIQUE NULLS NOT DISTINCT" // a group may be NULL
		major, _, _ := strings.Cut(s.conn.PgConn().ParameterStatus("server_version"), ".")
		if version, _ := strconv.Atoi(major); 0 < version && version < 15 {
			unique = "PRIMARY KEY" // these versions lack NULLS NOT DISTINCT
		}
		parts = append(parts, unique+" ("+strings.Join(keys, ", ")+")")
	}
	return s.exec(ctx, "CREATE TABLE IF NOT EXISTS %s (%s)", s.table(), strings.Join(parts, ", "))
}
