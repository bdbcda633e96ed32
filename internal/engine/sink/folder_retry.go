package sink

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles `millrace retry` for a job that has already committed files to a folder. Such a retry either adds
// the missing rows or replaces the job's whole result. Other jobs may have used the folder meanwhile, so it:
//
//  1. recognizes its job's earlier files by their names, such as part-JOB-00000.csv and part-JOB-retry-1-00000-….csv;
//  2. fails if any of them were moved or replaced (findEarlierOutput);
//  3. removes only the files that it replaces and those left by a failed retry (adjustRemovalsForRetry).

// retryInfo holds the information that a retry needs to find the files that its job committed earlier. The names of
// those files include the CommitName.
type retryInfo struct {
	jobID string // the job's ID
	// fileCountsByCommit maps the CommitName of each commit that the coordinator knows to the commit's number of files.
	fileCountsByCommit  map[string]int64
	replacesWholeResult bool  // the retry writes the whole result again, and not only the missing rows
	mayBeRetriedLater   bool  // this job may be retried later, and the retry must recognize this commit
	submittedUnixNanos  int64 // see JobContext.submitted_unix_nanos
}

// isRetry reports whether the job has committed before.
func (r retryInfo) isRetry() bool { return len(r.fileCountsByCommit) > 0 }

// isKnownCommit reports whether the coordinator knows of the named commit. A commit is unknown to the coordinator if a
// retry made the commit and then failed.
func (r retryInfo) isKnownCommit(commit string) bool {
	_, known := r.fileCountsByCommit[commit]
	return known
}

func newRetryInfo(job *workpb.JobContext) retryInfo {
	// An incremental job needs no retry state, because its retry is just another commit of the bookmark.
	if job.GetSpec().GetIncremental() {
		return retryInfo{}
	}
	// A job that skips existing files needs no retry state, because its retry writes whichever files are missing.
	if jobWriteMode(job) == modeSkipExisting {
		return retryInfo{}
	}

	r := retryInfo{
		jobID:               job.GetJobId(),
		fileCountsByCommit:  map[string]int64{},
		replacesWholeResult: job.GetRepairMode() == workpb.RepairMode_REPAIR_MODE_REPLACE,
		mayBeRetriedLater:   job.GetIsRetriable() && job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_ADD,
		submittedUnixNanos:  job.GetSubmittedUnixNanos(),
	}
	for _, c := range job.GetEarlierCommits() {
		r.fileCountsByCommit[CommitName(r.jobID, c.GetRetryNumber())] = c.GetFileCount()
	}
	return r
}

// CommitName returns a job's ID combined with its retry number. Because the names differ, the cleanup after one
// retry can't touch the files of the next retry.
func CommitName(id string, retry uint32) string {
	if retry == 0 {
		return id
	}
	return fmt.Sprint(id, retryNumberSeparator, retry)
}

// jobWriteMode returns how a job's commit treats the folder's existing files. A retry always uses a mode that shares
// the folder, because other jobs may have added files since the first run.
func jobWriteMode(job *workpb.JobContext) writeMode {
	m := writeMode(job.GetSpec().GetSink().GetFiles().GetIfExists())
	addsByDefault := job.GetSpec().GetIncremental() && (m == modeRequireEmpty || m == modeSkipExisting)
	isRetry := job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
	if addsByDefault || isRetry && !m.sharesFolder() {
		return modeAppend
	}
	return m
}

// EffectiveIfExists returns what a job's commit does with the existing rows of its output.
func EffectiveIfExists(job *workpb.JobContext) pb.IfExists { return pb.IfExists(jobWriteMode(job)) }

// retryFileSuffix returns the suffix for the names of a retry's files, or "" if the job is not a retry.
//
// The suffix includes n, the number of files. If a retry fails after its commit, the coordinator doesn't know its
// files, and the next retry uses n to check that they are all there. The suffix also includes part of the staging
// marker. This keeps names unique if two retries get the same number, which happens if a power failure loses the
// end of a run's log.
func (l *folderLayout) retryFileSuffix(n int) string {
	if !l.retry.isRetry() {
		return ""
	}
	return fmt.Sprintf("-of-%d-%.4s", n, l.stagingMarker)
}

// partFilePattern matches a name that partFileName returns. The first group captures the CommitName, and the second
// captures the number of files in a retryFileSuffix.
var partFilePattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^part-(.+)-[0-9]{5,}(?:-of-([0-9]+)-\w{4})?\.`)
})

// ownsCommit reports whether the named commit belongs to this job. The argument is a CommitName. The result is always
// false unless the job is a retry.
func (r retryInfo) ownsCommit(commit string) bool {
	hasJobID := commit == r.jobID || strings.HasPrefix(commit, r.jobID+retryNumberSeparator)
	return r.isKnownCommit(commit) || r.isRetry() && hasJobID
}

// removesFile reports whether a retry removes the named file. A retry removes the files that it replaces, and the
// files that a failed retry left behind.
func (r retryInfo) removesFile(name string) bool {
	if !r.isRetry() {
		return false
	}
	part := partFilePattern().FindStringSubmatch(filepath.Base(name))
	if part == nil {
		return name == SuccessFileName
	}
	return r.ownsCommit(part[1]) && (r.replacesWholeResult || !r.isKnownCommit(part[1]))
}

// retryNeedsReceipt reports whether this commit must leave a receipt file for a later retry. Files that are named
// by a pattern, or no files at all, can't show that the output still belongs to the job. A job that overwrites
// partitions needs the receipt's time to tell which partitions are older than the job.
func (l *folderLayout) retryNeedsReceipt(files int64) bool {
	return l.namePattern != "" || files == 0 || l.mode == modeOverwritePartitions
}

// walkFunc calls visit for each file below a folder, except staged files. Unlike source.ListFolder, it follows no
// links, because a retry deletes some of these files.
type walkFunc func(ctx context.Context, visit func(name string, modified time.Time)) error

// earlierOutput describes the files from a job's earlier commits that are still in the output folder.
type earlierOutput struct {
	partFiles          []string         // the numbered files
	partCountsByCommit map[string]int64 // the number of files in partFiles, by CommitName
	oldestReceiptAt    time.Time        // the time of the oldest receipt; zero if there is none
	// hasUnreportedCommit means that the folder has all files of a retry that failed after its commit.
	hasUnreportedCommit bool
}

// addIfOwned records a file if it is a receipt or a numbered file of the job.
func (e *earlierOutput) addIfOwned(r retryInfo, name string, modified time.Time) {
	commit, isReceipt := strings.CutPrefix(name, SuccessFileName+"-")
	isOldest := e.oldestReceiptAt.IsZero() || modified.Before(e.oldestReceiptAt)
	if isReceipt && r.ownsCommit(commit) && isOldest {
		e.oldestReceiptAt = modified
	}

	part := partFilePattern().FindStringSubmatch(filepath.Base(name))
	if part == nil || !r.ownsCommit(part[1]) || isInNonPartitionFolder(name) {
		return
	}
	commit = part[1]
	total := part[2]
	e.partFiles = append(e.partFiles, name)
	e.partCountsByCommit[commit]++
	if !r.isKnownCommit(commit) && total == strconv.FormatInt(e.partCountsByCommit[commit], 10) {
		e.hasUnreportedCommit = true
	}
}

// findEarlierOutput is used by a retry to find the files that its job wrote earlier. It fails if any of them are gone.
// If a later job has replaced the files, the retry would bring old rows back. If a consumer has moved the files, the
// consumer would get their rows twice.
func (l *folderLayout) findEarlierOutput(ctx context.Context, walk walkFunc) (own earlierOutput, err error) {
	if !l.retry.isRetry() {
		return own, nil
	}

	own.partCountsByCommit = map[string]int64{}
	err = walk(ctx, func(name string, modified time.Time) { own.addIfOwned(l.retry, name, modified) })
	if replacedByRetry := own.hasUnreportedCommit && l.retry.replacesWholeResult; err != nil || replacedByRetry {
		return own, err
	}

	for commit, written := range l.retry.fileCountsByCommit {
		if found := own.partCountsByCommit[commit]; l.namePattern == "" && found != written {
			return own, l.staleOutputError(fmt.Sprintf("it has %d files named part-%s-…, and the job wrote %d", found, commit, written))
		} else if l.retryNeedsReceipt(written) && own.oldestReceiptAt.IsZero() {
			return own, l.staleOutputError("the job's " + SuccessFileName + "-… is gone")
		}
	}
	return own, nil
}

// isInNonPartitionFolder reports whether a numbered file lies in a subfolder that is not a partition, such as done/.
func isInNonPartitionFolder(name string) bool {
	parts := strings.Split(name, "/")
	return slices.ContainsFunc(parts[:len(parts)-1], func(folder string) bool { return !strings.Contains(folder, "=") })
}

func (l *folderLayout) staleOutputError(change string) error {
	return processor.InputMissing("the output in %s was moved or replaced since the job wrote it (%s), so a retry could double rows or bring old ones back: "+
		"put the files back, or run the records that were sent to the dead letters as a new job", l.path, change)
}

// adjustRemovalsForRetry changes a retry's commit list so that it removes the job's own files and keeps the files of
// later jobs.
func (l *folderLayout) adjustRemovalsForRetry(ctx context.Context, walk walkFunc, list *workpb.CommitList) error {
	if !l.retry.isRetry() {
		return l.checkNoNewerPartitions(ctx, walk, list.GetRemove())
	}

	own, err := l.findEarlierOutput(ctx, walk)
	if err != nil {
		return err
	}
	list.Remove, err = l.oldFilesInNewPartitions(ctx, walk, own, list.GetRemove())
	if err != nil {
		return err
	}

	for _, name := range own.partFiles {
		if l.retry.removesFile(name) {
			list.Remove = append(list.Remove, []byte(name))
		}
	}
	if len(list.Remove) > 0 {
		list.Remove = slices.Insert(list.Remove, 0, []byte(SuccessFileName))
	}
	return nil
}

// checkNoNewerPartitions fails if the commit would remove partitions that a later job has written. It applies when a
// job is retried before it has ever committed. The coordinator can't make this check, because it doesn't know which
// partitions the jobs write.
func (l *folderLayout) checkNoNewerPartitions(ctx context.Context, walk walkFunc, entries [][]byte) error {
	if l.retry.submittedUnixNanos == 0 || l.mode != modeOverwritePartitions {
		return nil
	}
	listed := removalSet(entries)
	var newer error
	err := walk(ctx, func(name string, modified time.Time) {
		isOwn := strings.HasPrefix(filepath.Base(name), "part-"+l.retry.jobID+"-")
		if containsPathOrParent(listed, name) && !isOwn && modified.UnixNano() > l.retry.submittedUnixNanos {
			newer = processor.InputMissing("%s in %s is newer than this job, so a retry would bring old rows back: "+
				"to replace it anyway, start a new job", name, l.path)
		}
	})
	return cmp.Or(err, newer)
}

// removalSet converts the names that a commit removes to a set. It leaves out the success mark.
func removalSet(entries [][]byte) map[string]bool {
	set := map[string]bool{}
	for _, name := range entries {
		set[string(name)] = string(name) != SuccessFileName
	}
	return set
}

// oldFilesInNewPartitions returns the files below entries that lie in partitions that the job now overwrites for the
// first time. The job's earlier commits skipped these partitions, because all their records were dead-lettered as bad.
// It fails if a later job has written any of the files.
func (l *folderLayout) oldFilesInNewPartitions(
	ctx context.Context, walk walkFunc, own earlierOutput, entries [][]byte,
) (old [][]byte, err error) {
	if len(entries) == 0 {
		return nil, nil
	}
	listed := removalSet(entries)
	overwritten := map[string]bool{}
	for _, name := range own.partFiles {
		overwritten[filepath.Dir(name)] = true
	}

	var newer error
	err = walk(ctx, func(name string, modified time.Time) {
		if !containsPathOrParent(listed, name) || containsPathOrParent(overwritten, name) {
			return
		}
		old = append(old, []byte(name))
		if !modified.Before(own.oldestReceiptAt) {
			newer = l.staleOutputError(name + " is newer")
		}
	})
	return old, cmp.Or(err, newer)
}

// containsPathOrParent reports whether set contains name or one of its parent folders.
func containsPathOrParent(set map[string]bool, name string) bool {
	for name != "" && !set[name] {
		name = name[:max(strings.LastIndexByte(name, '/'), 0)]
	}
	return name != ""
}

// walkFiles is the folder's walkFunc. It walks breadth first.
func (f *DiskFolder) walkFiles(ctx context.Context, visit func(string, time.Time)) error {
	for folders := []string{""}; len(folders) > 0 && ctx.Err() == nil; folders = folders[1:] {
		entries, err := f.fsys.ReadDir(filepath.Join(f.path, folders[0]))
		// Fail only if the top folder is unreadable. The files of an unreadable subfolder are treated as gone.
		if ignoreErrNotExist(err) != nil && folders[0] == "" {
			return f.accessError("can't be listed", err)
		}
		for _, entry := range entries {
			switch name := filepath.Join(folders[0], entry.Name()); {
			case strings.HasPrefix(name, stagingPrefix):
			case entry.IsDir():
				folders = append(folders, name)
			default:
				if info, err := f.fsys.Lstat(filepath.Join(f.path, name)); err == nil {
					visit(name, info.ModTime())
				}
			}
		}
	}
	return ctx.Err()
}

// walkFiles is the folder's walkFunc.
func (f *bucketFolder) walkFiles(ctx context.Context, visit func(string, time.Time)) error {
	for o, err := range f.bucket.List(ctx, f.keyPrefix, "", false) {
		if err != nil {
			return err
		}
		if name := strings.TrimPrefix(o.Key, f.keyPrefix); !isStagingPath(name) {
			visit(name, o.ModifiedAt)
		}
	}
	return nil
}
