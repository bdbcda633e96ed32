//go:build cgo

package sql

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// When a failed batch is cut into parts, each record is read in exactly one of the parts.
func TestBisectedBatch_ReadsEachRecordOnce(t *testing.T) {
	longtest.Skip(t)
	dir := t.TempDir()
	var text bytes.Buffer
	text.WriteString("n,s\n")
	for i := range 1000 {
		fmt.Fprintf(&text, "%d,\"a \"\"%d\"\"\nb\"\n", i, i)
	}
	writeParquet(t, filepath.Join(dir, "a.parquet"), "SELECT range AS n, 'x' AS s FROM range(5000)")
	writeParquet(t, filepath.Join(dir, "b.parquet"), "SELECT range AS n, 'x' AS s, 7 AS file_row_number FROM range(1000)")
	for name, content := range map[string][]byte{"a.csv": text.Bytes(), "a.csv.gz": gzipBytes(text.Bytes())} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"a.csv", "a.csv.gz", "a.parquet", "b.parquet"} {
		src := &pb.Source{Files: []string{filepath.Join(dir, name)}}
		fragments, err := source.List(t.Context(), src, source.Options{})
		if err != nil {
			t.Fatal(err)
		}
		sniffed, err := source.Sniff(t.Context(), src, fragments, source.Options{})
		if err != nil {
			t.Fatal(err)
		}
		plan := &workpb.Plan{Format: sniffed.Format, Columns: sniffed.Columns}
		if plan.Columns == nil {
			plan.Csv, plan.Columns = plainCSV(), columns("n BIGINT", "s VARCHAR")
			plan.Csv.Header = new(true)
		}
		reader, all := source.NewReader(src, plan, source.Options{}), &workpb.Split{To: fragments[0].GetExtent(), Source: fragments[0]}
		want := rowsOfSplit(t, reader, all)
		var got []string
		for rest, pieces := all, 0; ; pieces++ {
			cuts, err := reader.Bisect(t.Context(), []*workpb.Split{rest}, nil)
			if err != nil {
				t.Fatal(err)
			}
			if len(cuts) == 0 || pieces == 4 {
				got = append(got, rowsOfSplit(t, reader, rest)...)
				break
			}
			at := rest.From + cuts[0]
			got = append(got, rowsOfSplit(t, reader, &workpb.Split{From: rest.From, To: at, Source: rest.Source})...)
			rest = &workpb.Split{From: at, To: rest.To, Source: rest.Source}
		}
		if len(want) < 1000 || !slices.Equal(got, want) {
			t.Errorf("%s: the parts have %d rows, and the whole %d", name, len(got), len(want))
		}
	}
}

func rowsOfSplit(t *testing.T, r *source.Reader, s *workpb.Split) []string {
	t.Helper()
	rows, err := runQuery(t, newAttempt(t), "SELECT n, s FROM batch", r.StepInput([]*workpb.Split{s}))
	if err != nil {
		t.Fatal(err)
	}
	return rows
}

func gzipBytes(text []byte) []byte {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	w.Write(text)
	w.Close()
	return out.Bytes()
}
