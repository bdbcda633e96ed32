//go:build cgo && unix

package sql

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFileAccess_RejectsNamedPipe(t *testing.T) {
	path := filepath.Join(t.TempDir(), "pipe.csv")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	split := &workpb.Split{To: 1 << 20, Source: &workpb.Fragment{Path: path, SizeBytes: 1 << 20, Extent: 1 << 20}}
	for _, as := range []pb.Format{pb.Format_FORMAT_CSV, pb.Format_FORMAT_JSON, pb.Format_FORMAT_PARQUET, pb.Format_FORMAT_LINES} {
		reader := source.NewReader(&pb.Source{}, &workpb.Plan{Format: as, Csv: plainCSV(), Columns: columns("a BIGINT")}, source.Options{})
		if _, err := runQuery(t, newAttempt(t), "FROM batch", reader.StepInput([]*workpb.Split{split})); err == nil {
			t.Errorf("a pipe was read as %v", as)
		}
	}
	if _, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: "FROM t", Tables: []*workpb.Table{streamTable(path, &workpb.Plan{})}}, linesInput()); err == nil {
		t.Error("a pipe was read as a table")
	}
}

func TestFileAccess_TablePathIsNotGlob(t *testing.T) {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	writeParquet(t, dir+"/to[k].parquet", "SELECT 1 AS a")
	writeParquet(t, dir+"/tok.parquet", "SELECT 2 AS a")
	table := streamTable(dir+"/to[k].parquet", &workpb.Plan{Format: pb.Format_FORMAT_PARQUET, Columns: columns("a INTEGER")})
	rows, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: "FROM t", Tables: []*workpb.Table{table}}, linesInput())
	wantRows(t, rows, err, "1")
	writeParquet(t, dir+`/d[\..\tok.parquet`, "SELECT 3 AS a")
	table = streamTable(dir+`/d[\..\tok.parquet`, table.GetFiles())
	if rows, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: "FROM t", Tables: []*workpb.Table{table}}, linesInput()); !strings.Contains(fatalMessage(err), "backslash") {
		t.Errorf("a path with a backslash gives %v, %v", rows, err)
	}
}
