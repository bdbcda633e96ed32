package sources

import (
	"bytes"
	"errors"
	"io"
	"slices"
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

// withoutPendingCopies removes the new files that may be copies of a log that is about to be truncated. Later listings
// find them again.
func (t *tailer) withoutPendingCopies(inputs *source.InputFolderSet, newFiles []newFile) []newFile {
	foundAt := t.pendingCopiesFoundAt
	t.pendingCopiesFoundAt = map[listedFile]time.Time{}
	if len(newFiles) == 0 || t.source.IsFinite {
		return newFiles
	}

	listedByPath := t.listingByKnownPath(inputs)
	return slices.DeleteFunc(newFiles, func(added newFile) bool {
		isNewInInput := added.continuedID == "" && added.formerPath == "" && added.skippedBytes == 0
		isPending := isNewInInput && slices.ContainsFunc(namesBeforeRotation(added.path), func(path string) bool {
			// Two files that appear together may just be equal, unless the name is clearly that of a rotated log.
			log, isListed := listedByPath[path]
			_, isRotated := logGeneration(added.path, path)
			return isListed && (isRotated || t.filesByKey[log.fileKey] != nil) && t.mayBeCopyOf(added, log)
		})
		if !isPending {
			return false
		}

		version := listedFile{added.size, added.listing.GetModifiedUnixNanos(), added.fileKey}
		since, isKnown := foundAt[version]
		if !isKnown {
			since = time.Now()
		}
		t.pendingCopiesFoundAt[version] = since
		return time.Since(since) < copyGracePeriod
	})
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
