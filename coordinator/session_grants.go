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

// A grant is the message that gives a worker a lease. The grants of a job have much in common: a context, which
// describes the job and the stage, and often the same inputs. To keep grants small, the leader records what each
// session has sent, and omits whatever the worker already has.

// sendGrant adds a signed lease to the worker's pending message.
func (l *leader) sendGrant(grant ledger.Grant) {
	lease := grant.Lease
	l.notifyShufflePartner(lease)
	out := l.getOrCreatePendingMessage(grant.Worker, grant.Session)
	if out == nil {
		return
	}

	s := l.sessions[grant.Worker]
	job := l.ledger.State().Job(model.JobID(lease.Range.Job))
	entry := l.getOrCreateJobEntry(job.ID)
	replacedJob := l.ledger.State().Job(model.JobID(job.Settings.ReplacedJob))
	stageContext := entry.cachedStageContext(int(lease.Range.Stage), job, replacedJob)

	// Send the stage's context, unless the worker already has it.
	sent := l.trackJobInSession(s, job.ID)
	hasContext := sent.hasJobContext(stageContext.Digest)
	if !hasContext {
		// If the pending message announces the end of this job, the job has been retried since. Flush that message,
		// so that it arrives before the new grant.
		if slices.Contains(out.EndedJobs, uint64(job.ID)) {
			l.flushSessions()
			out = l.getOrCreatePendingMessage(grant.Worker, grant.Session)
		}
		out.JobContexts = append(out.JobContexts, stageContext)
	}
	sent.contextDigestsByStage[lease.Range.Stage] = stageContext.Digest
	lease.ContextDigest = stageContext.Digest

	// Omit the inputs if they are the same as in the job's previous grant.
	inputs := newBroadcastInputsKey(lease, job)
	hasSameInputs := inputs != broadcastInputsKey{} && inputs == sent.lastBroadcastInputs
	sent.lastBroadcastInputs = inputs
	lease.ReusesInputs = hasContext && hasSameInputs
	if lease.ReusesInputs {
		lease.Inputs = nil
		lease.TableOutputs = nil
	}

	out.Grants = append(out.Grants, s.leaseSigner.sign(lease))
	if l.logger.Enabled(context.Background(), slog.LevelDebug) {
		l.logger.Debug("lease granted", "job", entry.name, "batch", lease.Batch, "attempt", lease.Attempt,
			"stage", lease.Range.Stage, "worker", string(grant.Worker), "lease", lease.Fence.LeaseNumber)
	}
}

// notifyShufflePartner orders a lease's partner, which keeps the second copy of its output, to accept copies for the
// job. It does so only once for each job and session.
func (l *leader) notifyShufflePartner(lease *workpb.Lease) {
	s := l.sessions[model.WorkerID(lease.Partner.GetWorker())]
	if s == nil {
		return
	}
	job := lease.Range.Job
	sent := l.trackJobInSession(s, model.JobID(job))
	if sent.isShufflePartner {
		return
	}

	sent.isShufflePartner = true
	if slices.Contains(s.pendingMessage.GetEndedJobs(), job) { // the job has been retried since; see reopensEndedJob
		l.flushSessions()
	}
	out := l.getOrCreatePendingMessage(s.worker, s.id)
	out.PartnerJobs = append(out.PartnerJobs, job)
}

// sentJobDataByID maps each job for which a worker holds data to the data that this session has sent.
type sentJobDataByID map[model.JobID]*sentJobData

// sentJobData identifies the data of a job that a worker keeps, so that later grants can omit it.
//
// The worker keeps the same record (jobState in worker/agent), and the two never differ. Both start empty in each
// session, change only with a grant, and are dropped when the job ends. The worker sees every grant of its session in
// order, even one that it refuses. A message that can't be sent ends the session.
type sentJobData struct {
	contextDigestsByStage map[uint32]string  // for each stage, the digest of its latest grant's context
	lastBroadcastInputs   broadcastInputsKey // the inputs of the job's latest grant
	isShufflePartner      bool               // the worker has been told to accept copies of the job's outputs
}

// hasJobContext reports whether the worker keeps the context with the given digest.
func (d *sentJobData) hasJobContext(digest string) bool {
	return slices.Contains(slices.Collect(maps.Values(d.contextDigestsByStage)), digest)
}

// broadcastInputsKey identifies the outputs that all batches of a stage read in common. It is zero for a lease that has
// its own inputs.
type broadcastInputsKey struct {
	jobVersion uint64 // distinguishes the runs of a job
	stage      uint32
}

func newBroadcastInputsKey(lease *workpb.Lease, job *state.Job) broadcastInputsKey {
	if lease.Kind != model.KindProcess {
		return broadcastInputsKey{}
	}
	// A forward read gives each batch its own part of the upstream stage's outputs.
	isForward := func(r *workpb.StageRead) bool { return r.Mode == workpb.ReadMode_READ_MODE_FORWARD }
	reads := model.StageReads(job.Plan, int(lease.Range.Stage))
	if len(reads) == 0 || slices.ContainsFunc(reads, isForward) {
		return broadcastInputsKey{}
	}
	return broadcastInputsKey{jobVersion: job.FactCountAtLastReset, stage: lease.Range.Stage}
}
