package sinks

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/network"
)

// Postgres writes into a table: the rows of an epoch and its mark in one transaction.
type Postgres struct {
	To *pb.PostgresSink
	// Network holds the allowed addresses.
	Network *network.Rules
	// Job identifies the writer.
	Job string

	conn   *pgx.Conn
	owner  string // the job's only permitted writer
	made   bool   // the table exists
	proven bool   // the database has accepted a row or a commit of this job
	base   []byte // of the mark in the database
	rejects
}

func (p *Postgres) connect(ctx context.Context) error {
	if strings.HasSuffix("."+strings.ReplaceAll(p.To.GetTable(), "\x00", ""), ".millrace_progress") {
		return processor.Fatal("the table millrace_progress holds the progress of all jobs: choose another sink.postgres.table").OfTable()
	}
	config, err := postgresConfig(p.Network, p.To.GetUrl())
	if err != nil {
		return err
	}
	config.DefaultQueryExecMode = pgx.QueryExecModeExec // poolers don't support prepared statements
	if p.conn, err = pgx.ConnectConfig(ctx, config); err != nil {
		return postgresError("connect to PostgreSQL", err)
	}
	// Without keepalives, the locks of a worker whose machine has died would stay for hours.
	_, _ = p.conn.Exec(ctx, "SELECT set_config('tcp_keepalives_idle', '10', false), set_config('tcp_keepalives_interval', '5', false), set_config('tcp_keepalives_count', '3', false)")
	return nil
}

// Last returns the last mark.
func (p *Postgres) Last(ctx context.Context) ([]byte, error) {
	if err := p.connect(ctx); err != nil {
		return nil, err
	}
	return p.readMark(ctx)
}

// baseSuffix follows the job's name in the row that holds the base of its mark.
const baseSuffix = "/base"

func (p *Postgres) readMark(ctx context.Context) ([]byte, error) {
	var head, base string
	err := p.conn.QueryRow(ctx, `SELECT mark, coalesce((SELECT mark FROM millrace_progress WHERE job = $2), '')
		FROM millrace_progress WHERE job = $1`, p.Job, p.Job+baseSuffix).Scan(&head, &base)
	if errors.Is(err, pgx.ErrNoRows) || hasCode(err, "42P01") { // the table doesn't exist yet
		return nil, nil
	}
	if err != nil {
		return nil, postgresError("read the sink's progress", err)
	}
	p.base, p.proven = []byte(base), head != ""
	return JoinMark([]byte(head), p.base), nil
}

// Begin fences the job's earlier writers, and returns the last mark.
func (p *Postgres) Begin(ctx context.Context) ([]byte, error) {
	if err := p.connect(ctx); err != nil {
		return nil, err
	}
	const table = `CREATE TABLE IF NOT EXISTS millrace_progress (job text PRIMARY KEY, owner text NOT NULL, mark text NOT NULL, at timestamptz NOT NULL)`
	if _, err := p.conn.Exec(ctx, table); err != nil && !hasCode(err, "23505", "42P07") { // another job may create it at the same time
		return nil, postgresError("make the table millrace_progress", err)
	}
	p.owner = rand.Text()
	_, err := p.conn.Exec(ctx, `INSERT INTO millrace_progress VALUES ($1, $2, '', now())
		ON CONFLICT (job) DO UPDATE SET owner = excluded.owner`, p.Job, p.owner)
	if err != nil {
		return nil, postgresError("begin to write to PostgreSQL", err)
	}
	return p.readMark(ctx)
}

// hasCode reports whether an error has one of the SQLSTATE codes.
func hasCode(err error, codes ...string) bool {
	of, is := errors.AsType[*pgconn.PgError](err)
	return is && slices.Contains(codes, of.Code)
}

// fatalClasses are the SQLSTATE classes that a retry can't fix: unsupported features, bad data,
// constraints, logins, unknown databases and schemas, syntax, and limits.
var fatalClasses = []string{"0A", "22", "23", "28", "3D", "3F", "42", "54"}

// postgresError describes an error on one line, and makes it fatal if a retry can't help.
func postgresError(what string, err error) error {
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return failure
	}
	of, is := errors.AsType[*pgconn.PgError](err)
	switch {
	case !is || !slices.Contains(fatalClasses, errorClass(of)):
		return fmt.Errorf("%s: %s", what, strings.Join(strings.Fields(err.Error()), " "))
	case of.Detail != "":
		return processor.Fatal("%s: %s (%s)", what, of.Message, of.Detail)
	}
	return processor.Fatal("%s: %s", what, of.Message)
}

// errorClass returns the first two characters of the SQLSTATE.
func errorClass(err *pgconn.PgError) string { return err.Code[:min(2, len(err.Code))] }

// Commit writes an epoch.
func (p *Postgres) Commit(ctx context.Context, r *Results, mark []byte) error {
	if len(r.Text) > 0 {
		return processor.Fatal("a table takes records with columns, and the last stage writes text: declare its columns and add a query")
	}
	// A deferred constraint would fail the commit, when the row can't be set aside any more.
	tx, err := p.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "BEGIN; SET CONSTRAINTS ALL IMMEDIATE"})
	if err != nil {
		return postgresError("write to PostgreSQL", err)
	}
	defer tx.Rollback(context.WithoutCancel(ctx)) //nolint:errcheck // the transaction or the connection has ended
	head, base := SplitMark(mark)
	owned, err := tx.Exec(ctx, `UPDATE millrace_progress SET mark = $3, at = now() WHERE job = $1 AND owner = $2`, p.Job, p.owner, string(head))
	switch {
	case err != nil:
		return postgresError("write to PostgreSQL", err)
	case owned.RowsAffected() == 0:
		return errors.New("another worker has taken over this job's writes to PostgreSQL")
	}
	if !bytes.Equal(base, p.base) {
		const upsert = `INSERT INTO millrace_progress VALUES ($1, '', $2, now()) ON CONFLICT (job) DO UPDATE SET mark = excluded.mark, at = now()`
		if _, err := tx.Exec(ctx, upsert, p.Job+baseSuffix, string(base)); err != nil {
			return postgresError("write to PostgreSQL", err)
		}
	}
	if err := p.write(ctx, tx, r.Records); err != nil {
		return postgresError("write to the table "+p.To.GetTable(), err)
	}
	if err := tx.Commit(ctx); err != nil {
		return postgresError("write to PostgreSQL", err)
	}
	p.base, p.proven = base, true
	return nil
}

// keys returns the quoted names of the key columns.
func (p *Postgres) keys() (quoted []string) {
	for _, name := range p.To.GetKey() {
		quoted = append(quoted, pgx.Identifier{name}.Sanitize())
	}
	return quoted
}

// merge returns the statement that upserts the last row of each key. It sorts by key, so that concurrent
// jobs don't deadlock.
func (p *Postgres) merge(table, from string, columns []string) string {
	keys, set := p.keys(), []string{}
	key, list := strings.Join(keys, ", "), strings.Join(columns, ", ")
	for _, c := range columns {
		if !slices.Contains(keys, c) {
			set = append(set, c+" = excluded."+c)
		}
	}
	do := "NOTHING"
	if len(set) > 0 {
		do = "UPDATE SET " + strings.Join(set, ", ")
	}
	return fmt.Sprintf("INSERT INTO %[1]s (%[2]s) SELECT DISTINCT ON (%[3]s) %[2]s FROM %[4]s ORDER BY %[3]s, ctid DESC ON CONFLICT (%[3]s) DO %[5]s", table, list, key, from, do)
}

// definition returns the statement that creates the table if it is missing.
func (p *Postgres) definition(table string, schema *arrow.Schema) string {
	var columns []string
	for _, f := range schema.Fields() {
		columns = append(columns, pgx.Identifier{f.Name}.Sanitize()+" "+typeOf(f.Type))
	}
	if keys := p.keys(); len(keys) > 0 {
		unique := "UNIQUE NULLS NOT DISTINCT" // a group may be NULL
		major, _, _ := strings.Cut(p.conn.PgConn().ParameterStatus("server_version"), ".")
		if version, _ := strconv.Atoi(major); 0 < version && version < 15 {
			unique = "PRIMARY KEY" // these versions lack NULLS NOT DISTINCT
		}
		columns = append(columns, unique+" ("+strings.Join(keys, ", ")+")")
	}
	return fmt.Sprintf("CREATE TABLE IF NOT EXISTS %s (%s)", table, strings.Join(columns, ", "))
}

// typeOf returns PostgreSQL's name for a type.
func typeOf(t arrow.DataType) string {
	switch t.ID() {
	case arrow.BOOL:
		return "boolean"
	case arrow.INT8, arrow.INT16, arrow.UINT8:
		return "smallint"
	case arrow.INT32, arrow.UINT16:
		return "integer"
	case arrow.INT64, arrow.UINT32:
		return "bigint"
	case arrow.UINT64, arrow.DECIMAL128, arrow.DECIMAL256:
		return "numeric"
	case arrow.FLOAT32:
		return "real"
	case arrow.FLOAT64:
		return "double precision"
	case arrow.DATE32, arrow.DATE64:
		return "date"
	case arrow.TIME32, arrow.TIME64:
		return "time"
	case arrow.TIMESTAMP:
		if t.(*arrow.TimestampType).TimeZone != "" {
			return "timestamptz"
		}
		return "timestamp"
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST, arrow.STRUCT, arrow.MAP:
		return "jsonb"
	case arrow.BINARY, arrow.LARGE_BINARY:
		return "bytea"
	case arrow.INTERVAL_MONTH_DAY_NANO:
		return "interval"
	}
	return "text"
}

// Close ends the connection.
func (p *Postgres) Close() error {
	if p.conn == nil {
		return nil
	}
	return p.conn.Close(context.Background())
}
