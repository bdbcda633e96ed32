package coordinator

import (
	"context"
	"path"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// Workers and clients can reach the store through the coordinator, and this file decides which objects they may use. A
// worker runs users' code, so it is not trusted with the whole store. It presents a signed lease with each call, which
// covers only the objects that the lease's batch needs. The exception is a partner: a worker that keeps the second
// copy of another worker's output, and therefore has no lease for it.

// authorizeStoreAccess authorizes a call to StoreService. A client may read an object if it may see the job or bookmark
// that owns the object. A worker needs a signed lease that covers the object, unless it is the object's partner.
func (c *Coordinator) authorizeStoreAccess(ctx context.Context, op remote.Op, object string, lease *workpb.LeaseProof) error {
	peer, usesTLS := identity.PeerFromContext(ctx)
	if !usesTLS || op == remote.OpRead && peer.HasAnyRole(identity.Operator) {
		return nil
	}
	l, err := c.requireLeader(ctx)
	if err != nil {
		return err
	}

	switch {
	case peer.HasAnyRole(identity.Worker) && isFromShufflePartner(lease):
		return c.authorizeShufflePartner(ctx, op, object, lease)
	case peer.HasAnyRole(identity.Worker) && c.signerForCaller(ctx, lease.GetWorker()).hasValidSignature(lease):
		return l.authorizeStoreAccessByLease(ctx, lease, op, object)
	case op == remote.OpRead && peer.HasAnyRole(identity.Client):
		if id := bookmark.IDFromObjectName(object); id != "" {
			return c.authorizeBookmark(ctx, id, actionView)
		}
		return l.authorizeJob(ctx, model.JobID(jobdata.JobIDFromName(object)), actionView)
	}
	return rpc.Errorf(api.Forbidden, "%s needs a lease with a valid signature to %s %s; all coordinators must have the same --lease-key-file", peer.Name, op, object)
}

// isFromShufflePartner reports whether a proof comes from a partner, which has no lease for its copy.
func isFromShufflePartner(proof *workpb.LeaseProof) bool { return proof != nil && proof.Fence == nil }

// authorizeShufflePartner lets the logged partner of an output look for that output in the store, and upload its copy.
func (c *Coordinator) authorizeShufflePartner(ctx context.Context, op remote.Op, object string, claim *workpb.LeaseProof) error {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return err
	}

	peer, _ := identity.PeerFromContext(ctx)
	worker := model.WorkerID(claim.GetWorker())
	return l.checkOnEventLoop(ctx, func() error {
		logged := l.ledger.State()
		isPartner := logged.CertificateForWorker(worker) == peer.Name &&
			logged.HoldsPartnerCopyOfOutput(worker, model.RangeFromProto(claim.GetRange()), object)
		isAllowedOp := op == remote.OpCreate || op == remote.OpRead
		if !isPartner || !isAllowedOp {
			return rpc.Errorf(api.Forbidden, "worker %.63s needs a lease with a valid signature to %s %s", worker, op, object)
		}
		return nil
	})
}

// authorizeShuffleRead checks whether a worker may read an output that another worker holds. It applies the same rules
// as authorizeStoreAccess does for a read from the store.
func (c *Coordinator) authorizeShuffleRead(ctx context.Context, r *workpb.CheckReaderRequest) error {
	lease := r.GetLease()
	if err := c.config.Bans.Check(identity.Peer{Name: r.GetCertificateName(), JoinTokenName: r.GetTokenName()}); err != nil {
		return err
	}
	signer := leaseSigner{signingKeys: c.config.LeaseSigningKeys, certificateName: r.GetCertificateName(), worker: lease.GetWorker()}
	if !signer.hasValidSignature(lease) {
		return rpc.Errorf(api.Forbidden, "a worker needs a lease with a valid signature to read %s", r.GetName())
	}

	l, err := c.requireLeader(ctx)
	if err != nil {
		return err
	}
	return l.authorizeStoreAccessByLease(ctx, lease, remote.OpRead, r.GetName())
}

// authorizeStoreAccessByLease runs checkLeaseAllowsObjectAccess in the event loop. If the object is part of a bookmark,
// it also checks who owns the bookmark.
func (l *leader) authorizeStoreAccessByLease(ctx context.Context, lease *workpb.LeaseProof, op remote.Op, object string) error {
	if err := l.checkOnEventLoop(ctx, func() error { return l.checkLeaseAllowsObjectAccess(lease, op, object) }); err != nil {
		return err
	}
	if id := bookmark.IDFromObjectName(object); id != "" {
		return l.checkBookmarkOwner(ctx, id, model.JobID(lease.GetRange().GetJob()))
	}
	return nil
}

// checkOnEventLoop runs the given permission check in the event loop, and returns its result. Unlike runOnEventLoop, it
// doesn't wait for the log.
func (l *leader) checkOnEventLoop(ctx context.Context, check func() error) error {
	result := make(chan error, 1)
	if err := l.enqueue(ctx, func() { result <- check() }); err != nil {
		return toClientError(err)
	}
	select {
	case err := <-result:
		return err
	case <-l.leaderTermCtx.Done():
		return toClientError(context.Cause(l.leaderTermCtx))
	}
}

// checkLeaseAllowsObjectAccess returns an error unless a signed lease allows an operation on an object.
// The lease may have expired, because a late outcome can still count.
func (l *leader) checkLeaseAllowsObjectAccess(lease *workpb.LeaseProof, op remote.Op, object string) error {
	logged := l.ledger.State()
	fence := model.FenceFromProto(lease.GetFence())
	batch := model.RangeFromProto(lease.GetRange())
	job := logged.Job(batch.Job)
	isKnown := job != nil && fence.LogID == l.leaderTermFence.LogID && logged.HasFactsRequiredByLease(fence)
	isRunning := isKnown && !job.Phase.HasEnded()
	isOwnOutput := object == jobdata.OutputName(lease.GetRange(), lease.GetFence()) ||
		object == jobdata.OutputName(jobdata.DeadLetterRange(lease.GetRange()), lease.GetFence())

	var covered bool
	switch {
	case bookmark.IDFromObjectName(object) != "":
		covered = isRunning && leaseAllowsBookmarkAccess(job, batch.Stage, op, object)
	case jobdata.IsStateChanges(object):
		isDriver := isRunning && job.Settings.IsStream && lease.GetKind() == model.KindProcess
		covered = isDriver && mayAccessStateChanges(job, op, jobdata.JobIDFromName(object))
	case op == remote.OpRead:
		covered = isRunning && mayReadObjectsOfJob(job, model.JobID(jobdata.JobIDFromName(object)))
	case op == remote.OpCreate:
		isOwnFileList := lease.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN &&
			object == jobdata.FileListName(lease.GetRange(), lease.GetFence())
		covered = isRunning && (isOwnOutput || isOwnFileList)
		if !covered && isKnown {
			// Log pages may be created even after the job has ended, because the last page arrives late.
			covered = path.Dir(object)+"/" == jobdata.ProgramLogPrefix(uint64(batch.Job))
		}
	case op == remote.OpDelete:
		// A worker may delete its own output only if the ledger has not accepted it.
		covered = isOwnOutput && !logged.ReferencesOutput(batch, object) && !logged.ReferencesDeadLetterObject(batch.Job, object)
	}

	if !covered {
		return rpc.Errorf(api.Forbidden, "worker %s may not %s %s: its lease does not cover that object, or its job has ended", lease.GetWorker(), op, object)
	}
	return nil
}

// mayAccessStateChanges reports whether a stream's driver may access the state changes in the folder of the job with the
// given ID. Besides using its own, it may read those of the job that it replaces. That job still commits after this one's
// first checkpoint, so the right doesn't end there.
func mayAccessStateChanges(job *state.Job, op remote.Op, id uint64) bool {
	return model.JobID(id) == job.ID || op == remote.OpRead && id != 0 && id == job.Settings.ReplacedJob
}

// mayReadObjectsOfJob reports whether a job may read the objects of the job with the given ID. A job may read its own
// objects. A new stream may also read those of the job that it replaces, until it has a checkpoint of its own.
func mayReadObjectsOfJob(job *state.Job, id model.JobID) bool {
	isReplacedJob := id != 0 && uint64(id) == job.Settings.ReplacedJob
	return id == job.ID || isReplacedJob && job.LatestCheckpoint() == nil
}
