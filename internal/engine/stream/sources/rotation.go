package sources

import (
	"cmp"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
)

// A rotation takes a log's content out of the input: it renames the file, or copies and truncates it, and may compress
// the result. The stream may be stopped or busy for several rotations. So after a listing in which a log has lost its
// content or has a new file, and after the first listing, followRotations searches the log's folder:
//
//  1. Each known fragment of the log is looked up by its key, and then by its fingerprint (rotation_candidates.go).
//     It continues in the file that is found, whether or not that file matches the input's pattern.
//  2. A fragment that isn't found has ended. If it is known to have unread bytes, source.on_gap applies.
//  3. Rotated logs that are newer than all known fragments were written and rotated between two listings. They become
//     new fragments (rotation_missed.go), unless they only repeat other files (rotation_copies.go).

// soughtFragment is a known fragment whose file may have left the input.
type soughtFragment struct {
	KnownFile
	id       string
	position int64       // how far the fragment has been read
	tracked  *tailedFile // nil if the fragment isn't followed now
	// wasInInput means that the fragment's file was in the previous listing, which may be one of an earlier run.
	wasInInput bool
	// successor is the new file that begins with the fragment's content, and continues it unless a better one is found.
	successor *newFile
	foundIn   *candidateFile
	// earlierCopyBytes is the size of a copy that lacks the fragment's last lines, if only such a copy was found.
	earlierCopyBytes int64
}

// isContinuedInFull reports whether the successor is long enough to contain all that the fragment is known to have.
func (s *soughtFragment) isContinuedInFull() bool {
	return s.successor != nil && s.successor.size >= s.SeenBytes
}

func (s *soughtFragment) hasUnreadBytes() bool { return s.SeenBytes > s.position }

// earliestModifiedSecond returns the earliest modification time that a file with the fragment's content is expected to
// have, in Unix seconds. It is 0 if the file is needed, and so should be found whatever its time.
func (s *soughtFragment) earliestModifiedSecond() int64 {
	if s.hasUnreadBytes() {
		return 0
	}
	return s.ModifiedAt / int64(time.Second)
}

// isFinishedIn reports whether a file is known to add nothing to a fragment that has left the input earlier.
func (s *soughtFragment) isFinishedIn(c *candidateFile) bool {
	if s.wasInInput || s.hasUnreadBytes() {
		return false
	}
	return c.size == s.position || c.isCompressed() && c.listing.GetModifiedUnixNanos() <= s.ModifiedAt
}

// rotatedLog is a log that may have been rotated, with the fragments that have been its content.
type rotatedLog struct {
	path      string
	fragments []*soughtFragment
	sought    []*soughtFragment // the fragments whose files are not in the listing
	// modifiedAt and foundAt are the latest such times of the log's known files; see KnownFile.
	modifiedAt, foundAt int64
	// isInput is false if the stream has only read files with names such as data.csv.1, which may be no log at all.
	isInput bool
}

// rotationSearch holds what followRotations knows about the last listing.
type rotationSearch struct {
	*tailer
	inputs              *source.InputFolderSet
	newFiles            []newFile
	newFilesByKey       map[string]*newFile
	listedByPath        map[string]listingEntry // by newFile.path
	listedPathsByFolder map[string][]string
	isKeyListed         map[string]bool
	isKeyInUse          map[string]bool // the keys of the listed files that continue a fragment
	// unlisted are the files outside the listing that must be followed too.
	unlisted []newFile
}

// followRotations finds the content that has left the input. It returns the files that the stream must begin to follow:
// those that it has found, oldest first, and then the given ones.
func (t *tailer) followRotations(inputs *source.InputFolderSet, newFiles []newFile, currentPath func(string) string) ([]newFile, error) {
	if t.hasListedOnce && len(newFiles) == 0 && !t.hasPendingSearch() {
		return nil, nil
	}
	s := t.newRotationSearch(inputs, newFiles)

	logsByFolder := map[string][]*rotatedLog{}
	for _, log := range s.findChangedLogs(currentPath) {
		logsByFolder[filepath.Dir(log.path)] = append(logsByFolder[filepath.Dir(log.path)], log)
	}
	for _, folder := range slices.Sorted(maps.Keys(logsByFolder)) {
		if err := s.followLogs(folder, logsByFolder[folder]); err != nil {
			return nil, err
		}
	}

	slices.SortStableFunc(s.unlisted, compareAge)
	isAdopted := func(added newFile) bool { return t.filesByKey[added.fileKey] != nil }
	return slices.DeleteFunc(slices.Concat(s.unlisted, s.newFiles), isAdopted), nil
}

// listingByKnownPath returns the last listing by newFile.path.
func (t *tailer) listingByKnownPath(inputs *source.InputFolderSet) map[string]listingEntry {
	byPath := make(map[string]listingEntry, len(t.lastListing))
	for _, entry := range t.lastListing {
		byPath[inputs.BookmarkPath(entry.listing)] = entry
	}
	return byPath
}

func (t *tailer) hasPendingSearch() bool {
	return slices.ContainsFunc(t.trackedFiles, func(f *tailedFile) bool { return f.needsSearch })
}

func (t *tailer) newRotationSearch(inputs *source.InputFolderSet, newFiles []newFile) *rotationSearch {
	s := &rotationSearch{
		tailer: t, inputs: inputs, newFiles: newFiles, newFilesByKey: map[string]*newFile{},
		listedByPath: t.listingByKnownPath(inputs), isKeyListed: map[string]bool{}, isKeyInUse: map[string]bool{},
	}
	s.listedPathsByFolder = map[string][]string{}
	for path, entry := range s.listedByPath {
		s.listedPathsByFolder[filepath.Dir(path)] = append(s.listedPathsByFolder[filepath.Dir(path)], path)
		s.isKeyListed[entry.fileKey] = true
		s.isKeyInUse[entry.fileKey] = t.filesByKey[entry.fileKey] != nil
	}
	for i, added := range newFiles {
		s.newFilesByKey[added.fileKey] = &newFiles[i]
		s.isKeyInUse[added.fileKey] = added.continuedID != ""
	}
	return s
}

// findChangedLogs returns the logs whose folders must be searched. The optional function currentPath maps the paths of
// an input that has moved.
func (s *rotationSearch) findChangedLogs(currentPath func(string) string) []*rotatedLog {
	known := s.buffer.allKnownFiles().Files
	tracked := map[string]*tailedFile{}
	successors := map[string]*newFile{}
	hasChanged := map[string]bool{}
	for _, f := range s.trackedFiles {
		tracked[f.fragmentID] = f
		if f.needsSearch {
			hasChanged[known[f.fragmentID].logPath()] = true
		}
	}
	for i, added := range s.newFiles {
		successors[added.continuedID] = &s.newFiles[i]
		hasChanged[pathBeforeRotation(added.path)] = true
	}
	inputFolders := map[string]bool{}
	for _, folder := range s.inputs.Folders {
		inputFolders[folder.GetPath()] = true
	}

	logs := map[string]*rotatedLog{}
	for id, file := range known {
		file = file.movedBy(currentPath)
		path := file.logPath()
		_, isInInput := fileid.DeepestEnclosingFolder(inputFolders, path)
		if path == "" || !isInInput || s.hasListedOnce && !hasChanged[path] {
			continue
		}
		if logs[path] == nil {
			logs[path] = &rotatedLog{path: path}
		}
		logs[path].add(&soughtFragment{
			KnownFile: file, id: id, position: max(s.startPositions[id], file.SkippedBytes),
			tracked: tracked[id], wasInInput: !file.IsMissing, successor: successors[id],
		})
	}
	return slices.SortedFunc(maps.Values(logs), func(a, b *rotatedLog) int { return cmp.Compare(a.path, b.path) })
}

// add records a known fragment of the log, and seeks it unless its file is in the listing.
func (log *rotatedLog) add(fragment *soughtFragment) {
	log.fragments = append(log.fragments, fragment)
	log.modifiedAt = max(log.modifiedAt, fragment.ModifiedAt)
	log.foundAt = max(log.foundAt, fragment.FoundAt)
	log.isInput = log.isInput || fragment.lastPath() == log.path

	isListed := fragment.isContinuedInFull() && fragment.successor.fileKey == fragment.fileKey(fragment.id)
	if f := fragment.tracked; f != nil {
		fragment.position = f.position
		isListed = !f.isMissing
	}
	if !isListed && fragment.EndsHash != 0 {
		log.sought = append(log.sought, fragment)
	}
}

// followLogs searches a folder for the fragments of its logs, and acts on the result.
func (s *rotationSearch) followLogs(folder string, logs []*rotatedLog) error {
	candidates, err := s.searchFolder(folder, logs)
	if err != nil {
		return err
	}
	othersByLog := map[string][]*candidateFile{}
	for _, c := range candidates {
		for _, path := range namesBeforeRotation(c.path) {
			if !c.isTaken {
				othersByLog[path] = append(othersByLog[path], c)
			}
		}
	}

	for _, log := range logs {
		s.addEarlierCopies(log, othersByLog[log.path])
		for _, fragment := range log.sought {
			if err := s.continueOrEnd(fragment); err != nil {
				return err
			}
		}
		s.addMissedGenerations(log, othersByLog[log.path])
	}
	return nil
}

// continueOrEnd makes a fragment continue in the file in which it was found, or else ends it.
func (s *rotationSearch) continueOrEnd(fragment *soughtFragment) error {
	f, c := fragment.tracked, fragment.foundIn
	if fragment.isContinuedInFull() && c != nil && s.isBackup(c, fragment) {
		c = nil
	}

	switch {
	case c == nil && fragment.successor != nil:
		return s.reportGap(fragment.id, fragment.successor.listing.GetName(), fragment.successor.size)
	case f != nil && f.file != nil: // the open file remains readable
	case c == nil:
		return s.endFragment(fragment)
	case c.path == fragment.lastPath() && !c.isListed: // the file wasn't rotated, but the input has changed
	case f != nil:
		s.switchFile(f, c.newFile)
	case c.isListed || !fragment.isFinishedIn(c):
		if fragment.successor != nil {
			fragment.successor.continuedID = ""
		}
		added := s.follow(c, fragment.lastPath())
		added.continuedID = fragment.id
		added.isFinal = c.isCompressed() || c.fileKey != fragment.fileKey(fragment.id)
	}
	return nil
}

// follow arranges for a candidate to be followed, and returns its entry. The caller must not keep the entry.
func (s *rotationSearch) follow(c *candidateFile, formerPath string) *newFile {
	if added := s.newFilesByKey[c.fileKey]; added != nil {
		return added
	}
	added := c.newFile
	added.formerPath = formerPath
	added.displayName = s.nameForUser(formerPath)
	s.unlisted = append(s.unlisted, added)
	return &s.unlisted[len(s.unlisted)-1]
}

// switchFile makes a followed fragment, whose file is closed, continue in another file.
func (t *tailer) switchFile(f *tailedFile, to newFile) {
	if t.filesByKey[f.fileKey] == f {
		delete(t.filesByKey, f.fileKey)
	}
	t.filesByKey[to.fileKey] = f
	f.isFinal = f.isFinal || to.fileKey != f.fileKey
	f.fileKey = to.fileKey
	f.isOverwritten = false
	f.isOutsideInput = true
	f.maxSeenSize = min(f.maxSeenSize, to.size)
	if to.isCompressed() { // reading them again would restart the decompression for each chunk
		f.lastReadBytes = nil
	}
	t.updateFromListing(f, to.listing, to.size)
	t.buffer.MarkHasInput(f.fragmentID)
}

// endFragment handles a fragment whose content is nowhere in its folder.
func (s *rotationSearch) endFragment(fragment *soughtFragment) error {
	f := fragment.tracked
	name := s.nameForUser(fragment.lastPath())
	end := max(fragment.position, fragment.earlierCopyBytes)
	if f != nil {
		f.isOutsideInput = false
		f.isFinal = false
		f.closeUntilGrown()
		if f.hasPendingMultilineRecord() { // advanceFile delivers it
			end = max(end, f.readOffset)
		}
	}
	if err := s.reportGap(fragment.id, name, end); err != nil {
		return err
	}

	wasOverwritten := s.wasReplacedInPlace(fragment)
	if wasOverwritten && fragment.SeenBytes <= end && fragment.earlierCopyBytes == 0 {
		s.buffer.AddNote(note.FileTruncated.New("file", name))
	}
	s.buffer.updateKnownFile(fragment.id, func(known *KnownFile) {
		known.SeenBytes = min(known.SeenBytes, max(fragment.position, fragment.SkippedBytes))
		if f != nil && f.isOverwritten { // the file is new even if it gets the same content again
			known.EndsHash = 0
		}
	})
	if fragment.position <= fragment.SkippedBytes && f == nil { // the driver has no position for it, and can't forget it
		s.buffer.deleteKnownFile(fragment.id)
	}
	return nil
}

// wasReplacedInPlace reports whether a fragment has just lost its path to other content.
func (s *rotationSearch) wasReplacedInPlace(fragment *soughtFragment) bool {
	if f := fragment.tracked; f != nil && f.isOverwritten {
		return true
	}
	if _, isListed := s.listedByPath[fragment.lastPath()]; isListed || !fragment.wasInInput {
		return fragment.wasInInput
	}
	_, err := s.source.DataRoots.Stat(fragment.lastPath()) // an empty file isn't listed
	return err == nil
}

// nameForUser returns a path as a listing would spell it.
func (s *rotationSearch) nameForUser(path string) string {
	for _, folder := range s.inputs.Folders {
		if rest, isInside := strings.CutPrefix(path, folder.GetPath()+"/"); isInside {
			return filepath.Join(folder.GetSpelling(), rest)
		}
	}
	return path
}
