package main

import (
	"bufio"
	"encoding/csv"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/tests/differential/tpc"
)

// filesPerTable is the number of files of a generated table.
const filesPerTable = 16

var tpchTables = []string{"customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier"}

// tpchGenerator generates the TPC-H tables with DuckDB's tpch extension. To limit memory, it works in steps of at
// most scale factor 1. Each step writes one file of each table.
func tpchGenerator(scaleFactor float64) func(*bench, string) ([]queryTask, error) {
	return func(b *bench, folder string) ([]queryTask, error) {
		load, err := tpc.LoadExtensionSQL("tpch")
		if err != nil {
			return nil, err
		}

		steps := int(math.Ceil(scaleFactor * b.sizeFactor))
		for step := range steps {
			statements := []string{load, fmt.Sprintf("CALL dbgen(sf = %g, children = %d, step = %d)", scaleFactor*b.sizeFactor, steps, step)}
			for _, name := range tpchTables {
				statements = append(statements, fmt.Sprintf("COPY %s TO '%s/%[1]s-%02[3]d.parquet'", name, folder, step))
			}
			if _, err := runAndMeasure(b.duckDBCommand(statements...)); err != nil {
				return nil, err
			}
		}

		listed, err := runAndMeasure(b.duckDBCommand(load, "SELECT query_nr, query FROM tpch_queries() ORDER BY 1"))
		if err != nil {
			return nil, err
		}

		rows, err := csv.NewReader(strings.NewReader(listed.stdout)).ReadAll()
		if err != nil {
			return nil, err
		}

		var tasks []queryTask
		for _, row := range rows[1:] {
			t := queryTask{name: "q" + row[0], sql: strings.TrimRight(row[1], "; \n"), globsByTable: map[string]string{}}
			for _, name := range tpchTables {
				if regexp.MustCompile(`\b` + name + `\b`).MatchString(t.sql) {
					t.globsByTable[name] = filepath.Join(folder, name+"-*.parquet")
				}
			}
			tasks = append(tasks, t)
		}
		return tasks, nil
	}
}

// generateParquetTable generates a table as Parquet files, and returns the pattern that matches them. columns is
// a SQL select list, in which i is the row number.
func (b *bench) generateParquetTable(folder, name, columns string, rows int) (string, error) {
	for file := range filesPerTable {
		query := fmt.Sprintf("SELECT %s FROM range(%d, %d) numbers(i)", columns, file*rows/filesPerTable, (file+1)*rows/filesPerTable)
		if err := b.exportQueryToFile(query, filepath.Join(folder, fmt.Sprintf("%s-%02d.parquet", name, file)), ""); err != nil {
			return "", err
		}
	}
	return filepath.Join(folder, name+"-*.parquet"), nil
}

// generateLargeJoin generates two tables and a query that joins them. Each row has 100 bytes: three numbers and
// a text column. The texts repeat, so the files compress well. The query reads only the numbers.
func generateLargeJoin(b *bench, folder string) ([]queryTask, error) {
	const rest = "(hash(i, 1) % 1000)::BIGINT AS kind, (hash(i, 2) % 100000)::BIGINT AS amount, rpad('note ' || hash(i, 3) % 1000, 76, '.') AS note"
	rows := b.scaledCount(50_000_000)
	orders, err := b.generateParquetTable(folder, "orders", "(hash(i) >> 1)::BIGINT AS id, "+rest, rows)
	if err != nil {
		return nil, err
	}
	payments, err := b.generateParquetTable(folder, "payments", fmt.Sprintf("(hash((hash(i, 4) %% %d)::BIGINT) >> 1)::BIGINT AS id, %s", rows, rest), rows)
	const sql = `SELECT o.kind, count(*) AS n, sum(o.amount - p.amount) AS due, max(p.kind) AS method
		FROM orders o JOIN payments p USING (id) GROUP BY o.kind ORDER BY o.kind`
	return []queryTask{{name: "join", sql: sql, globsByTable: map[string]string{"orders": orders, "payments": payments}}}, err
}

func generateLargeGroupBy(b *bench, folder string) ([]queryTask, error) {
	columns := fmt.Sprintf("(hash(i) %% %d)::BIGINT AS key, (hash(i, 1) %% 1000)::BIGINT AS amount", b.scaledCount(20_000_000))
	input, err := b.generateParquetTable(folder, "input", columns, b.scaledCount(100_000_000))
	const sql = "SELECT key, count(*) AS n, sum(amount)::BIGINT AS total FROM input GROUP BY key"
	return []queryTask{{name: "groups", sql: sql, globsByTable: map[string]string{"input": input}, outputFormat: "parquet"}}, err
}

func generateWindowQuery(b *bench, folder string) ([]queryTask, error) {
	columns := fmt.Sprintf("(hash(i) %% %d)::BIGINT AS user_id, TIMESTAMP '2026-01-01' + to_seconds(i) AS seen, (hash(i, 1) %% 1000)::BIGINT AS amount",
		b.scaledCount(1_000_000))
	input, err := b.generateParquetTable(folder, "input", columns, b.scaledCount(20_000_000))
	const sql = "SELECT user_id, seen, (sum(amount) OVER (PARTITION BY user_id ORDER BY seen))::BIGINT AS total FROM input"
	return []queryTask{{name: "window", sql: sql, globsByTable: map[string]string{"input": input}, outputFormat: "parquet"}}, err
}

// generateLargeSort generates lines of 100 bytes that start with a random key.
func generateLargeSort(b *bench, folder string) ([]queryTask, error) {
	r := rand.New(rand.NewPCG(1, 1))
	filler := strings.Repeat("-", 65)
	for file := range filesPerTable {
		err := writeFile(filepath.Join(folder, fmt.Sprintf("%02d.txt", file)), func(w *bufio.Writer) {
			for range b.scaledCount(50_000_000 / filesPerTable) {
				fmt.Fprintf(w, "%016x %016x %s\n", r.Uint64(), r.Uint64(), filler)
			}
		})
		if err != nil {
			return nil, err
		}
	}
	const sql = "SELECT line FROM input ORDER BY line"
	return []queryTask{{name: "sort", sql: sql, globsByTable: map[string]string{"input": filepath.Join(folder, "*.txt")}, outputFormat: "lines"}}, nil
}
