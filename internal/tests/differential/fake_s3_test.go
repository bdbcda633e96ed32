package differential

import (
	"encoding/xml"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/base/location"
)

// This file implements a read-only S3 server over the local temporary directory: the key tmp/a.parquet is the file
// /tmp/a.parquet. A job can therefore read its input from a bucket without an upload, while DuckDB reads the same files
// from disk.

// diskS3Endpoint returns the URL of the S3 server for diskBackedBucketURL. All tests share the server, since a process
// caches its client for a bucket.
var diskS3Endpoint = sync.OnceValue(func() string { return httptest.NewServer(http.HandlerFunc(serveS3FromDisk)).URL })

// useDiskBackedS3 makes the test use the server of diskS3Endpoint for S3.
func useDiskBackedS3(t *testing.T) {
	for name, value := range map[string]string{"ENDPOINT_URL": diskS3Endpoint(), "REGION": "us-east-1", "ACCESS_KEY_ID": "user",
		"SECRET_ACCESS_KEY": "password"} {
		t.Setenv("AWS_"+name, value)
	}
}

// s3Object is an entry of an S3 listing. Its field names are the names of the XML elements.
type s3Object struct {
	Key, ETag    string
	Size         int64
	LastModified time.Time
}

// statS3Object describes a file as an object. It reports false for folders, and outside the temporary directory.
func statS3Object(path string) (o s3Object, ok bool) {
	info, err := os.Stat(path)
	if _, temporary := location.RelativePath(os.TempDir(), filepath.Clean(path)); err != nil || info.IsDir() || !temporary {
		return o, false
	}
	return s3Object{path[1:], fmt.Sprintf(`"%x-%x"`, info.ModTime().UnixNano(), info.Size()), info.Size(), info.ModTime().UTC()}, true
}

// serveS3FromDisk handles requests to list the bucket and to read an object.
func serveS3FromDisk(w http.ResponseWriter, r *http.Request) {
	path := strings.TrimPrefix(r.URL.Path, "/disk")
	switch o, exists := statS3Object(path); {
	case r.URL.Query().Has("prefix"):
		serveS3Listing(w, r.FormValue("prefix"), r.FormValue("start-after"))
	case exists:
		w.Header().Set("ETag", o.ETag)
		http.ServeFile(w, r, path)
	default:
		w.WriteHeader(http.StatusNotFound)
	}
}

// serveS3Listing responds with all keys that have the prefix and sort after the given key, in one page.
func serveS3Listing(w http.ResponseWriter, prefix, after string) {
	var page struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []s3Object
	}

	// Walk the prefix's parent folder, and skip the subfolders that can't contain a match.
	_ = filepath.WalkDir(filepath.Dir("/"+prefix), func(path string, entry fs.DirEntry, err error) error {
		matches := strings.HasPrefix(path[1:], prefix)
		if o, ok := statS3Object(path); ok && matches && o.Key > after {
			page.Contents = append(page.Contents, o)
		} else if err == nil && entry.IsDir() && !matches && len(path) > len(filepath.Dir("/"+prefix)) {
			return fs.SkipDir
		}
		return nil
	})

	slices.SortFunc(page.Contents, func(a, b s3Object) int { return strings.Compare(a.Key, b.Key) })
	_ = xml.NewEncoder(w).Encode(page)
}
