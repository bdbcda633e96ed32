package source

import (
	"slices"
	"strings"

	"github.com/bmatcuk/doublestar/v4"
)

// keyPattern is a glob pattern for the keys of a bucket. It follows the same rules that the type walker applies to
// local files.
type keyPattern struct {
	// folder is the leading part of the pattern, before any wildcard. It is empty or ends with a slash.
	folder string
	// parts are the remaining path elements of the pattern. If there are none, all files below folder match.
	parts []string
	// withHidden lets all wildcards match hidden names.
	withHidden bool
}

// folderPattern returns the pattern of all files below a key.
func folderPattern(key string) keyPattern {
	key = strings.TrimRight(key, "/")
	if key != "" {
		key += "/"
	}
	return keyPattern{folder: key}
}

// keyPatterns parses a glob pattern. If the pattern's braces contain a slash, as in {a/b,c}, it returns one
// keyPattern per alternative.
func keyPatterns(pattern string) (all []keyPattern) {
	for _, alternative := range braces(pattern) {
		p := keyPattern{parts: strings.Split(strings.TrimRight(alternative, "/"), "/")}
		for len(p.parts) > 1 && !hasMeta(p.parts[0]) {
			p.folder = p.folder + p.parts[0] + "/"
			p.parts = p.parts[1:]
		}
		p.parts = slices.CompactFunc(p.parts, func(a, b string) bool { return a == "**" && b == "**" })
		all = append(all, p)
	}
	return all
}

// prefix returns the text with which all matching keys begin.
func (p keyPattern) prefix() string {
	if len(p.parts) == 0 {
		return p.folder
	}
	return p.folder + p.parts[0][:strings.IndexAny(p.parts[0]+"*", metaCharacters)]
}

// match reports whether a key matches. A key that ends with a slash is a folder, and matches if keys below it
// could match. If a file or folder would match but is hidden, its key is returned in the result skipped.
func (p keyPattern) match(key string) (matches bool, skipped string) {
	rest, inside := strings.CutPrefix(key, p.folder)
	if !inside {
		return false, ""
	}
	states := []int{0} // each state is a count of pattern parts that have matched so far
	for rest != "" {
		name, below, isFolder := strings.Cut(rest, "/")
		next, isHidden := p.step(states, name, isFolder)
		switch {
		case len(next) == 0 && isHidden && !isOurs(name):
			return false, key[:len(key)-len(rest)+len(name)]
		case len(next) == 0 || !isFolder:
			return len(next) > 0, ""
		}
		states = next
		rest = below
	}
	return true, ""
}

// step advances the matching states past one more path element, name. It also reports whether a part of the
// pattern rejected the name because it is hidden.
func (p keyPattern) step(states []int, name string, isFolder bool) (next []int, isHidden bool) {
	for i := 0; i < len(states); i++ {
		part := "**"
		after := len(p.parts)
		if at := states[i]; at < len(p.parts) {
			part = p.parts[at]
			after = at + 1
		}
		if part == "**" && after < len(p.parts) { // ** matches zero or more folders
			states, after = append(states, after), states[i]
		}
		switch {
		case !isFolder && after < len(p.parts):
		case part != "**" && !doublestar.MatchUnvalidated(part, name):
		case hidden(name) && part[0] != name[0] && !p.withHidden:
			isHidden = true
		case !slices.Contains(next, after):
			next = append(next, after)
		}
	}
	return next, isHidden
}
