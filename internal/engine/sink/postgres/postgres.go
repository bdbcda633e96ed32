// Package postgres writes results into a PostgreSQL table.
package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
)

// session is a connection to the database of a job's table.
type session struct {
	to    *pb.PostgresSink
	rules *network.Rules
	conn  *pgx.Conn // nil before connect
}

func (s *session) connect(ctx context.Context) error {
	if strings.HasSuffix("."+strings.ReplaceAll(s.to.GetTable(), "\x00", ""), ".millrace_progress") {
		return processor.Fatal("the table millrace_progress holds the progress of all jobs: choose another sink.postgres.table").OfTable()
	}
	config, err := configOf(s.rules, s.to.GetUrl())
	if err != nil {
		return err
	}
	config.DefaultQueryExecMode = pgx.QueryExecModeExec // poolers don't support prepared statements
	if s.conn, err = pgx.ConnectConfig(ctx, config); err != nil {
		return describe("connect to PostgreSQL", err)
	}
	// Without keepalives, the locks of a worker whose machine has died would stay for hours.
	_, _ = s.conn.Exec(ctx, "SELECT set_config('tcp_keepalives_idle', '10', false), set_config('tcp_keepalives_interval', '5', false), set_config('tcp_keepalives_count', '3', false)")
	return nil
}

// Close ends the connection.
func (s *session) Close() error {
	if s.conn == nil {
		return nil
	}
	return s.conn.Close(context.Background())
}

// hasCode reports whether an error has one of the SQLSTATE codes.
func hasCode(err error, codes ...string) bool {
	of, is := errors.AsType[*pgconn.PgError](err)
	return is && slices.Contains(codes, of.Code)
}

// fatalClasses are the SQLSTATE classes that a retry can't fix: unsupported features, bad data,
// constraints, logins, unknown databases and schemas, syntax, and limits.
var fatalClasses = []string{"0A", "22", "23", "28", "3D", "3F", "42", "54"}

// describe describes an error on one line, and makes it fatal if a retry can't help.
func describe(what string, err error) error {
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

// keys returns the quoted names of the key columns.
func (s *session) keys() (quoted []string) {
	for _, name := range s.to.GetKey() {
		quoted = append(quoted, pgx.Identifier{name}.Sanitize())
	}
	return quoted
}

// merge returns the statement that upserts the last row of each key. It sorts by key, so that concurrent
// jobs don't deadlock.
func (s *session) merge(table, from string, columns []string) string {
	keys, set := s.keys(), []string{}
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
func (s *session) definition(table string, schema *arrow.Schema) string {
	var columns []string
	for _, f := range schema.Fields() {
		columns = append(columns, pgx.Identifier{f.Name}.Sanitize()+" "+typeOf(f.Type))
	}
	if keys := s.keys(); len(keys) > 0 {
		unique := "UNIQUE NULLS NOT DISTINCT" // a group may be NULL
		major, _, _ := strings.Cut(s.conn.PgConn().ParameterStatus("server_version"), ".")
		if version, _ := strconv.Atoi(major); 0 < version && version < 15 {
			unique = "PRIMARY KEY" // these versions lack NULLS NOT DISTINCT
		}
		columns = append(columns, unique+" ("+strings.Join(keys, ", ")+")")
	}
	return fmt.Sprintf("CREATE TABLE IF NOT EXISTS %s (%s)", table, strings.Join(columns, ", "))
}
