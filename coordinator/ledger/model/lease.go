package model

import (
	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// LeaseKind is the kind of work that a lease is for, such as planning, processing or merging.
type LeaseKind = pb.LeaseKind

// Short names for the kinds of leases. Most of the ledger's rules use them.
const (
	KindUnspecified = pb.LeaseKind_LEASE_KIND_UNSPECIFIED
	KindPlan        = pb.LeaseKind_LEASE_KIND_PLAN
	KindProcess     = pb.LeaseKind_LEASE_KIND_PROCESS
	KindMerge       = pb.LeaseKind_LEASE_KIND_MERGE
	KindBisect      = pb.LeaseKind_LEASE_KIND_BISECT
	KindDeadLetter  = pb.LeaseKind_LEASE_KIND_DEAD_LETTER
	KindExecute     = pb.LeaseKind_LEASE_KIND_EXECUTE
)

// IsBisectOrDeadLetterLease reports whether a kind of lease is part of the search for a bad record. The search halves a
// failed batch until one record is left, and then dead-letters that record.
func IsBisectOrDeadLetterLease(k LeaseKind) bool { return k == KindBisect || k == KindDeadLetter }

// OutcomeClass is how an attempt ended.
type OutcomeClass = pb.OutcomeClass

// Short names for the classes of outcomes.
const (
	ClassUnspecified   = pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED
	ClassDone          = pb.OutcomeClass_OUTCOME_CLASS_DONE
	ClassDoneWithSkips = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
	ClassRetryable     = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	ClassFatal         = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	ClassKilledMemory  = pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY
	ClassKilledTime    = pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME
	ClassKilledSignal  = pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL
	ClassInputMissing  = pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING
	ClassReturned      = pb.OutcomeClass_OUTCOME_CLASS_RETURNED
	ClassCancelled     = pb.OutcomeClass_OUTCOME_CLASS_CANCELLED
	ClassDiskFull      = pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL
	ClassIneligible    = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	ClassBadData       = pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA
	ClassExpired       = pb.OutcomeClass_OUTCOME_CLASS_EXPIRED
	ClassCrashed       = pb.OutcomeClass_OUTCOME_CLASS_CRASHED
	ClassUnavailable   = pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE
)

// IsSuccess reports whether an outcome class means success, so that the ledger may accept the attempt's output.
func IsSuccess(c OutcomeClass) bool { return c == ClassDone || c == ClassDoneWithSkips }

// IsWorkerSpecificFailure reports whether a class of failure is the worker's problem, and says nothing about the batch.
// This is the case if the worker lacks the input or the program.
func IsWorkerSpecificFailure(c OutcomeClass) bool {
	return c == ClassInputMissing || c == ClassIneligible
}

// Fence is a workpb.Fence as a comparable Go value. It leaves out the coordinator's signature.
type Fence struct {
	LogID         LogID
	Term          Term
	LeaseNumber   uint64 // the lease's number within its term, from 1
	RequiredFacts uint64 // the number of facts that the lease depends on
}

// FenceFromProto converts a message to a Fence. It returns the zero value for nil.
func FenceFromProto(m *workpb.Fence) Fence {
	return Fence{LogID: LogID(m.GetLogId()), Term: Term(m.GetTerm()), LeaseNumber: m.GetLeaseNumber(), RequiredFacts: m.GetRequiredFacts()}
}

// Proto converts f to a new protobuf message.
func (f Fence) Proto() *workpb.Fence {
	return &workpb.Fence{LogId: uint64(f.LogID), Term: uint64(f.Term), LeaseNumber: f.LeaseNumber, RequiredFacts: f.RequiredFacts}
}

// Range is a pb.Range as a value that can be compared. Stage 0 is planning, and stage n is the plan's
// nth stage.
type Range struct {
	Job      JobID
	Stage    int
	From, To Position
}

// RangeFromProto converts a message to a Range. It returns the zero value for nil.
func RangeFromProto(m *pb.Range) Range {
	return Range{Job: JobID(m.GetJob()), Stage: int(m.GetStage()), From: Position(m.GetFrom()), To: Position(m.GetTo())}
}

// Proto converts r to a new protobuf message.
func (r Range) Proto() *pb.Range {
	return &pb.Range{Job: uint64(r.Job), Stage: uint32(r.Stage), From: int64(r.From), To: int64(r.To)}
}

// RangeKeptByWorker returns the part of a lease's range that its worker still processes. The worker has given back all
// positions starting at returnedFrom. If returnedFrom is not inside the range, RangeKeptByWorker returns the whole
// range.
func RangeKeptByWorker(r *pb.Range, returnedFrom int64) *pb.Range {
	if returnedFrom <= r.GetFrom() || returnedFrom >= r.GetTo() {
		return r
	}
	return &pb.Range{Job: r.Job, Stage: r.Stage, From: r.From, To: returnedFrom}
}
