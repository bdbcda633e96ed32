package pyimports

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// makeProject creates empty files in a new working directory. LINK>TARGET is a link, and two .big files exceed the
// limit.
func makeProject(t *testing.T, files string) {
	t.Chdir(t.TempDir())
	for entry := range strings.FieldsSeq(files) {
		path, target, isLink := strings.Cut(entry, ">")
		must.OK(t, os.MkdirAll(filepath.Dir(path), 0o755))
		if isLink {
			must.OK(t, os.Symlink(target, path))
			continue
		}
		must.OK(t, os.WriteFile(path, nil, 0o644))
		if filepath.Ext(path) == ".big" {
			must.OK(t, os.Truncate(path, maxDataBytes/2+1))
		}
	}
}

func TestFileSelector_SendsOnlyPackageFiles(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("Python parses this test's modules:", err)
	}
	for name, c := range map[string]struct{ files, sent, omitted string }{
		"data":           {"p/__init__.py p/d/x.txt", "p/__init__.py p/d/x.txt", ""},
		"hidden":         {"p/__init__.py p/.env p/.git/x.py p/__pycache__/x p/v/pyvenv.cfg p/v/x.py", "p/__init__.py", ""},
		"same name":      {"secrets/key.pem secrets/keys.py", "", ""},
		"namespace":      {"q/m.py q/key.pem q/r/__init__.py q/r/x", "q/m.py q/r/__init__.py q/r/x", "q/key.pem"},
		"package first":  {"p.py p/__init__.py", "p/__init__.py", ""},
		"linked package": {"lib/__init__.py lib/x p>lib", "p/__init__.py p/x", ""},
		"links inside":   {"p/__init__.py p/x p/y>x p/loop>.", "p/__init__.py p/x p/y", ""},
		"links outside":  {"p/__init__.py o/k p/.env p/a>../o/k p/b>../o p/c>.env p/d>gone", "p/__init__.py", "p/a p/b p/c p/d"},
		"linked secret":  {"p/__init__.py .netrc p/n.py>../.netrc", "p/__init__.py", "p/n.py"},
		"link upwards":   {"__init__.py key.pem p/__init__.py p/up>..", "p/__init__.py", "p/up"},
		"member of data": {"q/m/log q/keys.py", "", ""},
		"too large":      {"p/__init__.py p/a.big q/__init__.py q/b.big q/c", "p/__init__.py p/a.big q/__init__.py q/c", "q/b.big"},
		"named":          {"p/__init__.py p/named.big p/z.big", "p/__init__.py p/z.big", ""},
	} {
		t.Run(name, func(t *testing.T) {
			makeProject(t, c.files)
			must.OK(t, os.WriteFile("main.py", []byte("import p, secrets\nfrom q import m"), 0o644))
			var s FileSelector
			s.MarkAlwaysSent("p/named.big")
			s.LocalImports("main.py") // an earlier stage must not use up the limit
			sent := s.LocalImports("main.py")
			var omitted []string
			for _, o := range s.Omitted {
				omitted = append(omitted, o.Paths...)
			}
			if strings.Join(sent, " ") != c.sent || strings.Join(omitted, " ") != c.omitted {
				t.Errorf("sent %q, and omitted %q", sent, omitted)
			}
		})
	}
}

func TestFileSelector_OmitsDataInScriptPackage(t *testing.T) {
	makeProject(t, "p/__init__.py p/jobs/results.csv")
	var s FileSelector
	if sent := s.SelectPackageFiles("p", "p/jobs"); !slices.Equal(sent, []string{"p/__init__.py"}) || len(s.Omitted) != 1 {
		t.Errorf("sent %q, and omitted %q", sent, s.Omitted)
	}
}

func TestFileSelector_ReportsDunderFileFolders(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("Python parses this test's modules:", err)
	}
	for file, wantOmissions := range map[string]int{"main.py": 1, "m.py": 1, "p/__init__.py": 0} {
		makeProject(t, "main.py m.py p/__init__.py")
		must.OK(t, os.WriteFile("main.py", []byte("import m, p"), 0o644))
		must.OK(t, os.WriteFile(file, []byte("WORDS = Path(__file__).parent.glob('*.txt')"), 0o644))
		var s FileSelector
		s.LocalImports("main.py")
		if len(s.Omitted) != wantOmissions {
			t.Errorf("%s: omitted %q", file, s.Omitted)
		}
	}
}

func TestFileSelector_LimitsDataFileCount(t *testing.T) {
	makeProject(t, "p/__init__.py")
	for i := range maxDataFiles + 1 {
		must.OK(t, os.Link("p/__init__.py", fmt.Sprint("p/", i)))
	}
	var s FileSelector
	if sent := s.SelectModuleFiles("p"); len(sent) != 1+maxDataFiles || len(s.Omitted) != 1 {
		t.Errorf("sent %d files, and omitted %q", len(sent), s.Omitted)
	}
}
