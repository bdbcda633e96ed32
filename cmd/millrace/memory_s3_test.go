//go:build unix

package main_test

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

// memoryS3 serves the bucket s3://lake for reading. Unlike an emulator, it can be filled instantly.
type memoryS3 struct {
	url string

	lock    sync.Mutex
	objects map[string]string
	keys    []string       // sorted; nil after a change
	asked   map[string]int // the requests for each key; "" for listings
	sent    int            // bytes of objects
	// lookups is the set of listings and HEAD requests. Repeats count once, because a slow run repeats these
	// requests for its fingerprint.
	lookups map[string]bool
	// before is called for each request for an object. If it returns a nonzero status, that status is the
	// response.
	before func(key string, r *http.Request) (status int)
}

// serveS3 starts a server, and makes it the S3 of the world's processes.
func (w *world) serveS3() *memoryS3 {
	s := &memoryS3{objects: map[string]string{}, asked: map[string]int{}, lookups: map[string]bool{}}
	server := httptest.NewServer(s)
	w.Cleanup(server.Close)
	s.url = server.URL
	w.env = append(w.env, "AWS_ENDPOINT_URL="+s.url, "AWS_REGION=us-east-1", "AWS_ACCESS_KEY_ID=user", "AWS_SECRET_ACCESS_KEY=password")
	return s
}

// put writes an object. Its version is its length.
func (s *memoryS3) put(key, content string) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.objects[key], s.keys = content, nil
}

func (s *memoryS3) intercept(before func(key string, r *http.Request) int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.before = before
}

// counts returns the requests for keys that contain a text, and all bytes sent. It resets both.
func (s *memoryS3) counts(text string) (requests, bytes int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for key, n := range s.asked {
		if strings.Contains(key, text) {
			requests += n
		}
	}
	bytes, s.sent, s.asked = s.sent, 0, map[string]int{}
	clear(s.lookups)
	return requests, bytes
}

var objectTime = time.Unix(1e9, 0).UTC()

func (s *memoryS3) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	key, status := strings.TrimPrefix(strings.TrimPrefix(r.URL.Path, "/lake"), "/"), 0
	s.lock.Lock()
	if isLookup := key == "" || r.Method == http.MethodHead; !isLookup {
		s.asked[key]++
	} else if !s.lookups[r.RequestURI] {
		s.asked[key]++
		s.lookups[r.RequestURI] = true
	}
	content, exists := s.objects[key]
	before, from, last := s.before, 0, len(content)-1
	if _, _ = fmt.Sscanf(r.Header.Get("Range"), "bytes=%d-%d", &from, &last); r.Method == http.MethodGet {
		s.sent += last + 1 - from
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
