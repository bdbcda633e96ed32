package sources

import (
	"cmp"
	"maps"

	"github.com/millrace/millrace/internal/engine/source"
)

// markRotatedFiles marks the files whose former path now belongs to another followed file.
func (b *Buffer) markRotatedFiles(tails []*tailedFile) {
	current := make(map[string]*tailedFile, len(tails))
	for _, t := range tails {
		if !t.isMissing {
			current[t.listing.GetPath()] = t
		}
	}
	b.lock.Lock()
	defer b.lock.Unlock()
	for _, t := range tails {
		if successor := current[t.pathBeforeRotation]; successor != nil && successor != t {
			b.rotatedFiles[t.fragmentID] = true
		}
	}
}

// pathBeforeRotation returns the path of a file before any log rotation.
func pathBeforeRotation(path string) string { return cmp.Or(source.PathBeforeRotation(path), path) }

// RotatedFiles returns the fragments whose files were replaced by a log rotation.
func (b *Buffer) RotatedFiles() map[string]bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	return maps.Clone(b.rotatedFiles)
}
