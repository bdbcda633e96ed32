package store

import (
	"errors"
	"strings"
	"testing"
)

// Linking the same file again succeeds, as after a lost NFS reply. Linking another file fails.
func TestPublishIsIdempotent(t *testing.T) {
	f, err := OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var files [2]tempFile
	for i := range files {
		if files[i], err = f.writeTemp(t.Context(), strings.NewReader("x")); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 {
		if err := f.publish(files[0], "a/b"); err != nil {
			t.Error(err)
		}
	}
	if err := f.publish(files[1], "a/b"); !errors.Is(err, ErrExists) {
		t.Errorf("got %v, want %v", err, ErrExists)
	}
}
