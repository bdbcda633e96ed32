package attempt

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// withEdits returns a lease that reads its files as they are now. It changes only splits whose bounds
// survive an edit: whole files, and ranges of counted records. Any other split of an edited file fails as usual.
func (r *Runner) withEdits(ctx context.Context, lease *pb.Lease, job *pb.JobContext) (*pb.Lease, error) {
	lease = proto.CloneOf(lease)
	_, plan := api.Scanned(job)
	for _, s := range lease.GetSplits() {
		f := s.GetSource()
		info, err := r.Roots.Stat(f.GetPath())
		whole := f.GetUnit() == pb.Unit_UNIT_BYTES && s.GetFrom() == 0 && s.GetTo() == max(f.GetSizeBytes(), 1)
		counted := f.GetNumbered() && !f.GetWhole()
		switch {
		case err != nil, info.Size() == f.GetSizeBytes() && info.ModTime().UnixNano() == f.GetModifiedUnixNanos():
			continue
		case counted, plan.GetFormat() == pb.Format_FORMAT_FILES:
		case whole && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && job.GetStage().GetCalls() == nil: // it reports no positions
			f.Extent, s.To = max(info.Size(), 1), max(info.Size(), 1)
		default:
			continue
		}
		f.SizeBytes, f.ModifiedUnixNanos = info.Size(), info.ModTime().UnixNano()
		if counted {
			if err := r.reader(job, nil).CheckCount(ctx, f); err != nil {
				return lease, err
			}
		}
	}
	return lease, nil
}
