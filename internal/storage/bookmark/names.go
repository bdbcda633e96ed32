package bookmark

import (
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file defines the names by which stores and outputs refer to bookmarks. They are stored, so they must not change.
//
//	ID of a named bookmark     "bk", 10 hex digits from its name, 8 hex digits from its owner
//	ID of an unnamed bookmark  "bu", 14 hex digits (see NewID)
//	tag of a commit            DATE-TIME-SUFFIX, as in 20260314-091500-42abcdef
//	marker in an output        ID-NUMBER-TAG-EDITION, where NUMBER counts the commits and EDITION is optional

// RootPrefix is the prefix of all bookmark objects in the store.
const RootPrefix = "bookmarks/"

const (
	unnamedBookmarkIDPrefix = "bu"
	idRegexpSource          = `bu[0-9a-f]{14}|bk[0-9a-f]{18}`
)

var (
	idPattern     = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^(?:` + idRegexpSource + `)$`) })
	markerPattern = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^(` + idRegexpSource + `)-([1-9][0-9]{0,17})-([0-9]{8}-[0-9]{6}-[0-9a-z]{8})(?:-([0-9a-z]{8}))?$`)
	})
)

// IDPrefixForName returns the start of the ID of any bookmark with the given name. The name may be empty. The prefix is
// the same for all users. An output has at most one marker for each prefix.
func IDPrefixForName(name string) string {
	if name == "" {
		return unnamedBookmarkIDPrefix
	}
	return fmt.Sprintf("bk%.5x", sha256.Sum256([]byte(name)))
}

// ExtractIDPrefix returns the prefix of a bookmark's ID, as defined by IDPrefixForName.
func ExtractIDPrefix(id string) string {
	if strings.HasPrefix(id, unnamedBookmarkIDPrefix) {
		return unnamedBookmarkIDPrefix
	}
	// The prefixes of all names have the same length.
	return id[:min(len(id), len(IDPrefixForName("any")))]
}

// NamedID returns the ID of the bookmark with the given owner and name.
func NamedID(owner, name string) string {
	return fmt.Sprintf("%s%.4x", IDPrefixForName(name), sha256.Sum256([]byte(owner)))
}

func unnamedBookmarkID(seed ...any) string {
	return fmt.Sprintf("%s%.7x", unnamedBookmarkIDPrefix, sha256.Sum256(fmt.Appendln(nil, seed...)))
}

// IsValidID reports whether a string has the syntax of a bookmark's ID.
func IsValidID(s string) bool { return idPattern().MatchString(s) }

// IDFromObjectName returns the ID of the bookmark that an object belongs to, or "" if it belongs to none.
func IDFromObjectName(object string) string {
	rest, isBelow := strings.CutPrefix(object, RootPrefix)
	if id, _, isInside := strings.Cut(rest, "/"); isBelow && isInside && IsValidID(id) {
		return id
	}
	return ""
}

func bookmarkFolder(id string) string { return RootPrefix + id + "/" }

// newCommitTag returns a tag, which is a unique name for a new commit. Tags appear in the names of output files, so
// they are made to sort by time. The suffix consists of the hundredths of a second and six random characters.
func newCommitTag() string {
	now := time.Now().UTC()
	return fmt.Sprintf("%s-%02d%.6s", now.Format("20060102-150405"), now.Nanosecond()/1e7, strings.ToLower(rand.Text()))
}

// editionFromMarker returns the name for a new edition of the output, derived from the marker of the edition's first
// commit. An edition is a series of commits that only add rows.
func editionFromMarker(m *workpb.BookmarkMarker) string {
	return m.GetTag()[strings.LastIndexByte(m.GetTag(), '-')+1:]
}

// FormatMarker returns a marker as the text that outputs store. It returns "" for a nil marker.
func FormatMarker(m *workpb.BookmarkMarker) string {
	if m == nil {
		return ""
	}
	return strings.TrimSuffix(fmt.Sprintf("%s-%d-%s-%s", m.GetId(), m.GetNumber(), m.GetTag(), m.GetEdition()), "-")
}

// ParseMarker reverses FormatMarker. It returns nil for any other text.
func ParseMarker(text string) *workpb.BookmarkMarker {
	parts := markerPattern().FindStringSubmatch(text)
	if parts == nil {
		return nil
	}
	number, _ := strconv.ParseUint(parts[2], 10, 64) // can't fail: the pattern allows at most 18 digits
	return &workpb.BookmarkMarker{Id: parts[1], Number: number, Tag: parts[3], Edition: parts[4]}
}
