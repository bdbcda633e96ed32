package sources

import (
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/source"
)

// This file finds the generations of a log that were written and rotated between two listings. The stream has never
// seen their content, so it distinguishes them from older archives by their names and times, and by the hashes that it
// has recorded (rotation_archives.go).

// modTimeTolerance is how far apart two modification times may be without showing which file is newer. File systems
// have coarse clocks, and a command such as touch changes several files in quick succession.
const modTimeTolerance = 100 * time.Millisecond

// addMissedGenerations follows the rotated files of a log that are newer than all that the stream knows.
func (s *rotationSearch) addMissedGenerations(log *rotatedLog, others []*candidateFile) {
	if !log.isInput {
		return
	}
	inPlace := s.fragmentInPlace(log)
	for _, c := range others {
		if c.isTaken || c.isListed || !log.isOlderThan(c) {
			continue
		}
		// A log that still has its content wasn't rotated, so the file is an archive that was touched or restored.
		// However, if only the log's header is known, a rotation may have moved that header to the file.
		if inPlace != nil && !(inPlace.isOnlyFirstLineOf(c) && s.beginsWith(c, inPlace)) {
			continue
		}
		if !s.repeatsLog(c, log) {
			c.isTaken = true
			s.follow(c, log.path).isFinal = c.isCompressed()
		}
	}
}

// fragmentInPlace returns the known fragment that the file at a log's path continues, or nil.
func (s *rotationSearch) fragmentInPlace(log *rotatedLog) *soughtFragment {
	key := s.listedByPath[log.path].fileKey
	f, added := s.filesByKey[key], s.newFilesByKey[key]
	for _, fragment := range log.fragments {
		if f != nil && f.fragmentID == fragment.id || added != nil && added.continuedID == fragment.id {
			return fragment
		}
	}
	return nil
}

// isOlderThan reports whether a file is a later generation of the log than all its known fragments.
func (log *rotatedLog) isOlderThan(c *candidateFile) bool {
	generation, isCertain := logGeneration(c.path, log.path)
	modifiedAt := c.listing.GetModifiedUnixNanos()
	// A compression may give an old archive a new time. That is harmless if the archive would be recognized, which it
	// isn't if an earlier version found the log. A date in the name settles the order anyway.
	isDated := generation != "" && source.RotationSortKey(generation)[0] > 0
	isTimeTrusted := !c.isCompressed() || log.foundAt > 0 && !isDated

	// Compare the file with the rotated files in which known fragments were found.
	hasPeer := false
	isLaterByName, isLaterByTime := true, true
	for _, fragment := range log.sought {
		peer := fragment.foundIn
		if peer == nil {
			continue
		}
		peerGeneration, isPeerCertain := logGeneration(peer.path, log.path)
		if peerGeneration == "" {
			continue
		}
		if generation == "" || isPeerCertain && !isCertain {
			return false
		}
		hasPeer = true
		isLaterByName = isLaterByName && slices.Compare(source.RotationSortKey(generation), source.RotationSortKey(peerGeneration)) > 0
		isTimeComparable := isTimeTrusted || peer.isCompressed()
		isLaterByTime = isLaterByTime && isTimeComparable && modifiedAt > peer.listing.GetModifiedUnixNanos()+int64(modTimeTolerance)
	}

	if !hasPeer {
		return isCertain && log.foundAt > 0 && modifiedAt > max(log.modifiedAt, log.foundAt) && !log.hadArchive(c)
	}
	// Names alone aren't enough, because logrotate gives the newest file the lowest number, and Log4j the highest. A file
	// whose name is later is read even if it begins like an archive, because a log may repeat itself.
	return modifiedAt >= log.modifiedAt && (isLaterByName || isLaterByTime && !log.hadArchive(c))
}

// repeatsLog reports whether a file only repeats the start of the log's current file, or of one that was rotated.
func (s *rotationSearch) repeatsLog(c *candidateFile, log *rotatedLog) bool {
	if live, isListed := s.listedByPath[log.path]; isListed && s.mayBeCopyOf(c.newFile, live) {
		return true
	}
	return slices.ContainsFunc(log.sought, func(fragment *soughtFragment) bool {
		return fragment.foundIn != nil && s.repeatsStartOfFile(c.newFile, fragment.foundIn.newFile)
	})
}
