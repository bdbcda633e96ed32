//go:build linux && cgo

package sequences

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// table is a destination in PostgreSQL.
type table struct {
	conn          *pgx.Conn
	address, name string
	hasKey        bool
}

func tables(l *lab) func(*rapid.T, string) destination {
	conn, address := l.startPostgres()
	return func(t *rapid.T, name string) destination { return &table{conn, address, name, chance(t, 40)} }
}

// startPostgres starts a database. It returns a direct connection for the test, and an address for jobs whose
// traffic passes through the tripwire.
func (l *lab) startPostgres() (*pgx.Conn, string) {
	address := startServer(l.t, testservers.Postgres)
	conn := must.Get(pgx.Connect(l.t.Context(), databaseURL(address)+"&default_query_exec_mode=simple_protocol"))
	l.t.Cleanup(func() { conn.Close(context.Background()) })
	return conn, l.wire.proxy(l.t, address)
}

func startServer(t *testing.T, start func() (*testservers.Server, error)) string {
	server, err := start()
	if errors.Is(err, testservers.ErrMissing) {
		t.Skip("SKIPPED:", err)
	}
	must.Do(err)
	t.Cleanup(func() { server.Close() })
	return server.Address
}

func databaseURL(address string) string {
	return "postgres://postgres@" + address + "/postgres?sslmode=disable"
}

func (t *table) output() string {
	url := databaseURL(t.address) + "&table=" + t.name
	if t.hasKey {
		url += "&key=id"
	}
	return url
}

func (t *table) empty() model    { return model{isTable: true, hasKey: t.hasKey} }
func (t *table) operations() int { return 85 }

func (t *table) exists() (exists bool) {
	must.Do(t.conn.QueryRow(context.Background(), "SELECT to_regclass($1) IS NOT NULL", t.name).Scan(&exists))
	return exists
}

func (t *table) snapshot() map[string]string {
	rows, _, err := t.read()
	return map[string]string{t.name: fmt.Sprint(t.exists(), must.Get(rows, err))}
}

func (t *table) read() ([]seenRow, layout, error) {
	if !t.exists() {
		return nil, layout{}, nil
	}
	rows, err := pgx.CollectRows(must.Get(t.conn.Query(context.Background(), "TABLE "+t.name+" ORDER BY 1")), func(r pgx.CollectableRow) (seenRow, error) {
		seen := seenRow{}
		for i, field := range r.FieldDescriptions() {
			switch name, text := strings.ToLower(field.Name), r.RawValues()[i]; {
			case text == nil:
			case field.DataTypeOID == pgtype.BoolOID:
				seen[name] = fmt.Sprint(string(text) == "t")
			default:
				seen[name] = string(text)
			}
		}
		return seen, nil
	})
	return rows, layout{}, err
}

// writeWith adds a write's rows with plain SQL instead of Millrace. If it creates the table, it may spell a
// column's name in upper case.
func (t *table) writeWith(draw *rapid.T, w *write) string {
	query := strings.ReplaceAll(w.standalone(), "DOUBLE", "DOUBLE PRECISION")
	statement := "INSERT INTO " + t.name + " " + query
	if !t.exists() {
		statement = "CREATE TABLE " + t.name + " AS " + strings.Replace(query, " AS v", pick(draw, " AS v", ` AS "V"`), 1)
		if t.hasKey {
			statement += "; ALTER TABLE " + t.name + " ADD PRIMARY KEY (id)"
		}
	}
	must.Get(t.conn.Exec(context.Background(), statement))
	return "SQL"
}
