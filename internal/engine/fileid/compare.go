package fileid

import (
	"cmp"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/location"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// File is a listed file. Path and Version are as in bookmarkpb.KnownFile.
type File struct {
	Path, Version string
	Size          int64
}

// changeTimeLabel precedes the ctime in a version.
const changeTimeLabel = " ctime "

// AddChangeTime adds a local file's ctime to its version.
func (f *File) AddChangeTime(unixNanos int64) {
	f.Version += changeTimeLabel + strconv.FormatInt(unixNanos, 10)
}

// WithoutChangeTime returns the part of a version that a move or a change of permissions keeps.
func WithoutChangeTime(version string) string {
	kept, _, _ := strings.Cut(version, changeTimeLabel)
	return kept
}

func (f File) hasSizeAndTimeOf(k *bookmarkpb.KnownFile) bool {
	return WithoutChangeTime(f.Version) == WithoutChangeTime(k.GetVersion())
}

// Content is an opened file.
type Content interface {
	io.ReaderAt
	io.Closer
}

// Listing is the input as it is now.
type Listing struct {
	Inputs []*bookmarkpb.InputFolder
	// Files are the listed files. Their paths are distinct.
	Files []File
	// Empty has the paths of the empty files that Files leaves out.
	Empty []string
	// Open opens one of Files.
	Open func(i int) (Content, error)
	// Unpack returns the decompressed content of file i, given the file's first bytes. It returns nil if the file
	// is not compressed.
	Unpack func(i int, start []byte) Content
	// Each calls f for 0 to n-1, on any number of threads.
	Each func(n int, f func(int) error) error
	// NoRenames makes a renamed file count as a new file. If a whole input folder has moved, the move is still
	// recognized.
	NoRenames bool
	// RulesOutRename reports whether a known file can't possibly have been renamed from the one path to the other.
	// The function may be nil.
	RulesOutRename func(from, to string) (bool, error)
	// AcceptsInputs accepts changed inputs, instead of failing with a LostInput error.
	AcceptsInputs bool

	// byContent accepts a rename without other evidence. The search for a moved input does that, because it drops
	// no record: the files are compared again under their new paths.
	byContent bool
}

// Kind says how a listed file relates to the files that earlier runs have read.
type Kind int

// These are the possible values of Kind.
const (
	// New is a file that no earlier run has read.
	New Kind = iota
	// Unchanged is a file that has exactly the bytes that were read.
	Unchanged
	// Grown is a file that begins with the bytes that were read, and has more.
	Grown
	// Changed is a file with a known name but different content. No other listed file has the old content.
	Changed
)

// Match is the result of the comparison for one listed file.
type Match struct {
	Kind Kind
	// Known is the known file that the listed file matches, or nil if the listed file is new. Each known file is
	// matched at most once.
	Known *bookmarkpb.KnownFile
	// Renamed means that the listed file's path differs from the path of Known.
	Renamed bool
	// Unpacked means that the file has been compressed since it was read. Kind then describes its decompressed
	// content.
	Unpacked bool
	// Sampled means that the file counts as unchanged because its start and end are the same as before, although
	// its time differs. The middle of the file could not be compared.
	Sampled bool
	// Repeats is set for a new file that has exactly the content of a missing file. Only the user knows whether the
	// file is a copy of that one, or has new records that are equal to the old ones.
	Repeats *bookmarkpb.KnownFile
}

// Comparison is the result of Compare. If an input has moved, the known files in it already have their new paths.
type Comparison struct {
	// Matches has one element for each listed file.
	Matches []Match
	// Missing are the known files that were found neither by name nor by content.
	Missing []*bookmarkpb.KnownFile
	// Moved returns the current path of a file, given its path in the last run.
	Moved func(path string) string
}

// Compare matches a listing with the known files. It doesn't open a file whose path and version are unchanged,
// unless an input has moved. The error is a *LostInput, or an error from reading a file.
func Compare(known *bookmarkpb.KnownFiles, l Listing) (*Comparison, error) {
	moves, err := findMoves(known, l)
	if err != nil {
		return nil, err
	}
	c, err := match(moves.applyAll(known.GetFiles()), l, len(moves.targets) == 0)
	if err != nil {
		return nil, err
	}
	c.Moved = moves.apply
	return c, nil
}

// match is like Compare, but expects the known files to have their current paths already. The argument
// trustsVersions must be false after an input has moved, because a file in another folder may have the same size
// and time.
func match(known []*bookmarkpb.KnownFile, l Listing, trustsVersions bool) (*Comparison, error) {
	m := &matcher{Listing: l, matches: make([]Match, len(l.Files)), unmatched: make(map[string]*bookmarkpb.KnownFile, len(known))}
	for _, k := range known {
		m.unmatched[k.GetPath()] = k
	}
	m.listed = make(map[string]bool, len(l.Files))
	for _, path := range l.Empty {
		m.listed[path] = true
	}
	var doubtful []int
	for i, f := range l.Files {
		m.listed[f.Path] = true
		if own := m.unmatched[f.Path]; own != nil && own.GetVersion() == f.Version && trustsVersions {
			m.assign(i, Match{Kind: Unchanged, Known: own})
		} else {
			doubtful = append(doubtful, i)
		}
	}
	known = slices.DeleteFunc(slices.Clone(known), m.isMatched)
	claims, err := m.allClaims(known, doubtful)
	if err != nil {
		return nil, err
	}
	if err := m.matchContents(claims); err != nil {
		return nil, err
	}
	for _, i := range doubtful {
		path := l.Files[i].Path
		if own := m.unmatched[path]; own != nil && m.matches[i].Known == nil {
			m.assign(i, Match{Kind: Changed, Known: own})
		}
		// Don't report the known file with this path as missing. A renamed file may have overwritten it.
		delete(m.unmatched, path)
	}
	return &Comparison{Matches: m.matches, Missing: slices.DeleteFunc(known, m.isMatched)}, m.findRepeats(claims)
}

type matcher struct {
	Listing
	matches   []Match
	unmatched map[string]*bookmarkpb.KnownFile // the known files without a match so far, by path
	listed    map[string]bool                  // the paths that are in use now
}

func (m *matcher) isMatched(k *bookmarkpb.KnownFile) bool { return m.unmatched[k.GetPath()] != k }

func (m *matcher) assign(i int, match Match) {
	m.matches[i] = match
	delete(m.unmatched, match.Known.GetPath())
}

// claim is a candidate match: a listed file begins with the content of one or more identical known files.
type claim struct {
	file int
	*twins
	renames  int // 0 if the known file has the same name, otherwise 1
	kind     Kind
	unpacked bool
}

// allClaims returns the candidate matches of the listed files whose path and version were not enough, the best
// first. If a file begins with the content of several known files, the longest wins, even if a shorter one has the
// listed file's name. For example, a rotated log may take the name of a file that held only a header, and it begins
// with that header too.
func (m *matcher) allClaims(known []*bookmarkpb.KnownFile, doubtful []int) ([]claim, error) {
	if m.NoRenames || len(doubtful) == 0 {
		known = nil
	}
	index := newIndex(known)
	each := make([][]claim, len(doubtful))
	err := m.Each(len(doubtful), func(n int) (err error) {
		each[n], err = m.claims(doubtful[n], index)
		return err
	})
	claims := slices.Concat(each...)
	slices.SortStableFunc(claims, func(a, b claim) int {
		return cmp.Or(cmp.Compare(b.read.GetBytes(), a.read.GetBytes()), cmp.Compare(a.renames, b.renames), cmp.Compare(a.kind, b.kind))
	})
	return claims, err
}

// matchContents matches each listed file with the known file of its best claim for which there is evidence.
func (m *matcher) matchContents(claims []claim) error {
	for _, c := range claims {
		f := m.Files[c.file]
		k, err := m.choose(c, func(k *bookmarkpb.KnownFile) bool { return m.hasEvidence(k, f) })
		if err != nil {
			return err
		} else if k == nil {
			continue
		}
		lacksMiddle := MiddleBytes(c.read.GetBytes()) > 0 && c.read.GetMiddle() == 0
		// A rename explains a new ctime.
		wasMoved := k.GetPath() != f.Path && f.hasSizeAndTimeOf(k)
		wasTouched := k.GetVersion() != f.Version && !wasMoved
		mayBeEdited := c.kind == Unchanged && !c.unpacked && wasTouched
		m.assign(c.file, Match{
			Kind:     c.kind,
			Known:    k,
			Renamed:  k.GetPath() != f.Path,
			Unpacked: c.unpacked,
			Sampled:  lacksMiddle && mayBeEdited,
		})
	}
	return nil
}

// hasEvidence reports whether a listed file that begins with a known file's content is that file. The content alone
// proves nothing, because Tuesday's records may begin like Monday's. Nor does an inode, which a file system reuses.
func (m *matcher) hasEvidence(k *bookmarkpb.KnownFile, f File) bool {
	switch {
	case k.GetPath() == f.Path:
		return true
	case k.GetGone():
		return false
	}
	// A move keeps a file's size and time. An object's version may be just a hash of its content.
	wasMoved := f.hasSizeAndTimeOf(k) && !location.IsURL(f.Path)
	wasRotated := m.listed[k.GetPath()] || extends(f.Path, k.GetPath())
	return wasMoved || wasRotated || m.byContent
}

// extends reports whether a path is an old path with a suffix, such as log.1 or log-monday for log. The name day10
// doesn't extend day1.
func extends(path, old string) bool {
	suffix, hasPrefix := strings.CutPrefix(path, old)
	first, _ := utf8.DecodeRuneInString(suffix)
	return hasPrefix && !unicode.IsLetter(first) && !unicode.IsDigit(first) && !strings.Contains(suffix, "/")
}

// findRepeats sets Match.Repeats. All other matches must have been made.
func (m *matcher) findRepeats(claims []claim) (err error) {
	for _, c := range claims {
		if match := &m.matches[c.file]; c.kind == Unchanged && match.Repeats == nil && err == nil {
			match.Repeats, err = m.choose(c, func(*bookmarkpb.KnownFile) bool { return true })
		}
	}
	return err
}

// choose returns a known file of a claim that has no match yet, passes a test, and may have been renamed to the
// listed file. It returns nil if there is none, or if the listed file already has a match.
func (m *matcher) choose(c claim, test func(*bookmarkpb.KnownFile) bool) (_ *bookmarkpb.KnownFile, failed error) {
	if m.matches[c.file].Known != nil {
		return nil, nil
	}
	path := m.Files[c.file].Path
	chosen := c.closest(path, m.isMatched, func(k *bookmarkpb.KnownFile) bool {
		if !test(k) {
			return false
		} else if k.GetPath() == path || m.RulesOutRename == nil {
			return true
		}
		isRuledOut, err := m.RulesOutRename(k.GetPath(), path)
		failed = cmp.Or(failed, err)
		return !isRuledOut
	})
	return chosen, failed
}

// claims returns the candidate matches of listed file i. It opens the file, unless no known file could match.
func (m *matcher) claims(i int, x index) (claims []claim, err error) {
	size := m.Files[i].Size
	own := m.unmatched[m.Files[i].Path]
	if own == nil && len(x.lengths) == 0 {
		return nil, nil
	}
	opened, err := m.Open(i)
	if err != nil {
		return nil, err
	}
	defer opened.Close()
	file, err := readStart(io.NewSectionReader(opened, 0, size), size)
	if err != nil {
		return nil, err
	}
	add := func(t *twins, renames int) {
		claims = append(claims, claim{file: i, twins: t, renames: renames, kind: grownIf(size > t.read.GetBytes())})
	}
	var ownBytes int64
	if own != nil {
		if begins, err := Begins(file.file, own.GetRead()); err != nil {
			return nil, err
		} else if begins {
			ownBytes = own.GetRead().GetBytes()
			add(&twins{own.GetRead(), []*bookmarkpb.KnownFile{own}}, 0)
		}
	}
	found, err := x.beginnings(file, ownBytes)
	for _, t := range found {
		add(t, 1)
	}
	if mayBeArchive := ownBytes == 0 && len(found) == 0 && len(x.lengths) > 0; err == nil && mayBeArchive {
		more, err := m.unpackedClaims(i, file.start, x)
		return append(claims, more...), err
	}
	return claims, err
}

// unpackedClaims returns the candidate matches of a compressed file: the known files that a log rotation may have
// compressed into this file.
func (m *matcher) unpackedClaims(i int, start []byte, x index) (claims []claim, err error) {
	unpacked := m.Unpack(i, start)
	if unpacked == nil {
		return nil, nil
	}
	defer unpacked.Close()
	file, err := readStart(unpacked, endBytes)
	if err != nil {
		return nil, err
	}
	found, err := x.beginnings(file, 0)
	for _, t := range found {
		more, err := unpacked.ReadAt(make([]byte, 1), t.read.GetBytes())
		if err != nil && err != io.EOF {
			return nil, err
		}
		claims = append(claims, claim{file: i, twins: t, renames: 1, kind: grownIf(more > 0), unpacked: true})
	}
	return claims, err
}

func grownIf(hasMore bool) Kind {
	if hasMore {
		return Grown
	}
	return Unchanged
}
