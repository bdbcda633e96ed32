package jobflags

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestReadRequirements_ExpandsIncludedFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, os.CopyFS(".", fstest.MapFS{
		"a/main.txt":   {Data: []byte("\ufeff# tools \\\r\n-r ../b c/base.txt # shared\r\n\r\nx==1 \\\r\n --hash=sha256:0\r\n")},
		"b c/base.txt": {Data: []byte("--requirement=last.txt\n-rlast.txt\ny")},
		"b c/last.txt": {Data: []byte("z")},
		"loop.txt":     {Data: []byte("-r ./loop.txt")},
		"utf16.txt":    {Data: []byte("\xff\xfez\x00")},
	}))
	if got, err := readRequirements("a/main.txt", nil); err != nil || got != "z\nz\ny\nx==1  --hash=sha256:0\n" {
		t.Errorf("got %q, %v", got, err)
	}
	for path, want := range map[string]string{"loop.txt": "includes itself", "utf16.txt": "UTF-8", "absent.txt": "no such file"} {
		if _, err := readRequirements(path, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", path, err)
		}
	}
}

func TestExpandRequirements_RefusesOnlyLocalFiles(t *testing.T) {
	for _, line := range []string{
		".", ".[gpu]", "../lib", "/srv/lib", "lib/", "x-1-py3-none-any.whl", "x.tar.gz ; os_name=='posix'", "x @ file:///x", "x[a, b]@lib",
		"git+file:///x", "-e .", "--editable=git+https://ann:hunter2@host/x", "-c pins.txt", "-f wheels", "requirements.txt",
		"-r https://ann:hunter2@host/r.txt",
	} {
		if _, err := expandRequirements(line, ".", nil); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", line, err)
		}
	}
	for _, line := range []string{
		"zope.interface[a]>=1,<2 ; python_version<'3.12'", "x @ git+ssh://git@host/x@v1#subdirectory=y", "https://ann:pw@host/x.whl",
		"--index-url ${INDEX}", "-c https://host/pins.txt", "--only-binary :all:", "--no-index",
	} {
		if got, err := expandRequirements(line, ".", nil); err != nil || got != line+"\n" {
			t.Errorf("%s: %q, %v", line, got, err)
		}
	}
}
