package sources

import (
	"fmt"
	"strings"
)

// warnTruncated warns the user once that a file was truncated or overwritten. There is no way to know how much was
// written between the last read and the truncation.
func (f *tailedFile) warnTruncated() {
	if !f.warnedTruncated {
		f.warnedTruncated = true
		f.buffer.warnTruncated(f.displayName, f.maxSeenSize-f.position)
	}
}

// warnTruncated adds the warning for a truncated file. The argument unread is how many bytes are known to be lost.
func (b *Buffer) warnTruncated(name string, unread int64) {
	loss := "bytes written just before that may be lost"
	if unread > 0 {
		loss = fmt.Sprintf("at least %d unread bytes are lost", unread)
	}
	b.AddWarning(fmt.Sprintf("%s was truncated or overwritten, and is read from its start: %s (rotate logs by renaming them)", name, loss))
}

// inodePartOfKey returns the part of a file's key that doesn't depend on its content. A key is an inodeKey followed by
// a firstLineKey, which begins with the last hyphen.
func inodePartOfKey(key string) string { return key[:max(strings.LastIndexByte(key, '-'), 0)] }
