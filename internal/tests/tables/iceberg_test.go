//go:build linux && cgo

package tables

import (
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// With an even seed, the table starts in version 1 of the Iceberg format. With an odd seed, it starts in version
// 2.
func TestIceberg_HistoriesMatchPyiceberg(t *testing.T) {
	u := newTestUser(t)
	self := harness.TestBinaryPath()
	script, err := filepath.Abs("testdata/iceberg_history.py")
	must.OK(u, err)
	u.mustRun(u.programCommand("python3", script, self, "2", "3"))
}
