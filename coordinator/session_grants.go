package coordinator

import (
	"context"
	"log/slog"
	"maps"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sendGrant sends a lease to a worker. It omits the job context and the inputs if the worker already has them; see
// sentJobData.
func (l *leader) sendGrant(e ledger.Grant) {
	lease := e.Lease
	l.notifyPartner(lease)
	out := l.pendingMessageFor(e.Worker, e.Session)
	sj := l.ledger.State().Job(model.JobID(lease.Range.Job))
	if out == nil {
		return
	}
	s := l.sessions[e.Worker]
	j := l.getOrCreateJobEntry(sj.ID)
	shared := j.cachedStageContext(int(lease.Range.Stage), sj, l.ledger.State().Job(model.JobID(sj.Settings.ReplacedJob)))
	sent := l.trackJobInSession(s, sj.ID)
	hasContext := sent.hasContext(shared.Digest)
	if !hasContext {
		// The pending message announces the end of this job, which has been retried since. Flush that message, so
		// that it arrives before the new grant.
		if slices.Contains(out.EndedJobs, uint64(sj.ID)) {
			l.flushSessions()
			out = l.pendingMessageFor(e.Worker, e.Session)
		}
		out.JobContexts = append(out.JobContexts, shared)
	}
	sent.contextDigestsByStage[lease.Range.Stage] = shared.Digest
	lease.ContextDigest = shared.Digest
	inputs := newSharedInputsKey(lease, sj)
	lease.ReusesInputs = hasContext && inputs == sent.lastSharedInputs && inputs != sharedInputsKey{}
	sent.lastSharedInputs = inputs
	if lease.ReusesInputs {
		lease.Inputs = nil
		lease.TableOutputs = nil
	}
	out.Grants = append(out.Grants, s.leaseSigner.sign(lease))
	if l.logger.Enabled(context.Background(), slog.LevelDebug) {
		l.logger.Debug("lease granted", "job", j.name, "batch", lease.Batch, "attempt", lease.Attempt,
			"stage", lease.Range.Stage, "worker", string(e.Worker), "lease", lease.Fence.LeaseNumber)
	}
}

// notifyPartner tells a lease's partner to accept copies for the job, unless it has been told in this session.
func (l *leader) notifyPartner(lease *workpb.Lease) {
	s := l.sessions[model.WorkerID(lease.Partner.GetWorker())]
	if s == nil {
		return
	}
	job := lease.Range.Job
	sent := l.trackJobInSession(s, model.JobID(job))
	if sent.isPartner {
		return
	}

	sent.isPartner = true
	if slices.Contains(s.pendingMessage.GetEndedJobs(), job) { // the job has been retried since; see reopensEndedJob
		l.flushSessions()
	}
	out := l.pendingMessageFor(s.worker, s.id)
	out.PartnerJobs = append(out.PartnerJobs, job)
}

// sentJobDataByID lists the jobs for which a worker holds data. It maps each job to the data that this session has sent.
type sentJobDataByID map[model.JobID]*sentJobData

// sentJobData identifies the data of a job that a worker keeps, so that later grants can omit it.
//
// The worker keeps the same record (knownJob in worker/agent), and the two never differ. Both start empty in each
// session, change only with a grant, and are dropped when the job ends. The worker sees every grant of its session in
// order, also one that it refuses. A message that can't be sent ends the session.
type sentJobData struct {
	contextDigestsByStage map[uint32]string // for each stage, the digest of its latest grant's context
	lastSharedInputs      sharedInputsKey   // the inputs of the job's latest grant
	isPartner             bool              // the worker has been told to accept copies of the job's outputs
}

// hasContext reports whether the worker keeps the context with the given digest.
func (d *sentJobData) hasContext(digest string) bool {
	return slices.Contains(slices.Collect(maps.Values(d.contextDigestsByStage)), digest)
}

// sharedInputsKey identifies the outputs that all batches of a stage read in common. It is zero for a lease that has
// its own inputs.
type sharedInputsKey struct {
	requiredFacts uint64 // distinguishes the runs of a job
	stage         uint32
}

func newSharedInputsKey(lease *workpb.Lease, sj *state.Job) sharedInputsKey {
	if lease.Kind != model.KindProcess {
		return sharedInputsKey{}
	}
	reads := model.StageReads(sj.Plan, int(lease.Range.Stage))
	if len(reads) == 0 || slices.ContainsFunc(reads, func(r *workpb.StageRead) bool { return r.Mode == workpb.ReadMode_READ_MODE_FORWARD }) {
		return sharedInputsKey{}
	}
	return sharedInputsKey{sj.RequiredFacts, lease.Range.Stage}
}
