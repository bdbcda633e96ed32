// Package pg connects to PostgreSQL, and reads its tables, views and queries as Arrow records. Package
// postgres writes to them.
//
// A single batch reads a whole table. Several batches couldn't share a snapshot, because a snapshot ends with its
// connection, and no lease lasts for a whole job. The batch shares its snapshot between several connections, and a
// retry starts over with a new snapshot.
package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
)

// defaultConnectTimeout applies unless the URL sets a timeout.
const defaultConnectTimeout = 10 * time.Second

// Connect opens a connection for writing, and sets the session's time zone.
func Connect(ctx context.Context, rules *netpolicy.Rules, url, zone string) (*Conn, error) {
	config, err := parseConnConfig(rules, url)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(config.RuntimeParams, func(name, _ string) bool { return sqlname.Equal(name, "timezone") })
	// Set the zone as a startup parameter, because connection poolers keep this one for each client.
	config.RuntimeParams["timezone"] = zone
	return connectWithConfig(ctx, rules, config)
}

func connectWithConfig(ctx context.Context, rules *netpolicy.Rules, config *pgx.ConnConfig) (*Conn, error) {
	config = config.Copy()
	config.ConnectTimeout = cmp.Or(config.ConnectTimeout, defaultConnectTimeout)
	config.RuntimeParams["client_encoding"] = "UTF8"
	// Avoid prepared statements, because connection poolers don't support them.
	config.DefaultQueryExecMode = pgx.QueryExecModeExec
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		if rules != nil && isTLSRefused(err) {
			return nil, processor.Ineligible("PostgreSQL at %s has no TLS: turn it on, or let the worker send its password unencrypted with --allow-connect 'HOST:PORT=VARIABLE?tls=false'",
				config.Host)
		}
		return nil, ExplainError("connect to PostgreSQL", err)
	}
	return newConn(ctx, conn)
}

// isTLSRefused reports whether the driver's last connection attempt reached a server without TLS. The driver's error
// has one line for each attempt.
func isTLSRefused(err error) bool {
	return strings.HasSuffix(err.Error(), "server refused TLS connection")
}

// fatalSQLStateClasses are the SQLSTATE classes that a retry can't fix: unsupported features, subqueries with too many
// rows, bad data, constraints, logins, unknown databases and schemas, syntax, views' checks, limits, and triggers'
// exceptions.
var fatalSQLStateClasses = []string{"0A", "21", "22", "23", "28", "3D", "3F", "42", "44", "54", "P0"}

// IsFatalError reports whether an error would recur on a retry.
func IsFatalError(err *pgconn.PgError) bool {
	return slices.Contains(fatalSQLStateClasses, SQLStateClass(err))
}

// isStatementTimeout reports whether statement_timeout has ended a statement. An operator's pg_cancel_backend has the
// same SQLSTATE, and differs only in its message. If the server translates its messages, both count as a timeout.
func isStatementTimeout(err *pgconn.PgError) bool {
	const queryCanceled = "57014"
	return err.Code == queryCanceled && !strings.Contains(err.Message, "user request")
}

// SQLStateClass returns the first two characters of an error's SQLSTATE.
func SQLStateClass(err *pgconn.PgError) string { return err.Code[:min(2, len(err.Code))] }

// ExplainError returns the error with a one-line message that begins with the action that failed. The result is fatal
// if a retry can't help.
func ExplainError(action string, err error) error {
	if failure, is := errors.AsType[*processor.Failure](err); is {
		return failure
	}
	switch pgErr, is := errors.AsType[*pgconn.PgError](err); {
	case is && isStatementTimeout(pgErr):
		return processor.Fatal("%s: %s: add &statement_timeout=0 to the URL, before any query=; "+
			"or for a cluster or a pooler, run ALTER ROLE name SET statement_timeout = 0 in PostgreSQL", action, pgErr.Message)
	case !is || !IsFatalError(pgErr):
		// Drop repeated lines. The driver reports two attempts for each host, one with TLS and one without.
		lines := slices.Compact(strings.Split(err.Error(), "\n"))
		return fmt.Errorf("%s: %s", action, strings.Join(strings.Fields(strings.Join(lines, " ")), " "))
	case pgErr.Code == "28P01": // invalid_password
		return processor.Fatal("%s: %s: set PGPASSWORD or use ~/.pgpass; a worker needs --allow-connect HOST:PORT=VARIABLE",
			action, pgErr.Message)
	case pgErr.Detail != "":
		return processor.Fatal("%s: %s (%s)", action, pgErr.Message, pgErr.Detail)
	default:
		return processor.Fatal("%s: %s", action, pgErr.Message)
	}
}
