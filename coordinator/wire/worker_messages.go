// Package wire converts between the protocol's messages and the ledger. It turns requests into ledger events. It limits
// the size of the messages from workers, because the ledger keeps these messages in memory. It also builds the messages
// that show jobs and workers to clients. The ledger decides what the events lead to.
//
// This package is not part of the public API, and makes no compatibility promise.
package wire

import (
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// BuildAttachedEvent converts an Attach message into a ledger event. It modifies the message's leases and outcomes in
// place.
func BuildAttachedEvent(a *workpb.Attach) ledger.WorkerAttached {
	for _, lease := range a.GetLeases() {
		lease.Kind = knownEnumOrZero(lease.Kind)
	}
	for _, o := range a.GetOutcomes() {
		sanitizeOutcome(o, model.WorkerID(a.GetWorker()))
	}

	crash := a.GetLastCrash()
	timeLeft := a.GetTimeLeft().AsDuration()
	if a.GetTimeLeft() != nil {
		timeLeft = min(max(timeLeft, 1), maxAllocationTimeLeft) // at least 1, because 0 means no limit
	}

	return ledger.WorkerAttached{Leases: a.GetLeases(), Outcomes: a.GetOutcomes(), Hello: workers.Hello{
		ID:                model.WorkerID(a.GetWorker()),
		Session:           model.SessionID(a.GetSession()),
		Incarnation:       a.GetIncarnation(),
		Slots:             int(a.GetSlots()),
		Cores:             int(a.GetCores()),
		GPUs:              int(a.GetGpus()),
		MemoryBytes:       a.GetMemoryBytes(),
		Labels:            a.GetLabels(),
		Processors:        a.GetProcessors(),
		DataRoots:         dataRootIdentities(a),
		Host:              a.GetHost(),
		Zone:              a.GetZone(),
		SandboxLevel:      a.GetSandbox(),
		TimeUntilShutdown: timeLeft,
		SupervisorID:      a.GetSupervisorId(),
		ExchangeAddress:   normalizeIPAddress(a.GetExchangeAddress()),
		LastCrash: workers.CrashReport{
			Count:             crash.GetCount(),
			Reason:            protocol.Truncate(crash.GetReason(), maxCrashReasonBytes),
			WasDeliberateExit: crash.GetWasDeliberate(),
		},
	}}
}

// dataRootIdentities returns the value of Hello.DataRoots. It ignores identities that belong to none of the roots.
func dataRootIdentities(a *workpb.Attach) map[string]string {
	identities := make(map[string]string, len(a.GetDataRoots()))
	for _, root := range a.GetDataRoots() {
		identities[root] = a.GetDataRootIds()[root]
	}
	return identities
}

// maxAllocationTimeLeft caps the remaining time that a worker reports for its allocation, so that the end time can't
// overflow.
const maxAllocationTimeLeft = 10 * 365 * 24 * time.Hour

// maxCrashReasonBytes limits the length of the text that explains a worker's crash.
const maxCrashReasonBytes = 500

// maxCreditPerMessage limits how many leases a worker can ask for in one message. The limit is needed because the
// ledger grants all of these leases in a single step. No worker can hold more leases than this anyway.
const maxCreditPerMessage = 100_000

// EventsFromSessionRequest converts a worker's message into ledger events, and may modify the message. The order of the
// events matters. The heartbeat comes first, so that it renews the leases. A drain comes before the outcomes, so that
// the draining worker gets no new work in their place.
func EventsFromSessionRequest(worker model.WorkerID, session model.SessionID, r *workpb.SessionRequest) (events []ledger.Event) {
	if h := r.GetHeartbeat(); h != nil {
		for i, p := range h.Progress {
			h.Progress[i] = sanitizeProgress(p)
		}
		events = append(events, ledger.HeartbeatReceived{
			Worker:               worker,
			Session:              session,
			Sequence:             h.Sequence,
			Progress:             h.Progress,
			DiskFull:             h.DiskFull,
			UsedCores:            clampFloat(h.UsedCores, maxMetricValue),
			UsedMemoryBytes:      max(h.UsedMemoryBytes, 0),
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
			Worker:              worker,
			Session:             session,
			Leases:              int(min(c.GetLeases(), maxCreditPerMessage)),
			MaxPrefetchDuration: max(c.GetMaxPrefetchDuration().AsDuration(), 0),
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

// sanitizeProgress returns a copy of a lease's progress in which all values are clamped to their limits.
func sanitizeProgress(p *workpb.Progress) *workpb.Progress {
	return &workpb.Progress{
		Fence:        model.FenceFromProto(p.Fence).Proto(),
		Records:      p.Records,
		Bytes:        p.Bytes,
		Status:       protocol.Truncate(p.Status, protocol.MaxProgressTextBytes),
		SlowRecord:   protocol.Truncate(p.SlowRecord, protocol.MaxProgressTextBytes),
		FractionDone: clampFloat(p.FractionDone, 1),
		Stream:       sanitizeStreamStatus(p.Stream),
		InputName:    protocol.Truncate(p.InputName, protocol.MaxProgressTextBytes),
		CurrentCall:  protocol.TruncateItem(p.CurrentCall),
		Programs:     protocol.TruncateRunningPrograms(p.Programs),
		ReturnedFrom: p.ReturnedFrom,
		NetworkWait:  sanitizeNetworkWait(p.NetworkWait, maxAllocationTimeLeft),

		StreamBatches: sanitizeStreamBatches(p.StreamBatches),
	}
}

// clampDuration clamps a reported duration to the range from 0 to limit, which is usually the attempt's total time.
// It returns nil for nil.
func clampDuration(d *durationpb.Duration, limit time.Duration) *durationpb.Duration {
	if d == nil {
		return nil
	}
	return durationpb.New(min(max(d.AsDuration(), 0), limit))
}

// sanitizeNetworkWait clamps the reported network wait to the attempt's total time. It returns nil for nil.
func sanitizeNetworkWait(wait *workpb.NetworkWait, limit time.Duration) *workpb.NetworkWait {
	if wait == nil {
		return nil
	}
	sanitized := &workpb.NetworkWait{Time: clampDuration(wait.Time, limit), Link: knownEnumOrZero(wait.Link)}
	if wait.ShuffleServer != "" {
		sanitized.ShuffleServer = protocol.Truncate(wait.ShuffleServer, protocol.MaxProgressTextBytes)
		sanitized.ShuffleServerTime = clampDuration(wait.ShuffleServerTime, sanitized.Time.AsDuration())
	}
	return sanitized
}

// protoEnum is the constraint for generated enum types.
type protoEnum interface {
	~int32
	protoreflect.Enum
}

// knownEnumOrZero returns e if this version of Millrace knows that enum value. Otherwise it returns 0, the unspecified
// value.
func knownEnumOrZero[E protoEnum](e E) E {
	if e.Descriptor().Values().ByNumber(e.Number()) == nil {
		return 0
	}
	return e
}

func isKnownEnum[E protoEnum](e E) bool { return knownEnumOrZero(e) == e }
