package agent

import (
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// All conversions between protocol messages and the session machine's types are in this file.

func (a *Agent) decode(r *workpb.SessionResponse) session.Response {
	response := session.Response{
		Grants: mapped(r.GetGrants(), a.decodeLease),
		Acks: mapped(r.GetAcks(), func(ack *workpb.OutcomeAck) session.Ack {
			return session.Ack{Fence: fence(ack.GetFence()), Refused: ack.GetRefused() != ""}
		}),
		Revokes: mapped(r.GetRevokes(), func(revoke *workpb.Revoke) session.Revoke {
			return session.Revoke{Fence: fence(revoke.GetFence()), IfWaiting: revoke.GetIfWaiting()}
		}),
		Heartbeat: r.GetHeartbeat(), Drain: r.GetDrain(), DrainWithin: r.GetDrainWithin().AsDuration(),
	}
	if attached := r.GetAttached(); attached != nil {
		response.Attached = &session.Attached{
			Term: attached.GetTerm(), Lease: attached.GetLease().AsDuration(), Heartbeat: attached.GetHeartbeat().AsDuration(),
			Keep: mapped(attached.GetKeep(), fence),
		}
	}
	return response
}

func (a *Agent) decodeLease(lease *workpb.Lease) session.Lease {
	job := a.known[lease.GetRange().GetJob()].complete(lease)
	return session.Lease{
		Fence: fence(lease.GetFence()), Slots: int(lease.GetSlots()), SlotSharer: lease.GetSlotSharer(),
		Stream: job.GetSpec().GetFollow() != nil, Work: &running{lease: lease, job: job},
	}
}

func fence(f *workpb.Fence) session.Fence {
	return session.Fence{Log: f.GetLog(), Term: f.GetTerm(), Lease: f.GetLease()}
}

// send queues a message from the session machine to the coordinator.
func (a *Agent) send(m session.Message) {
	a.link.queue(func(request *workpb.SessionRequest) {
		if m.Attach != nil {
			request.Attach = a.addCrash(a.encodeAttach(m.Attach))
			request.Attach.RequiredLog = a.link.requiredLog
		}
		if m.Credit > 0 {
			if request.Credit == nil {
				request.Credit = &workpb.Credit{Ahead: durationpb.New(m.Ahead)}
			}
			request.Credit.Leases += uint32(m.Credit)
		}
		for _, o := range m.Outcomes {
			request.Outcomes = append(request.Outcomes, encodeOutcome(o))
			a.link.bytes += o.Bytes
		}
		request.Drain = request.Drain || m.Drain
	})
}

// heartbeat queues a heartbeat, which replaces any unsent heartbeat.
func (a *Agent) heartbeat(e session.SendHeartbeat) {
	beat := &workpb.Heartbeat{Sequence: e.Sequence, UsedCores: a.usage.cores, UsedMemoryBytes: a.usage.memory, DiskFull: a.usage.diskFull}
	beat.RefusesCopies = a.refusesCopies()
	a.measureUsage()
	if e.Progress {
		for _, r := range a.running {
			beat.Progress = append(beat.Progress, r.live.Progress(r.lease.GetFence()))
		}
	}
	a.link.queue(func(request *workpb.SessionRequest) {
		if !e.Progress {
			// If this heartbeat replaces an unsent one, take over that heartbeat's progress.
			beat.Progress = request.GetHeartbeat().GetProgress()
		}
		request.Heartbeat = beat
	})
}

func (a *Agent) encodeAttach(attach *session.Attach) *workpb.Attach {
	c := &a.config
	var left *durationpb.Duration
	if attach.TimeLeft > 0 {
		left = durationpb.New(attach.TimeLeft)
	}
	return &workpb.Attach{
		Worker: c.Name, Session: uint64(attach.Session), Incarnation: c.Incarnation, Protocol: protocol.Version, Version: c.Version,
		Slots:       uint32(c.Slots),
		Cores:       uint32(c.Cores),
		Gpus:        uint32(len(c.GPUs)),
		MemoryBytes: c.MemoryBytes,
		Labels:      c.Labels,
		Host:        c.Host,
		Zone:        c.Zone,
		Processors:  a.processors(), DataRoots: c.Roots.All(), Jobs: a.jobs(),
		ReadsPrivateStore: a.private.readable.Load(), TimeLeft: left, ExchangeAddress: a.shuffleServer.Address(),
		Leases: mapped(attach.Leases, func(held session.Held) *workpb.HeldLease {
			r := held.Lease.Work.(*running)
			lease := r.lease
			return &workpb.HeldLease{
				Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Gpus: lease.GetGpus(),
				Slots:        uint32(held.Lease.Slots),
				Started:      held.Started,
				SlotSharer:   held.Lease.SlotSharer,
				ReturnedFrom: r.live.ReturnedFrom(),
			}
		}),
	}
}

// encodeOutcome converts an outcome to its protocol message. The message also describes the lease, because it may
// reach a coordinator that did not grant the lease.
func encodeOutcome(o session.Outcome) *workpb.Outcome {
	if result, ok := o.Result.(*workpb.Outcome); ok {
		return result
	}
	lease := o.Lease.Work.(*running).lease
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED,
	}
}

// mapped converts every item of a list. An empty list gives nil.
func mapped[From, To any](list []From, convert func(From) To) []To {
	if len(list) == 0 {
		return nil
	}
	converted := make([]To, 0, len(list))
	for _, item := range list {
		converted = append(converted, convert(item))
	}
	return converted
}
