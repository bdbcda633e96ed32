//go:build linux && cgo

package tables

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// With an even seed, the table starts in version 1 of the Iceberg format. With an odd seed, it starts in version
// 2.
func TestIcebergHistoriesAgreeWithPyiceberg(t *testing.T) {
	u := newUser(t)
	self, err := os.Executable()
	must.OK(u, err)
	script, err := filepath.Abs("testdata/iceberg_history.py")
	must.OK(u, err)
	u.succeed(u.program("python3", script, self, "2", "3"))
}
