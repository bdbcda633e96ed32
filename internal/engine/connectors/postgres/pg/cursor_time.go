package pg

import (
	"context"
	"fmt"
	"maps"
	"strings"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// The cursor of an incremental job may be a timestamp or date column. Such a cursor must never move past the current
// time: one row dated next year would otherwise hide all changes until then. This file computes that upper limit. For a
// column without a time zone, the limit depends on the database's zone, so it errs on the early side. An early limit
// loses nothing, because the later rows are still read, and the next run reads them again.

// earliestLocalTimeSQL is the SQL for the earliest time that the session's clock shows from the instant %[1]s on. That
// is the clock's own time, unless summer time is about to end.
const earliestLocalTimeSQL = `(SELECT min(greatest(instant, %[1]s)::timestamp)
	FROM generate_series(date_trunc('minute', %[1]s), %[1]s + interval '3 hours', interval '1 minute') instant)`

// useDatabaseTimeZoneSQL gives a transaction the time zone that the database gives to a session that chooses none. It
// first drops any zone that a connection pooler has set. If our user has a zone of its own, PostgreSQL doesn't show the
// server's. Unless the database has a zone too, the transaction then gets the zone whose clocks are furthest behind.
const useDatabaseTimeZoneSQL = `SET LOCAL TimeZone TO DEFAULT; SELECT set_config('TimeZone', coalesce(
	(SELECT setting FROM pg_settings WHERE name = 'TimeZone' AND source NOT IN ('user', 'database user', 'client')),
	(SELECT split_part(setting, '=', 2) FROM pg_db_role_setting, unnest(setconfig) setting
		WHERE setrole = 0 AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
		AND setting ILIKE 'timezone=%' ORDER BY setdatabase DESC LIMIT 1),
	'Etc/GMT+12'), true)`

// queryCurrentTimeAs returns the current time as a value of a cursor's column, or "" if the column holds integers.
func (t *Table) queryCurrentTimeAs(ctx context.Context, c *column) (string, error) {
	switch c.ElementOID {
	case pgtype.TimestamptzOID:
		return t.conn.evalAsText(ctx, beginReadOnlySQL, "now()")
	case pgtype.TimestampOID, pgtype.DateOID:
		return t.evalInDatabaseTimeZone(ctx, fmt.Sprintf(earliestLocalTimeSQL, "now()")+"::"+c.typeMapping.duckDBType)
	}
	return "", nil
}

// evalInDatabaseTimeZone returns the value that an expression has in the database's own time zone.
func (t *Table) evalInDatabaseTimeZone(ctx context.Context, expression string) (_ string, err error) {
	conn := t.conn
	// A zone from the URL, PGTZ or PGOPTIONS hides the database's zone, so ask on a connection without it.
	config := t.config.Copy()
	maps.DeleteFunc(config.RuntimeParams, func(name, value string) bool {
		return strings.Contains(sqlname.FoldCase(name+value), "timezone")
	})
	if len(config.RuntimeParams) < len(t.config.RuntimeParams) {
		conn, err = connectWithConfig(ctx, t.networkRules, config)
		if err != nil {
			return "", err
		}
		defer conn.Close(context.Background())
	}
	return conn.evalAsText(ctx, beginReadOnlySQL+"; "+useDatabaseTimeZoneSQL, expression)
}

// evalAsText returns the value of an expression as text. The argument beginSQL is as in Begin.
func (c *Conn) evalAsText(ctx context.Context, beginSQL, expression string) (text string, err error) {
	err = c.RunInTransaction(ctx, beginSQL, func() error { return c.QueryRow(ctx, "SELECT "+expression+"::text").Scan(&text) })
	return text, err
}
