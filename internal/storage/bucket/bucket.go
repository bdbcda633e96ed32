// Package bucket is the interface to objects in S3, Google Cloud Storage and Azure, and to files on web servers. It
// belongs to the core, and decides which URLs and settings are valid. The requests are made by the driver, package
// clients, which brings the clouds' libraries. Package dataroots decides which objects a job may reach.
package bucket

import (
	"context"
	"errors"
	"io"
	"iter"
	"time"
)

// DefaultConcurrency is the number of concurrent requests that a caller should use to read or write many objects. It
// doesn't depend on the number of cores.
const DefaultConcurrency = 64

// Object describes an object.
type Object struct {
	// Key is the object's full name in the bucket. Every character is literal: a key is not a pattern or a URL.
	Key        string
	Size       int64 // in bytes
	ModifiedAt time.Time
	// Version changes whenever the content changes. It is the ETag without quotes or, in Google Cloud Storage, the
	// object's generation number.
	Version string
	// IsFolder is true if this entry is not an object, but a common key prefix that List returned with oneLevel. Its
	// Key then ends with a slash.
	IsFolder bool
}

// Bucket is a bucket, a container or a web server. It is safe for concurrent use.
//
// Every method retries throttled, broken and stalled requests. An error is an *Error, the context's error, or the
// error from reading the content that the caller passed in.
type Bucket interface {
	// List yields the objects whose keys begin with prefix and sort after the key in the argument `after`. It
	// omits the placeholder objects that some tools create for folders. If oneLevel is true, List doesn't descend
	// into folders: it yields one entry for each folder, provided that the folder's key sorts after `after`.
	//
	// If Settings.IsClusterStore is set, List yields the keys in byte order, and fails if the server uses another
	// order. Otherwise the order is unspecified, so a caller can't resume a listing from the last key that it received.
	List(ctx context.Context, prefix, after string, oneLevel bool) iter.Seq2[Object, error]
	// Stat describes an object. If there is none, the error matches fs.ErrNotExist.
	Stat(ctx context.Context, key string) (Object, error)
	// Read reads length bytes from an offset. It reads to the end if length is negative or the object is too
	// short. If the object no longer has the version o.Version, the error matches ErrChanged. If o.Version is
	// empty, Read uses the version that is current at the time of the call. The reader returns io.EOF only after
	// the last byte.
	Read(ctx context.Context, o Object, offset, length int64) (io.ReadCloser, error)
	// Create writes an object, which appears whole or not at all. If the key is taken, the error matches
	// fs.ErrExist.
	Create(ctx context.Context, key string, content io.Reader) error
	// Copy copies an object on the server, and replaces the target if it exists. The fields from.Key and from.Size
	// must be set. If the source is gone, the error matches fs.ErrNotExist.
	Copy(ctx context.Context, from Object, to string) error
	// Delete removes any number of objects, in no particular order. A missing object is not an error.
	Delete(ctx context.Context, keys ...string) error
	// DeleteEmptyFolder removes a folder and its subfolders, after the caller has deleted their objects. The key has no
	// final slash. It matters only in an Azure account with a hierarchical namespace, because elsewhere a folder
	// disappears with its last object. It never deletes an object, and fails if an object keeps a folder from being removed.
	DeleteEmptyFolder(ctx context.Context, key string) error
	// AzureAccount returns the name of an Azure container's storage account, or "" if it is unknown. It sends no request.
	AzureAccount() string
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
	ErrSetup = errors.New("this machine's network or settings prevent access to the bucket")
	// ErrRefused means that the server refused the request for any other reason, and a retry would fail too.
	ErrRefused = errors.New("the server refuses the request")
)

// Error describes a failed request. It never matches io.EOF or io.ErrUnexpectedEOF, so that a caller can't mistake
// a broken connection for the end of an object.
type Error struct {
	// Location is the URL of the object or prefix.
	Location string
	// Kind is a sentinel error, such as ErrChanged or fs.ErrNotExist, or the error that Settings.CheckRedirect
	// returned.
	Kind error
	// Message says what happened and what to do. It holds no secret.
	Message string
}

// Error returns the location and the message.
func (e *Error) Error() string { return e.Location + ": " + e.Message }

// Unwrap returns the kind.
func (e *Error) Unwrap() error { return e.Kind }

// Settings specify how to reach a bucket. They come from an operator, never from a job. If a setting is empty, the
// driver looks for its value where the cloud's command-line tools do, such as in environment variables.
type Settings struct {
	Endpoint string
	Region   string // S3 only
	Profile  string // S3 only
	Account  string // Azure only
	// IsClusterStore is true if the bucket is a cluster's store. Leader elections depend on the store, so requests to
	// it are never queued behind other requests, and are retried for only about a second. A read or a small write that
	// gets no response is repeated after two seconds.
	IsClusterStore bool
	// CheckRedirect is called when a web server redirects, and may refuse the new URL. It receives the URL without the
	// query. If CheckRedirect is nil, all redirects are followed, except from https to http. Clients of cloud buckets
	// never follow redirects.
	CheckRedirect func(url string) error
}
