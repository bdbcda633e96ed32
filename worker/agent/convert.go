package agent

import (
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// This file converts between protocol messages and the session machine's types. The machine treats a lease's Payload
// and an outcome's Result as opaque; here they are always an *activeAttempt and a *workpb.Outcome.

func (a *Agent) responseFromProto(msg *workpb.SessionResponse) session.CoordinatorResponse {
	response := session.CoordinatorResponse{
		Grants: mapSlice(msg.GetGrants(), a.leaseFromProto),
		Acks: mapSlice(msg.GetAcks(), func(ack *workpb.OutcomeAck) session.OutcomeAck {
			return session.OutcomeAck{Fence: fenceFromProto(ack.GetFence()), WasRefused: ack.GetRefusalReason() != ""}
		}),
		Revocations: mapSlice(msg.GetRevokes(), func(revoke *workpb.Revoke) session.Revocation {
			return session.Revocation{Fence: fenceFromProto(revoke.GetFence()), OnlyIfQueued: revoke.GetOnlyIfQueued()}
		}),
		AckedHeartbeat:   msg.GetAckedHeartbeat(),
		ShouldDrain:      msg.GetDrain(),
		DrainGracePeriod: msg.GetDrainTimeout().AsDuration(),
	}
	if attached := msg.GetAttached(); attached != nil {
		response.Attached = &session.AttachResponse{
			LeaderTerm:        attached.GetTerm(),
			LeaseDuration:     attached.GetLeaseDuration().AsDuration(),
			HeartbeatInterval: attached.GetHeartbeatInterval().AsDuration(),
			LeasesToKeep:      mapSlice(attached.GetLeasesToKeep(), fenceFromProto),
		}
	}
	return response
}

// leaseFromProto converts a grant. Grants must be converted in order of arrival, because restoreOmittedGrantFields
// records each one for the next to refer to.
func (a *Agent) leaseFromProto(lease *workpb.Lease) session.Lease {
	job := a.jobsByNumber[lease.GetRange().GetJob()].restoreOmittedGrantFields(lease)
	return session.Lease{
		Fence:      fenceFromProto(lease.GetFence()),
		Slots:      int(lease.GetSlots()),
		SharesSlot: lease.GetSharesSlot(),
		IsStream:   job.GetSpec().GetFollow() != nil,
		Payload:    &activeAttempt{lease: lease, job: job},
	}
}

func fenceFromProto(f *workpb.Fence) session.Fence {
	return session.Fence{LogID: f.GetLogId(), Term: f.GetTerm(), LeaseNumber: f.GetLeaseNumber()}
}

// queueMessage queues a message from the session machine to the coordinator.
func (a *Agent) queueMessage(m session.WorkerRequest) {
	a.sessionConn.addToUnsentRequest(func(request *workpb.SessionRequest) {
		if m.Attach != nil {
			request.Attach = a.addCrashReport(a.attachToProto(m.Attach))
			request.Attach.ExpectedLogName = a.sessionConn.expectedLogName
		}
		if m.LeaseCredit > 0 {
			if request.Credit == nil {
				request.Credit = &workpb.Credit{MaxPrefetchDuration: durationpb.New(m.MaxPrefetchDuration)}
			}
			request.Credit.Leases += uint32(m.LeaseCredit)
		}
		for _, o := range m.Outcomes {
			request.Outcomes = append(request.Outcomes, outcomeToProto(o))
			a.sessionConn.unsentOutcomeBytes += o.ResultBytes
		}
		request.IsDraining = request.IsDraining || m.IsDraining
	})
}

// queueHeartbeat queues a heartbeat, which replaces any unsent heartbeat.
func (a *Agent) queueHeartbeat(order session.SendHeartbeat) {
	heartbeat := &workpb.Heartbeat{
		Sequence:        order.Sequence,
		UsedCores:       a.resourceUsage.usedCores,
		UsedMemoryBytes: a.resourceUsage.memoryBytes,
		DiskFull:        a.resourceUsage.isDiskFull,
		RefusesCopies:   a.refusesPartnerCopies(),
	}
	a.startUsageMeasurement()
	if order.IncludeProgress {
		for _, active := range a.attemptsByFence {
			heartbeat.Progress = append(heartbeat.Progress, active.progress.Snapshot(active.lease.GetFence()))
		}
	}

	a.sessionConn.addToUnsentRequest(func(request *workpb.SessionRequest) {
		if !order.IncludeProgress {
			// If this heartbeat replaces an unsent one, take over that heartbeat's progress.
			heartbeat.Progress = request.GetHeartbeat().GetProgress()
		}
		request.Heartbeat = heartbeat
	})
}

func (a *Agent) attachToProto(attach *session.AttachRequest) *workpb.Attach {
	c := &a.config
	var timeLeft *durationpb.Duration
	if attach.RemainingRunTime > 0 {
		timeLeft = durationpb.New(attach.RemainingRunTime)
	}

	return &workpb.Attach{
		Worker: c.Name, Session: uint64(attach.Session), Incarnation: c.Incarnation,
		ProtocolVersion: protocol.Version, Version: c.Version,
		Slots: uint32(c.Slots), Cores: uint32(c.Cores), Gpus: uint32(len(c.GPUs)), MemoryBytes: c.MemoryBytes,
		Labels: c.Labels, Host: c.Host, Zone: c.Zone,
		Processors:        a.supportedProcessors(),
		Sandbox:           a.sandboxLevel(),
		DataRoots:         c.DataRoots.AllPathsAndURLs(),
		DataRootIds:       c.DataRoots.Identities(),
		Jobs:              a.knownJobNumbers(),
		ReadsPrivateStore: a.storePrivacyCheck.canReadPrivateStore.Load(),
		TimeLeft:          timeLeft,
		ExchangeAddress:   a.shuffleServer.AdvertisedAddress(),
		Leases:            mapSlice(attach.Leases, heldLeaseToProto),
	}
}

func heldLeaseToProto(held session.HeldLease) *workpb.HeldLease {
	active := held.Lease.Payload.(*activeAttempt)
	return &workpb.HeldLease{
		Fence: active.lease.GetFence(), Kind: active.lease.GetKind(), Range: active.lease.GetRange(), GpuMask: active.lease.GetGpuMask(),
		Slots:        uint32(held.Lease.Slots),
		HasStarted:   held.HasStarted,
		SharesSlot:   held.Lease.SharesSlot,
		ReturnedFrom: active.progress.ReturnedFromPosition(),

		RetriesOnOtherHost: active.lease.GetRetriesOnOtherHost(),
	}
}

// outcomeToProto converts an outcome to its protocol message. The message also describes the lease, because it may
// reach a coordinator that did not grant the lease.
func outcomeToProto(o session.Outcome) *workpb.Outcome {
	if result, ok := o.Result.(*workpb.Outcome); ok {
		return result
	}
	// The lease was returned before it started.
	lease := o.Lease.Payload.(*activeAttempt).lease
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED,
	}
}

// mapSlice converts every item of a list. An empty list gives nil.
func mapSlice[From, To any](list []From, convert func(From) To) []To {
	if len(list) == 0 {
		return nil
	}
	converted := make([]To, 0, len(list))
	for _, item := range list {
		converted = append(converted, convert(item))
	}
	return converted
}
