//go:build cgo

package sql

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// streamTable returns a table named t for a stream job. Its file is looked up again for each batch.
func streamTable(path string, files *workpb.Plan) *workpb.Table {
	return &workpb.Table{Name: "t", Source: &pb.Source{Files: []string{path}}, Files: files, Columns: files.GetColumns(), Reloads: true}
}

func TestTables_StreamJobReloadsChangedFile(t *testing.T) {
	path, cols := filepath.Join(t.TempDir(), "t.csv"), columns("k VARCHAR", "n BIGINT")
	table := streamTable(path, &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: &pb.Csv{Header: new(true)}, Columns: cols})
	step := NewEngine(Options{}).NewStep(&workpb.SqlStep{Query: "SELECT line || k || n FROM batch, t", Columns: format.LineColumns()[:1], Tables: []*workpb.Table{table}}, nil)
	defer step.Close()
	// Each version of the file has a different size, so a change is detected even if the modification time stays
	// the same.
	for _, version := range []struct{ text, want, logged string }{
		{"k,n\na,1\n", ">a1", ""},
		{"n,more,k\n2,x,3\n", ">32", ""},
		{"k,n\nc,1.5\n", ">32", " at offset 4: "},
		{"k,other\nd,4\n", ">32", `no longer has the column "n"`},
		{"", ">32", "no longer has"},
		{"k,n\ne,55\n", ">e55", ""},
	} {
		if err := os.WriteFile(path, []byte(version.text), 0o600); err != nil {
			t.Fatal(err)
		}
		a, logged := newAttempt(t), ""
		a.Log = func(text []byte) { logged += string(text) }
		var out rowCollector
		err := step.Run(t.Context(), &a.Attempt, linesInput(textPart("in", 0, ">\n")), &out)
		wantRows(t, out.rows, err, version.want)
		if !strings.Contains(logged, version.logged) || version.logged == "" && logged != "" {
			t.Errorf("%q: the log has %q, want %q", version.text, logged, version.logged)
		}
	}
}
