package agent

import (
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// To keep grants small, the coordinator sends a job's context (its spec and the plan of one stage) only once per
// session, and grants refer to it by its digest. A grant can likewise reuse the inputs of the job's previous grant.
// This works because the coordinator keeps the same record (sentJobData), and both sides update it with every grant.

// jobState holds the data that the coordinator has sent about a job.
type jobState struct {
	contextsAwaitingGrant   []*workpb.JobContext          // the contexts that wait for their first grant, in order of arrival
	contextByStage          map[uint32]*workpb.JobContext // the context of each stage's latest grant in this session
	contextByRetry          map[uint32]*workpb.JobContext // the context of each retry's latest grant, to remove that retry's files
	lastGrantInputs         []*workpb.Output              // the inputs of the latest grant
	lastGrantSideTables     []*workpb.OutputList
	lastGrantOverflowObject *workpb.OverflowObject
	ratePermitsByStep       map[uint32]*ratePermits // the permits of each step that has a rate limit
}

// addJobContext stores a job's context, so that later grants can refer to it.
func (a *Agent) addJobContext(c *workpb.JobContext) {
	state := a.getOrCreateJob(c.GetJob())
	state.contextsAwaitingGrant = append(state.contextsAwaitingGrant, c)
}

// getOrCreateJob returns a job's state, and creates it if necessary. The coordinator later announces its end.
func (a *Agent) getOrCreateJob(job uint64) *jobState {
	state := a.jobsByNumber[job]
	if state == nil {
		state = &jobState{
			contextByStage:    map[uint32]*workpb.JobContext{},
			contextByRetry:    map[uint32]*workpb.JobContext{},
			ratePermitsByStep: map[uint32]*ratePermits{},
		}
		a.jobsByNumber[job] = state
	}
	return state
}

// forgetJobContexts drops the contexts of an earlier session. A new session sends each context again.
func (a *Agent) forgetJobContexts() {
	for _, state := range a.jobsByNumber {
		state.contextsAwaitingGrant = nil
		clear(state.contextByStage)
	}
}

// restoreOmittedGrantFields fills in the inputs that the coordinator has left out of a grant. It returns the grant's
// context, or nil if that is unknown. A new context replaces the earlier context of the grant's stage.
func (j *jobState) restoreOmittedGrantFields(grant *workpb.Lease) *workpb.JobContext {
	if j == nil {
		return nil
	}

	if grant.GetReusesInputs() {
		grant.Inputs = j.lastGrantInputs
		grant.TableOutputs = j.lastGrantSideTables
		grant.Overflow = j.lastGrantOverflowObject
		grant.ReusesInputs = false
	}
	j.lastGrantInputs = grant.GetInputs()
	j.lastGrantSideTables = grant.GetTableOutputs()
	j.lastGrantOverflowObject = grant.GetOverflow()

	found := j.takeJobContextByDigest(grant.GetContextDigest())
	if found != nil {
		j.contextByStage[grant.GetRange().GetStage()] = found
		j.contextByRetry[found.GetRetryNumber()] = found
	}
	return found
}

// takeJobContextByDigest returns the context with the given digest, or nil. It prefers a context that a stage already
// uses to one from contextsAwaitingGrant, because the coordinator sends a context only if no stage has it.
func (j *jobState) takeJobContextByDigest(digest string) *workpb.JobContext {
	for _, c := range j.contextByStage {
		if c.GetDigest() == digest {
			return c
		}
	}
	for i, c := range j.contextsAwaitingGrant {
		if c.GetDigest() == digest {
			j.contextsAwaitingGrant = slices.Delete(j.contextsAwaitingGrant, i, i+1)
			return c
		}
	}
	return nil
}

// knownJobNumbers returns the jobs for which the agent keeps any state.
func (a *Agent) knownJobNumbers() []uint64 {
	return slices.Sorted(maps.Keys(a.jobsByNumber))
}
