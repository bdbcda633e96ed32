//go:build cgo

package sql

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// hivePartitionPaths lists file paths with Hive-style partition folders, such as day=1.
var hivePartitionPaths = []string{"day=1/country=DE/x", "day=1/country=It%27s%20on/x", "day=2/country=__HIVE_DEFAULT_PARTITION__/x"}

// The columns that come from a file's path match DuckDB's, in every format.
func TestPathColumns_MatchDuckDB(t *testing.T) {
	dialect := plainCSV()
	*dialect.Header = true
	for _, c := range []struct {
		name, text, reader string
		header             int
		in                 processor.Input
	}{
		{"csv", "n,day\n7,x\n8,x\n", "read_csv", 6, processor.Input{Format: pb.Format_FORMAT_CSV, Csv: dialect}},
		{"json", "{\"n\":7,\"day\":\"x\"}\n{\"n\":8}\n", "read_json", 0, processor.Input{Format: pb.Format_FORMAT_JSON}},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			c.in.Columns, c.in.MaxRecordBytes = columns("n BIGINT", "hidden VARCHAR"), 1<<20
			for _, name := range hivePartitionPaths {
				path := filepath.Join(dir, name+"."+c.name)
				if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(path, []byte(c.text), 0o600); err != nil {
					t.Fatal(err)
				}
				c.in.Parts = append(c.in.Parts, textPart(path, 0, c.text[c.header:]))
			}
			const list = "SELECT n, CAST(day AS VARCHAR), country, filename FROM "
			want, err := openDB(t).Rows(t.Context(), "SELECT CAST(n AS VARCHAR), CAST(day AS VARCHAR), coalesce(country, '(null)'), filename FROM "+
				c.reader+"("+duckdb.QuoteString(dir+"/**/*."+c.name)+", hive_partitioning = true, filename = true) ORDER BY filename, n")
			if err != nil {
				t.Fatal(err)
			}
			step := &workpb.SqlStep{Query: list + "batch ORDER BY filename, n", Columns: columns("n BIGINT", "day BIGINT", "country VARCHAR", "filename VARCHAR")}
			rows, err := runSQL(t, newAttempt(t), step, c.in)
			wantRows(t, rows, err, joinRows(want))
		})
	}
}

func TestPathColumns_AvailableForLineInput(t *testing.T) {
	step := &workpb.SqlStep{Query: "SELECT line, country, day, \"offset\" FROM batch", Columns: columns("line VARCHAR", "offset BIGINT", "country VARCHAR", "day BIGINT")}
	in := linesInput(textPart("country=DE/day=5/x", 0, "a\nb\n"), textPart("country=AT/x", 0, "c\n"))
	rows, err := runSQL(t, newAttempt(t), step, in)
	wantRows(t, rows, err, "a|DE|5|0", "b|DE|5|2", "c|AT|(null)|0")
}

// joinRows formats rows as the strings that wantRows compares.
func joinRows(rows [][]string) string {
	lines := make([]string, len(rows))
	for i, row := range rows {
		lines[i] = strings.Join(row, "|")
	}
	return strings.Join(lines, "\n")
}
