package sink

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job that dies during its commit leaves a commit intent in its staging folder, and readers refuse the output until
// the commit is resolved. This file lets another job, or `millrace admin finish`, resolve it. The first job may merely
// be slow, so the commit is finished if possible, which is safe even while it is still running. It is undone only if it
// can't be finished, for example because a staged file is lost.

// commitFinisher is a folder that may hold unfinished commits.
type commitFinisher interface {
	// listStagedJobs lists the jobs that may have a staging folder here.
	listStagedJobs(ctx context.Context) ([]string, error)
	// finishCommit finishes a job's commit. It returns nil if the commit had not begun or was undone.
	finishCommit(ctx context.Context, job string) (*FinishedCommit, error)
}

// FinishCommits finishes the unfinished commits in a folder, like OutputFolder.FinishCommits, but needs no job. It
// returns their jobs' IDs. It fails if the folder can't be read as an input afterwards.
func FinishCommits(ctx context.Context, folder string) (jobs []string, _ error) {
	to := NewOutputFolder(nil, &workpb.JobContext{Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: folder}}}})
	commits, err := to.FinishCommits(ctx)
	if err != nil {
		return nil, err
	}
	for _, c := range commits {
		jobs = append(jobs, c.Job)
	}

	_, err = source.ListWithoutStats(ctx, &pb.Source{Files: []string{folder}}, source.Options{IsGrowingInput: true, SkipCommitWait: true})
	return jobs, err
}

// FinishCommits implements OutputFolder.
func (f *DiskFolder) FinishCommits(ctx context.Context) ([]FinishedCommit, error) {
	return f.finishStagedCommits(ctx, f, "")
}

// FinishCommits implements OutputFolder.
func (f *bucketFolder) FinishCommits(ctx context.Context) ([]FinishedCommit, error) {
	return f.finishStagedCommits(ctx, f, "")
}

// finishOtherJobsCommits finishes the commits that other jobs began while this job ran. It is skipped if the job only
// appends numbered files, because then its commit list doesn't depend on other commits.
func (l *folderLayout) finishOtherJobsCommits(ctx context.Context, folder commitFinisher) (err error) {
	if l.onlyAppendsParts() {
		return nil
	}
	_, err = l.finishStagedCommits(ctx, folder, l.commitName)
	return err
}

// finishStagedCommits finishes the commits of all jobs other than except. See OutputFolder.FinishCommits.
func (l *folderLayout) finishStagedCommits(ctx context.Context, folder commitFinisher, except string) ([]FinishedCommit, error) {
	jobs, err := folder.listStagedJobs(ctx)
	if err != nil {
		return nil, err
	}
	return l.finishCommitsOf(ctx, folder, slices.DeleteFunc(jobs, func(job string) bool { return job == except }))
}

// finishCommitsOf finishes the commits of the given jobs.
func (l *folderLayout) finishCommitsOf(ctx context.Context, folder commitFinisher, jobs []string) (finished []FinishedCommit, _ error) {
	for _, job := range jobs {
		switch done, err := folder.finishCommit(ctx, job); {
		case l.mode == modeOverwrite: // ignore any error, because this job replaces the folder's content anyway
		case err != nil:
			return nil, processor.Fatal("the commit of job %s to %s is unfinished, and must be finished first: fix this cause, and try again: %v", job, l.path, err)
		case done != nil && !l.retry.ownsCommit(job):
			finished = append(finished, *done)
		}
	}
	return finished, nil
}

// chooseReceipt returns the receipt that this job must leave when it finishes another job's commit, or "" if none.
func (l *folderLayout) chooseReceipt(commit *folderLayout, list *workpb.CommitList) string {
	switch {
	case l.mode.removesOldFiles():
		return commit.handoverReceiptName(list)
	case l.mayAdoptCommit:
		return commit.appendReceiptName()
	}
	return ""
}

// handoverReceiptName returns the name of an empty file that shows a job that another job has finished its commit. A
// job that finds its staging folder gone normally looks for its files, but the other job may have replaced some of them
// by then. Only that job removes this file, when its commit ends. The name is "" if the commit has a receipt of its own.
func (l *folderLayout) handoverReceiptName(list *workpb.CommitList) string {
	if l.commitReceiptName(list) != "" {
		return ""
	}
	return jobReceiptName(l.commitName)
}

func (f *DiskFolder) otherJobsFolder(job string) *DiskFolder {
	return &DiskFolder{folderLayout: folderLayout{path: f.path, commitName: job}, fsys: f.fsys}
}

func (f *bucketFolder) otherJobsFolder(job string) *bucketFolder {
	return &bucketFolder{folderLayout: folderLayout{path: f.path, commitName: job}, bucket: f.bucket, keyPrefix: f.keyPrefix}
}

func (f *DiskFolder) listStagedJobs(context.Context) (jobs []string, _ error) {
	entries, _ := f.fsys.ReadDir(f.path) // ignore the error: Check reports an unusable folder
	for _, entry := range entries {
		if job, ok := source.ParseStagingFolderName(entry.Name()); ok {
			jobs = append(jobs, job)
		}
	}
	return jobs, nil
}

func (f *DiskFolder) finishCommit(ctx context.Context, job string) (*FinishedCommit, error) {
	other := f.otherJobsFolder(job)
	staging, _ := other.stagingPaths()
	hasIntent := f.exists(filepath.Join(staging, source.CommitRecordName)) // look here first, because an undo renames the folder
	if f.checkOwnedFolder(staging+source.RolledBackStagingSuffix) == nil { // an undo has begun, so complete it
		return nil, other.Discard(ctx)
	}
	if !hasIntent {
		return nil, nil
	}
	if err := f.checkOwnedFolder(staging); err != nil {
		// Several users may append at the same time, so leave another user's commit alone.
		if f.mode == modeAppend {
			return nil, nil
		}
		return nil, ignoreErrNotExist(err)
	}

	commit, list, err := other.readIntent(staging)
	if err != nil {
		return nil, ignoreErrNotExist(err)
	}
	// A commit that creates the output folder never writes an intent, so this intent must be forged.
	if found, err := commit.findStaging(); err == nil && commit.createsOutputByRename(found) {
		return nil, f.forgedCommitError(found)
	}

	commit.receiptToLeave = f.chooseReceipt(&commit.folderLayout, list)
	if err := commit.applyAndCleanUp(ctx, list); err == nil {
		return commit.asFinishedCommit(), nil
	} else if ctx.Err() != nil {
		return nil, err
	}
	return nil, commit.Discard(ctx)
}

func (f *bucketFolder) listStagedJobs(ctx context.Context) ([]string, error) {
	anyJob := *f
	anyJob.commitName = ""
	return anyJob.listOtherStagedJobs(ctx)
}

func (f *bucketFolder) finishCommit(ctx context.Context, job string) (*FinishedCommit, error) {
	other := f.otherJobsFolder(job)
	commit, hasBegun, err := other.readDecidedCommit(ctx)
	if err != nil {
		return nil, ignoreErrNotExist(err)
	}
	// An append may lack the permission to delete, and doesn't depend on a commit that has changed nothing yet.
	if !hasBegun && f.onlyAppendsParts() && !commit.onlyAddsFiles() {
		return nil, nil
	}

	commit.receiptToLeave = f.chooseReceipt(&commit.folderLayout, commit.list)
	err = commit.applyAndCleanUp(ctx)
	if isPermanent := errors.Is(err, fs.ErrNotExist) || errors.As(err, new(*processor.Failure)); isPermanent {
		return nil, other.Discard(ctx)
	}
	if err != nil {
		return nil, err
	}
	return commit.asFinishedCommit(), nil
}
