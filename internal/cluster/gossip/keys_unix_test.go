//go:build unix

package gossip

import (
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// A key file given as <(command) in a shell is a pipe. It must be read only once, because a second read would
// block or find no keys.
func TestKeys_PipeIsReadOnlyOnce(t *testing.T) {
	t.Parallel()
	pipe := filepath.Join(t.TempDir(), "keys")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	written := make(chan error, 1)
	go func() { written <- os.WriteFile(pipe, []byte(NewKey()), 0o600) }()
	file, err := OpenKeyFile("gossip", pipe, slog.New(slog.DiscardHandler))
	if err != nil || <-written != nil || len(file.Keys()) != 1 {
		t.Fatalf("the pipe's key was not read: %v", err)
	}

	first, second := string(file.Keys()[0]), NewKey()
	go func() { written <- os.WriteFile(pipe, []byte(second), 0o600) }() // the write blocks until someone reads the pipe
	if file.reloadAndLog(); string(file.Keys()[0]) != first {
		t.Fatal("the pipe was read again")
	}
	if text, err := os.ReadFile(pipe); string(text) != second || <-written != nil {
		t.Errorf("the pipe has %q (%v), want the second key", text, err)
	}
}
