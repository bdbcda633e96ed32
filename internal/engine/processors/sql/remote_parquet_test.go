//go:build cgo

package sql

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func remotePart(url string, content []byte, rows int64) processor.Part {
	return processor.Part{Name: url, IsWholeFile: true, ToRow: rows, CheckUnchanged: func() error { return nil }, OpenRemoteObject: func() (processor.RemoteObject, error) {
		return processor.RemoteObject{URL: url, Size: int64(len(content)), CopyRange: func(_ context.Context, offset, length int64, to io.Writer) error {
			_, err := to.Write(content[offset:][:length])
			return err
		}}, nil
	}}
}

func TestParquet_FetchesSelectedRemoteColumns(t *testing.T) {
	const url = "s3://b/a.parquet"
	path := filepath.Join(t.TempDir(), "a.parquet")
	writeParquet(t, path, "SELECT range AS a, 2 * range AS b FROM range(5000)")
	content, _ := os.ReadFile(path)
	part := remotePart(url, content, 5000)
	served, err := dataroots.Open([]string{t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	temp := t.TempDir()
	engine, fallbacks := NewEngine(Options{TempDir: temp, DataRoots: served}), int64(0)
	t.Cleanup(func() { engine.Close() })
	run := func(query string, selected []string, parts ...processor.Part) ([]string, error) {
		step, a, out := engine.NewStep(&workpb.SqlStep{Query: query, Selections: []*workpb.Selection{{Table: "batch", Columns: selected}}}, nil), newAttempt(t), &rowCollector{}
		t.Cleanup(func() { step.Close() })
		a.JobID, a.AddToCounter = query, func(_ string, n int64) { fallbacks += n }
		err := step.Run(t.Context(), &a.Attempt, parquetInput(columns("a BIGINT", "b BIGINT"), parts...), out)
		return out.rows, err
	}

	rows, err := run("SELECT count(*) FROM batch", nil, slicePart(part, 4990, 5000), part, slicePart(part, 0, 1))
	if wantRows(t, rows, err, "5011"); fallbacks != 0 {
		t.Error("a count has needed a column")
	}
	kept, _ := filepath.Glob(filepath.Join(temp, "*", "*.parquet"))
	if len(kept) != 1 {
		t.Fatalf("the step keeps %q", kept)
	}
	if _, err := run("SELECT count(*) FROM "+duckdb.QuoteString(kept[0]), nil, part); !strings.Contains(fmt.Sprint(err), "Permission") {
		t.Errorf("reading another job's excerpt gives %v", err)
	}

	rows, err = run("SELECT sum(a + b) FROM batch", []string{"a"}, part)
	if wantRows(t, rows, err, "37492500"); fallbacks != 1 {
		t.Errorf("a missing column is counted %d times", fallbacks)
	}

	clear(content[100:2000])
	if _, err := run("SELECT sum(a) FROM batch", []string{"a"}, part); !strings.Contains(fmt.Sprint(err), url) || fallbacks != 1 {
		t.Errorf("a damaged page gives %v", err)
	}
}
