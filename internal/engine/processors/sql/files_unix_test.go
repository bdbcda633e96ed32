//go:build cgo && unix

package sql

import (
	"errors"
	"path/filepath"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
)

func TestAPipeInPlaceOfAFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "pipe.csv")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	split := &pb.Split{To: 1 << 20, Source: &pb.Fragment{Path: path, SizeBytes: 1 << 20, Extent: 1 << 20}}
	for _, as := range []pb.Format{pb.Format_FORMAT_CSV, pb.Format_FORMAT_JSON, pb.Format_FORMAT_PARQUET, pb.Format_FORMAT_LINES} {
		reader := source.NewReader(&pb.Source{}, &pb.Plan{Format: as, Csv: plainCSV(), Columns: columns("a BIGINT")}, source.Options{})
		if _, err := runQuery(t, newAttempt(t), "FROM batch", reader.Input([]*pb.Split{split})); err == nil {
			t.Errorf("a pipe was read as %v", as)
		}
	}
	if _, err := runSQL(t, newAttempt(t), &pb.SqlStep{Query: "FROM t", Tables: []*pb.Table{streamTable(path, &pb.Plan{})}}, linesInput()); err == nil {
		t.Error("a pipe was read as a table")
	}
}

func TestATablesPathIsNoPattern(t *testing.T) {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	p := openPlanner(t)
	err = errors.Join(err, p.DB.Exec(t.Context(), "COPY (SELECT 1 AS a) TO '"+dir+"/to[k].parquet'; COPY (SELECT 2 AS a) TO '"+dir+"/tok.parquet'"))
	if err != nil {
		t.Fatal(err)
	}
	table := streamTable(dir+"/to[k].parquet", &pb.Plan{Format: pb.Format_FORMAT_PARQUET, Columns: columns("a INTEGER")})
	rows, err := runSQL(t, newAttempt(t), &pb.SqlStep{Query: "FROM t", Tables: []*pb.Table{table}}, linesInput())
	wantRows(t, rows, err, "1")
}
