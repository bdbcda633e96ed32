package sandboxdir

import (
	"io/fs"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

// A program controls the size of its folders, so the time for searching them is limited.
const (
	// maxSearchTime is the time after which a single search gives up.
	maxSearchTime = time.Second
	// searchBackoffFactor limits repeated searches to 1/searchBackoffFactor of the elapsed time.
	searchBackoffFactor = 20
	// searchBurstBudget is the search time that can be saved up, so that a small folder is still searched after a job's
	// last batch if another batch has just ended.
	searchBurstBudget = 200 * time.Millisecond
)

// PythonCacheDirName is the name of the folders in which Python caches bytecode.
const PythonCacheDirName = "__pycache__"

// IsHiddenOrCache reports whether an entry is of a kind that tools create for themselves, and that no user will miss.
func IsHiddenOrCache(name string) bool {
	base := filepath.Base(name)
	return strings.HasPrefix(base, ".") || base == PythonCacheDirName
}

// WriteDetector looks for files that programs have written into one temporary folder, so that the user can be warned
// before the files are lost. The zero value is ready to use, and is safe for concurrent use.
type WriteDetector struct {
	mu           sync.Mutex
	nextSearchAt time.Time // FindFile doesn't search before this time
}

// FindFile returns the name of a regular file below the folder, or "" if it finds none within its time limits. It
// skips the files and subfolders for which ignore returns true, and doesn't follow links. Call it after each batch.
func (d *WriteDetector) FindFile(f *Folder, ignore func(name string) bool) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	began := time.Now()
	if began.Before(d.nextSearchAt) {
		return ""
	}

	found := f.findFileWithDeadline(began.Add(maxSearchTime), ignore)

	// Rate-limit the searches like a token bucket. Each search postpones nextSearchAt by a multiple of its duration, so
	// a search of 10 ms costs 200 ms. Idle time counts as credit, but for at most searchBurstBudget of searching.
	if earliest := began.Add(-searchBackoffFactor * searchBurstBudget); d.nextSearchAt.Before(earliest) {
		d.nextSearchAt = earliest
	}
	d.nextSearchAt = d.nextSearchAt.Add(searchBackoffFactor * time.Since(began))
	return found
}

// findFileWithDeadline searches breadth first. Unlike fs.WalkDir, it never loads a whole listing, which could be huge.
// It skips folders that it cannot read, because programs may be removing them.
func (f *Folder) findFileWithDeadline(deadline time.Time, ignore func(name string) bool) string {
	const maxQueuedFolders = 10_000
	for queue := []string{"."}; len(queue) > 0 && time.Now().Before(deadline); queue = queue[1:] {
		listing, _, err := f.OpenFile(queue[0])
		if err != nil {
			continue
		}

		for err == nil && time.Now().Before(deadline) {
			var entries []fs.DirEntry
			entries, err = listing.ReadDir(readDirBatchSize)
			for _, entry := range entries {
				switch name := filepath.Join(queue[0], entry.Name()); {
				case ignore(name):
				case entry.Type().IsRegular():
					listing.Close()
					return name
				case entry.IsDir() && len(queue) < maxQueuedFolders:
					queue = append(queue, name)
				}
			}
		}
		listing.Close()
	}
	return ""
}
