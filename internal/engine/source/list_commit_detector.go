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

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file detects whether a job committed output to a folder while that folder was being listed; see
// listCommittedFiles. It works in two phases:
//
//  1. During the listing, the add methods collect every folder in which a commit could affect the result. These include
//     the ancestors of the input, because the input may be one partition of an output.
//  2. Afterwards, findRecentCommits examines each folder. A staging folder with a commit record means that a commit is
//     unfinished. A recent _SUCCESS file or receipt means that one may have ended during the listing.

const (
	// maxClockSkew is how far a file server's clock may lag behind the local clock. S3 refuses requests if the clocks
	// differ by more.
	maxClockSkew = 15 * time.Minute
	// maxIdleFolderChecks limits how many nested output folders are checked for a commit when the listing saw no sign of
	// a running job in them.
	maxIdleFolderChecks = 16
	// maxAncestorFolderEntries limits how many entries are read in the search for staging folders. It applies to a local
	// folder that is only an ancestor of the input.
	maxAncestorFolderEntries = 5000
)

// commitDetector collects the folders that may be a job's output, and in which a commit would change the result of a
// listing.
type commitDetector struct {
	roots              *dataroots.Roots
	listingStartedAt   time.Time
	hasWaitedForCommit bool // the listing had to wait for an unfinished commit

	lock sync.Mutex
	// modTimeByFolder is the set of these folders. The value is the folder's modification time if the folder is local, was
	// listed, and had no staging folder. Otherwise it is the zero time.
	modTimeByFolder map[string]time.Time
	isAncestorOnly  map[string]bool // the folders that contain no input files and no partitions of the input
}

func newCommitDetector(r *dataroots.Roots) *commitDetector {
	return &commitDetector{
		roots: r, listingStartedAt: time.Now(), modTimeByFolder: map[string]time.Time{},
		isAncestorOnly: map[string]bool{},
	}
}

// mayBeAfterListingStart reports whether a change may have come after the listing's start.
func (d *commitDetector) mayBeAfterListingStart(change time.Time) bool {
	return change.After(d.listingStartedAt.Add(-maxClockSkew))
}

// addFolderAndParents adds a folder and its parents, because the folder may be a partition or another part of an
// output.
func (d *commitDetector) addFolderAndParents(folder string) { d.addFoldersUpToRoot(folder, false) }

func isPartitionFolder(folder string) bool { return strings.Contains(filepath.Base(folder), "=") }

// addFoldersUpToRoot adds a folder and its ancestors. The argument isAncestorOnly applies to the first folder. It
// becomes true above the first folder that is not a partition: for out/year=2026, it is false for out and true for the
// parents of out.
func (d *commitDetector) addFoldersUpToRoot(folder string, isAncestorOnly bool) {
	d.lock.Lock()
	defer d.lock.Unlock()
	for ; ; folder = location.Dir(folder) {
		// Stop at a known folder, unless it was known only as an ancestor and is now more than that. The root is its
		// own parent, so the loop ends there at the latest.
		if _, known := d.modTimeByFolder[folder]; known && (isAncestorOnly || !d.isAncestorOnly[folder]) {
			return
		}
		d.modTimeByFolder[folder] = time.Time{}
		d.isAncestorOnly[folder] = isAncestorOnly
		isAncestorOnly = isAncestorOnly || !isPartitionFolder(folder)
	}
}

// addListedLocalFolder adds a local folder that was listed. The caller must have obtained info before it read the
// folder's entries.
func (d *commitDetector) addListedLocalFolder(folder string, info fs.FileInfo, entries []fs.DirEntry) {
	delete(d.isAncestorOnly, folder)
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), StagingFolderPrefix) }) {
		d.modTimeByFolder[folder] = time.Time{}
	} else if _, known := d.modTimeByFolder[folder]; !known {
		d.modTimeByFolder[folder] = info.ModTime()
	}
}

// addNestedOutputFolder adds an output folder that the listing of a bucket came across.
func (d *commitDetector) addNestedOutputFolder(folder string, isActive bool) {
	d.lock.Lock()
	defer d.lock.Unlock()
	if isActive || len(d.modTimeByFolder) < maxIdleFolderChecks {
		d.modTimeByFolder[folder] = time.Time{}
	}
}

// findRecentCommits checks the folders for commits, and fails if a commit is unfinished. It returns the folders in
// which a commit may have ended since the listing began. Each folder maps to the time of its _SUCCESS file, or of its
// newest receipt. Folders that the process lacks permission to list are ignored.
func (d *commitDetector) findRecentCommits(ctx context.Context) (map[string]int64, error) {
	folders := slices.Sorted(maps.Keys(d.modTimeByFolder))
	commitTimes := map[string]int64{}
	var o Options
	if slices.ContainsFunc(folders, location.IsURL) {
		o.Threads = bucket.DefaultConcurrency
	}

	return commitTimes, o.runInParallel(ctx, len(folders), func(i int) error {
		findCommit := d.findLocalCommit
		if location.IsURL(folders[i]) {
			findCommit = d.findBucketCommit
		}
		committedAt, changed, err := findCommit(ctx, folders[i])
		d.lock.Lock()
		defer d.lock.Unlock()
		if changed {
			commitTimes[folders[i]] = committedAt
		}
		return err
	})
}

// findLocalCommit examines one local folder for findRecentCommits. It returns the time of the latest commit, and
// whether a commit may have ended since the listing began. It fails if a commit is unfinished.
func (d *commitDetector) findLocalCommit(_ context.Context, folder string) (committedAt int64, changed bool, _ error) {
	info, err := d.roots.Stat(folder)
	if err != nil || info.ModTime().Equal(d.modTimeByFolder[folder]) {
		return 0, false, nil // the folder is missing, or unchanged since it was listed
	}

	jobs, receipts := d.listStagedJobsAndReceipts(folder)
	for _, job := range jobs {
		for _, suffix := range []string{"", RolledBackStagingSuffix} {
			path := filepath.Join(folder, StagingFolderPrefix+job+suffix, CommitRecordName)
			record, err := d.roots.Lstat(path)
			if failure := processor.AsIOFailure(err); failure != nil {
				return 0, false, failure
			}
			if err != nil {
				continue
			}
			// Ignore a commit record that another user has planted in a shared folder such as /tmp.
			if isPlanted := info.Mode()&fs.ModeSticky != 0 && fileperm.CheckOwner(path, record) != nil; !isPlanted {
				return 0, false, unfinishedCommitError(folder, job)
			}
		}
	}

	if success, err := d.roots.Lstat(filepath.Join(folder, SuccessFileName)); err == nil {
		committedAt = success.ModTime().UnixNano()
		receipts = nil
	}
	for _, name := range receipts {
		if receipt, err := d.roots.Lstat(filepath.Join(folder, name)); err == nil {
			committedAt = max(committedAt, receipt.ModTime().UnixNano())
		}
	}

	// Use the folder's modification time. An undone commit changes that time, but leaves the old _SUCCESS file.
	info, err = d.roots.Stat(folder)
	isOutput := committedAt != 0 || len(jobs) > 0
	return committedAt, isOutput && err == nil && d.mayBeAfterListingStart(info.ModTime()), nil
}

// listStagedJobsAndReceipts lists the jobs that have a staging folder in the given local folder, and the names of its
// receipts. That folder may have very many entries.
func (d *commitDetector) listStagedJobsAndReceipts(folder string) (jobs, receipts []string) {
	dir, err := d.roots.Open(folder)
	if err != nil {
		return nil, nil
	}
	defer dir.Close()

	for read := 0; err == nil && (read < maxAncestorFolderEntries || !d.isAncestorOnly[folder]); read += keysPerPage {
		var names []string
		names, err = dir.Readdirnames(keysPerPage)
		for _, name := range names {
			if job, ok := ParseStagingFolderName(name); ok {
				jobs = append(jobs, job)
			} else if isCommitCompletionFile(name) {
				receipts = append(receipts, name)
			}
		}
	}
	return jobs, receipts
}

// findBucketCommit is like findLocalCommit, but for a folder in a bucket. It takes one request, plus one for each job
// that has a staging folder.
func (d *commitDetector) findBucketCommit(ctx context.Context, folder string) (committedAt int64, changed bool, _ error) {
	b, key, err := d.roots.Bucket(folder)
	if err != nil {
		return 0, false, nil
	}

	prefix := newFolderKeyPattern(key).literalFolder
	for o, err := range b.List(ctx, prefix+"_", "", true) {
		name := strings.TrimSuffix(strings.TrimPrefix(o.Key, prefix), "/")
		if job, ok := ParseStagingFolderName(name); ok && o.IsFolder {
			var open bool
			open, err = hasUnfinishedCommit(ctx, b, o.Key)
			if open {
				return 0, false, unfinishedCommitError(folder, job)
			}
			changed = true // the staging folder's commit may have ended just now
		} else if isCommitCompletionFile(name) {
			committedAt = max(committedAt, o.ModifiedAt.UnixNano())
			changed = changed || d.mayBeAfterListingStart(o.ModifiedAt)
		}
		if isBucketWideError(err) {
			return 0, false, err
		}
	}
	return committedAt, changed, nil
}

// hasUnfinishedCommit reports whether a staging folder's commit is unfinished.
func hasUnfinishedCommit(ctx context.Context, b bucket.Bucket, staging string) (bool, error) {
	if record, err := b.Stat(ctx, staging+CommitRecordName); err != nil || record.Size == 0 {
		return false, err
	}
	_, err := b.Stat(ctx, staging+CommitMarkerName)
	return err == nil, err
}
