package sources

import "strings"

// list records which fragments still have a file. It returns the fragments that were passed to Forget since the
// last call.
func (b *Buffer) list(existing map[string]bool) (forgotten []string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.listed = existing
	forgotten = b.forgotten
	b.forgotten = nil
	return forgotten
}

// Deleted returns the fragments whose files no longer exist. If the source found no file at all, the result
// `known` is false, because the disk may merely be unmounted.
func (b *Buffer) Deleted(among Positions) (deleted []string, known bool) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for fragment := range among {
		if isFile(fragment) && !b.listed[fragment] {
			deleted = append(deleted, fragment)
		}
	}
	return deleted, len(b.listed) > 0
}

// isFile reports whether a fragment is a file. The names of partitions and pipes contain a slash.
func isFile(fragment string) bool { return fragment != filled && !strings.Contains(fragment, "/") }

// Forget frees the state that the buffer and the source keep for a deleted file.
func (b *Buffer) Forget(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	delete(b.fragments, fragment)
	delete(b.rested, fragment)
	delete(b.names, fragment)
	delete(b.rotated, fragment)
	delete(b.known.Files, fragment)
	delete(b.unread, fragment)
	b.forgotten = append(b.forgotten, fragment)
}
