package dataroots

import (
	"context"
	"io"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// OriginMachine is the user's machine, as seen from a host of `run --ssh`. All local paths of a job refer to files on
// that machine. The files are read like bucket objects: the path is the key, and the size and modification time
// are the version.
type OriginMachine interface {
	// Stat and Read work like the methods of bucket.Bucket, except that Read's length argument is never negative.
	Stat(ctx context.Context, path string) (bucket.Object, error)
	Read(ctx context.Context, file bucket.Object, offset, length int64) (io.ReadCloser, error)

	// FindRecordStart calls the dialect's Start for a CSV file. It runs on the origin, because it may read megabytes.
	FindRecordStart(ctx context.Context, file bucket.Object, dialect *textreader.Dialect, known, cut int64) (int64, error)

	// CopyToHost copies a file to the host, so that a program can open it. The spelling argument is the path as the
	// user wrote it. If that path is relative, CopyToHost returns the same relative path. The caller must call
	// release, even after an error.
	CopyToHost(ctx context.Context, file bucket.Object, spelling string) (path string, release func(), err error)
	// HostPath returns the path of the host's copy for an absolute path of the origin.
	HostPath(path string) string

	// CreateStagedFile creates a file in a staging folder. The file is durable when Close succeeds. If packed is set,
	// the bytes are a tar archive of a file or a folder.
	CreateStagedFile(ctx context.Context, file StagedFile, packed bool) (io.WriteCloser, error)

	// ClaimOutputName reports whether the name exists in the output folder. Unless item is empty, it also reserves the
	// name for that item.
	ClaimOutputName(ctx context.Context, staging StagedFile, name, item string) (exists bool, _ error)

	// PublishStagedFile gives a staged file its final name, unless that name is taken. Like ClaimOutputName, it is
	// allowed only for a job that skips existing outputs.
	PublishStagedFile(ctx context.Context, file StagedFile, name string) error
}

// StagedFile names a file in a job's staging folder.
type StagedFile struct {
	OutputFolder string // the folder into which the job commits its output
	JobRunID     string // the job's ID and retry number
	StagingToken string // a random token that identifies the staging folder
	Name         string
}

// ForSSHHost returns the Roots for a host of `run --ssh`. Like a nil Roots, they allow every path and URL.
func ForSSHHost(origin OriginMachine) *Roots {
	return &Roots{allowsAllLocalPaths: true, origin: origin}
}

// Origin returns the origin if r belongs to a host of `run --ssh`, and nil otherwise.
func (r *Roots) Origin() OriginMachine {
	if r == nil {
		return nil
	}
	return r.origin
}

// isUnconfined reports whether the process runs only its own user's jobs.
func (r *Roots) isUnconfined() bool { return r == nil || r.origin != nil }
