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

// adaptLeaseToEditedFiles adapts a lease to input files that were edited after planning. It can adapt only splits whose bounds
// stay valid after an edit: whole files, and ranges that count records. Reading any other split of an edited file
// fails as usual.
func (r *Runner) adaptLeaseToEditedFiles(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) (*workpb.Lease, error) {
	lease = proto.CloneOf(lease)
	_, plan := protocol.Scanned(job)
	var fragments []*workpb.Fragment
	for _, split := range lease.GetSplits() {
		fragments = append(fragments, cmp.Or(split.GetSource(), &workpb.Fragment{}))
	}
	return lease, source.Options{Threads: 1}.ForEach(ctx, fragments, func(i int) error {
		split := lease.GetSplits()[i]
		fragment := fragments[i]
		current, err := source.Current(ctx, fragment, r.DataRoots)
		coversWholeFile := fragment.GetUnit() == workpb.Unit_UNIT_BYTES && split.GetFrom() == 0 && split.GetTo() == max(fragment.GetSizeBytes(), 1)
		isCutByRecordCount := fragment.GetNumbered() && !fragment.GetWhole()
		switch {
		case err != nil, fragment.GetSection() != nil, proto.Equal(current, fragment):
			return nil
		case isCutByRecordCount, plan.GetFormat() == pb.Format_FORMAT_FILES:
		// These leases report no positions within the file, so the split can simply take the file's new size.
		case coversWholeFile && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && job.GetStage().GetCalls() == nil,
			coversWholeFile && isForFailedFileInvocation(lease, job):
			fragment.Extent = max(current.GetSizeBytes(), 1)
			split.To = max(current.GetSizeBytes(), 1)
		default:
			return nil
		}
		fragment.SizeBytes = current.GetSizeBytes()
		fragment.ModifiedUnixNanos = current.GetModifiedUnixNanos()
		fragment.Version = current.GetVersion()
		if isCutByRecordCount {
			return r.newSourceReader(job, nil).CheckCount(ctx, fragment)
		}
		return nil
	})
}
