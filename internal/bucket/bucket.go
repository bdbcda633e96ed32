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

// Requests is the number of concurrent requests that a busy caller should use, regardless of the number of cores.
const Requests = 64

// Object describes an object.
type Object struct {
	// Key is the object's full name in the bucket, taken literally.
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
// Every method retries throttled, broken and stalled requests. An error is an *Error, the context's error, or the
// error from reading the content that the caller passed in.
type Bucket interface {
	// List yields the objects whose keys begin with prefix and sort after `after`. It omits the markers that some
	// tools write for folders. With oneLevel, keys that have a slash after the prefix are replaced by their
	// folder. A folder is yielded only if its own key sorts after `after`.
	//
	// With Settings.Store, the keys come in byte order, or List fails. Other buckets may use any order, so a
	// caller can't resume after the last key that it received.
	List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[Object, error]
	// Stat describes an object. If there is none, the error matches fs.ErrNotExist.
	Stat(ctx context.Context, key string) (Object, error)
	// Read reads length bytes from an offset. It reads to the end if length is negative or the object is too
	// short. All bytes come from o.Version, or the error matches ErrChanged. If o.Version is empty, they come from
	// the version that is current when Read is called. The reader returns io.EOF only after the last byte.
	Read(ctx context.Context, o Object, offset, length int64) (io.ReadCloser, error)
	// Create writes an object, which appears whole or not at all. If the key is taken, the error matches
	// fs.ErrExist.
	Create(ctx context.Context, key string, content io.Reader) error
	// Copy copies an object on the server, and replaces the target. It needs the source's key and size. If
	// the source is gone, the error matches fs.ErrNotExist.
	Copy(ctx context.Context, from Object, to string) error
	// Delete removes any number of objects, in no particular order. A missing object is not an error.
	Delete(ctx context.Context, keys ...string) error
}

// These are the kinds of an Error. Three more kinds come from package fs: ErrNotExist (no such object), ErrExist,
// and ErrPermission (access is denied, or the credentials are wrong or have expired).
var (
	// ErrChanged means that an object no longer has the version that was asked for.
	ErrChanged = errors.New("the object has changed")
	// ErrUnavailable means that the retries ran out. A later request may succeed.
	ErrUnavailable = errors.New("the server is unavailable")
	// ErrSetup means that this machine can't reach the bucket because of its network or settings. Another machine
	// may succeed.
	ErrSetup = errors.New("the bucket can't be used from here")
	// ErrRefused means that the server refused the request for any other reason, and a retry would fail too.
	ErrRefused = errors.New("the server refuses the request")
)

// Error is a failed request. It says nothing about an object's content, and never matches io.EOF or
// io.ErrUnexpectedEOF.
type Error struct {
	// Location is the URL of the object or prefix.
	Location string
	// Kind is one of the errors above, or the error that Settings.CheckRedirect returned.
	Kind error
	// Text says what happened and what to do. It holds no secret.
	Text string
}

// Error returns the location and the text.
func (e *Error) Error() string { return e.Location + ": " + e.Text }

// Unwrap returns the kind.
func (e *Error) Unwrap() error { return e.Kind }

// Settings say how to reach a bucket. They come from an operator, never from a job. An empty setting is looked up
// in the same places as in the cloud's own tools.
type Settings struct {
	Endpoint string
	Region   string // S3 only
	Profile  string // S3 only
	Account  string // Azure only
	// Store says that the bucket is a cluster's store. Elections depend on the store, so its requests are never
	// queued behind other requests, and are retried for only about a second.
	Store bool
	// CheckRedirect is called when a web server redirects, and may refuse the new URL. It gets the URL without the
	// query. If CheckRedirect is nil, all redirects are followed, except from https to http. Clients of cloud
	// buckets never follow redirects.
	CheckRedirect func(url string) error
}
