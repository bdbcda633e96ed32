package wire

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Fragments returns fragments by their index in the plan, without their cuts. Many messages share
// them, so they must not be changed. A fragment in a file list is nil.
type Fragments interface{ Fragment(i int) *pb.Fragment }

// leaseBox holds the usual parts of a lease message in one allocation.
type leaseBox struct {
	lease  pb.Lease
	fence  pb.Fence
	where  pb.Range
	split  pb.Split
	splits [1]*pb.Split
}

// Lease converts a lease for a worker.
func Lease(l *plan.Lease, context string, fragments Fragments) *pb.Lease {
	box := &leaseBox{}
	setFence(&box.fence, l.Fence)
	setRange(&box.where, l.Range)
	m := &box.lease
	m.Fence, m.Range = &box.fence, &box.where
	m.Kind = l.Kind
	m.Context = context
	m.Batch, m.Attempt = l.Batch, l.Attempt
	m.Slots, m.FleetSlots = uint32(l.Slots), uint32(l.FleetSlots)
	m.MaySkip, m.MayRestart = l.MaySkip, l.MayRestart
	if l.Kind == plan.KindHalve || l.Kind == plan.KindSetAside {
		m.Failed, m.FailedAttempt, m.Failure = l.Failed, l.FailedAttempt, &pb.Failure{Message: l.Reason, ExitStatus: -1}
		if len(l.Failure) > 0 {
			m.Failure = unmarshal[pb.Failure](l.Failure)
		}
	}
	if l.Timeout > 0 {
		m.Timeout = durationpb.New(l.Timeout)
	}
	if len(l.Splits) == 1 {
		setSplit(&box.split, l.Splits[0], fragments)
		box.splits[0] = &box.split
		m.Splits = box.splits[:]
	} else {
		m.Splits = splits(l.Splits, fragments)
	}
	m.Inputs = inputs(l.Inputs)
	for _, table := range l.Tables {
		m.Tables = append(m.Tables, &pb.Outputs{Outputs: inputs(table)})
	}
	return m
}

func splits(list []plan.Split, fragments Fragments) []*pb.Split {
	if len(list) == 0 {
		return nil
	}
	boxes, ps := make([]pb.Split, len(list)), make([]*pb.Split, len(list))
	for i := range list {
		setSplit(&boxes[i], list[i], fragments)
		ps[i] = &boxes[i]
	}
	return ps
}

func setSplit(p *pb.Split, s plan.Split, fragments Fragments) {
	p.Fragment, p.From, p.To = uint32(s.Fragment), s.From, s.To
	p.Source = fragments.Fragment(s.Fragment)
}

// inputs converts the outputs that a lease reads.
func inputs(list []plan.Output) (ms []*pb.Output) {
	for _, o := range list {
		ms = append(ms, &pb.Output{
			Kind: o.Kind, Bytes: o.Bytes, Records: o.Records, Count: o.Count,
			Object: o.Object, ObjectBytes: o.Length, Data: o.Data,
		})
	}
	return ms
}

func setFence(m *pb.Fence, f plan.Fence) {
	m.Log, m.Term, m.Lease, m.Basis = uint64(f.Log), uint64(f.Term), f.Lease, f.Basis
}

func setRange(m *pb.Range, r plan.Range) {
	m.Job, m.Stage, m.From, m.To = uint64(r.Job), uint32(r.Stage), int64(r.From), int64(r.To)
}

// Fence converts a fence.
func Fence(f plan.Fence) *pb.Fence {
	m := &pb.Fence{}
	setFence(m, f)
	return m
}

// Range converts a range.
func Range(r plan.Range) *pb.Range {
	m := &pb.Range{}
	setRange(m, r)
	return m
}

func fences(list []plan.Fence) []*pb.Fence {
	var ms []*pb.Fence
	for _, f := range list {
		ms = append(ms, Fence(f))
	}
	return ms
}

// ackBox holds an acknowledgement and its fence in one allocation.
type ackBox struct {
	ack   pb.OutcomeAck
	fence pb.Fence
}

// Ack converts an acknowledgement.
func Ack(e ledger.Acknowledge) *pb.OutcomeAck {
	box := &ackBox{}
	setFence(&box.fence, e.Fence)
	box.ack.Fence, box.ack.Refused = &box.fence, e.Refused
	return &box.ack
}

// Revoke converts a revocation.
func Revoke(e ledger.Revoke) *pb.Revoke {
	return &pb.Revoke{Fence: Fence(e.Fence), IfWaiting: e.IfWaiting, Reason: e.Reason}
}

// AttachAnswer converts the answer to an attach, and adds the coordinator's version.
func AttachAnswer(e ledger.Attached, version string) *pb.Attached {
	return &pb.Attached{
		Version:   version,
		Protocol:  api.Protocol,
		Term:      uint64(e.Term),
		Lease:     durationpb.New(e.Lease),
		Heartbeat: durationpb.New(e.Heartbeat),
		Keep:      fences(e.Keep),
		Drop:      fences(e.Drop),
	}
}
