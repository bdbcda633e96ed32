//go:build linux && cgo

package tables

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/cli"
)

// TestDelta_SparkAndDuckDBIdiomsWorkOrGetHints runs the commands that users of Spark and DuckDB would type. Each
// command must work, or say what to do instead.
func TestDelta_SparkAndDuckDBIdiomsWorkOrGetHints(t *testing.T) {
	u := newTestUser(t)
	u.writeFile("a.csv", "id,day\n1,x\n")
	u.runMillrace("run", "FROM 'a.csv'", "-o", "plain.delta")
	u.runMillrace("run", "FROM 'a.csv'", "-o", "days", "--output-format", "delta", "--partition-by", "day")
	if got := u.runMillrace("describe", "--json", "days"); !strings.Contains(got, "it is partitioned by day") {
		t.Errorf("describe says %s", got)
	}

	writer := u.runMillrace("run", "INSTALL delta; LOAD delta; SELECT DISTINCT filename FROM delta_scan('plain.delta')",
		"--output-format", "lines")
	writer = u.runPython("import sys, pyarrow.parquet as p; print(p.read_metadata(sys.argv[1]).created_by)", strings.TrimSpace(writer))
	if want := "millrace version " + cli.Version + "\n"; writer != want {
		t.Errorf("a Parquet file is created by %q, want %q: change parquetCreatedBy in package format", writer, want)
	}

	for text, args := range map[string][]string{
		"--append adds it":          {"INSERT INTO 'days' FROM 'a.csv'"},
		"with Spark or deltalake":   {"OPTIMIZE 'days'"},
		"-o orders --overwrite":     {"RESTORE TABLE days TO VERSION AS OF 0"},
		"name a Delta table as":     {"ATTACH 'days' AS d (TYPE delta); FROM d"},
		"recent commits":            {"DESCRIBE HISTORY 'days'"},
		"use --incremental":         {"FROM table_changes('days', 1)"},
		"AT follows a table's path": {"FROM delta_scan('days') AT (VERSION => 0)"},
		"'orders?version=3'":        {"FROM input", "days", "--version", "0"},
		"UNION ALL BY NAME":         {"FROM input", "days", "plain.delta"},
		"set --output-format":       {"FROM 'a.csv'", "-o", "new", "--format", "delta"},
		"use --overwrite to":        {"FROM 'a.csv'", "-o", "plain.delta", "--overwrite-partitions"},
		"drop the table":            {"FROM 'days'", "--incremental", "-o", "iceberg://localhost/a/b", "--overwrite"},
	} {
		u.expectFailure(text, append([]string{"run"}, args...)...)
	}
}
