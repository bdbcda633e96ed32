// Package postgres writes results into a PostgreSQL table: epoch by epoch for a stream, and once for a job that
// ends. A value that its column would change is an error, or gets a note.
//
// The planner of a job that ends creates a staging table. Attempts copy their rows into it, each under its own number.
// The commit moves the winners' rows in one transaction, which also writes a receipt, so that a repeated commit
// changes nothing. Then it drops the staging table, and a late attempt fails.
package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bookmark"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/sqlname"
)

const (
	// stagingPrefix begins the names of staging tables.
	stagingPrefix = "_millrace_"
	// receipts is the table with one row for each committed job.
	receipts = "millrace_commits"
	// keyNotNull names a constraint of staging tables; see refusesNullKeys.
	keyNotNull = "_millrace_key"
	// connectTimeout applies unless the URL has its own.
	connectTimeout = 10 * time.Second

	nullInKey    = "a row has a NULL in its key: leave such rows out, use coalesce(), or make the index NULLS NOT DISTINCT"
	needsColumns = "a table takes records with columns, and the last stage writes text: declare its columns (--columns)"
)

// reserved matches the tables that no job may have as its output.
var reserved = regexp.MustCompile(`(?i)(^|\.)(millrace_progress|` + receipts + `|` + markers + `|` + stagingPrefix + `[^.]*)$`)

// session is a connection to the database of a job's table.
type session struct {
	to    *pb.PostgresSink
	rules *network.Rules
	zone  string         // the job's time zone
	conn  *pgx.Conn      // nil before connect
	name  pgx.Identifier // of the table, as the database spells it
}

func (s *session) connect(ctx context.Context) error {
	s.name = strings.Split(s.to.GetTable(), ".")
	for _, part := range s.name {
		if err := checkName(part, "choose another name for the table"); err != nil {
			return err
		}
	}
	if reserved.MatchString(s.to.GetTable()) {
		return processor.Fatal("the table %s is reserved for the progress of all jobs: choose another", s.to.GetTable()).OfTable()
	}
	config, err := configOf(s.rules, s.to.GetUrl())
	if err != nil {
		return err
	}
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, connectTimeout)
	maps.DeleteFunc(config.RuntimeParams, func(name, _ string) bool { return sqlname.Equal(name, "timezone") })
	maps.Copy(config.RuntimeParams, map[string]string{"client_encoding": "UTF8", "timezone": s.zone}) // poolers pass these on
	config.DefaultQueryExecMode = pgx.QueryExecModeExec                                               // poolers don't support prepared statements
	if s.conn, err = pgx.ConnectConfig(ctx, config); err != nil {
		if s.rules != nil && lacksTLS(err) {
			return processor.Unable("PostgreSQL at %s has no TLS: turn it on, or let the worker send its password unencrypted with --allow-connect 'HOST:PORT=VARIABLE?tls=false'", config.Host)
		}
		return describe("connect to PostgreSQL", err)
	}
	// Without keepalives, the locks of a worker whose machine has died would stay for hours.
	_, _ = s.conn.Exec(ctx, "SELECT set_config('tcp_keepalives_idle', '10', false), set_config('tcp_keepalives_interval', '5', false), set_config('tcp_keepalives_count', '3', false)")
	// With other settings, a value's text could mean another value.
	if err = s.exec(ctx, "SET DateStyle = ISO; SET IntervalStyle = postgres; SET extra_float_digits = 3; SET array_nulls = on"); err == nil {
		err = s.findTable(ctx)
	}
	if err != nil {
		s.Close()
	}
	return err
}

// lacksTLS reports whether the driver's last try has found a server without TLS. Its error has a line for each try.
func lacksTLS(err error) bool { return strings.HasSuffix(err.Error(), "server refused TLS connection") }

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
// constraints, logins, unknown databases and schemas, syntax, limits, and triggers' exceptions.
var fatalClasses = []string{"0A", "22", "23", "28", "3D", "3F", "42", "54", "P0"}

// copiedColumn captures the column in the context of a COPY's error.
var copiedColumn = regexp.MustCompile(`COPY .*?, line \d+, (column [^:]+):`)

// describe describes an error on one line, and makes it fatal if a retry can't help.
func describe(what string, err error) error {
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return failure
	}
	if errors.Is(err, bookmark.ErrMovedOn) {
		return err
	}
	if change, is := errors.AsType[*changedValue](err); is {
		return processor.Fatal("%s: %v", what, change)
	}
	of, is := errors.AsType[*pgconn.PgError](err)
	switch {
	case !is || !slices.Contains(fatalClasses, errorClass(of)):
		lines := slices.Compact(strings.Split(err.Error(), "\n")) // the driver tries each host with and without TLS
		return fmt.Errorf("%s: %s", what, strings.Join(strings.Fields(strings.Join(lines, " ")), " "))
	case of.Code == "28P01":
		return processor.Fatal("%s: %s: set PGPASSWORD or use ~/.pgpass; a worker needs --allow-connect HOST:PORT=VARIABLE", what, of.Message)
	case of.ConstraintName == keyNotNull:
		return processor.Fatal("%s: %s", what, nullInKey)
	case copiedColumn.MatchString(of.Where):
		return processor.Fatal("%s: %s: %s", what, copiedColumn.FindStringSubmatch(of.Where)[1], of.Message)
	case of.Detail != "":
		return processor.Fatal("%s: %s (%s)", what, of.Message, of.Detail)
	}
	return processor.Fatal("%s: %s", what, of.Message)
}

// errorClass returns the first two characters of the SQLSTATE.
func errorClass(err *pgconn.PgError) string { return err.Code[:min(2, len(err.Code))] }
