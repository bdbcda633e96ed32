package temp

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// A worker restarts on a disk that its previous process has left too full even for a new folder.
func TestFullDisk_OpenReclaimsOrphanedSpace(t *testing.T) {
	parent := t.TempDir()
	if err := syscall.Mount("tmpfs", parent, "tmpfs", 0, "nr_inodes=12"); err != nil {
		t.Skipf("SKIPPED: a small file system can't be mounted: %v", err)
	}
	t.Cleanup(func() { syscall.Unmount(parent, 0) })
	former := filepath.Join(parent, folderNamePrefix+"former")
	if err := os.Mkdir(former, 0o700); err != nil {
		t.Fatal(err)
	}
	err := os.WriteFile(filepath.Join(former, lockFileName), nil, 0o600)
	for i := 0; err == nil; i++ {
		err = os.WriteFile(filepath.Join(former, fmt.Sprint(i)), nil, 0o600)
	}
	if !IsDiskFullError(err) {
		t.Fatal(err)
	}
	f := mustOpen(t, parent)
	<-f.cleaner.done // Open may find room before the cleaning is over
	if exists(former) {
		t.Error("what its former self left is still there")
	}
	for i := 0; ; i++ {
		full := f.IsDiskFull()
		if err := os.WriteFile(filepath.Join(f.Path(), fmt.Sprint(i)), nil, 0o600); full != (err != nil) {
			t.Fatalf("Full is %v, and writing gives %v", full, err)
		} else if full {
			return
		}
	}
}
