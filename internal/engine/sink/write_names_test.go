package sink

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// outputsOf applies a name pattern to input files. The placeholder {dir} is relative to the files' common folder.
func outputsOf(pattern string, paths ...string) (outputs []ItemOutput) {
	var folders []string
	for _, path := range paths {
		folders = append(folders, location.Dir(path))
	}
	for i, path := range paths {
		outputs = append(outputs, OutputForInput(pattern, &workpb.Fragment{Path: path}, i, CommonFolder(slices.Values(folders))))
	}
	return outputs
}

func TestOutputNames_RefuseInvalidOrDuplicateNames(t *testing.T) {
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
		err := CheckOutputNames(outputsOf(test.pattern, test.inputs...))
		for _, said := range test.said {
			if err == nil || !strings.Contains(err.Error(), said) {
				t.Errorf("%s of %.40v: %v, want %q", test.pattern, test.inputs, err, said)
			}
		}
	}
	if common := CommonFolder(slices.Values([]string{"/a/b", "/a/bc", "/a/b/c"})); common != "/a" {
		t.Errorf("the common folder is %q", common)
	}
}

// An input with an empty result gets a file too.
func TestOutputFiles_AreCreatedForEmptyResults(t *testing.T) {
	f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{stem}.txt"})
	w, err := f.Begin(t.Context(), "w", "1", []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/a.html"}}})
	if err != nil {
		t.Fatal(err)
	}
	if o, err := w.Finish(); o.GetBatchCount() != 1 || err != nil {
		t.Fatalf("it left %v, %v", o, err)
	}
	if err := f.ApplyCommit(t.Context(), mustPlanCommit(t, f, w.(namedFileWriter).currentFile)); err != nil {
		t.Fatal(err)
	}
	if got := dumpTree(t, f.path); got != `_SUCCESS= _SUCCESS-j= a.txt= ` {
		t.Errorf("the folder holds %s", got)
	}
}

// An output file is compressed according to its extension, unless the program's output is already compressed.
func TestOutputFiles_AreCompressedByExtension(t *testing.T) {
	var packed bytes.Buffer
	z := gzip.NewWriter(&packed)
	if _, err := z.Write([]byte("text")); err != nil || z.Close() != nil {
		t.Fatal(err)
	}
	for _, written := range []string{"text", packed.String(), ""} {
		f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{name}"})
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
		if err := f.ApplyCommit(t.Context(), mustPlanCommit(t, f, w.(namedFileWriter).currentFile)); err != nil {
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
	w, err := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", Name: "{name}"}).Begin(t.Context(), "w", "1", []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/a.bz2"}}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write([]byte("text")); err == nil || !strings.Contains(err.Error(), "a.bz2") {
		t.Errorf("bzip2: %v", err)
	}
	w.Abandon()
}

func TestOutputNames_ExpandDirForURLs(t *testing.T) {
	for other, want := range map[string]string{"s3://b/x/z": "y/a.csv", "s3://b/z": "x/y/a.csv", "s3://b2/z": "b/x/y/a.csv", "/z": "b/x/y/a.csv"} {
		if got := outputsOf("{dir}/{name}", "s3://b/x/y/a.csv", other)[0].Name; got != want {
			t.Errorf("with %s: %s", other, got)
		}
	}
}

func TestSSHHost_CannotWriteOutsideOutputFolder(t *testing.T) {
	around := t.TempDir()
	staged := func(mode pb.IfExists) dataroots.StagedFile {
		job := &workpb.JobContext{JobId: mode.String(), Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: around + "/out", Name: "{}", IfExists: mode}}}}
		marker, err := NewOutputFolder(nil, job).CreateStaging(t.Context())
		file := dataroots.StagedFile{OutputFolder: around + "/out", JobRunID: job.JobId, StagingToken: marker, Name: "a-1-1"}
		if err = cmp.Or(err, StageForSSHHost(file, false, strings.NewReader("x"))); err != nil {
			t.Fatal(err)
		}
		return file
	}
	if PublishForSSHHost(staged(pb.IfExists_IF_EXISTS_APPEND), "a") == nil {
		t.Error("a job that appends has published a file")
	}
	file := staged(pb.IfExists_IF_EXISTS_SKIP_EXISTING)
	if err := os.Symlink(around, around+"/out/link"); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"../a", around + "/a", "link/a", "b/../_millrace-x/a", "_SUCCESS", ""} {
		if _, err := ReserveNameForSSHHost(file, name, ""); err == nil || PublishForSSHHost(file, name) == nil {
			t.Errorf("%q is accepted", name)
		}
	}
	for _, h := range []tar.Header{{Name: "../../../a"}, {Name: ".", Typeflag: tar.TypeSymlink, Linkname: "/"}} {
		var archive bytes.Buffer
		if err := tar.NewWriter(&archive).WriteHeader(&h); err != nil || StageForSSHHost(file, true, &archive) == nil {
			t.Errorf("%+v is accepted, or: %v", h, err)
		}
	}
}
