package canary

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// FileName and FileContent describe the secret file.
const (
	FileName    = "ca.key"
	FileContent = "CANARY"
)

// Canary is a watched folder with the secret file.
type Canary struct {
	Folder, File string // absolute paths
	inotifyFD    int    // an inotify descriptor
}

// New creates the folder "keys" in parent, and watches it until the test ends.
func New(t *testing.T, parent string) *Canary {
	t.Helper()
	c := &Canary{Folder: filepath.Join(parent, "keys"), File: filepath.Join(parent, "keys", FileName)}
	err := errors.Join(os.Mkdir(c.Folder, 0o755), os.WriteFile(c.File, []byte(FileContent), 0o600))
	if err != nil {
		t.Fatal(err)
	}

	c.inotifyFD, err = unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { unix.Close(c.inotifyFD) })
	if _, err := unix.InotifyAddWatch(c.inotifyFD, c.Folder, unix.IN_ALL_EVENTS); err != nil {
		t.Fatal(err)
	}
	return c
}

// CheckUntouched ends the test if the folder or its file was opened, changed or removed. The argument names the
// suspect.
func (c *Canary) CheckUntouched(t *testing.T, what string) {
	t.Helper()
	var event [4096]byte
	if n, _ := unix.Read(c.inotifyFD, event[:]); n > 0 {
		t.Fatalf("%s: the canary was touched (inotify mask %#x)", what, binary.NativeEndian.Uint32(event[4:]))
	}
}
