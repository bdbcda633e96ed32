package store

import (
	"bytes"
	"errors"
	"syscall"
	"testing"
)

func TestFolder_ReservesSpaceForLog(t *testing.T) {
	if syscall.Getpagesize() != 4<<10 {
		t.Skip("the sizes assume pages of 4 KiB")
	}
	dir := t.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=700,size=3m"); err != nil {
		t.Skipf("SKIPPED: a small file system can't be mounted: %v", err)
	}
	defer syscall.Unmount(dir, syscall.MNT_DETACH)
	f, err := OpenFolder(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	spare := BytesAboveLogReserve(f) // the reserve is 61 KiB
	for _, c := range []struct {
		name  string
		bytes int64
		want  error
	}{
		{"jobs/1/upload/0", spare + 8<<10, syscall.ENOSPC},
		{"log/snapshot-1", spare + 8<<10, syscall.ENOSPC},
		{"jobs/1/upload/0", spare - 4<<10, nil},
		{"log/snapshot-1", 40 << 10, syscall.ENOSPC},
		{"log/snapshot-1", 20 << 10, nil},
		{"jobs/1/upload/1", 0, syscall.ENOSPC},
		{"log/1", 36 << 10, nil},
	} {
		if err := f.Create(t.Context(), c.name, bytes.NewReader(make([]byte, c.bytes))); !errors.Is(err, c.want) {
			t.Fatalf("%s with %d bytes: got %v, want %v", c.name, c.bytes, err, c.want)
		}
	}
}
