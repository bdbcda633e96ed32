//go:build linux && cgo

package tables

import (
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// The script writes a random history for each seed, and compares Millrace's reads with those of pyiceberg. The table
// starts in version 1 of the Iceberg format with an even seed, and in version 2 with an odd one.
func TestIceberg_HistoriesMatchPyiceberg(t *testing.T) {
	u := newTestUser(t)
	self := harness.TestBinaryPath()
	script, err := filepath.Abs("testdata/iceberg_history.py")
	must.OK(u, err)
	u.mustRun(u.programCommand("python3", script, self, "2", "3"))
}
