// Package location names files and folders, wherever they are: on this machine, in a bucket or on a web server. It
// decides what a name means, and opens nothing.
//
// Jobs, plans and messages carry a location as a string. Functions such as Join, Dir and Clean take such strings,
// and handle a local path like their counterparts in path/filepath. An object's key is literal: it is never
// decoded or cleaned, so `a+b`, `a%20b` and `a//b` are used exactly as written.
package location

import (
	"path/filepath"
	"slices"
	"strings"
)

// The schemes of URLs.
const (
	S3     = "s3"
	Google = "gs"
	Azure  = "az"
	HTTPS  = "https"
	HTTP   = "http"
)

// Schemes lists the schemes of the URLs that name files.
var Schemes = []string{S3, Google, Azure, HTTPS, HTTP}

// Location is a local path or a URL, in parts.
type Location struct {
	// Scheme is empty for a local path.
	Scheme string
	// Bucket is a bucket's or a container's name, or a web server's host and port.
	Bucket string
	// Key is the local path, or the part of the URL after the bucket and its slash. For a web server, it is
	// percent-encoded and includes the query.
	Key string
}

// Parse splits a location into its parts. It doesn't validate the location; use Check for that.
func Parse(path string) Location {
	n := schemeLength(path)
	if n == 0 {
		return Location{Key: path}
	}
	bucket, key, _ := strings.Cut(path[n+len("://"):], "/")
	return Location{path[:n], bucket, key}
}

// schemeLength returns the number of bytes before a URL's "://", or 0 for a local path.
func schemeLength(path string) int {
	for i := range len(path) {
		c := path[i]
		isLetter := 'a' <= c|0x20 && c|0x20 <= 'z' // the bit 0x20 converts a letter to lower case
		switch {
		case isLetter, i > 0 && strings.IndexByte("0123456789+-.", c) >= 0: // the scheme continues
		case strings.HasPrefix(path[i:], "://"):
			return i
		case c == ':' && i > 0: // a scheme may contain a colon, as in jdbc:postgresql://
		default:
			return 0
		}
	}
	return 0
}

// String returns the location as text. The URL of a whole bucket has no trailing slash.
func (l Location) String() string {
	switch {
	case l.Scheme == "":
		return l.Key
	case l.Key == "":
		return l.Scheme + "://" + l.Bucket
	}
	return l.Scheme + "://" + l.Bucket + "/" + l.Key
}

// WithKey returns the location of another key in the same bucket, as a string.
func (l Location) WithKey(key string) string {
	l.Key = key
	return l.String()
}

// IsWeb reports whether the location is on a web server. Such a server can't be listed or written to.
func (l Location) IsWeb() bool { return l.Scheme == HTTPS || l.Scheme == HTTP }

// IsURL reports whether a location is not on this machine.
func IsURL(path string) bool { return schemeLength(path) > 0 }

// IsAbs reports whether a location is a URL or an absolute path.
func IsAbs(path string) bool { return filepath.IsAbs(path) || IsURL(path) }

// Abs makes a local path absolute. It returns a URL unchanged.
func Abs(path string) (string, error) {
	if IsURL(path) {
		return path, nil
	}
	return filepath.Abs(path)
}

// Clean returns the shortest form of a local path. For a URL in a bucket, it removes only the final slashes.
func Clean(path string) string {
	switch l := Parse(path); {
	case l.Scheme == "":
		return filepath.Clean(path)
	case l.IsWeb():
		return path
	default:
		return l.WithKey(strings.TrimRight(l.Key, "/"))
	}
}

// Join appends names to a folder. It ignores empty names.
func Join(folder string, names ...string) string {
	if !IsURL(folder) {
		return filepath.Join(append([]string{folder}, names...)...)
	}
	for _, name := range names {
		if name != "" {
			folder = strings.TrimSuffix(folder, "/") + "/" + name
		}
	}
	return folder
}

// WithoutQuery removes the query string from a web address. Other locations are returned unchanged, because a
// question mark is an ordinary character in their names.
func WithoutQuery(path string) string {
	if Parse(path).IsWeb() {
		path, _, _ = strings.Cut(path, "?")
	}
	return path
}

// Dir returns the folder that holds a location. For a whole bucket it returns the bucket itself, just as
// filepath.Dir does for "/".
func Dir(path string) string {
	l := Parse(WithoutQuery(path))
	if l.Scheme == "" {
		return filepath.Dir(path)
	}
	return l.WithKey(l.Key[:max(strings.LastIndexByte(l.Key, '/'), 0)])
}

// Base returns the last element of a location's path.
func Base(path string) string { return filepath.Base(WithoutQuery(path)) }

// Ext returns the file name extension of a location, including the dot.
func Ext(path string) string { return filepath.Ext(Parse(WithoutQuery(path)).Key) }

// RelativePath returns the path of a location relative to a folder, or "." for the folder itself. It compares whole
// names, so `data2` is not inside `data`. It follows no links, and treats `..` as an ordinary name.
func RelativePath(folder, path string) (rest string, ok bool) {
	folder = strings.TrimSuffix(folder, "/")
	if strings.TrimSuffix(path, "/") == folder {
		return ".", true
	}
	return strings.CutPrefix(path, folder+"/")
}

// IsBelowAny reports whether a path is below one of the folders, and has no elements such as ".." that could lead out
// of it.
func IsBelowAny(path string, folders ...string) bool {
	return !HasPathTraversal(path) && slices.ContainsFunc(folders, func(folder string) bool {
		rest, isInside := RelativePath(folder, path)
		return isInside && rest != "."
	})
}

// HasPathTraversal reports whether a path has the element "..", or is a URL with a dot segment (see HasDotSegments).
func HasPathTraversal(path string) bool {
	return slices.Contains(strings.Split(path, "/"), "..") || IsURL(path) && Parse(path).HasDotSegments()
}
