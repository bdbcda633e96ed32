package dataroots

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const brokenLinkReason = "passes through a symbolic link whose target is missing"

// IsBrokenLink reports whether err refuses a path only because a link's target is missing. It is false if the target
// would be outside the roots, and for roots that allow all paths, which return fs.ErrNotExist.
func IsBrokenLink(err error) bool {
	denied, ok := errors.AsType[*DeniedPathError](err)
	return ok && denied.Reason == brokenLinkReason
}

// IsMissing reports whether err means that no file exists at a path, which includes a link whose target is missing.
func IsMissing(err error) bool { return isNotExist(err) || IsBrokenLink(err) }

// LinkTarget is like Real, but the file to which the path leads need not exist.
func (r *Roots) LinkTarget(path string) (string, error) {
	if err := r.checkLocalPath(path); err != nil {
		return "", err
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}

	target := followLinks(absolute)
	if !r.AllowsAllLocalPaths() {
		if _, isInRoot := r.findRootOfRealPath(target); !isInRoot {
			return "", r.deniedPathError(path, "")
		}
	}
	if target == "" {
		return "", &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}
	return target, nil
}

// followLinks resolves an absolute path one element at a time, as the kernel does. The end of the path need not exist.
// The result is empty if the links form a loop, or if `..` follows something other than a folder.
func followLinks(path string) string {
	dir := "/"
	rest := strings.Split(path, "/")
	for links := 0; len(rest) > 0; {
		next := filepath.Join(dir, rest[0])
		rest = rest[1:]
		if info, err := os.Lstat(next); err == nil && info.IsDir() {
			dir = next
			continue
		}

		target, err := os.Readlink(next)
		links++
		switch {
		case err != nil && !slices.Contains(rest, ".."):
			return filepath.Join(next, strings.Join(rest, "/"))
		case err != nil || links > maxSymlinks:
			return ""
		case filepath.IsAbs(target):
			dir = "/"
		}
		rest = append(strings.Split(target, "/"), rest...)
	}
	return dir
}
