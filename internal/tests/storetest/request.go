package storetest

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// Op is the kind of a request. The kinds are the same for all cloud providers.
type Op string

// The kinds of requests.
const (
	OpList       Op = "list"
	OpStat       Op = "stat"
	OpRead       Op = "read"
	OpWrite      Op = "write" // a whole object, or the start, end or abort of a multipart upload
	OpUploadPart Op = "part"  // one part of a multipart upload
	OpCopy       Op = "copy"
	OpDelete     Op = "delete"
)

// Request is a request that a Proxy has seen.
type Request struct {
	Op Op
	// Key is the object's key, the target of a copy, or the prefix of a listing. It is empty for an S3 request
	// that deletes several objects.
	Key string
	// Offset and Length are the range of an OpRead. A Length of -1 means to the end.
	Offset, Length int64
	// RequestBytes is the size of the request's body, and ResponseBytes is the size of the response's body.
	RequestBytes, ResponseBytes int64
	// HTTP is the request itself, without its body. A hook may change its headers.
	HTTP *http.Request
}

// String returns the kind, the key and the range.
func (r Request) String() string { return fmt.Sprintf("%s %q %d+%d", r.Op, r.Key, r.Offset, r.Length) }

// MatchOps returns a predicate that matches requests of the given kinds.
func MatchOps(ops ...Op) func(Request) bool {
	return func(r Request) bool { return slices.Contains(ops, r.Op) }
}

// parseRequest parses an HTTP request into a Request. If the bucket's name is empty, it assumes a plain web server.
func parseRequest(req *http.Request, bucket string) *Request {
	r := &Request{HTTP: req, Length: -1}
	var last int64
	if _, err := fmt.Sscanf(cmp.Or(req.Header.Get("Range"), req.Header.Get("X-Ms-Range")), "bytes=%d-%d", &r.Offset, &last); err == nil {
		r.Length = last - r.Offset + 1
	}

	// The key follows the bucket in the path. Google's JSON API puts /o before it, or passes it as a parameter.
	q := req.URL.Query()
	service, key, _ := strings.Cut(req.URL.Path, "/"+bucket)
	isGoogle := strings.HasSuffix(service, "/storage/v1/b")
	if isGoogle {
		key = cmp.Or(q.Get("name"), strings.TrimPrefix(key, "/o"))
	}
	r.Key = strings.TrimPrefix(key, "/")

	// Classify the request. Each case lists the ways in which S3, Google and Azure express the operation.
	_, target, isRewrite := strings.Cut(key, "/rewriteTo/b/"+bucket+"/o/")
	isGet := req.Method == http.MethodGet
	isUpload := q.Has("uploadId") || q.Has("upload_id")
	switch {
	case isGet && r.Key == "":
		r.Op = OpList
		r.Key = q.Get("prefix")
	case req.Method == http.MethodHead, isGet && isGoogle && !q.Has("alt"):
		r.Op = OpStat
	case isGet:
		r.Op = OpRead
	case isRewrite:
		r.Op = OpCopy
		r.Key = target
	case req.Header.Get("X-Amz-Copy-Source") != "", req.Header.Get("X-Ms-Copy-Source") != "":
		r.Op = OpCopy
	case req.Method == http.MethodDelete && !isUpload, q.Has("delete"):
		r.Op = OpDelete
	case req.Method == http.MethodPut && isUpload, q.Has("blockid"):
		r.Op = OpUploadPart
	default:
		r.Op = OpWrite
	}
	return r
}
