// Package otheruser lets a test plant files that belong to another Unix user.
package otheruser

import (
	"os"
	"testing"
)

const userID = 54321

// Chown makes another user the owner of a file, folder or link. It skips the test if this process may not do that.
func Chown(t *testing.T, path string) {
	t.Helper()
	if err := os.Lchown(path, userID, userID); os.IsNotExist(err) {
		t.Fatal(err)
	} else if err != nil {
		t.Skipf("the test needs root: %v", err)
	}
}
