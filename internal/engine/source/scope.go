package source

import (
	"path/filepath"
	"slices"
	"strings"

	"github.com/bmatcuk/doublestar/v4"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Scope is the set of paths that a source's files, folders and patterns can name. It lists
// no folders.
type Scope struct {
	paths    map[string]bool
	patterns []string
}

// ScopeOf returns the scope of a source.
func ScopeOf(src *pb.Source) (*Scope, error) {
	s := &Scope{paths: map[string]bool{}}
	for _, entry := range src.GetFiles() {
		place := Below(src, entry)
		path, err := filepath.Abs(place)
		if err != nil {
			return nil, err
		}
		s.paths[path], s.paths[resolveCopy(path)] = true, true
		if hasMeta(entry) {
			s.patterns = append(s.patterns, braces(place)...)
		}
	}
	for i, pattern := range s.patterns {
		if !filepath.IsAbs(pattern) {
			here, err := filepath.Abs(".")
			if err != nil {
				return nil, err
			}
			pattern = escapeMeta(here) + "/" + pattern
		}
		s.patterns[i] = filepath.Clean(pattern)
	}
	return s, nil
}

// Contains reports whether the source names a file, or a folder above it. As in List,
// a folder does not include its hidden files.
func (s *Scope) Contains(path string) bool {
	if !filepath.IsAbs(path) || path != filepath.Clean(path) {
		return false
	}
	matches := func(pattern string) bool {
		return doublestar.MatchUnvalidated(pattern, path) && namesHidden(pattern, path)
	}
	for !s.paths[path] && !slices.ContainsFunc(s.patterns, matches) {
		if path == filepath.Dir(path) || hidden(filepath.Base(path)) {
			return false
		}
		path = filepath.Dir(path)
	}
	return true
}

// namesHidden reports whether each hidden name in a path matches a part of the pattern
// that begins with the same character.
func namesHidden(pattern, path string) bool {
	for name := range strings.SplitSeq(path, "/") {
		matches := func(part string) bool {
			return strings.HasPrefix(part, name[:1]) && doublestar.MatchUnvalidated(part, name)
		}
		if name != "" && hidden(name) && !slices.ContainsFunc(strings.Split(pattern, "/"), matches) {
			return false
		}
	}
	return true
}
