package sources

import "strings"

// This file lets a stream forget deleted files, so that its state doesn't grow forever when logs are rotated. After
// each listing, the source reports which files exist. The driver finds the others with DeletedFiles, and passes them to
// ForgetFragment when it no longer needs their positions. The source drops its own state at its next listing.

// setExistingFiles records which fragments still have a file. It returns the fragments that were passed to
// ForgetFragment since the last call.
func (b *Buffer) setExistingFiles(existing map[string]bool) (forgotten []string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.existingFiles = existing
	forgotten = b.forgottenFragments
	b.forgottenFragments = nil
	return forgotten
}

// DeletedFiles returns the fragments whose files no longer exist. If the source found no file at all, the result
// known is false, because the disk may merely be unmounted.
func (b *Buffer) DeletedFiles(among Positions) (deleted []string, known bool) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for fragment := range among {
		if isFileFragment(fragment) && !b.existingFiles[fragment] {
			deleted = append(deleted, fragment)
		}
	}
	return deleted, len(b.existingFiles) > 0
}

// isFileFragment reports whether a fragment is a file. The names of partitions and pipes contain a slash.
func isFileFragment(fragment string) bool {
	return fragment != backfillDoneFragment && !strings.Contains(fragment, "/")
}

// ForgetFragment frees the state that the buffer and the source keep for a deleted file.
func (b *Buffer) ForgetFragment(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	delete(b.idleSince, fragment)
	delete(b.lastSeenEmptyAt, fragment)
	delete(b.fileNames, fragment)
	delete(b.rotatedFiles, fragment)
	delete(b.knownFiles.Files, fragment)
	delete(b.unreadByFragment, fragment)
	b.forgottenFragments = append(b.forgottenFragments, fragment)
}
