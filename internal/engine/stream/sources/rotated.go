package sources

import (
	"cmp"
	"maps"

	"github.com/millrace/millrace/internal/engine/source"
)

// markRotatedFiles marks the files whose former path now belongs to another followed file. For example, app.log.1 is
// marked once a new app.log exists. The watermark doesn't extend the idle timeout of such files.
func (b *Buffer) markRotatedFiles(files []*tailedFile) {
	filesByPath := make(map[string]*tailedFile, len(files))
	for _, f := range files {
		if !f.isMissing {
			filesByPath[f.listing.GetPath()] = f
		}
	}

	b.lock.Lock()
	defer b.lock.Unlock()
	for _, f := range files {
		if successor := filesByPath[f.pathBeforeRotation]; successor != nil && successor != f {
			b.rotatedFiles[f.fragmentID] = true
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
