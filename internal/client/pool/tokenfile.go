package pool

import (
	"context"
	"os"

	"github.com/millrace/millrace/internal/base/durable"
)

// TokenFile is a TokenStore that keeps the token in the file at this path. Only the file's owner can read it.
type TokenFile string

// PutToken replaces the file atomically.
func (f TokenFile) PutToken(_ context.Context, token string) error {
	return durable.WriteFile(string(f), []byte(token+"\n"), 0o600, durable.ReplaceIfExists)
}

// Close removes the file.
func (f TokenFile) Close() error { return os.Remove(string(f)) }
