package lake

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestResolveConfinedPath(t *testing.T) {
	for _, c := range [][3]string{
		{"/t", "a/b.parquet", "/t/a/b.parquet"}, {"/t/", "file:/t/a", "/t/a"}, {"file:///t", "file://localhost/t/a", "/t/a"},
		{"s3://b/t", "s3a://b/t/a", "s3://b/t/a"}, {"az://c/t", "abfss://c@x.dfs.core.windows.net/t/a", "az://c/t/a"},
		{"/t", "../u/a"}, {"/t", "link/../a"}, {"/t", "/t2/a"}, {"/t", "file:/etc/passwd"}, {"/t", ""}, {"/t", "s3://b/t/a"},
		{"s3://b/t", "/t/a"}, {"s3://b/t", "s3://c/t/a"}, {"s3://b/t", `a\..\..\u`}, {"s3://b/t", "https://b/t/a"},
	} {
		if got, err := ResolveConfinedPath(c[0], c[1]); got != c[2] || (err == nil) != (got != "") {
			t.Errorf("%q: got %q, %v", c, got, err)
		}
	}
}

func TestStorage_WorksInLocalFolder(t *testing.T) {
	folder := t.TempDir()
	checkStorage(t, folder, folder, t.TempDir())
}

func TestStorage_WorksInBucket(t *testing.T) {
	b := storetest.NewBucket(t, "gs")
	b.Setenv()
	checkStorage(t, b.DataRootURL("in"), b.URL("in"), b.URL("out"))
}

func checkStorage(t *testing.T, root, folder, outside string) {
	r, err := dataroots.Open([]string{root})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	s, ctx, log := NewStorage(r), t.Context(), folder+"/t/log"
	large := bytes.Repeat([]byte("0123456"), minReadBlockBytes/5)
	if err := errors.Join(s.Create(ctx, log+"/1", nil), s.Create(ctx, log+"/2", []byte("old")), s.Replace(ctx, log+"/2", large), s.Create(ctx, log+"/3/x", nil)); err != nil {
		t.Fatal(err)
	}
	if err := s.Create(ctx, log+"/1", []byte("late")); !errors.Is(err, fs.ErrExist) {
		t.Errorf("a second Create gives %v", err)
	}
	for name, want := range map[string][]byte{"/1": nil, "/2": large} {
		f, err := s.Open(ctx, log+name)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := io.ReadAll(io.NewSectionReader(f, 0, f.Size())); errors.Join(err, f.Close()) != nil || !bytes.Equal(got, want) {
			t.Errorf("%s has %d bytes: %v", name, len(got), err)
		}
	}
	for after, want := range map[string]int{"": 2, "1": 1} {
		for e, err := range s.List(ctx, log, after) {
			if want--; err != nil || want < 0 {
				t.Errorf("after %q: %v, %v", after, e, err)
			}
		}
		if want > 0 {
			t.Errorf("after %q, %d files are missing", after, want)
		}
	}
	if _, err := s.Open(ctx, log+"/4"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing file gives %v", err)
	}
	if err := s.Create(ctx, outside+"/x", nil); !errors.As(err, new(*dataroots.DeniedPathError)) {
		t.Errorf("a path outside the roots gives %v", err)
	}
}
