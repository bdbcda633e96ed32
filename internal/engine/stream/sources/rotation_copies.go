package sources

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
)

// A rotation by copytruncate is not atomic: it copies a log, and truncates it a little later. A listing in between may
// find both files, and the stream may read lines that are appended in between, which the copy lacks. This file
// recognizes such copies, whose records would otherwise be read twice.

// copyGracePeriod is how long a new file that only repeats a followed log waits for that log's truncation. After that,
// it counts as a file of its own, as it does for a batch job.
const copyGracePeriod = time.Minute

// pendingCopy is a new file that waits for the truncation of the log whose start it repeats.
type pendingCopy struct {
	name    string
	since   time.Time
	log     listingEntry
	tracked *tailedFile // the log's fragment; nil if the log is new too
}

// withoutPendingCopies removes the new files that may be copies of a log that is about to be truncated. Later listings
// find them again.
func (t *tailer) withoutPendingCopies(inputs *source.InputFolderSet, newFiles []newFile) ([]newFile, error) {
	if err := t.reportVanishedCopies(); err != nil {
		return nil, err
	}
	earlier := t.pendingCopies
	t.pendingCopies = map[listedFile]pendingCopy{}
	if len(newFiles) == 0 || t.source.IsFinite {
		return newFiles, nil
	}

	listedByPath := t.listingByKnownPath(inputs)
	return slices.DeleteFunc(newFiles, func(added newFile) bool {
		log, isCopy := t.findCopiedLog(added, listedByPath)
		if !isCopy {
			return false
		}

		version := listedFile{added.size, added.listing.GetModifiedUnixNanos(), added.fileKey}
		pending := pendingCopy{name: added.listing.GetName(), since: time.Now(), log: log, tracked: t.filesByKey[log.fileKey]}
		if known, isKnown := earlier[version]; isKnown {
			pending.since = known.since
		}
		if time.Since(pending.since) >= copyGracePeriod {
			return false
		}
		t.pendingCopies[version] = pending
		return true
	}), nil
}

// findCopiedLog returns the listed log of which a new file may be a copy, judging by its name and its content.
func (t *tailer) findCopiedLog(added newFile, listedByPath map[string]listingEntry) (_ listingEntry, found bool) {
	if added.continuedID != "" || added.formerPath != "" || added.skippedBytes > 0 {
		return listingEntry{}, false
	}
	for _, path := range namesBeforeRotation(added.path) {
		// Two files that appear together may just be equal, unless the name is clearly that of a rotated log.
		log, isListed := listedByPath[path]
		_, isCertain := logGeneration(added.path, path)
		isLikely := isRotationName(added.path, path) || strings.HasPrefix(added.path, path)
		hasNameOfCopy := isCertain || isLikely && t.filesByKey[log.fileKey] != nil
		if isListed && hasNameOfCopy && t.mayBeCopyOf(added, log) {
			return log, true
		}
	}
	return listingEntry{}, false
}

// reportVanishedCopies applies source.on_gap to the pending copies that have left the input although their logs weren't
// truncated. They were files of their own, whose records nobody has read.
func (t *tailer) reportVanishedCopies() error {
	if len(t.pendingCopies) == 0 {
		return nil
	}
	isKeyListed := map[string]bool{}
	for _, entry := range t.lastListing {
		isKeyListed[entry.fileKey] = true
	}

	for version, pending := range t.pendingCopies {
		if isKeyListed[version.fileKey] || t.wasLogTruncated(pending) {
			continue
		}
		if err := t.applyGapPolicy(pending.name, version.size); err != nil {
			return err
		}
	}
	return nil
}

// wasLogTruncated reports whether the path of a pending copy's log has other content now.
func (t *tailer) wasLogTruncated(pending pendingCopy) bool {
	path := pending.log.listing.GetPath()
	info, err := t.source.DataRoots.Stat(path)
	if err != nil {
		return false
	}
	wasOverwritten := pending.tracked != nil && pending.tracked.isOverwritten
	return wasOverwritten || info.Size() < pending.log.size || t.lastListing[path].fileKey != pending.log.fileKey
}

// isBackup reports whether the old file of a fragment is a backup, such as an editor leaves, so that the fragment
// continues in its successor. Otherwise the file was rotated, and the successor merely begins alike.
func (t *tailer) isBackup(old *candidateFile, fragment *soughtFragment) bool {
	if isRotationName(old.path, fragment.logPath()) {
		return false
	}
	return old.path == fragment.lastPath()+"~" || t.repeatsStartOfFile(old.newFile, *fragment.successor)
}

// mayBeCopyOf reports whether a file repeats the start of a listed log. That can't be ruled out if the log has been
// rotated since the listing. The next listing reports any error.
func (t *tailer) mayBeCopyOf(added newFile, log listingEntry) bool {
	original, _, err := t.source.openFile(log.listing)
	if original == nil || err != nil {
		return true
	}
	defer original.Close()

	// Compare first, because the log may be truncated at any moment.
	if t.repeatsStartOf(added, original) {
		return true
	}
	key, _, keyErr := readFileKey(original.File, t.source.IsFinite)
	info, err := original.Stat()
	return keyErr != nil || err != nil || key != log.fileKey || info.Size() < log.size
}

// comparedCompressedBytes is how much of a compressed file is compared with another file.
const comparedCompressedBytes = 32 << 10

// repeatsStartOf reports whether another file begins with the whole content of a file.
func (t *tailer) repeatsStartOf(added newFile, other *fileReader) bool {
	file, _, err := t.source.openAnyFile(added.listing, true)
	if file == nil || err != nil {
		return false
	}
	defer file.Close()

	size := added.size
	if file.isCompressed() {
		start, _ := file.readRange(0, comparedCompressedBytes) // a damaged file is compared as far as it can be read
		size = int64(len(start))
	}
	fingerprint, err := fileid.ComputeFingerprint(file.content(), size, false)
	if err != nil {
		return false
	}
	matches, err := fileid.MatchesFingerprint(other.content(), fingerprint)
	return matches && err == nil
}

// repeatsStartOfFile is like repeatsStartOf, but opens the other file.
func (t *tailer) repeatsStartOfFile(added, other newFile) bool {
	file, _, err := t.source.openAnyFile(other.listing, true)
	if file == nil || err != nil {
		return false
	}
	defer file.Close()
	return t.repeatsStartOf(added, file)
}

// isEarlierCopyOf reports whether a file is a copy that lacks the last lines that were read from a fragment. The
// fingerprint can't confirm that, because it covers those lines, so only the start is compared.
func (t *tailer) isEarlierCopyOf(added newFile, s *soughtFragment) bool {
	file, _, err := t.source.openAnyFile(added.listing, true)
	if file == nil || err != nil {
		return false
	}
	defer file.Close()
	start, err := file.readRange(0, fileid.HeadBytes)
	if err != nil {
		return false
	}

	hasSameStart := s.FingerprintBytes >= identifyingBytes && slices.Contains(fileid.StartHashes(start), s.StartHash)
	if s.tracked != nil && len(s.tracked.head) > 0 && !hasSameStart {
		n := min(len(start), len(s.tracked.head))
		hasSameStart = bytes.Equal(start[:n], s.tracked.head[:n])
	}
	if !hasSameStart || len(trimLeadingNULs(start)) == 0 {
		return false
	}
	_, err = file.content().ReadAt(make([]byte, 1), s.FingerprintBytes-1)
	return errors.Is(err, io.EOF)
}

// addEarlierCopies finds the copies of truncated fragments that lack the last lines. Each becomes a fragment that begins
// after the bytes that were read, so that later listings and runs recognize it too.
func (s *rotationSearch) addEarlierCopies(log *rotatedLog, others []*candidateFile) {
	for _, fragment := range log.sought {
		if fragment.foundIn != nil || fragment.successor != nil || !s.wasReplacedInPlace(fragment) {
			continue
		}
		for _, c := range slices.Backward(others) {
			if c.isTaken || !s.isEarlierCopyOf(c.newFile, fragment) {
				continue
			}
			c.isTaken = true
			fragment.earlierCopyBytes = min(c.size, fragment.position)
			if !c.isCompressed() {
				fragment.earlierCopyBytes = c.size
			}
			added := s.follow(c, log.path)
			added.skippedBytes = min(c.size, fragment.position)
			added.isFinal = true
			break
		}
	}
}
