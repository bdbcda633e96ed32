package coordinator

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// signatureBytes is the length of a signature: the first half of an HMAC-SHA256.
const signatureBytes = 16

// leaseRef is a message that names a lease: a grant, a held lease, an outcome or a proof.
type leaseRef interface {
	GetFence() *workpb.Fence
	GetKind() pb.LeaseKind
	GetRange() *pb.Range
}

// leaseSigner signs and verifies the leases of one worker. Grants are not in the log,
// so the signature is a new leader's only evidence that the worker was granted a lease.
type leaseSigner struct {
	signingKeys     func() [][]byte // returns the signing keys; if the field is nil, every lease is valid
	certificateName string          // the name in the worker's certificate
	worker          string
}

// signerForCaller returns the signer for the worker that makes a call.
func (c *Coordinator) signerForCaller(ctx context.Context, worker string) leaseSigner {
	peer, _ := identity.PeerFromContext(ctx)
	return leaseSigner{signingKeys: c.config.LeaseSigningKeys, certificateName: peer.Name, worker: worker}
}

// sign adds the signature to a grant.
func (s leaseSigner) sign(lease *workpb.Lease) *workpb.Lease {
	if s.signingKeys != nil {
		lease.Fence.Signature = s.computeSignature(s.signingKeys()[0], lease)
	}
	return lease
}

// hasValidSignature reports whether a coordinator granted this lease to this worker.
func (s leaseSigner) hasValidSignature(lease leaseRef) bool {
	return s.signingKeys == nil || slices.ContainsFunc(s.signingKeys(), func(key []byte) bool {
		return hmac.Equal(lease.GetFence().GetSignature(), s.computeSignature(key, lease))
	})
}

// computeSignature signs the fields that identify a lease, and the worker that holds it. The length of the
// certificate's name is included, so that no bytes can be moved between that name and the worker's.
func (s leaseSigner) computeSignature(key []byte, lease leaseRef) []byte {
	fence := lease.GetFence()
	batch := lease.GetRange()
	text := make([]byte, 0, 256)
	for _, n := range []uint64{
		fence.GetLogId(), fence.GetTerm(), fence.GetLeaseNumber(), fence.GetRequiredFacts(), uint64(lease.GetKind()),
		batch.GetJob(), uint64(batch.GetStage()), uint64(batch.GetFrom()), uint64(batch.GetTo()),
		uint64(len(s.certificateName)),
	} {
		text = binary.BigEndian.AppendUint64(text, n)
	}
	text = append(text, s.certificateName...)
	text = append(text, s.worker...)

	mac := hmac.New(sha256.New, key)
	mac.Write(text)
	return mac.Sum(nil)[:signatureBytes]
}

// dropUnsignedLeases removes the held leases and outcomes that lack a valid signature from a worker's message.
//
// A held lease without a valid signature is removed, so the ledger orders the worker to stop it. An outcome without one
// is changed to say that the worker hands the lease back. The ledger applies that only to a live lease of the same
// worker. So if an honest worker's signature was made with a retired key, the worker still gets its acknowledgement,
// and the batch runs again.
func (l *leader) dropUnsignedLeases(s *session, request *workpb.SessionRequest) {
	unsignedCount := 0
	if a := request.GetAttach(); a != nil {
		held := len(a.Leases)
		a.Leases = slices.DeleteFunc(a.Leases, func(h *workpb.HeldLease) bool { return !s.leaseSigner.hasValidSignature(h) })
		unsignedCount = held - len(a.Leases)
	}

	for _, outcomes := range [][]*workpb.Outcome{request.GetAttach().GetOutcomes(), request.GetOutcomes()} {
		for i, o := range outcomes {
			if !s.leaseSigner.hasValidSignature(o) {
				outcomes[i] = &workpb.Outcome{Fence: o.GetFence(), Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED}
				unsignedCount++
			}
		}
	}

	if unsignedCount > 0 {
		s.badSignatureWarningOnce.Do(func() {
			l.logger.Warn("leases without a valid signature are ignored: they are forged, or the coordinators differ in --lease-key-file",
				"worker", string(s.worker), "certificate", s.leaseSigner.certificateName, "peer", s.attachInfo.remoteAddress)
		})
	}
}
