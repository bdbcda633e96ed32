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

// finisher is a folder that may hold unfinished commits.
type finisher interface {
	// stagedJobs lists the jobs that may have a staging folder here.
	stagedJobs(ctx context.Context) ([]string, error)
	// finish finishes a job's commit. It returns false if the commit had not begun or was undone.
	finish(ctx context.Context, job string) (bool, error)
}

// FinishCommits finishes the unfinished commits in a folder, like FileTarget.FinishCommits, but needs no job. It
// fails if the folder can't be read as an input afterwards.
func FinishCommits(ctx context.Context, folder string) ([]string, error) {
	to := In(nil, &workpb.JobContext{Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: folder}}}})
	jobs, err := to.FinishCommits(ctx)
	if err != nil {
		return nil, err
	}
	_, err = source.ListNames(ctx, &pb.Source{Files: []string{folder}}, source.Options{Growing: true, NoWait: true})
	return jobs, err
}

// FinishCommits implements FileTarget.
func (f *Folder) FinishCommits(ctx context.Context) ([]string, error) { return f.finishAll(ctx, f, "") }

// FinishCommits implements FileTarget.
func (f *bucketFolder) FinishCommits(ctx context.Context) ([]string, error) {
	return f.finishAll(ctx, f, "")
}

// finishBeforeList finishes the commits that other jobs began while this job ran. It is skipped if the job only
// appends numbered files, because then its commit list doesn't depend on other commits.
func (f *layout) finishBeforeList(ctx context.Context, in finisher) (err error) {
	if onlyAdds := f.mode == appends && f.pattern == "" && !f.repair.isRetry(); !onlyAdds {
		_, err = f.finishAll(ctx, in, f.job)
	}
	return err
}

func (f *layout) finishAll(ctx context.Context, in finisher, except string) (finished []string, _ error) {
	jobs, err := in.stagedJobs(ctx)
	for _, job := range slices.DeleteFunc(jobs, func(job string) bool { return job == except }) {
		switch done, err := in.finish(ctx, job); {
		case f.mode == overwrites: // ignore any error, because this job replaces the folder's content anyway
		case err != nil:
			return nil, processor.Fatal("the commit of job %s to %s is unfinished, and must be finished first: fix this cause, and try again: %v", job, f.path, err)
		case done && !f.repair.owns(job):
			finished = append(finished, job)
		}
	}
	return finished, err
}

func (f *Folder) stagedJobs(context.Context) (jobs []string, _ error) {
	entries, _ := f.roots.ReadDir(f.path) // ignore the error: Check reports an unusable folder
	for _, entry := range entries {
		if job, ok := source.StagedJob(entry.Name()); ok {
			jobs = append(jobs, job)
		}
	}
	return jobs, nil
}

func (f *Folder) finish(ctx context.Context, job string) (bool, error) {
	other := &Folder{layout: layout{path: f.path, job: job}, roots: f.roots}
	staging, _ := other.stagingPaths()
	if f.checkOwn(staging+source.UndoneSuffix) == nil {
		return false, other.Discard(ctx)
	}
	if !f.exists(filepath.Join(staging, source.RecordName)) {
		return false, nil
	}
	if err := f.checkOwn(staging); err != nil {
		// Several users may append at the same time, so leave another user's commit alone.
		if f.mode == appends {
			return false, nil
		}
		return false, missingIsNil(err)
	}
	commit, list, err := other.readIntent(staging)
	if err != nil {
		return false, missingIsNil(err)
	}
	// A commit that creates the output folder never writes a record, so this record must be forged.
	if found, err := commit.find(); err == nil && commit.appears(found) {
		return false, f.forged(found)
	}
	if err := commit.place(ctx, list); err == nil || ctx.Err() != nil {
		return err == nil, err
	}
	return false, commit.Discard(ctx)
}

func (f *bucketFolder) stagedJobs(ctx context.Context) ([]string, error) {
	anyJob := *f
	anyJob.job = ""
	return anyJob.otherJobs(ctx)
}

func (f *bucketFolder) finish(ctx context.Context, job string) (bool, error) {
	other := &bucketFolder{layout: layout{path: f.path, job: job}, bucket: f.bucket, prefix: f.prefix}
	commit, err := other.readIntent(ctx)
	if err != nil {
		return false, missingIsNil(err)
	}
	err = commit.place(ctx)
	if isPermanent := errors.Is(err, fs.ErrNotExist) || errors.As(err, new(*processor.Failure)); isPermanent {
		return false, other.Discard(ctx)
	}
	return err == nil, err
}
