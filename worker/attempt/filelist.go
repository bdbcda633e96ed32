package attempt

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// To keep the coordinator's state and its messages small, a plan with many input files saves them in the store, as a
// file list. The attempt that plans the job writes the list. The coordinator then sends only the first and the last
// split of each batch, and the attempt that runs the batch reads the rest from the list. Other fields that are too
// large to send are loaded from the store in a similar way; see package overflow.

// moveLargeFileListToStore moves the fragments of a large plan into the store, if the coordinator allows it.
func (r *Runner) moveLargeFileListToStore(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, plan *workpb.Plan) (err error) {
	if job.GetFileList() != nil {
		plan.Fragments, err = r.dropFilesNotInList(ctx, job.GetFileList(), plan.GetFragments())
		if err != nil {
			return err
		}
	}

	fitsInline := len(plan.GetFragments()) <= protocol.MaxInlineFiles &&
		proto.Size(&workpb.Plan{Fragments: plan.GetFragments()}) <= overflow.MaxInlineBytes
	if fitsInline || !job.GetMayUseFileList() {
		return nil
	}

	plan.FileList, err = filelist.Write(ctx, r.Store, jobdata.FileListName(lease.GetRange(), lease.GetFence()), plan.GetFragments())
	plan.Fragments = nil
	return err
}

// dropFilesNotInList removes from found the files that are not in the job's file list, because they were added later.
// If no listed file has changed, the remaining files have the same hash as the list. The coordinator compares the
// hashes.
func (r *Runner) dropFilesNotInList(ctx context.Context, list *workpb.FileList, found []*workpb.Fragment) ([]*workpb.Fragment, error) {
	var kept []*workpb.Fragment
	for listed, err := range r.fileListReader.FragmentsFrom(ctx, list, 0) {
		if err != nil {
			return nil, err
		}

		// Both are in the same order, so skip ahead to the listed file.
		for len(found) > 0 && found[0].GetPath() != listed.GetPath() {
			found = found[1:]
		}
		if len(found) == 0 {
			break
		}
		if protocol.MayReadPlannedPrefix(listed, found[0]) || protocol.IsCopyOfPlannedFile(listed, found[0]) {
			found[0] = listed
		}
		kept = append(kept, found[0])
		found = found[1:]
	}
	return kept, nil
}

// loadOversizedFieldsFromStore returns a lease and its job's context with all their fields, including those that were
// too large to send. If it fails, it returns what it has loaded so far.
func (r *Runner) loadOversizedFieldsFromStore(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext,
) (*workpb.Lease, *workpb.JobContext, error) {
	job, err := r.oversizedFieldReader.RestoreJobContext(ctx, job)
	if err != nil {
		return lease, job, err
	}
	lease, err = r.loadSplitsFromFileList(ctx, lease, job)
	if err != nil {
		return lease, job, err
	}
	lease, err = r.oversizedFieldReader.RestoreLease(ctx, lease)
	return lease, job, err
}

// loadSplitsFromFileList returns a lease with all its splits and their fragments. If the coordinator has sent only the
// first and the last split, it reads the rest from the job's file list.
func (r *Runner) loadSplitsFromFileList(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) (*workpb.Lease, error) {
	firstAndLast := lease.GetSplits()
	if job.GetFileList() == nil || len(firstAndLast) == 0 || firstAndLast[0].GetSource() != nil {
		return lease, nil
	}

	full := proto.CloneOf(lease)
	full.Splits = nil
	var splits []*workpb.Split
	for split, err := range r.fileListReader.Splits(ctx, job.GetFileList(), firstAndLast) {
		if err != nil {
			return full, err
		}
		splits = append(splits, split)
	}
	full.Splits = splits
	return full, nil
}
