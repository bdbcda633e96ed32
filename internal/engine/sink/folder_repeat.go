package sink

import (
	"context"
	"path/filepath"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If an appending job is killed during its commit, the user runs the same command again. The new job first finishes the
// interrupted commit, so appending its own rows as well would duplicate them. This file lets it recognize that case:
//
//  1. The planner computes an append digest of the job's steps and input files. The digest ends the staging marker, and
//     so reaches the commit intent.
//  2. A later planner finishes the commit, leaves a handover receipt, and compares the digests.
//  3. Equal digests are not enough, because the first job may be alive, and two appends that both succeed must both add
//     their rows. A live job removes its handover receipt as soon as it notices that its commit is finished. So the
//     planner waits, and takes the commit for its own only if the receipt is still there.

const (
	// handoverTimeout is how long a job has to remove its handover receipt before it counts as interrupted.
	handoverTimeout = 5 * time.Second
	// handoverPollInterval is how often the planner looks for the receipt meanwhile.
	handoverPollInterval = 100 * time.Millisecond
)

// FinishedCommit describes another job's commit that FinishCommits has finished.
type FinishedCommit struct {
	// Job is the commit's name; see CommitName.
	Job string
	// IsIncomplete means that the job would have ended with an incomplete result.
	IsIncomplete bool

	stagingMarker      string
	hasHandoverReceipt bool
}

func (l *folderLayout) asFinishedCommit(list *workpb.CommitList) *FinishedCommit {
	return &FinishedCommit{
		Job:                l.commitName,
		IsIncomplete:       l.isResultIncomplete,
		stagingMarker:      l.stagingMarker,
		hasHandoverReceipt: l.leavesHandoverReceipt && l.handoverReceiptName(list) != "",
	}
}

// HasAppendDigest reports whether the commit's job had the given digest; see OutputFolder.SetAppendDigest.
func (c FinishedCommit) HasAppendDigest(digest string) bool {
	return strings.HasSuffix(c.stagingMarker, "-"+digest)
}

// IsRepeatableAppend reports whether a job appends numbered files to a folder, and has no other way of knowing what it
// has already added, such as a bookmark.
func IsRepeatableAppend(job *workpb.JobContext) bool {
	spec := job.GetSpec()
	files := spec.GetSink().GetFiles()
	hasOwnRecord := jobspec.HasBookmark(spec) || spec.GetFollow() != nil || job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
	return writeMode(files.GetIfExists()) == modeAppend && jobspec.OutputNamePattern(spec) == "" && !hasOwnRecord
}

// SetAppendDigest implements OutputFolder.
func (l *folderLayout) SetAppendDigest(digest string) { l.stagingMarkerSuffix = "-" + digest }

// EndHandover implements OutputFolder.
func (f *DiskFolder) EndHandover(ctx context.Context, c FinishedCommit, wantsCommit bool) bool {
	path := filepath.Join(f.path, jobReceiptName(c.Job))
	return endHandover(ctx, c, wantsCommit, func() bool { return f.exists(path) }, func() error { return f.fsys.Remove(path) })
}

// EndHandover implements OutputFolder.
func (f *bucketFolder) EndHandover(ctx context.Context, c FinishedCommit, wantsCommit bool) bool {
	key := f.keyPrefix + jobReceiptName(c.Job)
	exists := func() bool {
		_, err := f.bucket.Stat(ctx, key)
		return err == nil
	}
	return endHandover(ctx, c, wantsCommit, exists, func() error { return f.bucket.Delete(ctx, key) })
}

func endHandover(ctx context.Context, c FinishedCommit, wantsCommit bool, receiptExists func() bool, removeReceipt func() error) bool {
	if !c.hasHandoverReceipt {
		return false
	}
	for deadline := time.Now().Add(handoverTimeout); receiptExists(); {
		if !wantsCommit || time.Now().After(deadline) {
			// If this job can't remove the receipt, then neither could a live job, so the receipt shows nothing.
			return removeReceipt() == nil && wantsCommit
		}
		if sleep.For(ctx, handoverPollInterval) != nil {
			wantsCommit = false
		}
	}
	return false
}
