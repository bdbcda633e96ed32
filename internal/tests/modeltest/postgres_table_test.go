//go:build linux && cgo

package modeltest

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

// postgresTable is a destination in PostgreSQL.
type postgresTable struct {
	conn          *pgx.Conn
	address, name string
	hasKey        bool
}

func setUpPostgresTables(l *testEnvironment) func(*rapid.T, string) destination {
	conn, address := l.startPostgres()
	return func(t *rapid.T, name string) destination {
		return &postgresTable{conn, address, name, percentChance(t, 40)}
	}
}

// startPostgres starts a database. It returns a direct connection for the test, and an address for jobs whose
// traffic passes through the tripwire.
func (e *testEnvironment) startPostgres() (*pgx.Conn, string) {
	address := startServer(e.t, testservers.StartPostgres)
	conn := must.Get(pgx.Connect(e.t.Context(), databaseURL(address)+"&default_query_exec_mode=simple_protocol"))
	e.t.Cleanup(func() { conn.Close(context.Background()) })
	return conn, e.tripwire.startTCPProxy(e.t, address)
}

func startServer(t *testing.T, start func() (*testservers.Server, error)) string {
	server, err := start()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip("SKIPPED:", err)
	}
	must.Do(err)
	t.Cleanup(func() { server.Close() })
	return server.Address
}

func databaseURL(address string) string {
	return "postgres://postgres@" + address + "/postgres?sslmode=disable"
}

func (t *postgresTable) outputLocation() string {
	url := databaseURL(t.address) + "&table=" + t.name
	if t.hasKey {
		url += "&key=id"
	}
	return url
}

func (t *postgresTable) emptyModel() destinationModel {
	return destinationModel{isTable: true, hasKey: t.hasKey}
}
func (t *postgresTable) maxWriteOperations() int { return 85 }

func (t *postgresTable) exists() (exists bool) {
	must.Do(t.conn.QueryRow(context.Background(), "SELECT to_regclass($1) IS NOT NULL", t.name).Scan(&exists))
	return exists
}

func (t *postgresTable) snapshot() map[string]string {
	rows, _, err := t.readRows()
	return map[string]string{t.name: fmt.Sprint(t.exists(), must.Get(rows, err))}
}

func (t *postgresTable) readRows() ([]observedRow, fileLayout, error) {
	if !t.exists() {
		return nil, fileLayout{}, nil
	}
	rows, err := pgx.CollectRows(must.Get(t.conn.Query(context.Background(), "TABLE "+t.name+" ORDER BY 1")), func(r pgx.CollectableRow) (observedRow, error) {
		seen := observedRow{}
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
	return rows, fileLayout{}, err
}

// writeWithOtherTool adds a write's rows with plain SQL instead of Millrace. If it creates the table, it may spell a
// column's name in upper case.
func (t *postgresTable) writeWithOtherTool(draw *rapid.T, w *writeJob) string {
	query := strings.ReplaceAll(w.queryWithInlineInput(), "DOUBLE", "DOUBLE PRECISION")
	statement := "INSERT INTO " + t.name + " " + query
	if !t.exists() {
		statement = "CREATE TABLE " + t.name + " AS " + strings.Replace(query, " AS v", pickRandom(draw, " AS v", ` AS "V"`), 1)
		if t.hasKey {
			statement += "; ALTER TABLE " + t.name + " ADD PRIMARY KEY (id)"
		}
	}
	must.Get(t.conn.Exec(context.Background(), statement))
	return "SQL"
}
