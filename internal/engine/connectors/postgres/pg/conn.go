package pg

import (
	"context"

	"github.com/jackc/pgx/v5"
)

// Conn is a connection to a database, or to a connection pooler in front of one.
//
// A pooler in transaction mode may run each transaction on another server connection, which other clients use too. A
// setting for the session would reach those clients, and our next transaction could lack it. So each transaction sets
// what it needs, with SET LOCAL. A statement must run in a transaction from Begin or RunInTransaction if it converts
// values to or from text, or if it holds a lock while the server waits for this process.
type Conn struct {
	*pgx.Conn
	setLocalSQL string // the statements that each transaction runs first
}

// The settings use SET LOCAL and not set_config, because a SELECT would take the transaction's snapshot too early.
const (
	// setTextFormatsSQL sets the text formats of values. With other formats, a value's text could be read back as a
	// different value.
	setTextFormatsSQL = "SET LOCAL DateStyle = ISO; SET LOCAL IntervalStyle = postgres; SET LOCAL extra_float_digits = 3; SET LOCAL array_nulls = on"
	// setKeepalivesSQL makes the server notice if a worker's machine dies. Otherwise its locks would stay for hours.
	setKeepalivesSQL = "SET LOCAL tcp_keepalives_idle = 10; SET LOCAL tcp_keepalives_interval = 5; SET LOCAL tcp_keepalives_count = 3"
)

// newConn chooses the settings of a new connection. It leaves out the keepalives if the server refuses them, as
// another database that speaks PostgreSQL's protocol may.
func newConn(ctx context.Context, conn *pgx.Conn) (*Conn, error) {
	_, err := conn.Exec(ctx, setKeepalivesSQL)
	switch {
	case err == nil:
		return &Conn{Conn: conn, setLocalSQL: setTextFormatsSQL + "; " + setKeepalivesSQL}, nil
	case conn.IsClosed():
		return nil, ExplainError("connect to PostgreSQL", err)
	}
	return &Conn{Conn: conn, setLocalSQL: setTextFormatsSQL}, nil
}

// Begin starts a transaction that has the connection's settings. The argument beginSQL is a BEGIN statement, which
// other statements may follow. If one of those fails, the caller must close the connection.
func (c *Conn) Begin(ctx context.Context, beginSQL string) (pgx.Tx, error) {
	return c.BeginTx(ctx, c.txOptions(beginSQL))
}

// RunInTransaction runs a function in a transaction like that of Begin, and commits unless the function fails.
func (c *Conn) RunInTransaction(ctx context.Context, beginSQL string, do func() error) error {
	return pgx.BeginTxFunc(ctx, c.Conn, c.txOptions(beginSQL), func(pgx.Tx) error { return do() })
}

func (c *Conn) txOptions(beginSQL string) pgx.TxOptions {
	return pgx.TxOptions{BeginQuery: beginSQL + "; " + c.setLocalSQL}
}
