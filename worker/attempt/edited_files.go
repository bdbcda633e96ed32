package attempt

import (
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// adaptLeaseToEditedFiles returns a copy of the lease that describes its input files as they are now, in case they were
// edited after planning. It can adapt only splits whose bounds stay valid after an edit: whole files, and ranges that
// count records. Reading any other split of an edited file fails as usual. A file that has only grown counts as
// unchanged, so its planned prefix is read.
func (r *Runner) adaptLeaseToEditedFiles(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) (*workpb.Lease, error) {
	lease = proto.CloneOf(lease)
	_, plan := protocol.ScannedSourceAndPlan(job)
	var fragments []*workpb.Fragment
	for _, split := range lease.GetSplits() {
		fragments = append(fragments, cmp.Or(split.GetSource(), &workpb.Fragment{}))
	}

	// These leases report no positions within a file, so a split of a whole file can take the file's new size.
	isBatchWithoutCalls := lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && job.GetStage().GetCalls() == nil
	mayResizeSplits := isBatchWithoutCalls || isForFailedFileInvocation(lease, job)

	err := source.Options{Threads: 1}.ForEachFragment(ctx, fragments, func(i int) error {
		split := lease.GetSplits()[i]
		fragment := fragments[i]
		current, err := source.WithCurrentStats(ctx, fragment, r.DataRoots)
		if err != nil {
			return nil // reading the file reports the error
		}
		isIncremental := fragment.GetSection() != nil && !fragment.GetSection().GetPrefix()
		if isIncremental || proto.Equal(current, fragment) || source.HasOnlyGrown(ctx, fragment, current, r.DataRoots) {
			return nil
		}

		coversWholeFile := fragment.GetUnit() == workpb.Unit_UNIT_BYTES &&
			split.GetFrom() == 0 && split.GetTo() == max(fragment.GetSizeBytes(), 1)
		isCutByRecordCount := fragment.GetNumbered() && !fragment.GetWhole()
		switch {
		case isCutByRecordCount, plan.GetFormat() == pb.Format_FORMAT_FILES:
			// The split's bounds don't depend on the file's size.
		case coversWholeFile && mayResizeSplits:
			fragment.Extent = max(current.GetSizeBytes(), 1)
			split.To = fragment.Extent
		default:
			return nil
		}

		fragment.SizeBytes = current.GetSizeBytes()
		fragment.ModifiedUnixNanos = current.GetModifiedUnixNanos()
		fragment.Section = nil
		fragment.Version = current.GetVersion()
		if isCutByRecordCount {
			return r.newSourceReader(job, nil).CheckRecordCount(ctx, fragment)
		}
		return nil
	})
	return lease, err
}
