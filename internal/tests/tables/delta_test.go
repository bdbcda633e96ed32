//go:build linux && cgo

package tables

import (
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// The script writes a random history for each seed, and compares Millrace's reads with those of the deltalake package.
// The seed also selects one of five ways to partition the table.
func TestDelta_HistoriesMatchDeltalake(t *testing.T) {
	u := newTestUser(t)
	self := harness.TestBinaryPath()
	script, err := filepath.Abs("testdata/delta_history.py")
	must.OK(u, err)
	seeds := []string{"3"}
	if *testAllTables {
		seeds = []string{"0", "1", "2", "3", "4", "5", "6", "7", "8", "9"}
	}
	u.mustRun(u.programCommand("python3", append([]string{script, self}, seeds...)...))
}
