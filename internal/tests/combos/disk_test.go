package combos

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

// diskURL returns the URL of the S3 server for diskBucket. All tests share the server, since a process caches its
// client for a bucket.
var diskURL = sync.OnceValue(func() string { return httptest.NewServer(http.HandlerFunc(answerFromDisk)).URL })

// serveDisk makes the test use the server of diskURL for S3.
func serveDisk(t *testing.T) {
	for name, value := range map[string]string{"ENDPOINT_URL": diskURL(), "REGION": "us-east-1", "ACCESS_KEY_ID": "user", "SECRET_ACCESS_KEY": "password"} {
		t.Setenv("AWS_"+name, value)
	}
}

type diskObject struct {
	Key, ETag    string
	Size         int64
	LastModified time.Time
}

func objectAt(path string) (o diskObject, ok bool) {
	info, err := os.Stat(path)
	if _, temporary := location.Inside(os.TempDir(), filepath.Clean(path)); err != nil || info.IsDir() || !temporary {
		return o, false
	}
	return diskObject{path[1:], fmt.Sprintf(`"%x-%x"`, info.ModTime().UnixNano(), info.Size()), info.Size(), info.ModTime().UTC()}, true
}

func answerFromDisk(w http.ResponseWriter, r *http.Request) {
	path := strings.TrimPrefix(r.URL.Path, "/disk")
	switch o, exists := objectAt(path); {
	case r.URL.Query().Has("prefix"):
		listDisk(w, r.FormValue("prefix"), r.FormValue("start-after"))
	case exists:
		w.Header().Set("ETag", o.ETag)
		http.ServeFile(w, r, path)
	default:
		w.WriteHeader(http.StatusNotFound)
	}
}

// listDisk answers with all keys, in one page.
func listDisk(w http.ResponseWriter, prefix, after string) {
	var page struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []diskObject
	}
	_ = filepath.WalkDir(filepath.Dir("/"+prefix), func(path string, entry fs.DirEntry, err error) error {
		matches := strings.HasPrefix(path[1:], prefix)
		if o, ok := objectAt(path); ok && matches && o.Key > after {
			page.Contents = append(page.Contents, o)
		} else if err == nil && entry.IsDir() && !matches && len(path) > len(filepath.Dir("/"+prefix)) {
			return fs.SkipDir
		}
		return nil
	})
	slices.SortFunc(page.Contents, func(a, b diskObject) int { return strings.Compare(a.Key, b.Key) })
	_ = xml.NewEncoder(w).Encode(page)
}
