package sink

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file applies a commit list to a bucket. A bucket can't rename, so the files are copied one by one, and the
// commit point is the creation of a small object, the verdict:
//
//  1. Once the commit is decided (folder_claim.go), copyAndProposeKeep stages an undo list and the commit intent, and
//     copies the staged files to their final names.
//  2. It tries to create the verdict "keep". Discard tries to create "undo", and the first one wins.
//  3. finishAfterVerdict deletes the previous files, and writes the receipt and the success mark (_SUCCESS). A commit
//     that only adds files has already written these two in step 1.
//  4. applyAndCleanUp removes the staging folder.
//
// Several workers may run these steps at once, and each such run is called a try. A slow try may continue after another
// has finished, so it checks the staging marker before it deletes anything.

// deletesPerMarkerCheck is how many objects are deleted after one check of the marker.
const deletesPerMarkerCheck = 1000

// ApplyCommit implements StagedTarget.
func (f *bucketFolder) ApplyCommit(ctx context.Context, list *workpb.CommitList) error {
	if err := cmp.Or(f.openErr, f.verifyCommitList(list)); err != nil {
		return err
	}
	return (&bucketCommit{bucketFolder: f, list: list}).applyAndCleanUp(ctx)
}

// applyAndCleanUp does the work of ApplyCommit, after the commit list has been verified.
func (c *bucketCommit) applyAndCleanUp(ctx context.Context) error {
	if err := c.applyChanges(ctx); err != nil {
		markerErr := c.checkStagingMarker(ctx)
		if !isMissingMarker(markerErr) {
			return err
		}
		// The marker is gone, so another try has either finished the commit or discarded it.
		if err := c.checkFinishedElsewhere(ctx); errors.Is(err, fs.ErrNotExist) {
			return markerErr
		} else if err != nil {
			return err
		}
	}

	// Ignore errors about the receipt: it can't be copied once the commit's own job has cleaned up.
	if c.receiptToLeave != "" {
		_ = c.copyToFinalName(ctx, &workpb.OutputFile{Aside: emptyObjectName, Name: c.receiptToLeave})
	}
	if err := c.removeStaging(ctx); err != nil { // don't fail the commit: the cleanup at the job's end tries again
		err = errors.Join(err, c.truncateIntent(ctx))
		slog.Warn("temporary files of a finished job remain in its output folder", "job", c.commitName, "error", err)
	}
	if receipt := c.handoverReceiptName(c.list); receipt != "" && !c.isResumedCommit {
		if _, err := c.bucket.Stat(ctx, c.keyPrefix+receipt); err == nil {
			_ = c.removeFile(ctx, receipt)
		}
	}
	return c.reclaimCommit(ctx, c)
}

// verifyCommitList calls verifyAddsAndRemovals. It also refuses a list that names an object outside the folder, or that
// removes a new or staged file.
func (f *bucketFolder) verifyCommitList(list *workpb.CommitList) error {
	isNew := make(map[string]bool, len(list.GetFiles()))
	for _, file := range list.GetFiles() {
		isNew[file.GetName()] = true
		if hasDotSegments(file.GetName()) || hasDotSegments(file.GetAside()) {
			return f.forgedCommitError(file.GetName())
		}
	}
	for _, raw := range list.GetRemove() {
		switch name := string(raw); {
		case name == "", hasDotSegments(name), isNew[name], isStagingPath(name):
			return f.forgedCommitError(name)
		}
	}
	return f.verifyAddsAndRemovals(list)
}

// bucketCommit holds the state of one try at applying a commit list to a bucket.
type bucketCommit struct {
	*bucketFolder
	list                  *workpb.CommitList
	hasDeletedSuccessMark bool // this try has deleted a success mark
}

// applyChanges carries out the commit, except for the cleanup. After the last copy, it proposes the verdict that the
// copies are kept. Until then, Discard can undo the commit. If the commit removes nothing, applyChanges writes the
// success mark before the verdict, so that no write is left to fail afterwards.
func (c *bucketCommit) applyChanges(ctx context.Context) error {
	if err := c.checkStagingMarker(ctx); err != nil {
		return err
	}

	if !c.isResumedCommit {
		list, err := c.decideCommit(ctx, c, c.list)
		if err != nil {
			return err
		}
		c.list = list
	}

	verdict, err := c.copyAndProposeKeep(ctx)
	if err != nil {
		return err
	}
	if verdict != keepVerdict {
		return processor.Fatal("the commit to %s was undone, because the job has ended or another job is overwriting the folder", c.path)
	}

	if c.onlyAddsFiles() {
		// The verdict is valid only if no cleanup has run, so check the marker.
		return c.checkStagingMarker(ctx)
	}
	if err := c.finishAfterVerdict(ctx); err != nil {
		return fmt.Errorf("all new files are in %s, but previous files may remain until you run `millrace admin finish %[1]s`: %w", c.path, err)
	}
	return nil
}

// copyAndProposeKeep copies the files, proposes to keep them, and returns the verdict that has won. If there is a
// verdict already, it copies nothing.
func (c *bucketCommit) copyAndProposeKeep(ctx context.Context) (verdict string, _ error) {
	if c.mode == modeOverwrite && !c.isResumedCommit {
		if err := c.discardOtherJobs(ctx); err != nil {
			return "", err
		}
	}
	if err := c.stageUndoList(ctx, c.list); err != nil {
		return "", err
	}
	// Look for the verdict only now; see undoCommit.
	if verdict, err := c.readStaged(ctx, c.verdictObjectName(), maxControlObjectBytes); !errors.Is(err, fs.ErrNotExist) {
		return verdict, err
	}

	if err := c.copyFiles(ctx); err != nil {
		return "", err
	}
	if c.onlyAddsFiles() {
		if err := c.writeCompletionMarks(ctx); err != nil {
			return "", err
		}
	}
	return c.createOrReadStaged(ctx, c.verdictObjectName(), keepVerdict)
}

// copyFiles copies the staged files to their final names. It first removes the old success mark if the commit list
// includes it, and stores the intent.
func (c *bucketCommit) copyFiles(ctx context.Context) error {
	if err := c.checkStagingMarker(ctx); err != nil {
		return err
	}

	if removesSuccessMark(c.list) {
		if err := c.bucket.Delete(ctx, c.keyPrefix+SuccessFileName); err != nil {
			return err
		}
		c.hasDeletedSuccessMark = true
	}
	if err := c.writeIntent(ctx, c.list); err != nil {
		return err
	}
	return forEachConcurrently(ctx, c.list.GetFiles(), func(_ int, file *workpb.OutputFile) error { return c.placeFile(ctx, file) })
}

// placeFile copies a staged file to its final name. If the job has a bookmark, placeFile then deletes the staged
// file. The next job may finish a bookmark's commit hours later, and a second copy would then bring back a file
// that a consumer has already removed.
func (c *bucketCommit) placeFile(ctx context.Context, file *workpb.OutputFile) error {
	err := c.copyToFinalName(ctx, file)
	if c.bookmarkDraft == nil {
		return err
	}
	if err != nil {
		return ignoreErrNotExist(err)
	}
	return c.bucket.Delete(ctx, c.stagedKey(file.GetAside()))
}

// onlyAddsFiles reports whether the commit just adds files: it has no bookmark, and doesn't remove the old success
// mark. Such a commit has nothing left to do after its verdict.
func (c *bucketCommit) onlyAddsFiles() bool {
	return c.bookmarkDraft == nil && !removesSuccessMark(c.list)
}

func removesSuccessMark(list *workpb.CommitList) bool {
	return slices.ContainsFunc(list.GetRemove(), func(name []byte) bool { return string(name) == SuccessFileName })
}

// copyToFinalName copies a staged file to its final name.
func (f *bucketFolder) copyToFinalName(ctx context.Context, file *workpb.OutputFile) error {
	return f.bucket.Copy(ctx, bucket.Object{Key: f.stagedKey(file.GetAside()), Size: file.GetBytes()}, f.keyPrefix+file.GetName())
}

// finishAfterVerdict removes the previous files and writes the success mark.
func (c *bucketCommit) finishAfterVerdict(ctx context.Context) error {
	var old []string
	for _, name := range c.list.GetRemove() {
		if string(name) != SuccessFileName {
			old = append(old, c.keyPrefix+string(name))
		}
	}

	err := c.deleteWhileStagingExists(ctx, old)
	if len(old) == 0 { // the verdict is valid only if no cleanup has run, so check the marker
		err = c.checkStagingMarker(ctx)
	}
	if err != nil {
		return err
	}
	return c.writeCompletionMarks(ctx)
}

// writeCompletionMarks writes the receipt and the success mark; see folderLayout.completionMarkNames.
func (c *bucketCommit) writeCompletionMarks(ctx context.Context) error {
	for _, name := range c.completionMarkNames(c.list) {
		if err := c.copyToFinalName(ctx, &workpb.OutputFile{Aside: emptyObjectName, Name: name}); err != nil {
			return err
		}
	}
	return nil
}

// deleteWhileStagingExists deletes objects in rounds. It checks the staging marker before each round.
func (f *bucketFolder) deleteWhileStagingExists(ctx context.Context, keys []string) error {
	for round := range slices.Chunk(keys, deletesPerMarkerCheck) {
		if err := f.checkStagingMarker(ctx); err != nil {
			return err
		}
		if err := f.bucket.Delete(ctx, round...); err != nil {
			return err
		}
	}
	return nil
}

// checkFinishedElsewhere checks that another try has finished the commit. It is called when the staging marker is gone.
// If the commit is unfinished, the error matches fs.ErrNotExist.
func (c *bucketCommit) checkFinishedElsewhere(ctx context.Context) error {
	// An incomplete commit restores no mark, because it can't tell whether a later job had written one.
	if c.hasDeletedSuccessMark && !c.isResultIncomplete {
		if err := c.restoreSuccessMark(ctx); err != nil {
			return err
		}
	}

	// Look for a receipt first, which is quick, and again last, because a job leaves it before it replaces any file.
	statReceipt := func() error {
		_, err := c.bucket.Stat(ctx, c.keyPrefix+jobReceiptName(c.commitName))
		return err
	}
	if err := statReceipt(); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	err := forEachConcurrently(ctx, c.filesProvingCommit(c.list), func(_ int, file *workpb.OutputFile) error {
		o, err := c.bucket.Stat(ctx, c.keyPrefix+file.GetName())
		if err == nil && o.Size != file.GetBytes() {
			return fs.ErrNotExist
		}
		return err
	})
	if err == nil && c.endsWithSuccessMark(c.list) {
		_, err = c.bucket.Stat(ctx, c.keyPrefix+SuccessFileName)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return statReceipt()
	}
	return err
}

// restoreSuccessMark writes the success mark again if another try has finished the commit. This try ran late, and may
// have deleted the new mark. The commit counts as finished if the folder has files, none of them is a previous
// file, and no other job is committing there.
func (c *bucketCommit) restoreSuccessMark(ctx context.Context) error {
	jobs, err := c.listOtherStagedJobs(ctx)
	if err != nil {
		return err
	}
	for _, job := range jobs {
		if _, _, err := c.otherJobsFolder(job).readDecidedCommit(ctx); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}

	isOld := map[string]bool{}
	hasFiles := false
	for _, name := range c.list.GetRemove() {
		isOld[c.keyPrefix+string(name)] = true
	}
	for o, err := range c.bucket.List(ctx, c.keyPrefix, "", false) {
		if err != nil || isOld[o.Key] {
			return err
		}
		hasFiles = hasFiles || !isStagingPath(strings.TrimPrefix(o.Key, c.keyPrefix))
	}
	if !hasFiles {
		return nil
	}
	return ignoreErrExist(c.bucket.Create(ctx, c.keyPrefix+SuccessFileName, strings.NewReader("")))
}

func ignoreErrExist(err error) error {
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// listOtherStagedJobs lists the other jobs that have a staging folder here.
func (f *bucketFolder) listOtherStagedJobs(ctx context.Context) (jobs []string, err error) {
	if f.openErr != nil {
		return nil, f.openErr
	}
	for o, err := range f.bucket.List(ctx, f.keyPrefix+stagingPrefix, "", true) {
		if err != nil {
			return nil, err
		}
		if name := f.firstPathElement(o.Key); o.IsFolder && name != f.stagingFolderName() {
			jobs = append(jobs, strings.TrimPrefix(name, stagingPrefix))
		}
	}
	return jobs, nil
}

// discardOtherJobs discards the staging folders of other jobs, which an overwrite removes like all other content.
func (f *bucketFolder) discardOtherJobs(ctx context.Context) error {
	jobs, err := f.listOtherStagedJobs(ctx)
	for _, job := range jobs {
		if err := f.checkStagingMarker(ctx); err != nil {
			return err
		}
		other := *f
		other.commitName = job
		if err := other.Discard(ctx); err != nil {
			return err
		}
	}
	return err
}
