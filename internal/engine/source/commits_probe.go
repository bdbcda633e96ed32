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

	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/private"
)

const (
	// maxSkew is how far the clock of a file server may be behind. S3 refuses requests beyond that.
	maxSkew = 15 * time.Minute
	// maxIdleProbes limits how many nested output folders are probed although the listing saw no active job in
	// them.
	maxIdleProbes = 16
	// maxDistantEntries limits the search for staging folders in a local folder that merely lies above the input.
	maxDistantEntries = 5000
)

// outputs has the folders in which a commit would change the result of one listing.
type outputs struct {
	roots  *roots.Roots
	began  time.Time
	waited bool // a commit was unfinished after the listing

	lock sync.Mutex
	// folders maps each folder to its modification time if it is local, was listed, and had no staging folder.
	// Other folders have the zero time.
	folders map[string]time.Time
	distant map[string]bool // the folders that hold neither input files nor their partitions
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

// addUpwards is like addWithParents, but can mark the folders as distant.
func (m *outputs) addUpwards(folder string, isDistant bool) {
	m.lock.Lock()
	defer m.lock.Unlock()
	for ; ; folder = location.Dir(folder) {
		if _, known := m.folders[folder]; known && (isDistant || !m.distant[folder]) {
			return
		}
		m.folders[folder], m.distant[folder] = time.Time{}, isDistant
		isDistant = isDistant || !isPartition(folder)
	}
}

// addListed adds a local folder that was listed. The caller must have read info before entries.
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

// probe fails if a folder has an unfinished commit. It returns the folders in which a commit may have ended
// since the listing began, with the times of their success marks. It ignores folders that it may not list.
func (m *outputs) probe(ctx context.Context) (map[string]int64, error) {
	folders, marks := slices.Sorted(maps.Keys(m.folders)), map[string]int64{}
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
	jobs := m.stagedJobs(folder)
	for _, job := range jobs {
		for _, suffix := range []string{"", UndoneSuffix} {
			path := filepath.Join(folder, StagingPrefix+job+suffix, RecordName)
			record, err := m.roots.Lstat(path)
			if err != nil {
				continue
			}
			if isPlanted := info.Mode()&fs.ModeSticky != 0 && private.CheckOwner(path, record) != nil; !isPlanted { // another user's file in a folder such as /tmp
				return 0, false, unfinished(folder, job)
			}
		}
	}
	if success, err := m.roots.Lstat(filepath.Join(folder, SuccessMark)); err == nil {
		mark = success.ModTime().UnixNano()
	}
	info, err = m.roots.Stat(folder) // an undone commit leaves the old mark, but changes the folder's time
	isOutput := mark != 0 || len(jobs) > 0
	return mark, isOutput && err == nil && m.isRecent(info.ModTime()), nil
}

// stagedJobs lists the jobs that have a staging folder in a local folder, which may be large.
func (m *outputs) stagedJobs(folder string) (jobs []string) {
	dir, err := m.roots.Open(folder)
	if err != nil {
		return nil
	}
	defer dir.Close()
	for read := 0; err == nil && (read < maxDistantEntries || !m.distant[folder]); read += pageKeys {
		var names []string
		names, err = dir.Readdirnames(pageKeys)
		for _, name := range names {
			if job, ok := StagedJob(name); ok {
				jobs = append(jobs, job)
			}
		}
	}
	return jobs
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
			if open, err = hasRecord(ctx, b, o.Key); open {
				return 0, false, unfinished(folder, job)
			}
			changed = true // its commit may have ended just now
		} else if name == SuccessMark {
			mark, changed = o.Modified.UnixNano(), changed || m.isRecent(o.Modified)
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
