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

// This file matches the files that are listed now with the known files, which earlier runs have read. It works from the
// cheapest evidence to the most expensive:
//
//  1. If an input folder has moved (moves.go), the known files receive their new paths.
//  2. A file whose path and version are both known is Unchanged, and is not opened.
//  3. The other files are opened, and compared with the fingerprints of the remaining known files. Each known file
//     whose content is a prefix of a listed file yields a candidate match.
//  4. Candidates are accepted from the longest down, provided that a name or a time suggests the same file too.
//  5. A file that is still unmatched is Changed if its path is known, and otherwise New.
//
// For example, after a log rotation, app.log.1 matches the known app.log in step 4, and the fresh app.log is New.

// File is a listed file. Path and Version are as in bookmarkpb.KnownFile.
type File struct {
	Path, Version string
	Size          int64
}

// ctimeSeparator precedes the ctime in a version.
const ctimeSeparator = " ctime "

// AddChangeTime adds a local file's ctime to its version.
func (f *File) AddChangeTime(unixNanos int64) {
	f.Version += ctimeSeparator + strconv.FormatInt(unixNanos, 10)
}

// WithoutChangeTime returns the part of a version that a move or a change of permissions keeps.
func WithoutChangeTime(version string) string {
	kept, _, _ := strings.Cut(version, ctimeSeparator)
	return kept
}

func (f File) hasSameSizeAndModTime(k *bookmarkpb.KnownFile) bool {
	return WithoutChangeTime(f.Version) == WithoutChangeTime(k.GetVersion())
}

// OpenedFile is the content of a listed file, which the comparison reads at offsets.
type OpenedFile interface {
	io.ReaderAt
	io.Closer
}

// Listing describes the input's current files, how to read them, and the options for comparing them.
type Listing struct {
	InputFolders []*bookmarkpb.InputFolder
	// Files are the listed files. Their paths are distinct.
	Files []File
	// EmptyFilePaths lists the paths of the empty files that Files leaves out.
	EmptyFilePaths []string
	// Open opens one of Files.
	Open func(i int) (OpenedFile, error)
	// Decompress returns the decompressed content of file i, given the file's first bytes. It returns nil if the file
	// is not compressed.
	Decompress func(i int, start []byte) OpenedFile
	// ForEachParallel calls f for 0 to n-1, on any number of threads.
	ForEachParallel func(n int, f func(int) error) error

	// TreatsRenamesAsNew makes a renamed file count as a new file. If a whole input folder has moved, the move is still
	// recognized.
	TreatsRenamesAsNew bool
	// IsRenameImpossible reports whether a known file can't possibly have been renamed from one path to the other.
	// The function may be nil.
	IsRenameImpossible func(from, to string) (bool, error)
	// AcceptsChangedInputs accepts changed inputs, instead of failing with a LostInputError.
	AcceptsChangedInputs bool

	// matchesByContentOnly accepts a rename without other evidence. The search for a moved input does that, because it
	// drops no record: the files are compared again under their new paths.
	matchesByContentOnly bool
}

// ChangeKind says how a listed file relates to the files that earlier runs have read.
type ChangeKind int

// These are the possible values of ChangeKind.
const (
	// New is a file that no earlier run has read.
	New ChangeKind = iota
	// Unchanged is a file that has exactly the bytes that were read.
	Unchanged
	// Grown is a file that begins with the bytes that were read, and has more.
	Grown
	// Changed is a file with a known name whose content differs, or may differ in a part that no fingerprint covers.
	// No other listed file has the old content.
	Changed
)

// Match is the result of the comparison for one listed file.
type Match struct {
	Kind ChangeKind
	// KnownFile is the known file that the listed file matches, or nil if the listed file is new. Each known file is
	// matched at most once.
	KnownFile *bookmarkpb.KnownFile
	// WasRenamed means that the listed file's path differs from the path of KnownFile.
	WasRenamed bool
	// WasCompressed means that the file has been compressed since it was read. Kind then describes its decompressed
	// content.
	WasCompressed bool
	// DuplicateOf is set for a new file that has exactly the content of a missing file. Only the user knows whether the
	// file is a copy of that one, or has new records that are equal to the old ones.
	DuplicateOf *bookmarkpb.KnownFile
}

// Comparison is the result of Compare. If an input has moved, the known files in it already have their new paths.
type Comparison struct {
	// Matches has one element for each listed file.
	Matches []Match
	// MissingFiles are the known files that were found neither by name nor by content.
	MissingFiles []*bookmarkpb.KnownFile
	// CurrentPath returns the current path of a file, given its path in the last run.
	CurrentPath func(path string) string
}

// Compare matches a listing with the known files. It doesn't open a file whose path and version are unchanged,
// unless an input has moved. The error is a *LostInputError, or an error from reading a file.
func Compare(known *bookmarkpb.KnownFiles, l Listing) (*Comparison, error) {
	moves, err := findFolderMoves(known, l)
	if err != nil {
		return nil, err
	}
	c, err := matchFiles(moves.withCurrentPaths(known.GetFiles()), l, len(moves.newFolderByOld) == 0)
	if err != nil {
		return nil, err
	}
	c.CurrentPath = moves.currentPath
	return c, nil
}

// matchFiles is like Compare, but expects the known files to have their current paths already. The argument
// trustsVersions must be false after an input has moved, because a file in another folder may have the same size
// and time.
func matchFiles(known []*bookmarkpb.KnownFile, l Listing, trustsVersions bool) (*Comparison, error) {
	m := &fileMatcher{
		Listing:         l,
		matches:         make([]Match, len(l.Files)),
		unmatchedByPath: make(map[string]*bookmarkpb.KnownFile, len(known)),
	}
	for _, k := range known {
		m.unmatchedByPath[k.GetPath()] = k
	}
	m.listedPaths = make(map[string]bool, len(l.Files))
	for _, path := range l.EmptyFilePaths {
		m.listedPaths[path] = true
	}

	// Match by path and version, and collect the indexes of the files for which that is not enough.
	var unresolved []int
	for i, f := range l.Files {
		m.listedPaths[f.Path] = true
		if samePath := m.unmatchedByPath[f.Path]; samePath != nil && samePath.GetVersion() == f.Version && trustsVersions {
			m.recordMatch(i, Match{Kind: Unchanged, KnownFile: samePath})
		} else {
			unresolved = append(unresolved, i)
		}
	}

	known = slices.DeleteFunc(slices.Clone(known), m.isMatched)
	candidates, err := m.rankCandidates(known, unresolved)
	if err != nil {
		return nil, err
	}
	if err := m.matchByContent(candidates); err != nil {
		return nil, err
	}

	for _, i := range unresolved {
		path := l.Files[i].Path
		if samePath := m.unmatchedByPath[path]; samePath != nil && m.matches[i].KnownFile == nil {
			m.recordMatch(i, Match{Kind: Changed, KnownFile: samePath})
		}
		// Don't report the known file with this path as missing. A renamed file may have overwritten it.
		delete(m.unmatchedByPath, path)
	}

	missing := slices.DeleteFunc(known, m.isMatched)
	return &Comparison{Matches: m.matches, MissingFiles: missing}, m.markDuplicates(candidates)
}

// fileMatcher holds the state of matchFiles. The slice matches is parallel to Listing.Files.
type fileMatcher struct {
	Listing
	matches         []Match
	unmatchedByPath map[string]*bookmarkpb.KnownFile // the known files without a match so far, by path
	listedPaths     map[string]bool                  // the paths that are in use now
}

func (m *fileMatcher) isMatched(k *bookmarkpb.KnownFile) bool {
	return m.unmatchedByPath[k.GetPath()] != k
}

func (m *fileMatcher) recordMatch(i int, match Match) {
	m.matches[i] = match
	delete(m.unmatchedByPath, match.KnownFile.GetPath())
}

// candidateMatch records that a listed file begins with the content of one or more identical known files.
type candidateMatch struct {
	fileIndex int
	*identicalFiles
	renameCount   int // 0 if the known file has the same path, otherwise 1; breaks ties in the ranking
	kind          ChangeKind
	wasCompressed bool
}

// rankCandidates returns the candidate matches of the listed files whose path and version were not enough, the best
// first. If a file begins with the content of several known files, the longest wins, even if a shorter one has the
// listed file's name. For example, a rotated log may take the name of a file that held only a header, and it begins
// with that header too.
func (m *fileMatcher) rankCandidates(known []*bookmarkpb.KnownFile, unresolved []int) ([]candidateMatch, error) {
	if m.TreatsRenamesAsNew || len(unresolved) == 0 {
		known = nil
	}
	index := newFingerprintIndex(known)
	candidatesByFile := make([][]candidateMatch, len(unresolved))
	err := m.ForEachParallel(len(unresolved), func(n int) (err error) {
		candidatesByFile[n], err = m.findCandidates(unresolved[n], index)
		return err
	})

	candidates := slices.Concat(candidatesByFile...)
	slices.SortStableFunc(candidates, func(a, b candidateMatch) int {
		return cmp.Or(
			cmp.Compare(b.fingerprint.GetBytes(), a.fingerprint.GetBytes()), // the longest content first
			cmp.Compare(a.renameCount, b.renameCount),                       // then the same path
			cmp.Compare(a.kind, b.kind),                                     // then Unchanged before Grown
		)
	})
	return candidates, err
}

// matchByContent matches each listed file with the known file of its best candidate for which there is evidence.
func (m *fileMatcher) matchByContent(candidates []candidateMatch) error {
	for _, c := range candidates {
		f := m.Files[c.fileIndex]
		k, err := m.chooseKnownFile(c, func(k *bookmarkpb.KnownFile) bool { return m.isLikelySameFile(k, f) })
		if err != nil {
			return err
		}
		if k == nil {
			continue
		}

		// A file that was written without growing has probably been edited. If its fingerprint omits the middle, the
		// matching start and end don't show otherwise. However, a rotation may copy a log to another name.
		kind := c.kind
		lacksMiddle := MiddleRegionBytes(c.fingerprint.GetBytes()) > 0 && c.fingerprint.GetMiddle() == 0
		wasWritten := k.GetPath() == f.Path && !f.hasSameSizeAndModTime(k)
		if kind == Unchanged && lacksMiddle && wasWritten && !c.wasCompressed && !m.matchesByContentOnly {
			kind = Changed
		}
		m.recordMatch(c.fileIndex, Match{Kind: kind, KnownFile: k, WasRenamed: k.GetPath() != f.Path, WasCompressed: c.wasCompressed})
	}
	return nil
}

// isLikelySameFile reports whether a listed file that begins with a known file's content is that file. The content
// alone proves nothing, because Tuesday's records may begin like Monday's. Nor does an inode, which a file system
// reuses.
func (m *fileMatcher) isLikelySameFile(k *bookmarkpb.KnownFile, f File) bool {
	switch {
	case k.GetPath() == f.Path:
		return true
	case k.GetGone():
		return false
	}
	// A move keeps a file's size and time. An object's version may be just a hash of its content.
	wasMoved := f.hasSameSizeAndModTime(k) && !location.IsURL(f.Path)
	wasRotated := m.listedPaths[k.GetPath()] || isRotatedName(f.Path, k.GetPath())
	return wasMoved || wasRotated || m.matchesByContentOnly
}

// isRotatedName reports whether a path is an old path with a suffix, such as log.1 or log-monday for log. The name
// day10 doesn't extend day1.
func isRotatedName(path, old string) bool {
	suffix, hasPrefix := strings.CutPrefix(path, old)
	first, _ := utf8.DecodeRuneInString(suffix)
	return hasPrefix && !unicode.IsLetter(first) && !unicode.IsDigit(first) && !strings.Contains(suffix, "/")
}

// markDuplicates sets Match.DuplicateOf. All other matches must have been made.
func (m *fileMatcher) markDuplicates(candidates []candidateMatch) (err error) {
	for _, c := range candidates {
		match := &m.matches[c.fileIndex]
		if c.kind != Unchanged || match.DuplicateOf != nil {
			continue
		}
		match.DuplicateOf, err = m.chooseKnownFile(c, func(*bookmarkpb.KnownFile) bool { return true })
		if err != nil {
			return err
		}
	}
	return nil
}

// chooseKnownFile returns a known file of a candidate that has no match yet, is accepted, and may have been renamed to
// the listed file. It returns nil if there is none, or if the listed file already has a match.
func (m *fileMatcher) chooseKnownFile(
	c candidateMatch, accepts func(*bookmarkpb.KnownFile) bool,
) (_ *bookmarkpb.KnownFile, firstErr error) {
	if m.matches[c.fileIndex].KnownFile != nil {
		return nil, nil
	}

	path := m.Files[c.fileIndex].Path
	chosen := c.closestByPath(path, m.isMatched, func(k *bookmarkpb.KnownFile) bool {
		if !accepts(k) {
			return false
		}
		if k.GetPath() == path || m.IsRenameImpossible == nil {
			return true
		}
		isRuledOut, err := m.IsRenameImpossible(k.GetPath(), path)
		firstErr = cmp.Or(firstErr, err)
		return !isRuledOut
	})
	return chosen, firstErr
}

// findCandidates returns the candidate matches of listed file i. It opens the file, unless no known file could match.
func (m *fileMatcher) findCandidates(i int, index fingerprintIndex) (candidates []candidateMatch, err error) {
	size := m.Files[i].Size
	samePath := m.unmatchedByPath[m.Files[i].Path]
	if samePath == nil && len(index.lengthsByHeadHash) == 0 {
		return nil, nil
	}

	opened, err := m.Open(i)
	if err != nil {
		return nil, err
	}
	defer opened.Close()
	hasher, err := newPrefixHasher(io.NewSectionReader(opened, 0, size), size)
	if err != nil {
		return nil, err
	}
	add := func(group *identicalFiles, renames int) {
		kind := grownIf(size > group.fingerprint.GetBytes())
		candidates = append(candidates, candidateMatch{fileIndex: i, identicalFiles: group, renameCount: renames, kind: kind})
	}

	// Try the known file with the same path first. If it matches, only longer known files can outrank it.
	var samePathBytes int64
	if samePath != nil {
		if begins, err := MatchesFingerprint(hasher.file, samePath.GetRead()); err != nil {
			return nil, err
		} else if begins {
			samePathBytes = samePath.GetRead().GetBytes()
			add(&identicalFiles{samePath.GetRead(), []*bookmarkpb.KnownFile{samePath}}, 0)
		}
	}

	found, err := index.findPrefixMatches(hasher, samePathBytes)
	for _, group := range found {
		add(group, 1)
	}

	// If nothing matches the raw bytes, this may be a known file that has been compressed.
	mayBeCompressed := samePathBytes == 0 && len(found) == 0 && len(index.lengthsByHeadHash) > 0
	if err == nil && mayBeCompressed {
		more, err := m.findCompressedCandidates(i, hasher.head, index)
		return append(candidates, more...), err
	}
	return candidates, err
}

// findCompressedCandidates returns the candidate matches of a compressed file: the known files that a log rotation may
// have compressed into this file.
func (m *fileMatcher) findCompressedCandidates(i int, start []byte, index fingerprintIndex) (candidates []candidateMatch, err error) {
	decompressed := m.Decompress(i, start)
	if decompressed == nil {
		return nil, nil
	}
	defer decompressed.Close()
	hasher, err := newPrefixHasher(decompressed, headTailBytes)
	if err != nil {
		return nil, err
	}

	found, err := index.findPrefixMatches(hasher, 0)
	for _, group := range found {
		// The decompressed size is unknown, so probe for a byte beyond the known content.
		extraBytes, err := decompressed.ReadAt(make([]byte, 1), group.fingerprint.GetBytes())
		if err != nil && err != io.EOF {
			return nil, err
		}
		candidates = append(candidates, candidateMatch{
			fileIndex: i, identicalFiles: group, renameCount: 1, kind: grownIf(extraBytes > 0), wasCompressed: true,
		})
	}
	return candidates, err
}

func grownIf(hasMore bool) ChangeKind {
	if hasMore {
		return Grown
	}
	return Unchanged
}
