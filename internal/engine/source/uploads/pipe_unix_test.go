//go:build unix

package uploads

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/storage/store"
)

func TestWorkDir_ReplacesNamedPipe(t *testing.T) {
	in := store.NewMemory()
	files := NewCache(in, t.TempDir(), 1000).OpenJobFiles(t.Context(), storeUploads(t, in, "./run", "#!"))
	defer files.Close()
	folder, err := files.FetchWorkDirFiles()
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Remove(folder+"/run"), syscall.Mkfifo(folder+"/run", 0o600)); err != nil {
		t.Fatal(err)
	}
	if _, err := files.FetchWorkDirFiles(); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(folder + "/run"); err != nil || !info.Mode().IsRegular() {
		t.Errorf("the copy is %v, %v", info, err)
	}
}
