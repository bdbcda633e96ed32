package output

import (
	"cmp"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

func TestIncrementalOutput_ShowsAllRowsOnTerminal(t *testing.T) {
	const rows = maxTerminalRows + 1
	schema := arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.Null}}, nil)
	batch := array.NewRecordBatch(schema, []arrow.Array{array.NewNull(rows)}, rows)
	var got strings.Builder
	w := New(&got, &Terminal{Width: 80})
	records := w.NewRecordWriter()
	err := cmp.Or(w.PrepareIncremental(&pb.JobBookmark{}), records.Write(func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) }), records.Close())
	if err != nil || strings.Count(got.String(), "NULL") != rows {
		t.Errorf("got %s, %v", &got, err)
	}
}

func TestIncrementalOutput_KeepsOnlyConfirmedRows(t *testing.T) {
	path := filepath.Join(t.TempDir(), "all.txt")
	var last []byte
	for _, run := range []struct {
		result       string
		totals, dies bool // with dies, the run commits its file but not its bookmark
		want         string
	}{
		{"x", false, true, "x"}, {"a", false, false, "a"},
		{"x", false, true, "ax"}, {"y", false, true, "ay"}, {"b", false, false, "ab"},
		{"1", true, true, "1"}, {"2", true, false, "2"},
	} {
		w, err := CreateFile(t.Context(), path, true)
		if err != nil {
			t.Fatal(err)
		}
		defer w.Close()
		err = w.PrepareIncremental(&pb.JobBookmark{Receipt: last, ReplacesResult: run.totals})
		_, _ = io.WriteString(w, run.result) // ignore the error, because Commit returns it too
		if err = cmp.Or(err, w.Commit()); err == nil && !run.dies {
			err = w.ConfirmDelivery(func(receipt []byte) error { last = receipt; return nil })
		}
		if got, _ := os.ReadFile(path); err != nil || string(got) != run.want {
			t.Fatalf("%+v: got %q, %v", run, got, err)
		}
	}
}

func TestBookmarkName(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := cmp.Or(os.MkdirAll("a/b", 0o700), os.Symlink("a/b", "link")); err != nil {
		t.Fatal(err)
	}
	if name := BookmarkName(os.DevNull); name != "" {
		t.Errorf("a device has the name %q", name)
	}
	for linked, direct := range map[string]string{"link/o.csv": "a/b/o.csv", "link/../o.csv": "a/o.csv"} {
		if got, want := BookmarkName(linked), BookmarkName(direct); got != want {
			t.Errorf("%s has the name %q, want %q", linked, got, want)
		}
	}
	for _, end := range []string{".csv", ".json", "\xff"} {
		long := strings.Repeat("é", 110) + end
		name := BookmarkName("a" + long)
		if len(name) > jobspec.MaxKeyBytes || !utf8.ValidString(name) || name == BookmarkName("b"+long) {
			t.Errorf("the name %q is too long, invalid or shared", name)
		}
	}
}
