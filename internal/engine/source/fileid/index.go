package fileid

import (
	"io"
	"slices"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// identicalFiles are known files with the same fingerprint, in listing order. The files that were already gone come
// last.
type identicalFiles struct {
	fingerprint *bookmarkpb.Fingerprint
	files       []*bookmarkpb.KnownFile
}

// maxComparedDuplicates is the maximum number of identical files that identicalFiles.closestByPath looks at. It bounds
// the work if many files have the same content.
const maxComparedDuplicates = 64

// closestByPath chooses among the identical files that have no match yet. It returns the file whose path shares the
// most trailing elements with the given path, or nil if accepts rejects them all.
func (g *identicalFiles) closestByPath(path string, isMatched, accepts func(*bookmarkpb.KnownFile) bool) (best *bookmarkpb.KnownFile) {
	// Drop the matched files at the front for good, so that later calls compare a fresh set of files.
	for len(g.files) > 0 && isMatched(g.files[0]) {
		g.files = g.files[1:]
	}

	maxShared := -1
	for _, k := range g.files[:min(len(g.files), maxComparedDuplicates)] {
		shared := inferFolderMove(k.GetPath(), path).commonSuffixDepth
		if shared > maxShared && !isMatched(k) && accepts(k) {
			best = k
			maxShared = shared
		}
	}
	return best
}

// fingerprintIndex finds the known files whose content is a prefix of a given file, without trying every known file. A
// lookup has two steps. The hash of the file's head yields the lengths of the known files that begin in the same way,
// and then the file is fingerprinted at each of these lengths.
type fingerprintIndex struct {
	lengthsByHeadHash  map[uint64][]int64                            // the known files' lengths in ascending order, by Fingerprint.start
	filesByFingerprint map[fingerprintKey]map[uint64]*identicalFiles // the inner key is Fingerprint.middle
}

// fingerprintKey is the part of a fingerprint that is always present and cheap to compute.
type fingerprintKey struct {
	sizeBytes    int64
	headTailHash uint64
}

// newFingerprintIndex indexes the known files that may have been renamed or repeated. It skips empty files, because
// they would match every file.
func newFingerprintIndex(known []*bookmarkpb.KnownFile) fingerprintIndex {
	x := fingerprintIndex{map[uint64][]int64{}, map[fingerprintKey]map[uint64]*identicalFiles{}}
	recent := slices.DeleteFunc(slices.Clone(known), (*bookmarkpb.KnownFile).GetGone)
	gone := slices.DeleteFunc(slices.Clone(known), func(k *bookmarkpb.KnownFile) bool { return !k.GetGone() })

	for _, k := range slices.Concat(recent, gone) {
		read := k.GetRead()
		if read.GetBytes() <= 0 {
			continue
		}
		key := fingerprintKey{read.Bytes, read.Ends}
		if x.filesByFingerprint[key] == nil {
			x.filesByFingerprint[key] = map[uint64]*identicalFiles{}
			x.lengthsByHeadHash[read.Start] = append(x.lengthsByHeadHash[read.Start], read.Bytes)
		}
		if group := x.filesByFingerprint[key][read.Middle]; group != nil {
			group.files = append(group.files, k)
		} else {
			x.filesByFingerprint[key][read.Middle] = &identicalFiles{read, []*bookmarkpb.KnownFile{k}}
		}
	}

	for start, lengths := range x.lengthsByHeadHash {
		slices.Sort(lengths)
		x.lengthsByHeadHash[start] = slices.Compact(lengths)
	}
	return x
}

// findPrefixMatches returns the known files whose content is a prefix of file and is longer than longerThan bytes.
// Identical files are grouped.
func (x fingerprintIndex) findPrefixMatches(file prefixHasher, longerThan int64) (found []*identicalFiles, err error) {
	// Fingerprint.Start covers a power of two that depends on the known file's length, so try each of them.
	for _, start := range StartHashes(file.head) {
		for _, n := range x.lengthsByHeadHash[start] {
			if n <= longerThan {
				continue
			}
			found, err = x.appendMatchesOfLength(found, file, n)
			if err == io.EOF {
				return found, nil // the file is shorter than n, and so than all remaining lengths
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return found, nil
}

// appendMatchesOfLength appends to found the known files whose content equals the first n bytes of file.
func (x fingerprintIndex) appendMatchesOfLength(found []*identicalFiles, file prefixHasher, n int64) ([]*identicalFiles, error) {
	ends, err := file.hashHeadAndTail(n)
	byMiddle := x.filesByFingerprint[fingerprintKey{n, ends}]
	withoutMiddle := byMiddle[0] // these known files match on their head and tail alone

	// Reading the middle is expensive, so do it only if there is a hash to compare it with.
	hasMiddleHashes := len(byMiddle) > 1 || len(byMiddle) == 1 && withoutMiddle == nil
	if hasMiddleHashes {
		middle, err := file.hashMiddle(n)
		if err != nil {
			return found, err
		}
		if group := byMiddle[middle]; group != nil {
			found = append(found, group)
		}
	}

	if withoutMiddle != nil {
		found = append(found, withoutMiddle)
	}
	return found, err
}
