package sources

import (
	"cmp"
	"maps"

	"github.com/millrace/millrace/internal/engine/source"
)

// markRotated marks the files whose former path now belongs to another followed file.
func (b *Buffer) markRotated(tails []*tail) {
	current := make(map[string]*tail, len(tails))
	for _, t := range tails {
		if !t.gone {
			current[t.of.GetPath()] = t
		}
	}
	b.lock.Lock()
	defer b.lock.Unlock()
	for _, t := range tails {
		if successor := current[t.formerPath]; successor != nil && successor != t {
			b.rotated[t.id] = true
		}
	}
}

// formerPath returns the path of a file before any log rotation.
func formerPath(path string) string { return cmp.Or(source.BeforeRotation(path), path) }

// Rotated returns the fragments whose files were replaced by a log rotation.
func (b *Buffer) Rotated() map[string]bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	return maps.Clone(b.rotated)
}
