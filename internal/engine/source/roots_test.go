package source

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// newRootWithEscapingLinks creates a folder that contains a data root, and secret files outside that root. Some links
// in the root point inside it, and others point outside.
func newRootWithEscapingLinks(t *testing.T) (base string, o Options) {
	t.Helper()
	base, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{"root/a.csv", "root/in/b.csv", "root/plain/c.csv", "secret/s.csv", "rootx/x.csv"} {
		writeFile(t, filepath.Join(base, path), "k,n\nx,1\n")
	}
	for link, target := range map[string]string{
		"alias": "root", "root/in/inside.csv": base + "/root/a.csv", "root/out/far": "../../secret", "root/etc/etc": "/etc",
		"root/file/s.csv": base + "/secret/s.csv", "root/up/up": "../..", "root/in/self.csv": "self.csv",
	} {
		link = filepath.Join(base, link)
		if err := errors.Join(os.MkdirAll(filepath.Dir(link), 0o755), os.Symlink(target, link)); err != nil {
			t.Skip("no links here:", err)
		}
	}
	r, err := dataroots.Open([]string{filepath.Join(base, "alias")})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	return base, Options{Roots: r, Threads: 2}
}

func TestDataRoots_AllowListingInside(t *testing.T) {
	base, o := newRootWithEscapingLinks(t)
	for entry, want := range map[string]string{
		"alias/a.csv": "alias/a.csv", "root/a.csv": "root/a.csv", "root/in": "root/in/b.csv root/in/inside.csv",
		"alias/*.csv": "alias/a.csv", "root/{in,plain}/*.csv": "root/in/b.csv root/in/inside.csv root/plain/c.csv",
		"root/plain/**": "root/plain/c.csv",
	} {
		fragments, err := List(t.Context(), fileSource(base+"/"+entry), o)
		var got []string
		for _, f := range fragments {
			got = append(got, strings.TrimPrefix(f.GetPath(), base+"/"))
		}
		if err != nil || strings.Join(got, " ") != want {
			t.Errorf("%s: %q, %v; want %s", entry, got, err, want)
		}
	}
}

func TestDataRoots_RejectListingOutside(t *testing.T) {
	base, o := newRootWithEscapingLinks(t)
	for _, entry := range []string{
		"/etc/passwd", "/etc", "/", "/*", "/**/*.csv", "/etc/*.conf", base, base + "/*", base + "/*/s.csv", base + "/secret/s.csv", base + "/secret/*.csv",
		base + "/rootx/x.csv", base + "/root/../secret/s.csv", base + "/alias/../secret/*", base + "/root/out", base + "/root/out/far/s.csv",
		base + "/root/out/*/s.csv", base + "/root/out/**", base + "/root/etc", base + "/root/etc/etc/passwd", base + "/root/etc/etc/pass*",
		base + "/root/file", base + "/root/file/*", base + "/root/up", base + "/root/up/**", base + "/root/up/up/secret/s.csv",
	} {
		fragments, err := List(t.Context(), fileSource(entry), o)
		var p *InputError
		if !errors.As(err, &p) || p.Kind != OutsideDataRoots || !p.MaySucceedOnOtherWorker() || !strings.Contains(err.Error(), base+"/alias") || len(fragments) > 0 {
			t.Errorf("%s: %v, %v", entry, fragments, err)
		}
	}
	for _, entry := range []string{"a.csv", "*.csv", "./root", "~/x"} {
		_, err := List(t.Context(), fileSource(entry), o)
		var p *InputError
		if !errors.As(err, &p) || p.MaySucceedOnOtherWorker() || !strings.Contains(err.Error(), entry+" is a relative path") {
			t.Errorf("%s: %v", entry, err)
		}
	}
	none, err := dataroots.Open(nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := List(t.Context(), fileSource(base+"/root/a.csv"), Options{Roots: none}); err == nil || !strings.Contains(err.Error(), "serves no files") {
		t.Error(err)
	}
}

// Any user who can write to a folder can add a link that leads out of the data roots. The listing skips such a
// link with a note, and still reads the other files.
func TestDataRoots_SkipEscapingSymlinks(t *testing.T) {
	base, o := newRootWithEscapingLinks(t)
	for entry, want := range map[string]struct {
		files int
		note  string // a part of the expected note
	}{
		"root": {4, "skipped 5 links, the first because " + base + "/root/etc/etc"}, "root/*/*.csv": {3, base + "/root/file/s.csv"}, "root/plain": {1, ""},
	} {
		var notes []string
		o.OnNote = func(n *pb.Note) {
			if note.SkippedLinks.Is(n) {
				notes = append(notes, n.Text)
			}
		}
		fragments, err := List(t.Context(), fileSource(base+"/"+entry), o)
		if said := strings.Join(notes, "|"); err != nil || len(fragments) != want.files || !strings.Contains(said, want.note) || (said == "") != (want.note == "") {
			t.Errorf("%s: %d files, %q, %v", entry, len(fragments), said, err)
		}
	}
}

// A lease from the coordinator may name any file. So the data roots are checked when a file is read, and not only
// when it is listed.
func TestDataRoots_RejectReadsOutside(t *testing.T) {
	base, o := newRootWithEscapingLinks(t)
	for path, served := range map[string]bool{
		"root/a.csv": true, "root/in/inside.csv": true, "secret/s.csv": false, "root/file/s.csv": false, "root/out/far/s.csv": false, "root/../secret/s.csv": false,
	} {
		path = base + "/" + path
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		f := &workpb.Fragment{Path: path}
		setFileStats(f, info)
		splits := wholeFileSplits([]*workpb.Fragment{f})
		for _, format := range []pb.Format{pb.Format_FORMAT_LINES, pb.Format_FORMAT_PARQUET, pb.Format_FORMAT_ARROW} {
			part := NewReader(&pb.Source{}, &workpb.Plan{Format: format}, o).Parts(splits)[0]
			check := map[string]error{"check": part.CheckUnchanged()}
			file, err := part.OpenFile()
			check["file"] = err
			file.Close()
			_, check["path"] = part.FetchLocalPath()
			if part.OpenText != nil {
				var in io.ReadCloser
				if in, err = part.OpenText(t.Context()); err == nil {
					in.Close()
				}
				check["open"] = err
			} else if !served {
				for _, check["records"] = range part.Records(t.Context()) {
				}
			}
			for what, err := range check {
				if (err == nil) != served {
					t.Errorf("%s %s as %s: %v", what, path, format, err)
				}
				if gone := pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING; !served && slices.Contains([]string{"check", "open", "path", "records"}, what) && failureClass(err) != gone {
					t.Errorf("%s %s is of class %s", what, path, failureClass(err))
				}
			}
		}
	}
}
