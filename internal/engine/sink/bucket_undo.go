package sink

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file implements Discard for a bucket, which undoes or finishes an interrupted commit; see bucket_commit.go. To
// undo a commit, it deletes the added files, and restores the backups in the undo list.

// A verdict says whether a commit's copies are kept or undone.
const (
	keepVerdict = "keep"
	undoVerdict = "undo"
)

// maxUndoListBytes limits the size of an undo list.
const maxUndoListBytes = 1 << 30

// verdictObjectName returns the name of the verdict object. Like the undo list's name, it includes the staging marker,
// because a delayed planner may create a second marker.
func (f *bucketFolder) verdictObjectName() string { return "verdict-" + f.stagingMarker }
func (f *bucketFolder) undoListName() string      { return "undo-" + f.stagingMarker }

// stageUndoList stages an undo list. This is a commit list that removes the added files, and restores the replaced
// files from staged backups. If several tries stage an undo list, the first list is kept, because only that list
// is sure to have been made before any file was copied.
func (f *bucketFolder) stageUndoList(ctx context.Context, list *workpb.CommitList) error {
	key := f.stagedKey(f.undoListName())
	if _, err := f.bucket.Stat(ctx, key); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	undo, err := f.backUpReplacedObjects(ctx, list)
	if err != nil {
		// If the undo list exists, ignore the error: another try has staged the list and has begun to copy.
		if _, statErr := f.bucket.Stat(ctx, key); statErr == nil {
			return nil
		}
		return err
	}

	text, err := encodeCommitList(undo)
	if err != nil {
		return err
	}
	return ignoreErrExist(f.bucket.Create(ctx, key, bytes.NewReader(text)))
}

// backUpReplacedObjects copies the objects that a commit will replace into the staging folder. It returns the commit's
// undo list.
func (f *bucketFolder) backUpReplacedObjects(ctx context.Context, list *workpb.CommitList) (*workpb.CommitList, error) {
	old, err := f.statReplacedObjects(ctx, list.GetFiles())
	if err != nil {
		return nil, err
	}

	undo := &workpb.CommitList{}
	for _, name := range []string{SuccessFileName, f.commitReceiptName(list)} {
		// In a shared folder, an undo must leave the success mark alone, because another job may have written it.
		if name != "" && (f.mode == modeRequireEmpty || name != SuccessFileName) {
			undo.Remove = append(undo.Remove, []byte(name))
		}
	}
	for i, file := range list.GetFiles() {
		if old[i].Key == "" {
			undo.Remove = append(undo.Remove, []byte(file.GetName()))
		} else {
			undo.Files = append(undo.Files, &workpb.OutputFile{Aside: "before-" + rand.Text(), Name: file.GetName(), Bytes: old[i].Size})
		}
	}

	err = forEachConcurrently(ctx, undo.Files, func(_ int, file *workpb.OutputFile) error {
		return f.bucket.Copy(ctx, bucket.Object{Key: f.keyPrefix + file.GetName(), Size: file.GetBytes()}, f.stagedKey(file.GetAside()))
	})
	if err != nil || !removesSuccessMark(list) {
		return undo, err
	}
	// The commit removes the success mark, so an undo must restore the mark if it exists. It must be the last backup.
	if _, err = f.bucket.Stat(ctx, f.keyPrefix+SuccessFileName); err == nil {
		undo.Files = append(undo.Files, &workpb.OutputFile{Aside: emptyObjectName, Name: SuccessFileName})
	}
	return undo, ignoreErrNotExist(err)
}

// Discard implements StagedTarget. It needs no plan.
func (f *bucketFolder) Discard(ctx context.Context) (err error) {
	// This worker can't open the bucket, so it has written nothing that needs discarding.
	if f.openErr != nil {
		return nil
	}

	marked := *f
	marked.stagingMarker, err = f.readStaged(ctx, stagingMarkerName, maxControlObjectBytes)
	if err == nil {
		err = marked.undoCommit(ctx)
	}
	if ignoreErrNotExist(err) == nil || isMissingMarker(err) { // nothing to undo, or another worker has undone it
		err = f.removeStaging(ctx)
	}
	if err != nil {
		return fmt.Errorf("remove the job's temporary files: %w", err)
	}
	return nil
}

// undoCommit carries out the undo list. If the verdict keeps the copies, it finishes the commit instead.
func (f *bucketFolder) undoCommit(ctx context.Context) error {
	text, err := f.readStaged(ctx, f.undoListName(), maxUndoListBytes)
	if errors.Is(err, fs.ErrNotExist) {
		// The commit may be about to begin. It looks for a verdict after staging its undo list, so propose one and look
		// again. Either the commit sees the verdict, or this call sees the list. If the server refuses writes, no commit
		// can begin, and the staged files must still be removed.
		if _, err := f.createOrReadStaged(ctx, f.verdictObjectName(), undoVerdict); errors.Is(err, bucket.ErrUnavailable) {
			return err
		}
		text, err = f.readStaged(ctx, f.undoListName(), maxUndoListBytes)
	}
	if err != nil {
		return err
	}
	undo, err := decodeCommitList([]byte(text))
	if err != nil {
		return f.unreadableCommitError(err)
	}

	verdict, err := f.createOrReadStaged(ctx, f.verdictObjectName(), undoVerdict)
	if err != nil {
		return err
	}
	if verdict != undoVerdict {
		return f.finishKeptCommit(ctx)
	}

	// Validate the list, and collect the staged objects that must remain so that the undo can be repeated.
	needed := map[string]bool{}
	for _, name := range []string{stagingMarkerName, f.undoListName(), f.verdictObjectName(), source.CommitRecordName} {
		needed[f.stagedKey(name)] = true
	}
	for _, file := range undo.GetFiles() {
		needed[f.stagedKey(file.GetAside())] = true
		if hasDotSegments(file.GetName()) || hasDotSegments(file.GetAside()) {
			return f.forgedCommitError(file.GetName())
		}
	}
	var added []string
	for _, name := range undo.GetRemove() {
		added = append(added, f.keyPrefix+string(name))
		if len(name) == 0 || hasDotSegments(string(name)) {
			return f.forgedCommitError(string(name))
		}
	}

	// Delete the staged files first, so that a commit that is still running can't copy any more of them.
	stagedKeys, err := f.listStagedKeys(ctx)
	if err != nil {
		return err
	}
	if err := f.bucket.Delete(ctx, slices.DeleteFunc(stagedKeys, func(key string) bool { return needed[key] })...); err != nil {
		return err
	}
	if err := f.deleteWhileStagingExists(ctx, added); err != nil {
		return err
	}
	return f.restoreBackups(ctx, undo.GetFiles())
}

// finishKeptCommit finishes a commit that stopped after its verdict, by removing the remaining previous files.
func (f *bucketFolder) finishKeptCommit(ctx context.Context) error {
	commit, err := f.readIntent(ctx)
	if err != nil || commit.onlyAddsFiles() {
		return err
	}
	return commit.finishAfterVerdict(ctx)
}

// restoreBackups copies backups to their original names. The last backup may be the success mark, so it is copied after
// all others.
func (f *bucketFolder) restoreBackups(ctx context.Context, backups []*workpb.OutputFile) error {
	if err := f.checkStagingMarker(ctx); err != nil || len(backups) == 0 {
		return err
	}
	last := len(backups) - 1
	restore := func(_ int, file *workpb.OutputFile) error { return f.copyToFinalName(ctx, file) }
	if err := forEachConcurrently(ctx, backups[:last], restore); err != nil {
		return err
	}
	return f.copyToFinalName(ctx, backups[last])
}

// removeStaging deletes the marker, and then the rest of the staging folder.
func (f *bucketFolder) removeStaging(ctx context.Context) error {
	keys, err := f.listStagedKeys(ctx)
	if err != nil {
		return err
	}
	if len(keys) > 0 {
		if err := f.bucket.Delete(ctx, f.stagedKey(stagingMarkerName)); err != nil {
			return err
		}
	}
	return f.deleteLastStagedKeys(ctx, keys)
}

// deleteLastStagedKeys deletes the staging folder's remaining objects, and then the folder itself, which some buckets
// keep otherwise. Every later job would examine that folder. It does no other harm, so a failure to delete it is ignored.
func (f *bucketFolder) deleteLastStagedKeys(ctx context.Context, keys []string) error {
	if err := f.bucket.Delete(ctx, keys...); err != nil {
		return err
	}
	_ = f.bucket.DeleteEmptyFolder(ctx, f.keyPrefix+f.stagingFolderName())
	return nil
}

func (f *bucketFolder) listStagedKeys(ctx context.Context) (keys []string, err error) {
	for o, err := range f.bucket.List(ctx, f.stagedKey(""), "", false) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, o.Key)
	}
	return keys, nil
}
