//go:build unix

package e2e

import (
	"encoding/xml"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"time"
)

// memoryS3 is a read-only S3 server for the bucket s3://lake. Unlike a real S3 emulator, it can be filled
// instantly.
type memoryS3 struct {
	url string

	lock          sync.Mutex
	objects       map[string]string
	keys          []string       // the sorted keys; reset to nil when an object changes
	requestsByKey map[string]int // the number of requests for each key; listings count under ""
	sentBytes     int            // the total bytes of the objects sent
	// lookups is the set of distinct listings and HEAD requests. It is a set and not a count, because a slow run
	// repeats these requests to compute its fingerprint.
	lookups map[string]bool
	// beforeRequest is a hook that runs before each request for an object. If it returns a nonzero status, the server
	// responds with that status.
	beforeRequest func(key string, r *http.Request) (status int)
}

// serveS3 starts an S3 server, and configures the world's processes to use it.
func (w *testEnv) serveS3() *memoryS3 {
	s := &memoryS3{objects: map[string]string{}, requestsByKey: map[string]int{}, lookups: map[string]bool{}}
	server := httptest.NewServer(s)
	w.Cleanup(server.Close)
	s.url = server.URL
	w.extraEnv = append(w.extraEnv, "AWS_ENDPOINT_URL="+s.url, "AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=user", "AWS_SECRET_ACCESS_KEY=password")
	return s
}

// put writes an object. The length of the content serves as the object's version.
func (s *memoryS3) put(key, content string) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.objects[key], s.keys = content, nil
}

func (s *memoryS3) intercept(before func(key string, r *http.Request) int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.beforeRequest = before
}

// takeCounts returns the number of requests for keys that contain the given text, and the total bytes sent for all
// keys. It resets both counters.
func (s *memoryS3) takeCounts(text string) (requests, bytes int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for key, n := range s.requestsByKey {
		if strings.Contains(key, text) {
			requests += n
		}
	}
	bytes, s.sentBytes, s.requestsByKey = s.sentBytes, 0, map[string]int{}
	clear(s.lookups)
	return requests, bytes
}

var objectTime = time.Unix(1e9, 0).UTC()

func (s *memoryS3) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key, status := strings.TrimPrefix(strings.TrimPrefix(r.URL.Path, "/lake"), "/"), 0
	s.lock.Lock()
	if isLookup := key == "" || r.Method == http.MethodHead; !isLookup {
		s.requestsByKey[key]++
	} else if !s.lookups[r.RequestURI] {
		s.requestsByKey[key]++
		s.lookups[r.RequestURI] = true
	}
	content, exists := s.objects[key]
	before, from, last := s.beforeRequest, 0, len(content)-1
	if _, _ = fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &from, &last); r.Method == http.MethodGet {
		s.sentBytes += last + 1 - from
	}
	s.lock.Unlock()
	if exists && before != nil {
		status = before(key, r)
	}
	switch {
	case key == "":
		s.list(w, r)
	case !exists:
		w.WriteHeader(http.StatusNotFound)
	case status != 0:
		w.WriteHeader(status)
	default:
		w.Header().Set("ETag", fmt.Sprintf(`"%d"`, len(content)))
		http.ServeContent(w, r, "", objectTime, strings.NewReader(content))
	}
}

func (s *memoryS3) list(w http.ResponseWriter, r *http.Request) {
	type object struct {
		Key          string
		ETag, Size   int
		LastModified time.Time
	}
	var page struct {
		XMLName               xml.Name `xml:"ListBucketResult"`
		IsTruncated           bool
		NextContinuationToken string
		Contents              []object
		CommonPrefixes        []struct{ Prefix string }
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.keys == nil {
		s.keys = slices.Sorted(maps.Keys(s.objects))
	}
	prefix, after := r.FormValue("prefix"), max(r.FormValue("start-after"), r.FormValue("continuation-token"))
	for {
		i, _ := slices.BinarySearch(s.keys, max(prefix, after+"\x00"))
		page.IsTruncated = i < len(s.keys) && strings.HasPrefix(s.keys[i], prefix)
		if !page.IsTruncated || len(page.Contents)+len(page.CommonPrefixes) == 1000 {
			break
		}
		after = s.keys[i]
		if name, _, deeper := strings.Cut(after[len(prefix):], "/"); deeper && r.FormValue("delimiter") != "" {
			page.CommonPrefixes, after = append(page.CommonPrefixes, struct{ Prefix string }{prefix + name + "/"}), prefix+name+"/\U0010fffd"
		} else {
			page.Contents = append(page.Contents, object{after, len(s.objects[after]), len(s.objects[after]), objectTime})
		}
	}
	if page.IsTruncated {
		page.NextContinuationToken = after
	}
	_ = xml.NewEncoder(w).Encode(page)
}
