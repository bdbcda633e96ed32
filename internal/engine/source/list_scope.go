package source

import (
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/bmatcuk/doublestar/v4"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
)

// PathScope is the set of all paths that a source's files, folders and patterns could match. It works on names alone,
// without listing any folder.
type PathScope struct {
	literalPaths        map[string]bool
	localPatterns       []string
	keyPatternsByBucket map[string][]objectKeyPattern // the patterns for objects, by the URL of their bucket

	includeHidden bool // wildcards also match hidden names

	archiveScope *PathScope // the archives whose members the source names; may be nil

	source           *pb.Source
	lakeTableFolders atomic.Pointer[[]string] // the folders of a Delta or Iceberg source; nil before AddLakeTableFolders
}

// NewPathScope returns the scope of a source.
func NewPathScope(src *pb.Source) (*PathScope, error) {
	archives := &pb.Source{Folder: src.GetFolder(), Hidden: src.GetHidden()}
	for _, entry := range src.GetFiles() {
		for _, path := range splitArchivePath(entry) {
			archives.Files = append(archives.Files, path.archivePattern)
		}
	}

	s, err := newScopeWithoutArchives(src)
	if err != nil || len(archives.Files) == 0 {
		return s, err
	}
	s.archiveScope, err = newScopeWithoutArchives(archives)
	return s, err
}

// newScopeWithoutArchives is like NewPathScope, but leaves out archives whose members the source names, such as a.zip
// in a.zip/*.csv.
func newScopeWithoutArchives(src *pb.Source) (*PathScope, error) {
	s := &PathScope{
		literalPaths: map[string]bool{}, keyPatternsByBucket: map[string][]objectKeyPattern{},
		includeHidden: src.GetHidden(), source: src,
	}
	for _, entry := range src.GetFiles() {
		if location.IsURL(entry) {
			s.addURL(location.Parse(entry))
			continue
		}
		joinedPath := JoinSourceFolder(src, entry)
		path, err := filepath.Abs(joinedPath)
		if err != nil {
			return nil, err
		}
		s.literalPaths[path] = true
		s.literalPaths[resolvePipeCopyLink(path)] = true
		if hasGlobMeta(entry) {
			s.localPatterns = append(s.localPatterns, expandBraces(joinedPath)...)
		}
	}

	// Make the patterns absolute, because Contains receives absolute paths.
	for i, pattern := range s.localPatterns {
		if !filepath.IsAbs(pattern) {
			here, err := filepath.Abs(".")
			if err != nil {
				return nil, err
			}
			pattern = escapeGlobMeta(here) + "/" + pattern
		}
		s.localPatterns[i] = filepath.Clean(pattern)
	}
	return s, nil
}

// AddLakeTableFolders extends the scope to all files in the folders of the source's table. The function foldersOf
// returns those folders, or nil if the source is not a table. It is not called again once it has returned a folder.
func (s *PathScope) AddLakeTableFolders(foldersOf func(*pb.Source) ([]string, error)) error {
	if s.lakeTableFolders.Load() != nil {
		return nil
	}
	folders, err := foldersOf(s.source)
	if len(folders) > 0 && err == nil {
		s.lakeTableFolders.Store(&folders)
	}
	return err
}

// addURL adds all three readings of a URL: as an object, as a folder and as a pattern.
func (s *PathScope) addURL(l location.Location) {
	s.literalPaths[l.String()] = true
	if l.IsWeb() {
		return
	}
	bucket := l.WithKey("")
	s.keyPatternsByBucket[bucket] = append(s.keyPatternsByBucket[bucket], newFolderKeyPattern(l.Key))
	if hasGlobMeta(l.Key) {
		s.keyPatternsByBucket[bucket] = append(s.keyPatternsByBucket[bucket], parseKeyPatterns(l.Key)...)
	}
}

// Contains reports whether the source names the given file, or a folder that contains it. As in List, a folder
// does not include its hidden files.
func (s *PathScope) Contains(path string) bool {
	if folders := s.lakeTableFolders.Load(); folders != nil {
		return location.IsBelowAny(path, *folders...) && path == location.Clean(path)
	}
	if s.archiveScope != nil && IsArchive(path) && s.archiveScope.Contains(path) {
		return true
	}

	if l := location.Parse(path); l.Scheme != "" {
		return s.literalPaths[path] || slices.ContainsFunc(s.keyPatternsByBucket[l.WithKey("")], func(p objectKeyPattern) bool {
			p.includeHidden = s.includeHidden
			matches, _ := p.match(l.Key)
			return matches && !strings.HasSuffix(path, "/")
		})
	}

	if !filepath.IsAbs(path) || path != filepath.Clean(path) {
		return false
	}
	matches := func(pattern string) bool {
		return doublestar.MatchUnvalidated(pattern, path) && (s.includeHidden || matchesHiddenExplicitly(pattern, path))
	}
	// Walk up until the path or one of its ancestors is named or matched. A hidden name ends the walk, because a folder
	// doesn't include its hidden entries.
	for !s.literalPaths[path] && !slices.ContainsFunc(s.localPatterns, matches) {
		if path == filepath.Dir(path) || isHiddenName(filepath.Base(path)) && !s.includeHidden {
			return false
		}
		path = filepath.Dir(path)
	}
	return true
}

// matchesHiddenExplicitly reports whether a pattern explicitly asks for every hidden name in a path. It does if the
// matching part of the pattern begins with the same dot or underscore as the name.
func matchesHiddenExplicitly(pattern, path string) bool {
	for name := range strings.SplitSeq(path, "/") {
		matches := func(part string) bool {
			return strings.HasPrefix(part, name[:1]) && doublestar.MatchUnvalidated(part, name)
		}
		if name != "" && isHiddenName(name) && !slices.ContainsFunc(strings.Split(pattern, "/"), matches) {
			return false
		}
	}
	return true
}
