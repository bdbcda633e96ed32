package sink

import (
	"bytes"
	"compress/gzip"
	"io"
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func inputs(paths ...string) []*workpb.Fragment {
	list := make([]*workpb.Fragment, len(paths))
	for i, path := range paths {
		list[i] = &workpb.Fragment{Path: path}
	}
	return list
}

func TestNamesThatCantBe(t *testing.T) {
	long := strings.Repeat("x", 250)
	for _, test := range []struct {
		pattern string
		inputs  []string
		said    []string
	}{
		{"{stem}.txt", []string{"/a/x.c", "/b/x.c"}, []string{"/a/x.c and /b/x.c", "x.txt", "{dir}"}},
		{"{name}", []string{"/a/x.c", "/a/x.c"}, []string{"/a/x.c is given twice"}},
		{"all.txt", []string{"/a/x.c", "/a/y.c"}, []string{"/a/x.c and /a/y.c", "all.txt"}},
		{"{dir}/{stem}", []string{"/a/x.c", "/a/x/y.c"}, []string{"/a/x.c", "/a/x/y.c", "inside of the other"}},
		{"{name}", []string{"/a/_SUCCESS"}, []string{"/a/_SUCCESS", "Millrace reserves"}},
		{"{name}", []string{"/a/_millrace-job"}, []string{"Millrace reserves"}},
		{"{dir}/../{name}", []string{"/a/x"}, []string{"not below"}},
		{"{name}.markdown", []string{"/a/" + long}, []string{"too long"}},
	} {
		f := in("job", "", &pb.FileSink{Folder: "out", Name: test.pattern})
		_, err := f.NameAfter(inputs(test.inputs...))
		for _, said := range test.said {
			if err == nil || !strings.Contains(err.Error(), said) {
				t.Errorf("%s of %.40v: %v, want %q", test.pattern, test.inputs, err, said)
			}
		}
	}
	f := in("job", "", &pb.FileSink{Folder: "out", Name: "{dir}/{name}"})
	if common, err := f.NameAfter(inputs("/a/b/x", "/a/bc/x", "/a/b/c/x")); common != "/a" || err != nil {
		t.Errorf("the common folder is %q, %v", common, err)
	}
}

// An input without a result has its file, too.
func TestEachInputHasItsFile(t *testing.T) {
	f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{stem}.txt"})
	w, err := f.Begin(t.Context(), "w", "1", []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/a.html"}}})
	if err != nil {
		t.Fatal(err)
	}
	if o, err := w.Finish(); o.GetCount() != 1 || err != nil {
		t.Fatalf("it left %v, %v", o, err)
	}
	if err := f.Place(t.Context(), listed(t, f, w.(*fileWriter).info)); err != nil {
		t.Fatal(err)
	}
	if got := tree(t, f.path); got != `_SUCCESS= _SUCCESS-j= a.txt= ` {
		t.Errorf("the folder holds %s", got)
	}
}

// A file is compressed as its name says, unless a program has done that.
func TestNamesOfCompressedFiles(t *testing.T) {
	var packed bytes.Buffer
	z := gzip.NewWriter(&packed)
	if _, err := z.Write([]byte("text")); err != nil || z.Close() != nil {
		t.Fatal(err)
	}
	for _, written := range []string{"text", packed.String(), ""} {
		f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{name}"})
		w, err := f.Begin(t.Context(), "w", "1", []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/a.gz"}}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.Write([]byte(written)); err != nil {
			t.Fatal(err)
		}
		if _, err := w.Finish(); err != nil {
			t.Fatal(err)
		}
		if err := f.Place(t.Context(), listed(t, f, w.(*fileWriter).info)); err != nil {
			t.Fatal(err)
		}
		file, err := os.Open(f.path + "/a.gz")
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		r, err := gzip.NewReader(file)
		if err != nil {
			t.Fatalf("%q: %v", written, err)
		}
		if text, err := io.ReadAll(r); err != nil || string(text) != "text"[:min(len(written), 4)] {
			t.Errorf("%q became %q, %v", written, text, err)
		}
	}
	w, err := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{name}"}).Begin(t.Context(), "w", "1", []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/a.bz2"}}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write([]byte("text")); err == nil || !strings.Contains(err.Error(), "a.bz2") {
		t.Errorf("bzip2: %v", err)
	}
	w.Abandon()
}

func TestNamesAfterURLs(t *testing.T) {
	for other, want := range map[string]string{"s3://b/x/z": "y/a.csv", "s3://b/z": "x/y/a.csv", "s3://b2/z": "b/x/y/a.csv", "/z": "b/x/y/a.csv"} {
		f, both := in("j", "", &pb.FileSink{Name: "{dir}/{name}"}), []*workpb.Fragment{{Path: "s3://b/x/y/a.csv"}, {Path: other}}
		if _, err := f.NameAfter(both); err != nil || f.nameOf(both[0]) != want {
			t.Errorf("with %s: %s, %v", other, f.nameOf(both[0]), err)
		}
	}
}
