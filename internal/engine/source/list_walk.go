package source

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/bmatcuk/doublestar/v4"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
)

// This file expands local folders and glob patterns. addMatchingFiles and addMatchingEntries call each other, and
// consume one element of the pattern per folder. A problem with a path that the user wrote is an error. In contrast, a
// link that loops or leaves the data roots is skipped with a warning if a wildcard merely came across it.

// fileWalker finds the files below a folder, or the files that a pattern matches.
type fileWalker struct {
	ctx     context.Context
	roots   *dataroots.Roots
	commits *commitDetector
	// includeHidden lets all wildcards match hidden names.
	includeHidden   bool
	onBrokenSymlink func(path string) // as in Options
	files           []string
	// escapingSymlinkErrors holds an error for each link that leads out of the data roots. Such links are skipped
	// instead of failing the listing. Otherwise any user could break other users' jobs by creating one.
	escapingSymlinkErrors []error
	// skippedPaths holds the paths that match the source but are not read. The value is true for hidden files and
	// folders. It is false for pipes, devices and links in a loop.
	skippedPaths map[string]bool
}

// ancestorChain is the chain of folders above a path. It is used to detect loops of links.
type ancestorChain struct {
	info   os.FileInfo
	parent *ancestorChain
}

func (c *ancestorChain) contains(info os.FileInfo) bool {
	return c != nil && (os.SameFile(c.info, info) || c.parent.contains(info))
}

// isHiddenName reports whether a name is skipped when a folder or a pattern is listed. As in Spark, a partition such as
// _year=2025 is not skipped.
func isHiddenName(name string) bool {
	return strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_") && (!isPartitionFolder(name) || isMillraceMetadataName(name))
}

// isMillraceMetadataName reports whether a hidden name is one that Millrace writes beside its results.
func isMillraceMetadataName(name string) bool {
	return isCommitCompletionFile(name) || strings.HasPrefix(name[1:], "millrace-") || strings.HasPrefix(name, "_progress-")
}

// globMetaChars are the characters that have a special meaning in patterns.
const globMetaChars = `*?[{\`

// hasGlobMeta reports whether a path can be read as a pattern.
func hasGlobMeta(path string) bool { return strings.ContainsAny(path, globMetaChars) }

// addGlobMatches adds the files that a pattern matches. As in a shell, a folder that matches stands for
// all its files.
func (w *fileWalker) addGlobMatches(entry, pattern string) error {
	if !doublestar.ValidatePattern(pattern) {
		return InputErrorf("%s: no such file, and not a pattern: check its brackets and braces", entry)
	}

	for _, p := range expandBraces(pattern) {
		root := "/"
		if !filepath.IsAbs(p) {
			var err error
			if root, err = filepath.Abs("."); err != nil {
				return err
			}
		}
		parts := slices.DeleteFunc(strings.Split(p, "/"), func(s string) bool { return s == "" || s == "." })
		parts = slices.CompactFunc(parts, func(a, b string) bool { return a == "**" && b == "**" })
		if err := w.addMatchingFiles(root, parts, nil); err != nil {
			return err
		}
	}

	slices.SortFunc(w.files, compareInWalkOrder)
	w.files = slices.Compact(w.files)
	return nil
}

// isBrokenLink reports whether a path is a link without a target. It checks the target again, because a log rotation
// may have created a file or a working link since the caller's Stat.
func (w *fileWalker) isBrokenLink(path string) bool {
	if link, err := w.roots.Lstat(path); err != nil || link.Mode()&fs.ModeSymlink == 0 {
		return false
	}
	_, err := w.roots.Stat(path)
	return err != nil
}

// addMatchingFiles adds the files below path that match parts, the remaining elements of a pattern. If parts is empty,
// it adds path itself, or all files below it. The argument ancestors is the chain of parent folders, and is nil until a
// wildcard has matched.
func (w *fileWalker) addMatchingFiles(path string, parts []string, ancestors *ancestorChain) error {
	matched := ancestors != nil
	literal := false
	// Join the literal elements without accessing their folders, because these may lie above the data roots.
	for len(parts) > 0 && !hasGlobMeta(parts[0]) {
		path = filepath.Join(path, parts[0])
		parts = parts[1:]
		ancestors = nil
		literal = true
	}
	if ancestors == nil {
		w.commits.addFoldersUpToRoot(filepath.Dir(path), !matched && !isPartitionFolder(path))
	}

	switch info, err := w.roots.Stat(path); {
	case dataroots.IsBrokenLink(err) && w.onBrokenSymlink != nil:
		w.onBrokenSymlink(path)
	case matched && isOutsideDataRoots(err):
		w.escapingSymlinkErrors = append(w.escapingSymlinkErrors, unreadablePathError(path, err))
	case matched && errors.Is(err, syscall.ELOOP):
		w.skippedPaths[path] = false
	case isNotExist(err) && len(parts) > 0 && (matched || literal): // no folder is here, so nothing below it matches
	case isNotExist(err) && literal && !w.isBrokenLink(path): // the pattern simply doesn't match here
	case isNotExist(err) && w.onBrokenSymlink != nil: // the name exists, so it is a broken link
		w.onBrokenSymlink(path)
	case err != nil:
		return RecordIOError(w.ctx, unreadablePathError(path, err))
	case info.Mode().IsRegular() && len(parts) == 0:
		w.files = append(w.files, path)
	case info.IsDir() && !ancestors.contains(info):
		return w.addMatchingEntries(path, parts, &ancestorChain{info, ancestors})
	case !info.IsDir() && len(parts) == 0: // a pipe or a device
		w.skippedPaths[path] = false
	}
	return nil
}

// addMatchingEntries matches the entries of a folder against the remaining parts of a pattern. The argument here is the
// chain of folders that ends with this folder.
func (w *fileWalker) addMatchingEntries(folder string, parts []string, here *ancestorChain) error {
	entries, err := w.roots.ReadDir(folder)
	if err != nil {
		return RecordIOError(w.ctx, unreadablePathError(folder, err))
	}
	w.commits.addListedLocalFolder(folder, here.info, entries)

	part := "**"
	rest := parts
	if len(parts) > 0 {
		part = parts[0]
		rest = parts[1:]
	}
	if part == "**" && len(rest) > 0 { // ** matches zero or more folders
		err = w.addMatchingFiles(folder, rest, here.parent)
		rest = parts
	}

	for _, e := range entries {
		switch name := e.Name(); {
		case err != nil:
			return err
		case part != "**" && !doublestar.MatchUnvalidated(part, name): // the name doesn't match
		case isHiddenName(name) && part[0] != name[0] && !w.includeHidden:
			if (len(rest) == 0 || e.IsDir()) && !isMillraceMetadataName(name) {
				w.skippedPaths[filepath.Join(folder, name)] = true
			}
		case !e.Type().IsRegular():
			err = w.addMatchingFiles(filepath.Join(folder, name), rest, here)
		case len(rest) == 0:
			w.files = append(w.files, strings.TrimSuffix(folder, "/")+"/"+name) // faster than filepath.Join
		}
	}
	return cmp.Or(err, w.ctx.Err())
}

// compareInWalkOrder compares two paths in the order in which a walk of the folders visits them.
func compareInWalkOrder(a, b string) int {
	i := 0
	for i < min(len(a), len(b)) && a[i] == b[i] {
		i++
	}
	x, _, _ := strings.Cut(a[i:], "/")
	y, _, _ := strings.Cut(b[i:], "/")
	return cmp.Or(strings.Compare(x, y), len(a)-len(b))
}

// expandBraces expands a pattern such as {a/b,c} into one pattern per alternative. It does so only if an alternative
// contains a slash, because package doublestar handles all other alternatives.
func expandBraces(pattern string) []string {
	if !hasSlashInBraces(pattern) {
		return []string{pattern}
	}

	open := strings.IndexByte(pattern, '{')
	var alternatives []string
	depth := 0
	start := open + 1
	end := -1
	for i := open; i < len(pattern) && end < 0; i++ {
		switch c := pattern[i]; {
		case c == '{':
			depth++
		case c == '}' && depth == 1:
			end = i
			alternatives = append(alternatives, pattern[start:i])
		case c == '}':
			depth--
		case c == ',' && depth == 1:
			alternatives = append(alternatives, pattern[start:i])
			start = i + 1
		}
	}

	if end < 0 {
		return []string{pattern}
	}
	var out []string
	for _, a := range alternatives {
		out = append(out, expandBraces(pattern[:open]+a+pattern[end+1:])...)
	}
	return out
}

// hasSlashInBraces reports whether a pattern has a slash inside braces.
func hasSlashInBraces(pattern string) bool {
	depth := 0
	for i := range len(pattern) {
		switch pattern[i] {
		case '\\':
			return false
		case '{':
			depth++
		case '}':
			depth--
		case '/':
			if depth > 0 {
				return true
			}
		}
	}
	return false
}
