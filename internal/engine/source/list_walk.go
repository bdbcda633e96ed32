package source

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/bmatcuk/doublestar/v4"

	"github.com/millrace/millrace/internal/engine/roots"
)

// walker finds the files below a folder, or the files that a pattern matches.
type walker struct {
	ctx   context.Context
	roots *roots.Roots
	met   *outputs
	// withHidden lets all wildcards match hidden names.
	withHidden bool
	brokenLink func(path string) // as in Options
	files      []string
	// links holds an error for each link that leads out of the data roots. Such links are skipped instead of
	// failing the listing. Otherwise any user could break other users' jobs by creating one.
	links []error
	// skipped holds the paths that match the source but are not read. The value is true for hidden files and
	// folders. It is false for pipes, devices and links in a loop.
	skipped map[string]bool
}

// trail is the chain of folders above a path. It is used to detect loops of links.
type trail struct {
	info os.FileInfo
	up   *trail
}

func (t *trail) holds(info os.FileInfo) bool {
	return t != nil && (os.SameFile(t.info, info) || t.up.holds(info))
}

// hidden reports whether a name is skipped when a folder or a pattern is listed. As in Spark, a partition such as
// _year=2025 is not skipped.
func hidden(name string) bool {
	return strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_") && (!isPartition(name) || isOurs(name))
}

// isOurs reports whether a hidden name is one that Millrace writes beside its results.
func isOurs(name string) bool {
	return endsCommit(name) || strings.HasPrefix(name[1:], "millrace-") || strings.HasPrefix(name, "_progress-")
}

// metaCharacters are the characters that have a special meaning in patterns.
const metaCharacters = `*?[{\`

// hasMeta reports whether a path can be read as a pattern.
func hasMeta(path string) bool { return strings.ContainsAny(path, metaCharacters) }

// pattern adds the files that a pattern matches. As in a shell, a folder that matches stands for
// all its files.
func (w *walker) pattern(entry, pattern string) error {
	if !doublestar.ValidatePattern(pattern) {
		return Problemf("%s: no such file, and not a pattern: check its brackets and braces", entry)
	}
	for _, p := range braces(pattern) {
		root := "/"
		err := error(nil)
		if !filepath.IsAbs(p) {
			root, err = filepath.Abs(".")
		}
		parts := slices.DeleteFunc(strings.Split(p, "/"), func(s string) bool { return s == "" || s == "." })
		if err == nil {
			err = w.match(root, slices.CompactFunc(parts, func(a, b string) bool { return a == "**" && b == "**" }), nil)
		}
		if err != nil {
			return err
		}
	}
	slices.SortFunc(w.files, byFolder)
	w.files = slices.Compact(w.files)
	return nil
}

// match adds the files below path that match parts, the remaining elements of a pattern. If parts is empty, it
// adds path itself, or all files below it. The argument up is the chain of parent folders, and is nil until a
// wildcard has matched.
func (w *walker) match(path string, parts []string, up *trail) error {
	matched := up != nil
	literal := false
	// Join the literal elements without accessing their folders, because these may lie above the data roots.
	for len(parts) > 0 && !hasMeta(parts[0]) {
		path = filepath.Join(path, parts[0])
		parts = parts[1:]
		up = nil
		literal = true
	}
	if up == nil {
		w.met.addUpwards(filepath.Dir(path), !matched && !isPartition(path))
	}
	switch info, err := w.roots.Stat(path); {
	case matched && isOutside(err):
		w.links = append(w.links, unreadable(path, err))
	case matched && errors.Is(err, syscall.ELOOP):
		w.skipped[path] = false
	case (literal || matched && len(parts) > 0) && missing(err):
	case missing(err) && w.brokenLink != nil:
		w.brokenLink(path)
	case err != nil:
		return ReportIOError(w.ctx, unreadable(path, err))
	case info.Mode().IsRegular() && len(parts) == 0:
		w.files = append(w.files, path)
	case info.IsDir() && !up.holds(info):
		return w.matchEntries(path, parts, &trail{info, up})
	case !info.IsDir() && len(parts) == 0:
		w.skipped[path] = false
	}
	return nil
}

// matchEntries matches the entries of a folder against the remaining parts of a pattern. The argument here is the
// chain of folders that ends with this folder.
func (w *walker) matchEntries(folder string, parts []string, here *trail) error {
	entries, err := w.roots.ReadDir(folder)
	if err != nil {
		return ReportIOError(w.ctx, unreadable(folder, err))
	}
	w.met.addListed(folder, here.info, entries)
	part := "**"
	rest := parts
	if len(parts) > 0 {
		part = parts[0]
		rest = parts[1:]
	}
	if part == "**" && len(rest) > 0 { // ** matches zero or more folders
		err = w.match(folder, rest, here.up)
		rest = parts
	}
	for _, e := range entries {
		switch name := e.Name(); {
		case err != nil:
			return err
		case part != "**" && !doublestar.MatchUnvalidated(part, name):
		case hidden(name) && part[0] != name[0] && !w.withHidden:
			if (len(rest) == 0 || e.IsDir()) && !isOurs(name) {
				w.skipped[filepath.Join(folder, name)] = true
			}
		case !e.Type().IsRegular():
			err = w.match(filepath.Join(folder, name), rest, here)
		case len(rest) == 0:
			w.files = append(w.files, strings.TrimSuffix(folder, "/")+"/"+name) // faster than filepath.Join
		}
	}
	return cmp.Or(err, w.ctx.Err())
}

// byFolder compares two paths in the order in which a walk of the folders visits them.
func byFolder(a, b string) int {
	i := 0
	for i < min(len(a), len(b)) && a[i] == b[i] {
		i++
	}
	x, _, _ := strings.Cut(a[i:], "/")
	y, _, _ := strings.Cut(b[i:], "/")
	return cmp.Or(strings.Compare(x, y), len(a)-len(b))
}

// braces expands a pattern such as {a/b,c} into one pattern per alternative. It does so only if an alternative
// contains a slash, because package doublestar handles all other alternatives.
func braces(pattern string) []string {
	if !crossing(pattern) {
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
		out = append(out, braces(pattern[:open]+a+pattern[end+1:])...)
	}
	return out
}

// crossing reports whether a pattern has a slash inside braces.
func crossing(pattern string) bool {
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
