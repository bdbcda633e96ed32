package coordinator

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/identity"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// sealBytes is the length of a seal: the first half of an HMAC-SHA256.
const sealBytes = 16

// leaseRef is a message that names a lease: a grant, a held lease, an outcome or a proof.
type leaseRef interface {
	GetFence() *workpb.Fence
	GetKind() pb.LeaseKind
	GetRange() *pb.Range
}

// sealer signs and verifies the leases of one worker. The signature is called a seal. Grants are not in the log,
// so the seal is a new leader's only evidence that the worker was granted a lease.
type sealer struct {
	keys        func() [][]byte // returns the sealing keys; if the field is nil, every lease is valid
	certificate string          // the name in the worker's certificate
	worker      string
}

// sealer returns the sealer for the worker that makes a call.
func (c *Coordinator) sealer(ctx context.Context, worker string) sealer {
	peer, _ := identity.PeerOf(ctx)
	return sealer{c.config.LeaseKeys, peer.Name, worker}
}

// seal adds the seal to a grant.
func (s sealer) seal(lease *workpb.Lease) *workpb.Lease {
	if s.keys != nil {
		lease.Fence.Seal = s.sum(s.keys()[0], lease)
	}
	return lease
}

// valid reports whether a coordinator granted this lease to this worker.
func (s sealer) valid(lease leaseRef) bool {
	return s.keys == nil || slices.ContainsFunc(s.keys(), func(key []byte) bool {
		return hmac.Equal(lease.GetFence().GetSeal(), s.sum(key, lease))
	})
}

func (s sealer) sum(key []byte, lease leaseRef) []byte {
	f, r := lease.GetFence(), lease.GetRange()
	text := make([]byte, 0, 256)
	for _, n := range []uint64{
		f.GetLog(), f.GetTerm(), f.GetLease(), f.GetBasis(), uint64(lease.GetKind()),
		r.GetJob(), uint64(r.GetStage()), uint64(r.GetFrom()), uint64(r.GetTo()),
		uint64(len(s.certificate)),
	} {
		text = binary.BigEndian.AppendUint64(text, n)
	}
	mac := hmac.New(sha256.New, key)
	mac.Write(append(append(text, s.certificate...), s.worker...))
	return mac.Sum(nil)[:sealBytes]
}

// dropUnsealed removes the held leases and outcomes that lack a valid seal from a worker's message.
//
// A held lease without a valid seal is removed, so the ledger orders the worker to stop it. An outcome without one
// is changed to say that the worker hands the lease back. The ledger applies that only to a live lease of the same
// worker. So if an honest worker's seal was made with a retired key, the worker still gets its acknowledgement,
// and the batch runs again.
func (l *leader) dropUnsealed(s *session, request *workpb.SessionRequest) {
	voided := 0
	if a := request.GetAttach(); a != nil {
		held := len(a.Leases)
		a.Leases = slices.DeleteFunc(a.Leases, func(h *workpb.HeldLease) bool { return !s.sealer.valid(h) })
		voided = held - len(a.Leases)
	}
	for _, outcomes := range [][]*workpb.Outcome{request.GetAttach().GetOutcomes(), request.GetOutcomes()} {
		for i, o := range outcomes {
			if !s.sealer.valid(o) {
				outcomes[i] = &workpb.Outcome{Fence: o.GetFence(), Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED}
				voided++
			}
		}
	}
	if voided > 0 {
		s.unsealed.Do(func() {
			l.logger.Warn("leases without a valid seal are ignored: they are forged, or the coordinators differ in --lease-key-file",
				"worker", string(s.worker), "certificate", s.sealer.certificate, "peer", s.intro.peer)
		})
	}
}
