package lake

import (
	"context"
	"io"
	"iter"
	"time"
)

// Storage holds the files of tables, on a file system or in a bucket. Paths are absolute paths or URLs.
// It is safe for concurrent use.
type Storage interface {
	// List yields the files that lie directly in a folder, in any order. It skips names that don't sort after the
	// argument after. It yields nothing if the folder doesn't exist.
	List(ctx context.Context, folder, after string) iter.Seq2[DirEntry, error]
	// Open opens a file. If there is none, the error matches fs.ErrNotExist.
	Open(ctx context.Context, path string) (FileReader, error)
	// Create writes a file, which appears whole or not at all, and survives a crash.
	// If the path is taken, the error matches fs.ErrExist.
	Create(ctx context.Context, path string, content []byte) error
	// Replace is like Create, but overwrites an existing file.
	Replace(ctx context.Context, path string, content []byte) error
	// CheckAccount fails if a path, as another engine spells it, names an Azure storage account other than the one that
	// this storage would use for it.
	CheckAccount(path string) error
}

// DirEntry is a file in a folder.
type DirEntry struct {
	Name       string
	SizeBytes  int64
	ModifiedAt time.Time
}

// FileReader is an open file.
type FileReader interface {
	io.ReaderAt
	io.Closer
	// Size returns the number of bytes.
	Size() int64
}
