package coordinator

import (
	"context"
	"path"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// permitObject authorizes a call to StoreService. A client may read an object if it may see the job or bookmark
// that owns the object. A worker needs a signed lease that covers the object, unless it is the object's partner.
func (c *Coordinator) permitObject(ctx context.Context, op remote.Op, object string, lease *workpb.LeaseProof) error {
	peer, secured := identity.PeerOf(ctx)
	if !secured || op == remote.Read && peer.Has(identity.Operator) {
		return nil
	}
	l, err := c.leading(ctx)
	switch {
	case err != nil:
		return err
	case peer.Has(identity.Worker) && isPartnerClaim(lease):
		return c.permitPartner(ctx, op, object, lease)
	case peer.Has(identity.Worker) && c.leaseSigner(ctx, lease.GetWorker()).valid(lease):
		return l.permitLease(ctx, lease, op, object)
	case op == remote.Read && peer.Has(identity.Client):
		if id := bookmark.IDOf(object); id != "" {
			return c.permitBookmark(ctx, id, toRead)
		}
		return l.permit(ctx, model.JobID(output.JobOf(object)), toRead)
	}
	return rpc.Errorf(api.Forbidden, "%s needs a lease with a valid signature to %s %s; all coordinators must have the same --lease-key-file", peer.Name, op, object)
}

// isPartnerClaim reports whether a proof comes from a partner, which has no lease for its copy.
func isPartnerClaim(proof *workpb.LeaseProof) bool { return proof != nil && proof.Fence == nil }

// permitPartner lets the logged partner of an output look for that output in the store, and upload its copy.
func (c *Coordinator) permitPartner(ctx context.Context, op remote.Op, object string, claim *workpb.LeaseProof) error {
	l, err := c.leading(ctx)
	if err != nil {
		return err
	}
	peer, _ := identity.PeerOf(ctx)
	worker := model.WorkerID(claim.GetWorker())
	return l.authorize(ctx, func() error {
		state := l.ledger.State()
		isPartner := state.CertificateForWorker(worker) == peer.Name && state.IsPartnerForOutput(worker, model.RangeFromProto(claim.GetRange()), object)
		if !isPartner || op != remote.Create && op != remote.Read {
			return rpc.Errorf(api.Forbidden, "worker %.63s needs a lease with a valid signature to %s %s", worker, op, object)
		}
		return nil
	})
}

// checkReader checks whether a worker may read an output that another worker holds. It applies the same rules as
// permitObject does for a read from the store.
func (c *Coordinator) checkReader(ctx context.Context, r *workpb.CheckReaderRequest) error {
	lease := r.GetLease()
	if err := c.config.Bans.Check(identity.Peer{Name: r.GetCertificate(), Token: r.GetToken()}); err != nil {
		return err
	}
	if !(leaseSigner{c.config.LeaseKeys, r.GetCertificate(), lease.GetWorker()}).valid(lease) {
		return rpc.Errorf(api.Forbidden, "a worker needs a lease with a valid signature to read %s", r.GetName())
	}
	l, err := c.leading(ctx)
	if err != nil {
		return err
	}
	return l.permitLease(ctx, lease, remote.Read, r.GetName())
}

// permitLease runs leaseCovers in the owner goroutine. If the object is part of a bookmark, it also checks who
// owns the bookmark.
func (l *leader) permitLease(ctx context.Context, lease *workpb.LeaseProof, op remote.Op, object string) error {
	err := l.authorize(ctx, func() error { return l.leaseCovers(lease, op, object) })
	if id := bookmark.IDOf(object); id != "" && err == nil {
		return l.checkBookmarkOwner(ctx, id, model.JobID(lease.GetRange().GetJob()))
	}
	return err
}

// authorize runs the given permission check in the owner goroutine, and returns its result.
func (l *leader) authorize(ctx context.Context, check func() error) error {
	answer := make(chan error, 1)
	if err := l.post(ctx, func() { answer <- check() }); err != nil {
		return clientError(err)
	}
	select { // don't use ask, which would wait for the log
	case err := <-answer:
		return err
	case <-l.ctx.Done():
		return clientError(context.Cause(l.ctx))
	}
}

// leaseCovers returns an error unless a signed lease allows an operation on an object.
// The lease may have expired, because a late outcome can still count.
func (l *leader) leaseCovers(lease *workpb.LeaseProof, op remote.Op, object string) error {
	state := l.ledger.State()
	fence := model.FenceFromProto(lease.GetFence())
	batch := model.RangeFromProto(lease.GetRange())
	job := state.Job(batch.Job)
	known := job != nil && fence.LogID == l.fence.LogID && state.HasRequiredFacts(fence)
	running := known && !job.Phase.HasEnded()
	own := object == output.Name(lease.GetRange(), lease.GetFence()) ||
		object == output.Name(output.Letters(lease.GetRange()), lease.GetFence())
	var covered bool
	switch {
	case bookmark.IDOf(object) != "":
		covered = running && coversBookmark(job, batch.Stage, op, object)
	// A job may read its own objects. A new stream may also read the objects of the job that it replaces, because
	// it starts from that job's checkpoint.
	case op == remote.Read:
		owner := model.JobID(output.JobOf(object))
		covered = running && (owner == batch.Job || owner != 0 && uint64(owner) == job.Settings.Replaces && job.LatestCheckpoint() == nil)
	// Log pages may be created even after the job has ended, because the last page arrives late.
	case op == remote.Create:
		list := lease.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN && object == output.FileListName(lease.GetRange(), lease.GetFence())
		covered = running && (own || list) || known && path.Dir(object)+"/" == output.LogPrefix(uint64(batch.Job))
	case op == remote.Delete:
		covered = own && !state.ReferencesOutput(batch, object) && !state.ReferencesDeadLetterObject(batch.Job, object)
	}
	if !covered {
		return rpc.Errorf(api.Forbidden, "worker %s may not %s %s: its lease does not cover that object, or its job has ended", lease.GetWorker(), op, object)
	}
	return nil
}
