package sources

import (
	"bytes"
	"cmp"
	"errors"
	"io/fs"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file finds the files in a folder that contain the fragments which rotation.go is looking for. It only reads, so
// a search can be repeated if files are renamed meanwhile.

// candidateFile is a file that the stream doesn't follow, in the folder of a rotated log.
type candidateFile struct {
	newFile
	isListed    bool     // the file matches the input's pattern
	startHashes []uint64 // see fileid.StartHashes
	archiveHash string
	// firstLineBytes is the length of the first line or the header, whichever is longer, up to fileid.HeadBytes.
	firstLineBytes int64
	isTaken        bool // the file contains a sought fragment
}

// maxFolderSearches is how often a folder is searched if it changes during each search.
const maxFolderSearches = 3

// searchFolder sets the field foundIn of the fragments that it finds, and returns all files that it has considered.
func (s *rotationSearch) searchFolder(folder string, logs []*rotatedLog) (candidates []*candidateFile, err error) {
	var sought []*soughtFragment
	for _, log := range logs {
		sought = append(sought, log.sought...)
	}
	// Longer fingerprints choose first, because a short one, such as that of a header, fits many files.
	slices.SortFunc(sought, func(a, b *soughtFragment) int {
		return cmp.Or(cmp.Compare(b.FingerprintBytes, a.FingerprintBytes), cmp.Compare(a.FoundAt, b.FoundAt), cmp.Compare(a.id, b.id))
	})
	modifiedAt := func() time.Time {
		if info, err := s.source.DataRoots.Stat(folder); err == nil {
			return info.ModTime()
		}
		return time.Time{}
	}

	links := s.findLinkedLogs(logs)
	describeFiles := func() map[string]string {
		inodes := s.describeLogFiles(folder, logs)
		for targetFolder, linked := range links {
			maps.Copy(inodes, s.describeLogFiles(targetFolder, linked.targets))
		}
		return inodes
	}

	for range maxFolderSearches {
		before := modifiedAt()
		logFiles := describeFiles()
		candidates, err = s.listCandidates(folder, logs)
		if err != nil {
			return nil, err
		}
		behindLinks, err := s.listCandidatesBehindLinks(links)
		if err != nil {
			return nil, err
		}
		candidates = withCandidatesBehindLinks(candidates, behindLinks, logs)
		slices.SortStableFunc(candidates, func(a, b *candidateFile) int { return compareAge(a.newFile, b.newFile) })
		matchByKey(sought, candidates)
		s.matchByContent(sought, candidates)

		// A rotation outdates the listing, and may have hidden a file from the search.
		if !maps.Equal(logFiles, describeFiles()) || s.isListingOutdated(folder, logs) {
			return nil, errRenamedDuringListing
		}
		if modifiedAt().Equal(before) {
			break
		}
	}
	return candidates, nil
}

// describeLogFiles returns the inodes of the files in a folder whose names may come from rotating the given logs.
func (s *rotationSearch) describeLogFiles(folder string, logs []*rotatedLog) map[string]string {
	isLog := logPathSet(logs)
	inodes := map[string]string{}
	entries, _ := s.source.DataRoots.ReadDir(folder) // listCandidates reports the error
	for _, entry := range entries {
		path := filepath.Join(folder, entry.Name())
		if !hasRelatedName(path, isLog) {
			continue
		}
		inodes[path] = ""
		if info, err := s.source.DataRoots.Lstat(path); err == nil {
			inodes[path] = inodeKey(info, 0)
		}
	}
	return inodes
}

func logPathSet(logs []*rotatedLog) map[string]bool {
	isLog := map[string]bool{}
	for _, log := range logs {
		isLog[log.path] = true
	}
	return isLog
}

func hasRelatedName(path string, isLog map[string]bool) bool {
	return slices.ContainsFunc(namesBeforeRotation(path), func(log string) bool { return isLog[log] })
}

// isListingOutdated reports whether a listed file of the given logs is no longer at its path.
func (s *rotationSearch) isListingOutdated(folder string, logs []*rotatedLog) bool {
	isLog := logPathSet(logs)
	return slices.ContainsFunc(s.listedPathsByFolder[folder], func(path string) bool {
		if !isLog[path] && !hasRelatedName(path, isLog) {
			return false
		}
		info, err := s.source.DataRoots.Stat(path)
		return err != nil || inodeKey(info, 0) != s.listedByPath[path].inode
	})
}

// listCandidates returns the files of a folder that may contain the sought fragments or later ones.
func (s *rotationSearch) listCandidates(folder string, logs []*rotatedLog) (candidates []*candidateFile, _ error) {
	entries, err := s.source.DataRoots.ReadDir(folder)
	if dataroots.IsMissing(err) || errors.Is(err, fs.ErrPermission) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	// Don't open the old files that have nothing to do with these logs.
	isLog := logPathSet(logs)
	oldest := int64(math.MaxInt64)
	for _, log := range logs {
		for _, fragment := range log.sought {
			oldest = min(oldest, fragment.earliestModifiedSecond())
		}
	}

	for _, entry := range entries {
		path := filepath.Join(folder, entry.Name())
		info, err := s.source.DataRoots.Lstat(path)
		if err != nil || !info.Mode().IsRegular() || info.Size() == 0 || s.isFollowed(path, info) {
			continue
		}
		if !hasRelatedName(path, isLog) && info.ModTime().Unix() < oldest || isBeingCompressed(entries, entry.Name()) {
			continue
		}
		if c := s.describeCandidate(path, info); c != nil {
			candidates = append(candidates, c)
		}
	}
	return candidates, nil
}

// compareAge sorts files by their modification times. The names decide among logs that were rotated within one tick of
// the clock.
func compareAge(a, b newFile) int {
	key := func(f newFile) []int64 {
		generation, _ := logGeneration(f.path, pathBeforeRotation(f.path))
		return source.RotationSortKey(generation)
	}
	if order := cmp.Compare(a.listing.GetModifiedUnixNanos(), b.listing.GetModifiedUnixNanos()); order != 0 {
		return order
	}
	return slices.Compare(key(a), key(b))
}

// isBeingCompressed reports whether a file is compressed, and its original still exists. The entries must be sorted.
func isBeingCompressed(entries []fs.DirEntry, name string) bool {
	_, plain := jobspec.CutCompressionSuffix(name)
	_, exists := slices.BinarySearchFunc(entries, plain, func(e fs.DirEntry, name string) int { return cmp.Compare(e.Name(), name) })
	return plain != name && exists && pathBeforeRotation(plain) != plain // a log's own name is taken by its successor
}

// isFollowed reports, without opening the file, whether the last listing has shown it to belong to a fragment.
func (s *rotationSearch) isFollowed(path string, info fs.FileInfo) bool {
	listed, isListed := s.listedByPath[path]
	isUnchanged := listed.size == info.Size() && listed.modifiedUnixNanos == info.ModTime().UnixNano()
	return isListed && isUnchanged && s.isKeyInUse[listed.fileKey] && time.Since(info.ModTime()) > minAgeToTrustModTime
}

// describeCandidate reads the start of a file. It returns nil if the file is followed already, or can't be read as
// text, which is no error for an arbitrary file in the folder.
func (s *rotationSearch) describeCandidate(path string, info fs.FileInfo) *candidateFile {
	listing := &workpb.Fragment{
		Path: path, Name: s.nameForUser(path), SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(),
	}
	file, key, err := s.source.openAnyFile(listing, true)
	if file == nil || err != nil {
		return nil
	}
	defer file.Close()
	if s.isKeyInUse[key] {
		return nil
	}

	start, err := file.readRange(0, fileid.HeadBytes)
	if err != nil {
		return nil
	}
	firstLine, _, _ := bytes.Cut(start, []byte{'\n'})
	return &candidateFile{
		firstLineBytes: int64(max(len(firstLine)+1, s.headerLength(start))),
		newFile:        newFile{listing: listing, path: path, fileKey: key, size: file.readableBytes(listing)},
		isListed:       s.isKeyListed[key],
		startHashes:    fileid.StartHashes(start),
		archiveHash:    archiveHash(start),
	}
}

// matchByKey finds the fragments whose files were renamed. Their content is confirmed by matchByContent.
func matchByKey(sought []*soughtFragment, candidates []*candidateFile) {
	byKey := map[string]*candidateFile{}
	for _, c := range candidates {
		byKey[c.fileKey] = c
	}
	for _, fragment := range sought {
		fragment.foundIn = byKey[fragment.fileKey(fragment.id)]
	}
}

// matchByContent gives each fragment the oldest file that begins with its content, unless that is true of the file
// with its own key.
func (s *rotationSearch) matchByContent(sought []*soughtFragment, candidates []*candidateFile) {
	byStart := map[uint64][]*candidateFile{}
	for _, c := range candidates {
		for _, hash := range c.startHashes {
			byStart[hash] = append(byStart[hash], c)
		}
	}

	for _, fragment := range sought {
		if c := fragment.foundIn; c != nil && !c.isTaken && s.beginsWith(c, fragment) {
			c.isTaken = true
		} else {
			fragment.foundIn = nil
		}
	}
	for _, fragment := range sought {
		for _, c := range byStart[fragment.StartHash] {
			if fragment.foundIn == nil && !c.isTaken && s.mayBeRotatedTo(fragment, c) && s.beginsWith(c, fragment) {
				fragment.foundIn = c
				c.isTaken = true
			}
		}
	}
}

// mayBeRotatedTo reports whether anything besides the content suggests that a file is a fragment's copy. The content
// alone proves nothing, because today's records may begin like yesterday's.
func (s *rotationSearch) mayBeRotatedTo(fragment *soughtFragment, c *candidateFile) bool {
	isTooOld := c.listing.GetModifiedUnixNanos()/int64(time.Second) < fragment.earliestModifiedSecond()
	if isTooOld || fragment.isContinuedInFull() || c.path == fragment.lastPath() {
		return false
	}
	if fragment.isOnlyFirstLineOf(c) {
		isPutBack := fragment.hasUnreadBytes() && c.size == fragment.SeenBytes
		return isPutBack || isRotationName(c.path, fragment.logPath())
	}
	if slices.Contains(namesBeforeRotation(c.path), fragment.logPath()) {
		return true
	}
	if f := fragment.tracked; f != nil && f.file != nil { // the file was renamed or deleted, and not truncated
		return false
	}
	return fragment.hasUnreadBytes() || fragment.SeenBytes > 0 && s.wasReplacedInPlace(fragment)
}

// isOnlyFirstLineOf reports whether the fragment's fingerprint covers no more of a file than its header or first line,
// which many files may share.
func (s *soughtFragment) isOnlyFirstLineOf(c *candidateFile) bool {
	return s.FingerprintBytes <= c.firstLineBytes
}

// beginsWith reports whether a file begins with a fragment's content. For a finished log that was compressed, the start
// is enough, which saves decompressing all old logs at each rotation.
func (s *rotationSearch) beginsWith(c *candidateFile, fragment *soughtFragment) bool {
	if fragment.isFinishedIn(c) && fragment.FingerprintBytes >= fileid.HeadBytes {
		return slices.Contains(c.startHashes, fragment.StartHash)
	}
	file, _, err := s.source.openAnyFile(c.listing, true)
	if file == nil || err != nil {
		return false
	}
	defer file.Close()
	matches, err := fileid.MatchesFingerprint(file.content(), fragment.fingerprint())
	return matches && err == nil
}
