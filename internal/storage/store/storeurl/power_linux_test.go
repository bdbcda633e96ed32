package storeurl

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// disk is a file system in an image file. It can simulate a power failure.
type disk struct {
	t           *testing.T
	image, path string
}

func newDisk(t *testing.T) disk {
	if os.Getuid() != 0 {
		t.Skip("only root can mount a file system")
	}
	d := disk{t, filepath.Join(t.TempDir(), "image"), t.TempDir()}
	if err := os.WriteFile(d.image, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(d.image, 256<<20); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("mkfs.ext4", "-q", d.image).CombinedOutput(); err != nil {
		t.Skipf("no file system can be made: %v: %s", err, out)
	}
	if out, err := d.mount(); err != nil {
		t.Skipf("no file system can be mounted: %v: %s", err, out)
	}
	t.Cleanup(func() { unix.Unmount(d.path, unix.MNT_DETACH) }) //nolint:errcheck // it may be gone
	return d
}

func (d disk) mount() ([]byte, error) {
	return exec.Command("mount", "-o", "loop", d.image, d.path).CombinedOutput()
}

// cutPower shuts the file system down, and drops all unsynced data.
func (d disk) cutPower() {
	root, err := os.Open(d.path)
	if err != nil {
		d.t.Fatal(err)
	}
	defer root.Close()
	const shutdown, withoutJournal = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH
	if err := unix.IoctlSetPointerInt(int(root.Fd()), shutdown, withoutJournal); err != nil {
		d.t.Skip("this kernel can't simulate a power failure:", err)
	}
}

// restart simulates a reboot by mounting a copy of the image. Mounting the same image again is unsafe. If another
// process has created a mount namespace in the meantime, that namespace keeps the failed file system alive, and
// the new mount would reuse it.
func (d disk) restart() {
	if err := unix.Unmount(d.path, 0); err != nil {
		d.t.Fatal(err)
	}
	failed := d.image
	d.image += ".copy"
	if out, err := exec.Command("cp", "--sparse=always", failed, d.image).CombinedOutput(); err != nil {
		d.t.Fatalf("%v: %s", err, out)
	}
	if out, err := d.mount(); err != nil {
		d.t.Fatalf("%v: %s", err, out)
	}
}

// Acknowledged objects are complete after a power failure.
func TestDurability_ObjectsSurvivePowerFailure(t *testing.T) {
	d := newDisk(t)
	location := filepath.Join(d.path, "store")
	c := startChild(t, "fill", location)
	acked := c.readAcks(50)
	d.cutPower()
	acked = append(acked, c.readAcks(-1)...)
	if c.Wait() == nil {
		t.Error("the writer succeeded after the power failure")
	}
	d.restart()
	s, err := Open(t.Context(), location)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	checkAckedObjects(t, s, acked)
}
