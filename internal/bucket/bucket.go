// Package bucket reads and writes objects in S3, Google Cloud Storage and Azure, and reads files from web
// servers. It decides where credentials come from, which requests are retried, and how many run at once.
// Package roots decides which objects a job may reach.
package bucket

import (
	"context"
	"errors"
	"io"
	"iter"
	"time"
)

// Requests is how many requests a caller with much to do should run at once, whatever the number of cores.
const Requests = 64

// Object describes an object.
type Object struct {
	// Key is the whole name in the bucket. It is literal.
	Key      string
	Size     int64 // in bytes
	Modified time.Time
	// Version changes when the content does: an ETag without quotes, or Google's generation.
	Version string
	// Folder marks a common prefix in a listing of one level. Its Key ends with a slash.
	Folder bool
}

// Bucket is a bucket, a container or a web server. It is safe for concurrent use.
//
// Every method retries throttled, broken and stalled requests. It fails with an *Error, with the context's
// error, or with the error of the content that it was given.
type Bucket interface {
	// List yields the objects whose keys begin with prefix and sort after `after`. It omits
	// the markers that some tools write for folders. With oneLevel, it yields a folder in place of all keys
	// that have a slash after the prefix, if the folder's own key sorts after `after`.
	//
	// A store is listed in byte order, or fails. Other buckets may have any order, so a caller can't
	// continue after the last key that it got.
	List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[Object, error]
	// Stat describes an object. If there is none, the error matches fs.ErrNotExist.
	Stat(ctx context.Context, key string) (Object, error)
	// Read reads length bytes from an offset, or to the end if length is negative or the object ends first.
	// All bytes are of o.Version, or the error matches ErrChanged. Without a version, they are of the one
	// that is current at the call. The reader returns io.EOF only after the last byte.
	Read(ctx context.Context, o Object, offset, length int64) (io.ReadCloser, error)
	// Create writes an object, which appears whole or not at all. If the key is taken, the error matches
	// fs.ErrExist.
	Create(ctx context.Context, key string, content io.Reader) error
	// Copy copies an object on the server, and replaces the target. It needs the source's key and size. If
	// the source is gone, the error matches fs.ErrNotExist.
	Copy(ctx context.Context, from Object, to string) error
	// Delete removes any number of objects, in no order. A missing one is no error.
	Delete(ctx context.Context, keys ...string) error
}

// The kinds of errors, beside fs.ErrNotExist (no such object), fs.ErrExist and fs.ErrPermission (denied, or
// the credentials are wrong or have expired).
var (
	// ErrChanged means that an object no longer has the version that was asked for.
	ErrChanged = errors.New("the object has changed")
	// ErrUnavailable means that the retries ran out. A later request may succeed.
	ErrUnavailable = errors.New("the server is unavailable")
	// ErrSetup means that this machine's network or settings don't lead to the bucket. Another's may.
	ErrSetup = errors.New("the bucket can't be used from here")
	// ErrRefused is any other answer that a retry would get, too.
	ErrRefused = errors.New("the server refuses the request")
)

// Error is a failed request. It says nothing about an object's content, and never matches io.EOF or
// io.ErrUnexpectedEOF.
type Error struct {
	// Location is the URL of the object or prefix.
	Location string
	// Kind is one of the errors above, or that of Settings.CheckRedirect.
	Kind error
	// Text says what happened and what to do. It holds no secret.
	Text string
}

// Error returns the location and the text.
func (e *Error) Error() string { return e.Location + ": " + e.Text }

// Unwrap returns the kind.
func (e *Error) Unwrap() error { return e.Kind }

// Settings say how a bucket is reached. An operator gives them, never a job. Empty ones come from where the
// cloud's own tools take them.
type Settings struct {
	Endpoint string
	Region   string // of S3
	Profile  string // of S3
	Account  string // of Azure
	// Store says that the bucket is a cluster's store, on which elections depend. Its requests never wait
	// for others, and are retried for about a second.
	Store bool
	// CheckRedirect may refuse the URL, without its query, to which a web server redirects. If it is nil,
	// all are followed, except from https to http. The clients of buckets follow no redirect.
	CheckRedirect func(url string) error
}
