package wire

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/store/output"
)

// Attached converts an attach into a ledger event.
func Attached(a *pb.Attach) ledger.WorkerAttached {
	e := ledger.WorkerAttached{Hello: workers.Hello{
		Worker:      plan.WorkerID(a.GetWorker()),
		Session:     plan.SessionID(a.GetSession()),
		Incarnation: a.GetIncarnation(),
		Slots:       int(a.GetSlots()),
		Memory:      a.GetMemoryBytes(),
		Labels:      Labels(a.GetLabels()),
		Processors:  a.GetProcessors(),
		Zone:        a.GetZone(),
	}}
	for _, held := range a.GetLeases() {
		e.Leases = append(e.Leases, plan.HeldLease{
			Fence: fence(held.GetFence()), Kind: leaseKind(held.GetKind()), Range: where(held.GetRange()),
			Slots: int(min(held.GetSlots(), math.MaxInt32)), Started: held.GetStarted(),
		})
	}
	for _, o := range a.GetOutcomes() {
		e.Outcomes = append(e.Outcomes, Outcome(o))
	}
	return e
}

// maxCredit limits the credit in one message. One step grants all of it, and no worker can hold
// more leases.
const maxCredit = 100_000

// Events converts a worker's message into ledger events. The heartbeat comes first, to renew the
// leases. A drain comes before the outcomes, so that the work they free goes to other workers.
func Events(worker plan.WorkerID, session plan.SessionID, r *pb.SessionRequest) []ledger.Event {
	events := make([]ledger.Event, 0, len(r.GetOutcomes())+3)
	if h := r.GetHeartbeat(); h != nil {
		progress := make([]plan.Progress, len(h.GetProgress()))
		for i, p := range h.GetProgress() {
			progress[i] = plan.Progress{Fence: fence(p.GetFence()), Records: p.GetRecords(), Bytes: p.GetBytes(), Status: api.Clip(p.GetStatus(), api.MaxProgressBytes)}
		}
		events = append(events, ledger.Heartbeat{Worker: worker, Session: session, Sequence: h.GetSequence(), Progress: progress})
	}
	if r.GetDrain() {
		events = append(events, ledger.WorkerDraining{Worker: worker, Session: session})
	}
	for _, o := range r.GetOutcomes() {
		events = append(events, ledger.OutcomeReported{Worker: worker, Session: session, Outcome: Outcome(o)})
	}
	if c := r.GetCredit(); c != nil {
		events = append(events, ledger.CreditGranted{
			Worker: worker, Session: session, Leases: int(min(c.GetLeases(), maxCredit)), Ahead: max(c.GetAhead().AsDuration(), 0),
		})
	}
	return events
}

// Proof returns the fence and range of the lease that a store call names.
func Proof(p *pb.LeaseProof) (plan.Fence, plan.Range) {
	return fence(p.GetFence()), where(p.GetRange())
}

func fence(f *pb.Fence) plan.Fence {
	return plan.Fence{Log: plan.LogID(f.GetLog()), Term: plan.Term(f.GetTerm()), Lease: f.GetLease(), Basis: f.GetBasis()}
}

func where(r *pb.Range) plan.Range {
	return plan.Range{
		Job: plan.JobID(r.GetJob()), Stage: int(r.GetStage()),
		From: plan.Position(r.GetFrom()), To: plan.Position(r.GetTo()),
	}
}

// maxReason is how many bytes of a worker's reason the ledger keeps.
const maxReason = 500

// Outcome converts a worker's outcome. An invalid plan or output turns a success into a failure. It
// modifies the plan in the message.
func Outcome(o *pb.Outcome) plan.Outcome {
	out := plan.Outcome{
		Fence:    fence(o.GetFence()),
		Kind:     leaseKind(o.GetKind()),
		Range:    where(o.GetRange()),
		Class:    class(o.GetClass()),
		Counters: counters(o.GetCounters()),
		Elapsed:  max(o.GetElapsed().AsDuration(), 0),
		Cuts:     o.GetCuts(),
		Last:     o.GetLast(),
	}
	if f := o.GetFailure(); f != nil {
		clipped := api.ClipFailure(f)
		if len(clipped.Widenings) > 0 && out.Class == plan.ClassFatal {
			out.Widenings = Marshal(&pb.Failure{Widenings: clipped.Widenings})
		}
		out.Failure = Marshal(clipped)
		out.Reason, out.Mark = api.Clip(f.GetMessage(), maxReason), api.Fingerprint(f)
	}
	if !out.Class.Done() {
		return out
	}
	var err error
	if out.Output, err = checkedOutput(o.GetOutput(), o.GetRange(), o.GetFence()); err != nil {
		return failed(out, plan.ClassRetryable, err)
	}
	if o.GetLetters() != nil {
		if out.Letters, err = checkedOutput(o.GetLetters(), output.Letters(o.GetRange()), o.GetFence()); err != nil {
			return failed(out, plan.ClassRetryable, err)
		}
	}
	if o.GetPlan() == nil || out.Kind != plan.KindPlan && out.Kind != plan.KindProcess {
		return out
	}
	if list, own := o.GetPlan().GetFileList(), output.FileListName(o.GetRange(), o.GetFence()); list != nil && list.GetObject() != own {
		return failed(out, plan.ClassFatal, fmt.Errorf("the plan's files are listed in the object %s; that of its lease would be %s", api.Clip(list.GetObject(), maxReason), own))
	}
	if out.Plan, err = Plan(o.GetPlan()); err != nil {
		return failed(out, plan.ClassFatal, err)
	}
	return out
}

// Widenings decodes the wider column types that Outcome encoded.
func Widenings(b []byte) []*pb.Widening { return unmarshal[pb.Failure](b).GetWidenings() }

// failed turns an outcome into a failure that the coordinator found.
func failed(out plan.Outcome, class plan.Class, why error) plan.Outcome {
	out.Class, out.Reason, out.Output = class, why.Error(), plan.Output{}
	out.Failure = Marshal(&pb.Failure{Message: why.Error(), ExitStatus: -1})
	return out
}

// maxInline is the most inline data in an outcome, in bytes: 64 KiB and the frames' headers.
const maxInline = 64<<10 + 1<<10

// checkedOutput converts an attempt's output. Inline data must be complete outputs, and an object
// must have the attempt's own name.
func checkedOutput(m *pb.Output, r *pb.Range, f *pb.Fence) (plan.Output, error) {
	if m == nil || m.GetObject() == "" && len(m.GetData()) == 0 {
		return plan.Output{}, nil
	}
	out := plan.Output{
		Kind: outputKind(m.GetKind()), Bytes: max(m.GetBytes(), 0), Records: max(m.GetRecords(), 0),
		Count:  1, // readers allocate by the count, so the worker's is not trusted
		Object: m.GetObject(), Length: max(m.GetObjectBytes(), 0),
	}
	if out.Object != "" {
		if name := output.Name(r, f); name != out.Object {
			return plan.Output{}, fmt.Errorf("the output lies in the object %s; that of its lease would be %s", api.Clip(out.Object, maxReason), name)
		}
		return out, nil
	}
	if len(m.GetData()) > maxInline {
		return plan.Output{}, fmt.Errorf("the output has %d bytes in the outcome; at most %d are allowed", len(m.GetData()), maxInline)
	}
	out.Data = m.GetData()
	var err error
	out.Count, err = output.Count(out.Data)
	return out, err
}

// class converts an outcome's class. An unknown class from a newer worker counts as retryable.
func class(c pb.OutcomeClass) plan.Class {
	if c <= pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED || c > pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
		return plan.ClassRetryable
	}
	return plan.Class(c)
}

// outputKind replaces an unknown kind with the unspecified one.
func outputKind(k pb.OutputKind) pb.OutputKind {
	if pb.OutputKind_name[int32(k)] == "" {
		return pb.OutputKind_OUTPUT_KIND_UNSPECIFIED
	}
	return k
}

// leaseKind replaces an unknown kind with the unspecified one.
func leaseKind(k pb.LeaseKind) plan.Kind {
	if pb.LeaseKind_name[int32(k)] == "" {
		return plan.KindUnspecified
	}
	return k
}

// counters converts counters, and clips them to the protocol's limits.
func counters(c *pb.Counters) plan.Counters {
	sum := plan.Counters{
		RecordsIn: max(c.GetRecordsIn(), 0), BytesIn: max(c.GetBytesIn(), 0),
		RecordsOut: max(c.GetRecordsOut(), 0), BytesOut: max(c.GetBytesOut(), 0),
		RecordsSkipped: max(c.GetRecordsSkipped(), 0),
	}
	for name, value := range c.GetCustom() {
		if len(name) <= api.MaxCounterNameBytes {
			sum.Custom = append(sum.Custom, plan.Count{Name: name, Value: value})
		}
	}
	slices.SortFunc(sum.Custom, func(a, b plan.Count) int { return cmp.Compare(a.Name, b.Name) })
	sum.Custom = sum.Custom[:min(len(sum.Custom), api.MaxCounters)]
	return sum
}
