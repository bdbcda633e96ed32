package source

import (
	"slices"
	"strings"

	"github.com/bmatcuk/doublestar/v4"
)

// objectKeyPattern is a glob pattern for the keys of a bucket. It follows the same rules that fileWalker applies to
// local files. For example, logs/2026/**/*.csv has the literal folder logs/2026/ and the segments ** and *.csv.
//
// Matching consumes a key one path element at a time. Because ** can match any number of folders, it tracks a set of
// states, each of which is the index of the next segment to match.
type objectKeyPattern struct {
	// literalFolder is the leading part of the pattern, before any wildcard. It is empty or ends with a slash.
	literalFolder string
	// segments are the remaining path elements of the pattern. If there are none, all files below literalFolder match.
	segments []string
	// includeHidden lets all wildcards match hidden names.
	includeHidden bool
}

// newFolderKeyPattern returns the pattern of all files below a key.
func newFolderKeyPattern(key string) objectKeyPattern {
	key = strings.TrimRight(key, "/")
	if key != "" {
		key += "/"
	}
	return objectKeyPattern{literalFolder: key}
}

// parseKeyPatterns parses a glob pattern. If the pattern's braces contain a slash, as in {a/b,c}, it returns one
// objectKeyPattern per alternative.
func parseKeyPatterns(pattern string) (all []objectKeyPattern) {
	for _, alternative := range expandBraces(pattern) {
		p := objectKeyPattern{segments: strings.Split(strings.TrimRight(alternative, "/"), "/")}
		for len(p.segments) > 1 && !hasGlobMeta(p.segments[0]) {
			p.literalFolder += p.segments[0] + "/"
			p.segments = p.segments[1:]
		}
		p.segments = slices.CompactFunc(p.segments, func(a, b string) bool { return a == "**" && b == "**" })
		all = append(all, p)
	}
	return all
}

// literalPrefix returns the text with which all matching keys begin.
func (p objectKeyPattern) literalPrefix() string {
	if len(p.segments) == 0 {
		return p.literalFolder
	}
	return p.literalFolder + p.segments[0][:strings.IndexAny(p.segments[0]+"*", globMetaChars)]
}

// match reports whether a key matches. A key that ends with a slash is a folder, and matches if keys below it
// could match. If a file or folder would match but is hidden, its key is returned in the result skipped.
func (p objectKeyPattern) match(key string) (matches bool, skipped string) {
	rest, inside := strings.CutPrefix(key, p.literalFolder)
	if !inside {
		return false, ""
	}

	states := []int{0} // the indexes of the segments that the next path element may match
	for rest != "" {
		name, below, isFolder := strings.Cut(rest, "/")
		next, isHidden := p.matchSegment(states, name, isFolder)
		switch {
		case len(next) == 0 && isHidden && !isMillraceMetadataName(name):
			return false, key[:len(key)-len(rest)+len(name)]
		case len(next) == 0 || !isFolder:
			return len(next) > 0, ""
		}
		states = next
		rest = below
	}
	return true, ""
}

// matchSegment advances the matching states past one more path element, name. It also reports whether a part of the
// pattern rejected the name because it is hidden.
func (p objectKeyPattern) matchSegment(states []int, name string, isFolder bool) (next []int, isHidden bool) {
	for i := 0; i < len(states); i++ {
		part := "**" // beyond the last segment, everything below a matched folder matches
		after := len(p.segments)
		if at := states[i]; at < len(p.segments) {
			part = p.segments[at]
			after = at + 1
		}
		// A ** matches zero or more folders: also try the next segment on this name, and stay at the ** afterwards.
		if part == "**" && after < len(p.segments) {
			states = append(states, after)
			after = states[i]
		}

		switch {
		case !isFolder && after < len(p.segments): // a file can't match while segments remain
		case part != "**" && !doublestar.MatchUnvalidated(part, name): // the name doesn't match
		case isHiddenName(name) && part[0] != name[0] && !p.includeHidden:
			isHidden = true
		case !slices.Contains(next, after):
			next = append(next, after)
		}
	}
	return next, isHidden
}
