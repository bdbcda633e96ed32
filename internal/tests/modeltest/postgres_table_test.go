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

func setUpPostgresTables(env *testEnvironment) func(*rapid.T, string) destination {
	conn, address := env.startPostgres()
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

// startServer starts a server that ends with the test, and returns its address. It skips the test if the server isn't
// installed.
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

func (p *postgresTable) outputLocation() string {
	url := databaseURL(p.address) + "&table=" + p.name
	if p.hasKey {
		url += "&key=id"
	}
	return url
}

func (p *postgresTable) emptyModel() destinationModel {
	return destinationModel{isTable: true, hasKey: p.hasKey}
}

// maxWriteOperations counts the packets that a job sends to PostgreSQL.
func (p *postgresTable) maxWriteOperations() int { return 85 }

func (p *postgresTable) exists() (exists bool) {
	must.Do(p.conn.QueryRow(context.Background(), "SELECT to_regclass($1) IS NOT NULL", p.name).Scan(&exists))
	return exists
}

func (p *postgresTable) snapshot() map[string]string {
	rows, _, err := p.readRows()
	return map[string]string{p.name: fmt.Sprint(p.exists(), must.Get(rows, err))}
}

// readRows returns each value as text, under its column's name in lower case. It omits NULLs.
func (p *postgresTable) readRows() ([]observedRow, fileLayout, error) {
	if !p.exists() {
		return nil, fileLayout{}, nil
	}

	rows, err := pgx.CollectRows(must.Get(p.conn.Query(context.Background(), "TABLE "+p.name+" ORDER BY 1")),
		func(r pgx.CollectableRow) (observedRow, error) {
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
func (p *postgresTable) writeWithOtherTool(draw *rapid.T, w *writeJob) string {
	query := strings.ReplaceAll(w.queryWithInlineInput(), "DOUBLE", "DOUBLE PRECISION")
	statement := "INSERT INTO " + p.name + " " + query
	if !p.exists() {
		statement = "CREATE TABLE " + p.name + " AS " + strings.Replace(query, " AS v", pickRandom(draw, " AS v", ` AS "V"`), 1)
		if p.hasKey {
			statement += "; ALTER TABLE " + p.name + " ADD PRIMARY KEY (id)"
		}
	}

	must.Get(p.conn.Exec(context.Background(), statement))
	return "SQL"
}
