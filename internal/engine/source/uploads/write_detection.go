package uploads

import (
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// FindModifiedFile returns the name of a file that programs have created or changed in the folder that
// FetchWorkDirFiles or FetchPythonModules returns, or "" if it finds none.
func (cache *Cache) FindModifiedFile(job uint64) string {
	if cache == nil {
		return ""
	}
	cache.mu.Lock()
	j := cache.jobsByNumber[job]
	cache.mu.Unlock()
	if j == nil || len(j.programIndexByName) == 0 {
		return ""
	}

	if name := cache.findModifiedFileIn(j.workDir(), &j.workDirWriteDetector); name != "" {
		return name
	}
	if name := cache.findModifiedFileIn(j.moduleFolder(), &j.moduleWriteDetector); name != "" {
		return "/" + name // the path on the client
	}
	return ""
}

// findModifiedFileIn searches one folder, and ignores hidden files, caches and the unchanged copies of uploads.
func (cache *Cache) findModifiedFileIn(path string, detector *sandboxdir.WriteDetector) string {
	folder, err := sandboxdir.Open(path)
	if err != nil { // no program has started
		return ""
	}
	defer folder.Close()
	return detector.FindFile(folder, func(name string) bool {
		return sandboxdir.IsHiddenOrCache(name) || cache.isUnchangedCopy(folder, name)
	})
}

// isUnchangedCopy reports whether an entry is an upload that is still being fetched, or hasn't changed since then.
func (cache *Cache) isUnchangedCopy(folder *sandboxdir.Folder, name string) bool {
	path := folder.Path(name)
	cache.mu.Lock()
	c := cache.copiesByPath[path]
	cache.mu.Unlock()
	if c == nil {
		return false
	}

	select {
	case c.downloadLock <- struct{}{}:
		defer func() { <-c.downloadLock }()
	default:
		return true // an attempt is fetching or checking the copy
	}
	info, err := folder.Lstat(name)
	if err != nil {
		return true // the entry has disappeared, so there is nothing to report
	}
	return info.Size() == c.size && !info.ModTime().After(c.modTime)
}
