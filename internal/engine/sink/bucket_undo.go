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

// A verdict says whether a commit's copies are kept or undone.
const (
	keepVerdict = "keep"
	undoVerdict = "undo"
)

// maxUndoBytes limits the size of an undo list.
const maxUndoBytes = 1 << 30

// verdictName returns the name of the verdict object. Like the undo list's name, it includes the staging marker,
// because a delayed planner may create a second marker.
func (f *bucketFolder) verdictName() string  { return "verdict-" + f.marker }
func (f *bucketFolder) undoListName() string { return "undo-" + f.marker }

// prepareUndo stages an undo list. This is a commit list that removes the added files, and restores the replaced
// files from staged backups. If several tries stage an undo list, the first list is kept, because only that list
// is sure to have been made before any file was copied.
func (f *bucketFolder) prepareUndo(ctx context.Context, list *workpb.CommitList) error {
	key := f.staged(f.undoListName())
	if _, err := f.bucket.Stat(ctx, key); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	undo, err := f.backUp(ctx, list)
	if err != nil {
		// If the undo list exists, ignore the error: another try has staged the list and has begun to copy.
		if _, missing := f.bucket.Stat(ctx, key); missing == nil {
			return nil
		}
		return err
	}
	text, err := encodeList(undo)
	if err != nil {
		return err
	}
	return existingIsNil(f.bucket.Create(ctx, key, bytes.NewReader(text)))
}

// backUp copies the objects that a commit will replace into the staging folder. It returns the commit's undo list.
func (f *bucketFolder) backUp(ctx context.Context, list *workpb.CommitList) (*workpb.CommitList, error) {
	old, err := f.replaced(ctx, list.GetFiles())
	if err != nil {
		return nil, err
	}
	undo := &workpb.CommitList{}
	for _, name := range []string{SuccessMark, f.receipt(list)} {
		// In a shared folder, an undo must leave the success mark alone, because another job may have written it.
		if name != "" && (f.mode == needsEmpty || name != SuccessMark) {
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
	err = atOnce(ctx, undo.Files, func(_ int, file *workpb.OutputFile) error {
		return f.bucket.Copy(ctx, bucket.Object{Key: f.prefix + file.GetName(), Size: file.GetBytes()}, f.staged(file.GetAside()))
	})
	if err != nil || !removesMark(list) {
		return undo, err
	}
	if _, err = f.bucket.Stat(ctx, f.prefix+SuccessMark); err == nil {
		undo.Files = append(undo.Files, &workpb.OutputFile{Aside: emptyName, Name: SuccessMark})
	}
	return undo, missingIsNil(err)
}

// Discard implements Target. It needs no plan.
func (f *bucketFolder) Discard(ctx context.Context) (err error) {
	// This worker can't open the bucket, so it has written nothing that needs discarding.
	if f.refused != nil {
		return nil
	}
	marked := *f
	marked.marker, err = f.read(ctx, markerName, maxWordBytes)
	if err == nil {
		err = marked.undo(ctx)
	}
	if missingIsNil(err) == nil || isUnmarked(err) { // nothing to undo, or another worker has undone it
		err = f.removeStaging(ctx)
	}
	if err != nil {
		return fmt.Errorf("remove the files of attempts: %w", err)
	}
	return nil
}

// undo carries out the undo list. If the verdict keeps the copies, it finishes the commit instead.
func (f *bucketFolder) undo(ctx context.Context) error {
	text, err := f.read(ctx, f.undoListName(), maxUndoBytes)
	if err != nil {
		return err
	}
	undo, err := decodeList([]byte(text))
	if err != nil {
		return f.unreadableCommit(err)
	}
	if verdict, err := f.propose(ctx, f.verdictName(), undoVerdict); err != nil {
		return err
	} else if verdict != undoVerdict {
		return f.keep(ctx)
	}
	needed := map[string]bool{f.staged(markerName): true, f.staged(f.undoListName()): true, f.staged(f.verdictName()): true}
	needed[f.staged(source.RecordName)] = true
	for _, file := range undo.GetFiles() {
		needed[f.staged(file.GetAside())] = true
		if hasDots(file.GetName()) || hasDots(file.GetAside()) {
			return f.forged(file.GetName())
		}
	}
	var added []string
	for _, name := range undo.GetRemove() {
		added = append(added, f.prefix+string(name))
		if len(name) == 0 || hasDots(string(name)) {
			return f.forged(string(name))
		}
	}
	sources, err := f.stagedKeys(ctx)
	// Delete the staged files, so that a commit that is still running can't copy any more of them.
	if err == nil {
		err = f.bucket.Delete(ctx, slices.DeleteFunc(sources, func(key string) bool { return needed[key] })...)
	}
	if err == nil {
		err = f.deleteWhileMarked(ctx, added)
	}
	if err != nil {
		return err
	}
	return f.restore(ctx, undo.GetFiles())
}

// keep finishes a commit that stopped after its verdict, by removing the remaining previous files.
func (f *bucketFolder) keep(ctx context.Context) error {
	commit, err := f.readIntent(ctx)
	if err != nil || commit.onlyAdds() {
		return err
	}
	return commit.complete(ctx)
}

// restore copies backups to their original names. The last backup may be the success mark, so it is copied after
// all others.
func (f *bucketFolder) restore(ctx context.Context, backups []*workpb.OutputFile) error {
	if err := f.checkMarker(ctx); err != nil || len(backups) == 0 {
		return err
	}
	last := len(backups) - 1
	if err := atOnce(ctx, backups[:last], func(_ int, file *workpb.OutputFile) error { return f.copyOut(ctx, file) }); err != nil {
		return err
	}
	return f.copyOut(ctx, backups[last])
}

// removeStaging deletes the marker, and then the rest of the staging folder.
func (f *bucketFolder) removeStaging(ctx context.Context) error {
	keys, err := f.stagedKeys(ctx)
	if err != nil || len(keys) == 0 {
		return err
	}
	if err := f.bucket.Delete(ctx, f.staged(markerName)); err != nil {
		return err
	}
	return f.bucket.Delete(ctx, keys...)
}

func (f *bucketFolder) stagedKeys(ctx context.Context) (keys []string, err error) {
	for o, err := range f.bucket.List(ctx, f.staged(""), "", false) {
		if err != nil {
			return nil, err
		}
		keys = append(keys, o.Key)
	}
	return keys, nil
}
