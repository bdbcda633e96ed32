package main

import (
	_ "embed"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

//go:embed tables.py
var lakehouseScript string

// lakehouseQueries run over a table with 40 million rows in 16 partitions.
var lakehouseQueries = [][2]string{
	{"group", "SELECT shop, count(*) AS n, sum(amount) AS total FROM input GROUP BY shop ORDER BY shop"},
	{"filter", "SELECT day, sum(amount) AS total FROM input WHERE day >= 14 GROUP BY day ORDER BY day"},
}

// measureLakehouseTables measures queries over Delta and Iceberg tables. It compares them with the same queries over
// plain files, and with DuckDB's extensions for these formats. It then measures how long it takes to plan a job over a
// table with many files.
func (b *bench) measureLakehouseTables() error {
	rows := b.scaledCount(40_000_000)
	files := b.scaledCount(100_000)
	// Generate the tables directly in their final folder. The folder can't be renamed afterwards, because Iceberg
	// stores absolute paths.
	folder := filepath.Join(b.workDir, fmt.Sprintf("tables-%g", b.sizeFactor))
	if _, err := runAndMeasure(exec.Command("python3", "-c", lakehouseScript, "make", folder, fmt.Sprint(rows), fmt.Sprint(files))); err != nil {
		return err
	}

	fmt.Println(comparisonHeader)
	var failed error
	for _, kind := range []string{"delta", "iceberg"} {
		table := filepath.Join(folder, kind)
		for _, q := range lakehouseQueries {
			run := func(input string) func(*bench, string) *exec.Cmd {
				return func(b *bench, _ string) *exec.Cmd { return comparedQuery{sql: q[1]}.millraceCommand(b, input) }
			}
			extension := func(*bench, string) *exec.Cmd {
				return exec.Command("python3", "-c", lakehouseScript, kind, strings.Replace(q[1], "FROM input", fmt.Sprintf("FROM %s_scan('%s')", kind, table), 1))
			}
			failed = errors.Join(failed,
				b.runComparison(comparison{kind, q[0], func(*bench) (string, error) { return folder, nil }, []comparedProgram{
					{name: "Millrace", command: run(table)},
					{name: "plain", targetSpeedup: 1 / 1.1, command: run(table + "-plain")},
					{name: "DuckDB", targetSpeedup: 1, command: extension},
				}}))
		}
		failed = errors.Join(failed, b.measureManyFilePlanning(table+"-many", files))
	}
	return failed
}

// measureManyFilePlanning measures the time to plan a job over all files of a table. The query has LIMIT 1, so the job
// ends after its first batches.
func (b *bench) measureManyFilePlanning(table string, files int) error {
	var runs []processRun
	for range b.runCount {
		run, err := runAndMeasure(comparedQuery{sql: "SELECT amount FROM input LIMIT 1"}.millraceCommand(b, table))
		if err != nil {
			return err
		}
		runs = append(runs, run)
	}
	fmt.Printf("%s: the first row of %d files: %.2f s and %d MiB (wanted: 5 s)\n", filepath.Base(table), files, medianWallTime(runs).Seconds(), runs[0].peakMemoryBytes>>20)
	return nil
}
