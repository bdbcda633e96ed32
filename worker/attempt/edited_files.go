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
	for _, s := range lease.GetSplits() {
		fragments = append(fragments, cmp.Or(s.GetSource(), &workpb.Fragment{}))
	}
	return lease, source.Options{Threads: 1}.ForEach(ctx, fragments, func(i int) error {
		s := lease.GetSplits()[i]
		f := fragments[i]
		current, err := source.Current(ctx, f, r.DataRoots)
		whole := f.GetUnit() == workpb.Unit_UNIT_BYTES && s.GetFrom() == 0 && s.GetTo() == max(f.GetSizeBytes(), 1)
		counted := f.GetNumbered() && !f.GetWhole()
		switch {
		case err != nil, f.GetSection() != nil, proto.Equal(current, f):
			return nil
		case counted, plan.GetFormat() == pb.Format_FORMAT_FILES:
		// These leases report no positions within the file, so the split can simply take the file's new size.
		case whole && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && job.GetStage().GetCalls() == nil,
			whole && isForFailedFileInvocation(lease, job):
			f.Extent = max(current.GetSizeBytes(), 1)
			s.To = max(current.GetSizeBytes(), 1)
		default:
			return nil
		}
		f.SizeBytes = current.GetSizeBytes()
		f.ModifiedUnixNanos = current.GetModifiedUnixNanos()
		f.Version = current.GetVersion()
		if counted {
			return r.newSourceReader(job, nil).CheckCount(ctx, f)
		}
		return nil
	})
}
