package source

import (
	"context"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// maxSkew is how far a file server's clock may lag behind the local clock. S3 refuses requests if the clocks
	// differ by more.
	maxSkew = 15 * time.Minute
	// maxIdleProbes limits how many nested output folders are checked for a commit when the listing saw no sign of
	// a running job in them.
	maxIdleProbes = 16
	// maxDistantEntries limits how many entries are read in the search for staging folders. It applies to a local
	// folder that is only an ancestor of the input.
	maxDistantEntries = 5000
)

// outputs collects the folders that may be a job's output, and in which a commit would change the result of a
// listing.
type outputs struct {
	roots  *roots.Roots
	began  time.Time
	waited bool // the listing had to wait for an unfinished commit

	lock sync.Mutex
	// folders is the set of these folders. The value is the folder's modification time if the folder is local, was
	// listed, and had no staging folder. Otherwise it is the zero time.
	folders map[string]time.Time
	distant map[string]bool // the folders that contain no input files and no partitions of the input
}

func newOutputs(r *roots.Roots) *outputs {
	return &outputs{roots: r, began: time.Now(), folders: map[string]time.Time{}, distant: map[string]bool{}}
}

// isRecent reports whether a change may have come after the listing's start.
func (m *outputs) isRecent(change time.Time) bool { return change.After(m.began.Add(-maxSkew)) }

// addWithParents adds a folder and its parents, because the folder may be a partition or another part of an
// output.
func (m *outputs) addWithParents(folder string) { m.addUpwards(folder, false) }

func isPartition(folder string) bool { return strings.Contains(filepath.Base(folder), "=") }

// addUpwards is like addWithParents. If isDistant is true, it also records the folders in m.distant.
func (m *outputs) addUpwards(folder string, isDistant bool) {
	m.lock.Lock()
	defer m.lock.Unlock()
	for ; ; folder = location.Dir(folder) {
		if _, known := m.folders[folder]; known && (isDistant || !m.distant[folder]) {
			return
		}
		m.folders[folder] = time.Time{}
		m.distant[folder] = isDistant
		isDistant = isDistant || !isPartition(folder)
	}
}

// addListed adds a local folder that was listed. The caller must have obtained info before it read the folder's
// entries.
func (m *outputs) addListed(folder string, info fs.FileInfo, entries []fs.DirEntry) {
	delete(m.distant, folder)
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), StagingPrefix) }) {
		m.folders[folder] = time.Time{}
	} else if _, known := m.folders[folder]; !known {
		m.folders[folder] = info.ModTime()
	}
}

// addNested adds an output folder that the listing of a bucket came across.
func (m *outputs) addNested(folder string, isActive bool) {
	m.lock.Lock()
	defer m.lock.Unlock()
	if isActive || len(m.folders) < maxIdleProbes {
		m.folders[folder] = time.Time{}
	}
}

// probe checks the folders for commits, and fails if a commit is unfinished. It returns the folders in which a
// commit may have ended since the listing began. Each folder maps to the time of its success mark, or of its
// newest receipt. Folders that the process lacks permission to list are ignored.
func (m *outputs) probe(ctx context.Context) (map[string]int64, error) {
	folders := slices.Sorted(maps.Keys(m.folders))
	marks := map[string]int64{}
	var o Options
	if slices.ContainsFunc(folders, location.IsURL) {
		o.Threads = bucket.Requests
	}
	return marks, o.each(ctx, len(folders), func(i int) error {
		probe := m.probeFolder
		if location.IsURL(folders[i]) {
			probe = m.probeBucket
		}
		mark, changed, err := probe(ctx, folders[i])
		m.lock.Lock()
		defer m.lock.Unlock()
		if changed {
			marks[folders[i]] = mark
		}
		return err
	})
}

func (m *outputs) probeFolder(_ context.Context, folder string) (mark int64, changed bool, _ error) {
	info, err := m.roots.Stat(folder)
	if err != nil || info.ModTime().Equal(m.folders[folder]) {
		return 0, false, nil
	}
	jobs, receipts := m.signsOfJobs(folder)
	for _, job := range jobs {
		for _, suffix := range []string{"", UndoneSuffix} {
			path := filepath.Join(folder, StagingPrefix+job+suffix, RecordName)
			record, err := m.roots.Lstat(path)
			if failure := processor.IOFailure(err); failure != nil {
				return 0, false, failure
			}
			if err != nil {
				continue
			}
			// Ignore a commit record that another user has planted in a shared folder such as /tmp.
			if isPlanted := info.Mode()&fs.ModeSticky != 0 && private.CheckOwner(path, record) != nil; !isPlanted {
				return 0, false, unfinished(folder, job)
			}
		}
	}
	if success, err := m.roots.Lstat(filepath.Join(folder, SuccessMark)); err == nil {
		mark = success.ModTime().UnixNano()
		receipts = nil
	}
	for _, name := range receipts {
		if receipt, err := m.roots.Lstat(filepath.Join(folder, name)); err == nil {
			mark = max(mark, receipt.ModTime().UnixNano())
		}
	}
	// Use the folder's modification time. An undone commit changes that time, but leaves the old success mark.
	info, err = m.roots.Stat(folder)
	isOutput := mark != 0 || len(jobs) > 0
	return mark, isOutput && err == nil && m.isRecent(info.ModTime()), nil
}

// signsOfJobs lists the jobs that have a staging folder in the given local folder, and the names of its receipts.
// That folder may have very many entries.
func (m *outputs) signsOfJobs(folder string) (jobs, receipts []string) {
	dir, err := m.roots.Open(folder)
	if err != nil {
		return nil, nil
	}
	defer dir.Close()
	for read := 0; err == nil && (read < maxDistantEntries || !m.distant[folder]); read += pageKeys {
		var names []string
		names, err = dir.Readdirnames(pageKeys)
		for _, name := range names {
			if job, ok := StagedJob(name); ok {
				jobs = append(jobs, job)
			} else if endsCommit(name) {
				receipts = append(receipts, name)
			}
		}
	}
	return jobs, receipts
}

// probeBucket probes a folder in a bucket. It takes one request, plus one for each job that has a staging folder.
func (m *outputs) probeBucket(ctx context.Context, folder string) (mark int64, changed bool, _ error) {
	b, key, err := m.roots.Bucket(folder)
	if err != nil {
		return 0, false, nil
	}
	prefix := folderPattern(key).folder
	for o, err := range b.List(ctx, prefix+"_", "", true) {
		name := strings.TrimSuffix(strings.TrimPrefix(o.Key, prefix), "/")
		if job, ok := StagedJob(name); ok && o.Folder {
			var open bool
			open, err = hasRecord(ctx, b, o.Key)
			if open {
				return 0, false, unfinished(folder, job)
			}
			changed = true // the staging folder's commit may have ended just now
		} else if endsCommit(name) {
			mark = max(mark, o.Modified.UnixNano())
			changed = changed || m.isRecent(o.Modified)
		}
		if failsAllKeys(err) {
			return 0, false, err
		}
	}
	return mark, changed, nil
}

// hasRecord reports whether a staging folder's commit is unfinished.
func hasRecord(ctx context.Context, b bucket.Bucket, staging string) (bool, error) {
	if record, err := b.Stat(ctx, staging+RecordName); err != nil || record.Size == 0 {
		return false, err
	}
	_, err := b.Stat(ctx, staging+MarkerName)
	return err == nil, err
}
