package main

import (
	"fmt"
	"os/exec"
	"path/filepath"

	"github.com/millrace/millrace/internal/tests/testservers"
)

// duckDBExportScript is a Python script that copies the table with DuckDB. Its arguments are the database's URL and
// the output's path. It needs the Python package duckdb-extension-postgres-scanner.
const duckDBExportScript = `
import sys, duckdb
from importlib.resources import files
duckdb.load_extension(f"{files('duckdb_extension_postgres_scanner')}/extensions/v{duckdb.__version__}/postgres_scanner.duckdb_extension")
duckdb.execute("SET enable_progress_bar = false")
duckdb.execute(f"COPY (FROM postgres_scan('{sys.argv[1]}', 'public', 'orders')) TO '{sys.argv[2]}'")`

// measurePostgresExport copies a table of 5 million rows to a Parquet file. The database shares the machine's cores.
func (b *bench) measurePostgresExport() error {
	server, err := testservers.StartPostgres()
	if err != nil {
		return err
	}
	defer server.Close()

	url := "postgres://postgres@" + server.Address + "/postgres"
	create := fmt.Sprintf(`CREATE UNLOGGED TABLE orders AS SELECT i::bigint AS id, 'shop-' || i %% 200 AS shop, (i %% 100000 / 100.0)::numeric(10, 2) AS price,
		timestamptz '2026-01-01' + i * interval '1 s' AS placed, i %% 3 = 0 AS paid, md5(i::text) AS token FROM generate_series(1, %d) i`, b.scaledCount(5_000_000))
	if _, err := runAndMeasure(exec.Command("psql", "-X", "-c", create, "-c", "VACUUM ANALYZE orders", url)); err != nil {
		return err
	}

	output := filepath.Join(b.workDir, "orders.parquet")
	fmt.Println(comparisonHeader)
	return b.runComparison(comparison{"postgres", "to Parquet", func(b *bench) (string, error) { return b.workDir, nil }, []comparedProgram{
		{name: "Millrace", command: func(b *bench, _ string) *exec.Cmd {
			cmd := comparedQuery{sql: "FROM input"}.millraceCommand(b, url+"?table=orders")
			cmd.Args = append(cmd.Args, "-o", output, "--overwrite")
			return cmd
		}},
		{name: "DuckDB", targetSpeedup: 1, command: func(*bench, string) *exec.Cmd { return exec.Command("python3", "-c", duckDBExportScript, url, output) }},
	}})
}
