//go:build unix

package dataroots

import (
	"io"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// Opening a named pipe instead of a file must not block.
func TestRoots_DoNotBlockOnNamedPipes(t *testing.T) {
	base, r := newTestRoots(t)
	path := filepath.Join(base, "root/pipe")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, r := range []*Roots{r, nil} {
		for _, what := range []string{"open", "read", "read dir", "real", "create"} {
			if err := pathOperations(r)[what](path); err == nil || !strings.Contains(err.Error(), path) {
				t.Errorf("%s: %v", what, err)
			}
		}
		if file, err := r.OpenReaderAt(path); err == nil {
			if _, err := file.ReadAt(make([]byte, 1), 0); err == nil || err == io.EOF {
				t.Errorf("a read at an offset: %v", err)
			}
			file.Close()
		}
	}
}
