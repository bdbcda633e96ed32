// Package testenv gives tests a time zone and a working directory that expose hidden assumptions. The usual
// environment hides such bugs. In UTC, a time looks the same with and without a zone. In a working directory with
// a plain name, relative and absolute paths behave the same.
package testenv

import (
	"os"
	"path/filepath"
	"testing"
)

// TimeZone is a time zone with daylight saving time, and an offset that is not a whole hour.
const TimeZone = "America/St_Johns"

// NewWorkingDir returns a new working directory that is removed when the test ends. Its name contains a space, and
// looks like the name of a partition folder.
func NewWorkingDir(t testing.TB) string {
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
