// Package wire converts between the protocol's messages and the ledger. It turns requests into ledger events. It limits
// the size of the messages from workers, because the ledger keeps these messages in memory. It also builds the messages
// that show jobs and workers to clients. The ledger decides what the events lead to.
//
// This package is not part of the public API, and makes no compatibility promise.
package wire

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// BuildAttachedEvent converts an Attach message into a ledger event. It modifies the message's leases and outcomes in place.
func BuildAttachedEvent(a *workpb.Attach) ledger.WorkerAttached {
	for _, held := range a.GetLeases() {
		held.Kind = knownEnumOrZero(held.Kind)
	}
	for _, o := range a.GetOutcomes() {
		sanitizeOutcome(o, model.WorkerID(a.GetWorker()))
	}
	crash := a.GetLastCrash()
	timeLeft := a.GetTimeLeft().AsDuration()
	if a.GetTimeLeft() != nil {
		timeLeft = min(max(timeLeft, 1), maxAllocationTimeLeft)
	}
	return ledger.WorkerAttached{Leases: a.GetLeases(), Outcomes: a.GetOutcomes(), Hello: workers.Hello{
		ID:                 model.WorkerID(a.GetWorker()),
		Session:            model.SessionID(a.GetSession()),
		Incarnation:        a.GetIncarnation(),
		Slots:              int(a.GetSlots()),
		Cores:              int(a.GetCores()),
		GPUs:               int(a.GetGpus()),
		MemoryBytes:        a.GetMemoryBytes(),
		Labels:             a.GetLabels(),
		Processors:         a.GetProcessors(),
		Host:               a.GetHost(),
		Zone:               a.GetZone(),
		AllocationTimeLeft: timeLeft,
		SupervisorID:       a.GetSupervisorId(),
		ExchangeAddress:    normalizeIPAddress(a.GetExchangeAddress()),
		LastCrash: workers.CrashReport{
			Count:         crash.GetCount(),
			Reason:        protocol.Clip(crash.GetReason(), maxCrashReasonBytes),
			WasDeliberate: crash.GetWasDeliberate(),
		},
	}}
}

// maxAllocationTimeLeft caps the remaining time that a worker reports for its allocation, so that the end time can't
// overflow.
const maxAllocationTimeLeft = 10 * 365 * 24 * time.Hour

// maxCrashReasonBytes limits the length of the text that explains a worker's crash.
const maxCrashReasonBytes = 500

// maxCreditPerMessage limits how many leases a worker can ask for in one message. The limit is needed because the ledger
// grants all of these leases in a single step. No worker can hold more leases than this anyway.
const maxCreditPerMessage = 100_000

// EventsFromSessionRequest converts a worker's message into ledger events, and may modify the message. The order of the events
// matters. The heartbeat comes first, so that it renews the leases. A drain comes before the outcomes, so that the
// draining worker gets no new work in their place.
func EventsFromSessionRequest(worker model.WorkerID, session model.SessionID, r *workpb.SessionRequest) (events []ledger.Event) {
	if h := r.GetHeartbeat(); h != nil {
		for i, p := range h.Progress {
			h.Progress[i] = &workpb.Progress{
				Fence: model.FenceFromProto(p.Fence).Proto(), Records: p.Records, Bytes: p.Bytes,
				Status:       protocol.Clip(p.Status, protocol.MaxProgressBytes),
				SlowRecord:   protocol.Clip(p.SlowRecord, protocol.MaxProgressBytes),
				FractionDone: clampFloat(p.FractionDone, 1), Stream: sanitizeStreamStatus(p.Stream),
				InputName: protocol.Clip(p.InputName, protocol.MaxProgressBytes), CurrentCall: protocol.ClipItem(p.CurrentCall),
				Programs: protocol.ClipPrograms(p.Programs), ReturnedFrom: p.ReturnedFrom, LinkWait: sanitizeLinkWait(p.LinkWait, maxAllocationTimeLeft),
			}
		}
		events = append(events, ledger.HeartbeatReceived{
			Worker: worker, Session: session, Sequence: h.Sequence, Progress: h.Progress,
			DiskFull: h.DiskFull, UsedCores: clampFloat(h.UsedCores, maxMetricValue), UsedMemoryBytes: max(h.UsedMemoryBytes, 0),
			RefusesShuffleCopies: h.RefusesCopies,
		})
	}
	if r.GetIsDraining() {
		events = append(events, ledger.WorkerDrainStarted{Worker: worker, Session: session})
	}
	for _, o := range r.GetOutcomes() {
		sanitizeOutcome(o, worker)
	}
	if len(r.GetOutcomes()) > 0 {
		events = append(events, ledger.OutcomesReported{Worker: worker, Session: session, Outcomes: r.GetOutcomes()})
	}
	for _, job := range r.GetMigratedJobs()[:min(len(r.GetMigratedJobs()), maxCreditPerMessage)] {
		events = append(events, ledger.OutputsMigrated{Worker: worker, Session: session, Job: model.JobID(job)})
	}
	if c := r.GetCredit(); c != nil {
		events = append(events, ledger.CreditGranted{
			Worker: worker, Session: session, Leases: int(min(c.GetLeases(), maxCreditPerMessage)), MaxPrefetchDuration: max(c.GetMaxPrefetchDuration().AsDuration(), 0),
		})
	}
	for _, p := range r.GetPermitRequests()[:min(len(r.GetPermitRequests()), maxCreditPerMessage)] {
		events = append(events, ledger.PermitsRequested{
			Worker:  worker,
			Session: session,
			Job:     model.JobID(p.GetJob()),
			Step:    p.GetStep(),
			Calls:   int(max(p.GetCalls(), 1)),
		})
	}
	return events
}

// maxReportedNameBytes limits how much of an invalid object name is quoted in an error message.
const maxReportedNameBytes = 500

// sanitizeOutcome sanitizes an outcome from a worker, in place. It cuts all values down to their limits. It drops
// unknown protobuf fields from the parts that the ledger keeps, but not from a plan. If the outcome's plan or
// output is invalid, sanitizeOutcome turns the outcome into a failure.
func sanitizeOutcome(o *workpb.Outcome, worker model.WorkerID) {
	o.Kind = knownEnumOrZero(o.Kind)
	o.Failure = protocol.ClipFailure(o.Failure)
	switch knownEnumOrZero(o.Class) {
	// The class is unknown, or is a class that only the ledger may assign. Treat the failure as retryable.
	case model.ClassUnspecified, model.ClassCrashed:
		o.Class = model.ClassRetryable
	}
	if r := o.Range; r != nil {
		*r = pb.Range{Job: r.Job, Stage: r.Stage, From: r.From, To: r.To}
	}
	if d := o.Elapsed; d != nil {
		elapsed := max(d.AsDuration(), 0)
		*d = durationpb.Duration{Seconds: int64(elapsed / time.Second), Nanos: int32(elapsed % time.Second)}
	}
	o.LoadTime = clampDuration(o.LoadTime, o.Elapsed.AsDuration())
	o.RateWait = clampDuration(o.RateWait, o.Elapsed.AsDuration())
	o.LinkWait = sanitizeLinkWait(o.LinkWait, o.Elapsed.AsDuration())
	o.RetryTime = clampDuration(o.RetryTime, o.Elapsed.AsDuration()-o.LoadTime.AsDuration())
	o.RetriedError = protocol.Clip(o.RetriedError, protocol.MaxProgressBytes)
	o.InputName = protocol.Clip(o.InputName, protocol.MaxProgressBytes)
	o.NotableCalls = o.NotableCalls[:min(len(o.NotableCalls), protocol.MaxCallItems)]
	for i, call := range o.NotableCalls {
		o.NotableCalls[i] = protocol.ClipItem(call)
	}
	o.SeekTime = clampDuration(o.SeekTime, o.Elapsed.AsDuration()-o.LoadTime.AsDuration())
	if o.Counters != nil {
		sanitizeCounters(o.Counters)
	}
	for i, took := range o.StepTimes {
		o.StepTimes[i] = clampDuration(took, maxStepTime)
	}
	if !model.IsSuccess(o.Class) || o.Kind != model.KindPlan && o.Kind != model.KindProcess {
		o.Plan = nil
	}
	if !model.IsSuccess(o.Class) {
		return
	}
	var err error
	shuffleServer := o.Output.GetShuffleServer()
	partner := o.Output.GetPartner()
	o.Output, err = sanitizeOutput(o.Output, o.Range, o.Fence)
	if err == nil && o.DeadLetters != nil {
		o.DeadLetters, err = sanitizeOutput(o.DeadLetters, output.Letters(o.Range), o.Fence)
	}
	if err == nil && shuffleServer != nil && o.Output.GetObject() != "" {
		shuffleServer.Worker = string(worker)
		err = setShuffleServers(o.Output, shuffleServer, partner)
	}
	if err == nil && o.EarlyStop != nil {
		err = sanitizeEarlyStop(o)
	}
	if err != nil {
		rejectOutcome(o, model.ClassRetryable, err)
	} else if o.Plan != nil {
		o.Plan.Original = nil
		if err := validateReportedPlan(o); err != nil {
			rejectOutcome(o, model.ClassFatal, err)
		}
	}
}

// clampDuration clamps a reported duration to the range from 0 to whole, which is usually the attempt's total time.
// It returns nil for nil.
func clampDuration(d *durationpb.Duration, limit time.Duration) *durationpb.Duration {
	if d == nil {
		return nil
	}
	return durationpb.New(min(max(d.AsDuration(), 0), limit))
}

// sanitizeLinkWait clamps the reported wait for a network link to the attempt's total time. It returns nil for nil.
func sanitizeLinkWait(wait *workpb.LinkWait, limit time.Duration) *workpb.LinkWait {
	if wait == nil {
		return nil
	}
	sanitized := &workpb.LinkWait{Time: clampDuration(wait.Time, limit), Link: knownEnumOrZero(wait.Link)}
	if wait.ShuffleServer != "" {
		sanitized.ShuffleServer = protocol.Clip(wait.ShuffleServer, protocol.MaxProgressBytes)
		sanitized.ShuffleServerTime = clampDuration(wait.ShuffleServerTime, sanitized.Time.AsDuration())
	}
	return sanitized
}

// maxPostponedRetryDelay limits the pause before a postponed retry.
const maxPostponedRetryDelay = time.Minute

// sanitizeEarlyStop validates the position at which a batch has stopped early. It returns an error if that position lies
// outside the batch, or if the batch has made no progress.
func sanitizeEarlyStop(o *workpb.Outcome) error {
	s := o.EarlyStop
	from := o.Range.GetFrom()
	to := model.RetainedRange(o.Range, o.ReturnedFrom).GetTo()
	if p := s.PostponedRetry; p != nil {
		s.PostponedRetry = &workpb.PostponedRetry{Number: p.Number, Backoff: clampDuration(p.Backoff, maxPostponedRetryDelay)}
	}
	s.Failure = protocol.ClipFailure(s.Failure)
	s.FailedCall = protocol.ClipItem(s.FailedCall)
	valid := from < s.Position && s.Position < to
	if s.Failure != nil {
		valid = from <= s.Position && s.Position < s.FailedTo && s.FailedTo <= to
	}
	if !valid || o.Kind != model.KindProcess {
		return fmt.Errorf("a batch from %d to %d can't stop at %d", from, to, s.Position)
	}
	return nil
}

// rejectOutcome turns an outcome into a failure, after the coordinator has found the outcome to be invalid.
func rejectOutcome(o *workpb.Outcome, class model.OutcomeClass, cause error) {
	o.Class = class
	o.Output = nil
	o.Plan = nil
	o.Failure = protocol.ClipFailure(&pb.Failure{Message: cause.Error(), ExitStatus: -1})
}

// maxInlineOutputBytes is the maximum size of the inline data in an outcome: 64 KiB, plus room for the frames' headers.
const maxInlineOutputBytes = 64<<10 + 1<<10

// sanitizeOutput validates an attempt's output and returns it, or returns nil if it is empty. Inline data must
// consist of complete outputs. An output in the store must have the object name that belongs to the attempt's
// lease.
func sanitizeOutput(m *workpb.Output, r *pb.Range, f *workpb.Fence) (_ *workpb.Output, err error) {
	object := m.GetObject()
	data := m.GetInlineData()
	var points []*workpb.SeekPoint
	// Compute the count here instead of trusting the worker, because readers allocate memory based on it.
	count := int64(1)
	switch {
	case object != "":
		if expected := output.Name(r, f); object != expected {
			return nil, fmt.Errorf("the output lies in the object %s; that of its lease would be %s", protocol.Clip(object, maxReportedNameBytes), expected)
		}
		data = nil
		for _, p := range m.SeekPoints[:min(len(m.SeekPoints), output.MaxSeekPoints)] {
			points = append(points, &workpb.SeekPoint{Records: max(p.GetRecords(), 0), Offset: max(p.GetOffset(), 0)})
		}
	case len(data) == 0:
		return nil, nil
	case len(data) > maxInlineOutputBytes:
		return nil, fmt.Errorf("the output has %d bytes in the outcome; at most %d are allowed", len(data), maxInlineOutputBytes)
	default:
		if count, err = output.Count(data); err != nil {
			return nil, err
		}
	}
	*m = workpb.Output{
		Kind: knownEnumOrZero(m.Kind), Bytes: max(m.Bytes, 0), Records: max(m.Records, 0), BatchCount: count,
		Object: object, ObjectBytes: max(m.ObjectBytes, 0), InlineData: data, SeekPoints: points, IndexBytes: max(m.IndexBytes, 0),
	}
	return m, nil
}

// setShuffleServers validates the workers that are said to hold an output, and adds them to it. The ledger refuses an
// output that is left without a partner.
func setShuffleServers(o *workpb.Output, producer, partner *workpb.ShuffleServer) (err error) {
	o.ShuffleServer, err = sanitizeShuffleServer(producer)
	if err != nil || partner == nil || partner.Worker == producer.Worker {
		return err
	}
	o.Partner, err = sanitizeShuffleServer(partner)
	return err
}

func sanitizeShuffleServer(m *workpb.ShuffleServer) (*workpb.ShuffleServer, error) {
	address := normalizeIPAddress(m.Address)
	if address == "" {
		return nil, fmt.Errorf("the output is held at %.80q, which is not an IP address with a port", m.Address)
	}
	return &workpb.ShuffleServer{Worker: protocol.Clip(m.Worker, maxReportedNameBytes), Address: address, Incarnation: m.Incarnation}, nil
}

// normalizeIPAddress returns an IP address with its port, or "" if the text is anything else.
func normalizeIPAddress(text string) string {
	address, err := netip.ParseAddrPort(protocol.Clip(text, maxReportedNameBytes))
	if err != nil {
		return ""
	}
	return address.String()
}

// validateReportedPlan rejects a plan if its file list belongs to another lease, or if it has an enum value that this version
// doesn't know. The ledger checks the rest of the plan.
func validateReportedPlan(o *workpb.Outcome) error {
	list := o.Plan.FileList
	expected := output.FileListName(o.Range, o.Fence)
	if list != nil && list.Object != expected {
		return fmt.Errorf("the plan's files are listed in the object %s; that of its lease would be %s", protocol.Clip(list.Object, maxReportedNameBytes), expected)
	}
	if unit := list.GetUnit(); knownEnumOrZero(unit) != unit {
		return fmt.Errorf("the files have a unit of number %d: the worker that planned them is newer than its coordinator", unit)
	}
	for _, f := range o.Plan.Fragments {
		if knownEnumOrZero(f.Unit) != f.Unit {
			return fmt.Errorf("fragment %s has a unit of number %d: the worker that planned it is newer than its coordinator", f.Path, f.Unit)
		}
	}
	unknownMode := func(r *workpb.StageRead) bool { return knownEnumOrZero(r.Mode) != r.Mode }
	for _, s := range o.Plan.Stages {
		if knownEnumOrZero(s.Input) != s.Input || knownEnumOrZero(s.Output) != s.Output ||
			knownEnumOrZero(s.Cut.GetRule()) != s.Cut.GetRule() || slices.ContainsFunc(s.Reads, unknownMode) {
			return fmt.Errorf("stage %s has an input, output or cut that is not known: the worker that planned it is newer than its coordinator", s.Name)
		}
	}
	return nil
}

// knownEnumOrZero returns e if this version of Millrace knows that enum value. Otherwise it returns 0, the unspecified
// value.
func knownEnumOrZero[E interface {
	~int32
	protoreflect.Enum
}](e E) E {
	if e.Descriptor().Values().ByNumber(e.Number()) == nil {
		return 0
	}
	return e
}

// sanitizeCounters brings counters within the protocol's limits.
func sanitizeCounters(c *pb.Counters) {
	var custom map[string]int64
	if len(c.Custom) > 0 {
		custom = map[string]int64{}
		for _, name := range slices.Sorted(maps.Keys(c.Custom)) {
			if len(name) <= protocol.MaxCounterNameBytes && len(custom) < protocol.MaxCounters {
				custom[name] = c.Custom[name]
			}
		}
	}
	*c = pb.Counters{
		RecordsIn: max(c.RecordsIn, 0), BytesIn: max(c.BytesIn, 0), RecordsOut: max(c.RecordsOut, 0), BytesOut: max(c.BytesOut, 0),
		RecordsSkipped: max(c.RecordsSkipped, 0), RecordsRepeated: max(c.RecordsRepeated, 0), FilesOut: max(c.FilesOut, 0), Custom: custom,
		Notes: protocol.ClipNotes(c.Notes, note.MaxGathered+1),
	}
}
