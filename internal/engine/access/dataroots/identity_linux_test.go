package dataroots

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestIdentities_AgreeOnlyForSameLocalFolder(t *testing.T) {
	a, b, link := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "link")
	if !isOnLocalFS(a) {
		t.Skip("the temporary folder is not on a known local file system")
	}
	must.OK(t, os.Symlink(a, link))
	roots := must.Get(Open([]string{a, b, link, "/proc:ro"}))
	defer roots.Close()

	if got := roots.Identities(); len(got) != 3 || got[a] != got[link] || got[a] == got[b] {
		t.Errorf("the identities are %v", got)
	}
}

func TestContainingFolder_StopsAtRootOrMountPoint(t *testing.T) {
	inner := t.TempDir()
	must.OK(t, os.Symlink("/proc/self", inner+"/link"))
	roots := must.Get(Open([]string{"/", inner}))
	defer roots.Close()

	for path, want := range map[string]string{
		inner: inner, inner + "/new/*.txt": inner, "/missing/a": "/", "/proc/cpuinfo": "/proc", inner + "/link/status": "/proc", "a": "",
	} {
		if got := roots.ContainingFolder(path); got != want {
			t.Errorf("%s is in %q, want %q", path, got, want)
		}
	}
}
