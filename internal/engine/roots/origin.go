package roots

import (
	"context"
	"io"

	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Origin is the user's machine, as a host of `run --ssh` sees it. All local paths of a job name files there.
// They are read like objects: the key is the path, and the size and the time are the version.
type Origin interface {
	// Stat and Read are as in bucket.Bucket, but the length is never negative.
	Stat(ctx context.Context, path string) (bucket.Object, error)
	Read(ctx context.Context, file bucket.Object, offset, length int64) (io.ReadCloser, error)
	// FindRecord is the dialect's Start for a CSV file. It runs on the origin, because it may read megabytes.
	FindRecord(ctx context.Context, file bucket.Object, dialect *reader.Dialect, known, cut int64) (int64, error)
	// Borrow copies a file for a program. The path is the user's spelling if that is relative. The caller
	// calls release, also after an error.
	Borrow(ctx context.Context, file bucket.Object, spelling string) (path string, release func(), err error)
	// Stage creates a file in a staging folder. The file is durable when Close succeeds. With packed, the bytes
	// are a tar archive of a file or a folder.
	Stage(ctx context.Context, file Staged, packed bool) (io.WriteCloser, error)
	// Claim reports whether the output folder has a name, and reserves it for an item unless that is empty.
	Claim(ctx context.Context, staging Staged, name, item string) (exists bool, _ error)
	// Publish gives a staged file its name, unless that is taken. Like Claim, it needs a job that skips existing
	// outputs.
	Publish(ctx context.Context, file Staged, name string) error
}

// Staged names a file in a job's staging folder.
type Staged struct {
	Folder string // the output folder
	Job    string // the job's ID and retry number
	Marker string // of the staging folder
	Name   string
}

// OfHost returns the Roots of a host. Like nil Roots, they allow everything.
func OfHost(origin Origin) *Roots { return &Roots{all: true, origin: origin} }

// Origin returns nil unless r is a host's.
func (r *Roots) Origin() Origin {
	if r == nil {
		return nil
	}
	return r.origin
}

// unconfined reports whether the process runs only its own user's jobs.
func (r *Roots) unconfined() bool { return r == nil || r.origin != nil }
