package canary

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// Name and Content describe the secret file.
const (
	Name    = "ca.key"
	Content = "CANARY"
)

// Canary is a watched folder with the secret file.
type Canary struct {
	Folder, File string // absolute paths
	events       int    // an inotify descriptor
}

// New creates the folder "keys" in parent, and watches it until the test ends.
func New(t *testing.T, parent string) *Canary {
	t.Helper()
	c := &Canary{Folder: filepath.Join(parent, "keys"), File: filepath.Join(parent, "keys", Name)}
	err := errors.Join(os.Mkdir(c.Folder, 0o755), os.WriteFile(c.File, []byte(Content), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	c.events, err = unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Close(c.events) })
	if _, err := unix.InotifyAddWatch(c.events, c.Folder, unix.IN_ALL_EVENTS); err != nil {
		t.Fatal(err)
	}
	return c
}

// Check ends the test if the folder or its file was opened, changed or removed. The argument names the suspect.
func (c *Canary) Check(t *testing.T, what string) {
	t.Helper()
	var event [4096]byte
	if n, _ := unix.Read(c.events, event[:]); n > 0 {
		t.Fatalf("%s: the canary was touched (inotify mask %#x)", what, binary.NativeEndian.Uint32(event[4:]))
	}
}
