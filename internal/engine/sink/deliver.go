package sink

import (
	"cmp"
	"context"
	"path/filepath"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// An incremental run may repeat a commit hours later, when readers have moved the finished files away. The
// output then no longer shows that the commit is complete. So Place is divided, and the run records its
// success in between.

// deliverer is a Target whose Place takes the output files as proof of an earlier success.
type deliverer interface {
	deliver(ctx context.Context, list *workpb.CommitList) error
	release(ctx context.Context) error
}

// Deliver is the first half of Place, and can be repeated until Release. A file counts as placed once it has
// left the staging area. A file that is named after its input replaces any earlier one.
func Deliver(ctx context.Context, to Target, list *workpb.CommitList) error {
	if d, ok := to.(deliverer); ok {
		return d.deliver(ctx, list)
	}
	return to.Place(ctx, list)
}

// Release is the second half of Place: it removes the staging area, with any replaced output.
func Release(ctx context.Context, to Target) error {
	if d, ok := to.(deliverer); ok {
		return d.release(ctx)
	}
	return to.Discard(ctx)
}

func anyName(string) bool { return true }

func (f *Folder) deliver(ctx context.Context, list *workpb.CommitList) error {
	f.replaceable, f.delivers = anyName, true
	staging, err := f.find()
	if err != nil {
		return err
	}
	if err := f.apply(ctx, staging, list); err != nil {
		return err
	}
	return f.roots.RemoveAll(filepath.Join(staging, source.RecordName))
}

func (f *Folder) release(ctx context.Context) error {
	if err := f.close(); err != nil {
		return err
	}
	return f.Discard(ctx)
}

// deliver needs no undo list, because a committed run is never taken back. It deletes each staged object
// right after its copy, so that a repetition doesn't bring back a file that a reader has taken.
func (f *bucketFolder) deliver(ctx context.Context, list *workpb.CommitList) error {
	if err := f.checkMarker(ctx); err != nil {
		return err
	}
	if o, err := f.bucket.Stat(ctx, f.staged(source.RecordName)); err == nil && o.Size == 0 { // later jobs may have written since
		return nil
	}
	if f.mode == overwrites && !f.resumes {
		if err := cmp.Or(f.stopOtherJobs(ctx), f.bucket.Delete(ctx, f.prefix+SuccessMark)); err != nil {
			return err
		}
	}
	f.delivers = true
	if err := f.writeRecord(ctx, list); err != nil {
		return err
	}
	err := atOnce(ctx, list.GetFiles(), func(_ int, file *workpb.OutputFile) error {
		if err := f.copyOut(ctx, file); err != nil {
			return missingIsNil(err)
		}
		return f.bucket.Delete(ctx, f.staged(file.GetAside()))
	})
	if err != nil {
		return err
	}
	if err := (&bucketCommit{bucketFolder: f, list: list}).complete(ctx); err != nil {
		return err
	}
	return f.emptyRecord(ctx)
}

func (f *bucketFolder) release(ctx context.Context) error { return f.Discard(ctx) }
