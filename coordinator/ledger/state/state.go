// Package state is the durable part of the ledger. Facts change the state in the same way on every replica that reads
// the log. The package checks that each fact is consistent with the state, and makes no scheduling decisions.
//
// A State contains jobs, and a Job contains stages. A Stage divides its input into positions, and records which ranges
// of positions are done or have failed. Ordinary leases are not part of the state. Start reading at State.Apply.
//
// This package is not part of the public API, and makes no compatibility promise.
package state

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// State is the result of all facts so far. A snapshot stores every exported field of State and of the types within
// it: see snapshot.go and snapshot_decode.go.
type State struct {
	FactCount   uint64      // the number of facts applied
	LeaderTerms []TermStart // the latest terms, ascending
	LastJobID   model.JobID
	JobIDRanges []JobIDRange // ascending; the jobs before the first range have no salt
	Jobs        []*Job       // sorted by ID
	// SubmissionKeys holds the key of each job that was submitted with one. The job may have been forgotten.
	SubmissionKeys map[model.JobID]*SubmissionKey
	// CordonedWorkers lists the names that are cordoned. KnownWorkers lists the workers that have attached, and
	// may return with leases. Both lists are sorted.
	CordonedWorkers, KnownWorkers []model.WorkerID
	// GroupCordons lists the cordons on hosts and labels, oldest first. See cordons.go.
	GroupCordons []*facts.GroupCordon
	// BannedCredentials lists the names of the certificates and tokens that coordinators refuse. It is sorted.
	BannedCredentials []string
	// WorkerCertificates lists the KnownWorkers that have a certificate, sorted by name.
	WorkerCertificates []WorkerCertificate
	// ClockSkew is how far the wall clock is ahead of the ledger's time, as measured at ClockSkewMeasuredAt.
	ClockSkew           model.Duration
	ClockSkewMeasuredAt model.Time
	LeaderLiveness      LeaderLiveness
	// LastCommits has the last commit of each stream whose results the ledger keeps, sorted by Job.WriterJob.
	LastCommits []*facts.CommittedOffsets
	// HeldResults are the results that were recently sent to waiting submissions, oldest first. See held_results.go.
	HeldResults []*facts.ResultHeld

	heldResultIndex    heldResultIndex
	jobsByID           map[model.JobID]*Job
	jobsByOutput       jobsByHash
	jobsByBookmark     jobsByHash
	submissionKeysByID map[submissionKeyID]*SubmissionKey
}

// LeaderLiveness is what the leader records for package election.
type LeaderLiveness struct {
	HasStandby   bool // the cluster has a second coordinator, so the leader writes heartbeats
	LacksWorkers bool // the leader hears no worker; always false without a standby
	HeardWorkers int  // how many workers the leader hears; 0 without a standby
}

// TermStart marks the start of a leader's term.
type TermStart struct {
	Number      model.Term
	FactsBefore uint64 // the number of facts before the term began
}

// JobIDRange begins a range of jobs whose IDs have the same salt, which is their random part. The range ends where the
// next one begins. Ranges are never dropped, because streams and submission keys refer to forgotten jobs.
type JobIDRange struct {
	FirstJob model.JobID
	Salt     uint32
}

// maxRetainedTerms is how many terms are remembered. Leases from older terms are void.
const maxRetainedTerms = 1000

// New returns a state without any job.
func New() *State {
	return &State{
		SubmissionKeys:     map[model.JobID]*SubmissionKey{},
		jobsByID:           map[model.JobID]*Job{},
		jobsByOutput:       jobsByHash{},
		jobsByBookmark:     jobsByHash{},
		submissionKeysByID: map[submissionKeyID]*SubmissionKey{},
		heldResultIndex:    newHeldResultIndex(),
	}
}

// SubmissionKey makes a job's submission idempotent. A key belongs to one user, and is kept after its job has been
// forgotten.
type SubmissionKey struct {
	Name           string
	User           string
	Job            model.JobID
	JobForgottenAt model.Time // when the job was forgotten; 0 until then
	// IsClientGenerated means that the user didn't choose the key. The client generated it, so that the client can
	// safely repeat its call.
	IsClientGenerated bool
	// RequestID and RequestHash are those of the job's first Settings, so no retry changes them.
	RequestID   string
	RequestHash uint64
	// JobIdentity and JobSucceeded describe the job after the ledger has forgotten it. JobIdentity stays nil for a
	// client-generated key.
	JobIdentity  *workpb.JobIdentity
	JobSucceeded bool
}

type submissionKeyID struct{ user, name string }

// CurrentTerm returns the latest term that has begun, or 0 if no term has begun.
func (s *State) CurrentTerm() model.Term {
	if len(s.LeaderTerms) == 0 {
		return 0
	}
	return s.LeaderTerms[len(s.LeaderTerms)-1].Number
}

// HasFactsRequiredByLease reports whether the facts that a lease depends on are in the log. A leader grants
// leases before their facts are durable, so a failover can lose them.
func (s *State) HasFactsRequiredByLease(f model.Fence) bool {
	// Find the term that followed the lease's term.
	next, _ := slices.BinarySearchFunc(s.LeaderTerms, f.Term+1, func(t TermStart, n model.Term) int { return cmp.Compare(t.Number, n) })
	if next == len(s.LeaderTerms) {
		return f.RequiredFacts <= s.FactCount
	}

	isTermForgotten := next == 0 && len(s.LeaderTerms) >= maxRetainedTerms
	return !isTermForgotten && f.RequiredFacts <= s.LeaderTerms[next].FactsBefore
}

// Job returns a job, or nil if it is unknown.
func (s *State) Job(id model.JobID) *Job { return s.jobsByID[id] }

// SubmissionKey returns a user's submission key, or nil.
func (s *State) SubmissionKey(user, name string) *SubmissionKey {
	return s.submissionKeysByID[submissionKeyID{user, name}]
}

func (s *State) addSubmissionKey(key *SubmissionKey) {
	s.SubmissionKeys[key.Job] = key
	s.submissionKeysByID[submissionKeyID{key.User, key.Name}] = key
}

// UserChosenKey returns the key with which a job was submitted, or "" if it had none, or only a request ID.
func (s *State) UserChosenKey(job *Job) string {
	if key := s.SubmissionKey(job.Settings.User, job.SubmissionKey); key != nil && !key.IsClientGenerated {
		return key.Name
	}
	return ""
}
