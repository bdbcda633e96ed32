package postgres

import (
	"errors"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/connectortest"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

func TestConnector_PassesConformanceSuite(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(t, err)
	defer server.Close()
	url := "postgres://postgres@" + server.Address + "/postgres"
	conn, err := pgx.Connect(t.Context(), url)
	must.OK(t, err)
	defer conn.Close(t.Context())
	count := 0
	newTable := func(t testing.TB, columns string) string {
		count++
		table := fmt.Sprint("t", count)
		if _, err := conn.Exec(t.Context(), "CREATE TABLE "+table+" ("+columns+")"); err != nil {
			t.Fatal(err)
		}
		return table
	}
	connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
		// This collation sorts text differently than DuckDB does.
		table := newTable(t, `id bigint, name text COLLATE "en-x-icu", n bigserial`)
		add := func(rows []connectortest.Row) error {
			var batch pgx.Batch
			for _, row := range rows {
				batch.Queue("INSERT INTO "+table+" VALUES ($1, $2)", row.ID, row.Name)
			}
			return conn.SendBatch(t.Context(), &batch).Close()
		}
		return connectortest.Source{Spec: &pb.Source{Files: []string{url + "?cursor=n&table=" + table}}, Append: add}
	})
	connectortest.TestSink(t, func(t testing.TB) connectortest.Sink {
		table := newTable(t, "id bigint, name text")
		committed := func() ([]connectortest.Row, error) {
			rows, _ := conn.Query(t.Context(), "TABLE "+table) // CollectRows returns the error
			return pgx.CollectRows(rows, pgx.RowToStructByPos[connectortest.Row])
		}
		return connectortest.Sink{Spec: &pb.Sink{Postgres: &pb.PostgresSink{Url: url, Table: table}}, ReadCommitted: committed}
	})
}
