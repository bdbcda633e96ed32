// Package awkward gives tests surroundings in which a hidden assumption shows. In UTC, a time with
// a zone and one without look the same. In a plainly named working directory, so do a path as the
// user gave it and the absolute path.
package awkward

import (
	"os"
	"path/filepath"
	"testing"
)

// Zone is a time zone with daylight saving time, and an offset that is not a whole hour.
const Zone = "America/St_Johns"

// Folder returns a new working directory that is removed when the test ends. Its name has a space,
// and looks like that of a partition.
func Folder(t testing.TB) string {
	t.Helper()
	base, err := filepath.EvalSymlinks(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(base, "run=7 b")
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}
