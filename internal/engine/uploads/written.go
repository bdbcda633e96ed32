package uploads

import (
	"github.com/millrace/millrace/internal/engine/sandboxdir"
)

// FindWritten returns the name of a file that programs have created or changed in the folder that Programs or
// ModuleRoot returns, or "" if it finds none.
func (u *Uploads) FindWritten(job uint64) string {
	if u == nil {
		return ""
	}
	u.mu.Lock()
	j := u.jobs[job]
	u.mu.Unlock()
	if j == nil || len(j.programs) == 0 {
		return ""
	}

	if name := u.findWrittenIn(j.programFolder(), &j.writes); name != "" {
		return name
	}
	if name := u.findWrittenIn(j.moduleFolder(), &j.moduleWrites); name != "" {
		return "/" + name // the path on the client
	}
	return ""
}

func (u *Uploads) findWrittenIn(path string, writes *sandboxdir.WriteDetector) string {
	folder, err := sandboxdir.Open(path)
	if err != nil { // no program has started
		return ""
	}
	defer folder.Close()
	return writes.FindFile(folder, func(name string) bool {
		return sandboxdir.IsHiddenOrCache(name) || u.isUnchangedCopy(folder, name)
	})
}

// isUnchangedCopy reports whether an entry is an upload that is still being fetched, or hasn't changed since then.
func (u *Uploads) isUnchangedCopy(folder *sandboxdir.Folder, name string) bool {
	path := folder.Path(name)
	u.mu.Lock()
	c := u.copies[path]
	u.mu.Unlock()
	if c == nil {
		return false
	}

	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	default:
		return true
	}
	info, err := folder.Lstat(name)
	return err != nil || info.Size() == c.size && !info.ModTime().After(c.modTime)
}
