package lake

import (
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/processor"
)

// OutsideTableError is the error for a file that a table's log names, but that is neither in the table's folder nor in
// an extra folder that the job names.
type OutsideTableError struct {
	Path  string // absolute, in a folder or a bucket
	error        // a *processor.Failure
}

// Unwrap returns the failure.
func (e OutsideTableError) Unwrap() error { return e.error }

// ResolveConfinedPath takes a path from a table's log or manifest, and returns its absolute form. A log is untrusted
// input, so the path must be below the table's folder or one of the extra folders, which must come from the job and
// never from the table. A relative path starts at the table's folder. No escapes are decoded, and no links are
// followed.
func ResolveConfinedPath(folder, path string, extraFolders ...string) (string, error) {
	folder = CanonicalPath(folder)
	resolved := CanonicalPath(path)
	if !location.IsAbs(resolved) {
		resolved = location.Join(folder, resolved)
	}

	isPlain := !location.HasPathTraversal(path) && !location.HasPathTraversal(resolved)
	if isPlain && location.IsBelowAny(resolved, append([]string{folder}, extraFolders...)...) {
		return resolved, nil
	}

	// Return an OutsideTableError only if naming an extra folder would make the path acceptable.
	refusal := processor.Fatal("the table names the file %q, which is outside its folder %s", location.Redacted(path), folder)
	if !isPlain || !IsLocalOrBucketPath(resolved) {
		return "", refusal
	}
	return "", OutsideTableError{resolved, refusal}
}

// IsLocalOrBucketPath reports whether a table's files may be at a location: on a file system, or in a bucket.
func IsLocalOrBucketPath(path string) bool {
	return location.Check(path) == nil && !location.Parse(path).IsWeb()
}

// CanonicalPath converts a location to the spelling that Millrace uses. Other engines use spellings such as
// file:/data, s3a://bucket/data or abfss://container@account.dfs.core.windows.net/data.
func CanonicalPath(path string) string {
	if rest, isFile := strings.CutPrefix(path, "file:/"); isFile {
		return location.Clean("/" + strings.TrimPrefix(rest, "/localhost/"))
	}

	l := location.Parse(path)
	switch l.Scheme {
	case "s3a", "s3n":
		l.Scheme = location.S3
	case "gcs":
		l.Scheme = location.Google
	case "abfs", "abfss", "wasb", "wasbs", "azure":
		l.Scheme = location.Azure
		l.Bucket, _, _ = strings.Cut(l.Bucket, "@")
	}
	return location.Clean(l.String())
}

// azureAccountInPath returns the storage account that CanonicalPath drops from a path, or "" if there is none.
func azureAccountInPath(path string) string {
	if location.Parse(CanonicalPath(path)).Scheme != location.Azure {
		return ""
	}
	_, host, _ := strings.Cut(location.Parse(path).Bucket, "@")
	account, _, _ := strings.Cut(host, ".")
	return strings.ToLower(account)
}
