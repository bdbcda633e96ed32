package pool

import (
	"context"
	"errors"
	"os"
	"path/filepath"
)

// TokenFile is a TokenPlace that keeps the token in the file at this path. Only the file's owner can read it.
type TokenFile string

// PutToken replaces the file atomically.
func (f TokenFile) PutToken(_ context.Context, token string) error {
	next, err := os.CreateTemp(filepath.Dir(string(f)), ".token-")
	if err != nil {
		return err
	}
	defer os.Remove(next.Name())
	_, err = next.WriteString(token + "\n")
	if err = errors.Join(err, next.Close()); err != nil {
		return err
	}
	return os.Rename(next.Name(), string(f))
}

// Close removes the file.
func (f TokenFile) Close() error { return os.Remove(string(f)) }
