package coordinator

import (
	"fmt"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// jobEntry is the state that the leader keeps for a job outside the ledger: the job's gRPC streams, and a cache of
// decoded messages. None of it is durable, so a new leader creates entries as it needs them. Only the event loop uses
// the entries in leader.jobs.
type jobEntry struct {
	id              model.JobID
	name            string
	idCodec         jobIDCodec
	lastLoggedPhase state.Phase // the job's phase in the last log line about it
	// wallClockSkew is how far the wall clock was ahead of the ledger's time when this leader first saw the job.
	wallClockSkew model.Duration
	trace         jobTrace
	watchers      jobWatchers
	subscribers   map[*jobSubscriber]struct{}
	// sessionsHoldingJobData are the sessions of the workers that may hold data for this job (see session.sentJobData).
	sessionsHoldingJobData []*session
	pendingWorkerLogFlush  *workerLogFlush // nil unless the job has ended and a worker has yet to flush its log
	// appendRefusal is why a stream's latest refused append had no room. It applies until producersWaitUntil.
	appendRefusal      *pb.Note
	producersWaitUntil model.Time
	jobCache
}

// lookUpJobEntry returns the leader's entry for a job, or an error if the ledger doesn't know the job. Looking in
// l.jobs is not enough: a forgotten job stays in that map until its removal is durable.
func (l *leader) lookUpJobEntry(id model.JobID) (*jobEntry, error) {
	if l.ledger.State().Job(id) == nil {
		return nil, l.jobNotFoundError(id)
	}
	return l.getOrCreateJobEntry(id), nil
}

// jobNotFoundError explains why the ledger doesn't know a job: it was either never submitted, or has been forgotten.
func (l *leader) jobNotFoundError(id model.JobID) error {
	if id > l.ledger.State().LastJobID {
		return rpc.Errorf(api.NotFound, "there is no job %s: it was never submitted here", l.idCodec.format(id))
	}
	return rpc.Errorf(api.NotFound, "job %s and its result are not kept any more: it expired (--keep-for), it was removed, or it had no unread result and has made room for other jobs (--keep-jobs is %d)",
		l.idCodec.format(id), l.c.config.MaxEndedJobs)
}

// getOrCreateJobEntry returns the entry of a job, and creates it if necessary.
func (l *leader) getOrCreateJobEntry(id model.JobID) *jobEntry {
	j := l.jobs[id]
	if j == nil {
		j = &jobEntry{
			id:            id,
			name:          l.idCodec.format(id),
			idCodec:       l.idCodec,
			wallClockSkew: l.ledger.State().ClockSkew,
			subscribers:   make(map[*jobSubscriber]struct{}),
		}
		l.jobs[id] = j
	}
	return j
}

// buildJobView returns the state of a job for clients.
func (l *leader) buildJobView(id model.JobID) (*pb.Job, error) {
	job, ok := l.ledger.JobView(id, l.now)
	if !ok {
		return nil, l.jobNotFoundError(id)
	}
	view := wire.JobToProto(job, l.idCodec.format(id))
	l.addContinuedJobToView(view, job.Job)
	view.Notes = append(view.Notes, l.streamQueueNotes(job.Job)...)

	if reasons := l.ledger.UnschedulableReasons(id); reasons != nil {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", "No attached worker can run it: "+placement.FormatReasons(reasons)+"."))
	}
	hasPendingDeadline := job.Settings.FinishBy > 0 && !job.Phase.HasEnded() && job.Stats.TimeLeft > 0
	expectedEnd := l.now.Add(job.ClockSkew + job.Stats.TimeLeft)
	if late := expectedEnd.Sub(model.Time(job.Settings.FinishBy)); hasPendingDeadline && late > 0 {
		view.Notes = append(view.Notes, note.Scheduling.New("detail", fmt.Sprintf("At this speed it will finish %v late (--finish-by).", placement.RoundForDisplay(late))))
	}
	return view, nil
}

// workerWarningKey identifies a logged warning about a worker that can't run a job or can't see the job's input. It is
// used to log each warning only once.
type workerWarningKey struct {
	worker model.WorkerID
	class  model.OutcomeClass
}

// warningsByFailureClass has the log message for each failure class that deserves a warning.
var warningsByFailureClass = map[model.OutcomeClass]string{
	model.ClassIneligible:   "worker can't run the job",
	model.ClassInputMissing: "input not seen",
}

// warnIfWorkerUnsuitable logs a warning if a worker can't run a job or can't see the job's input. Each warning is
// logged once. Without it the problem would go unnoticed, because the batch simply runs on another worker.
func (l *leader) warnIfWorkerUnsuitable(worker model.WorkerID, outcome *workpb.Outcome) {
	message := warningsByFailureClass[outcome.Class]
	// With an in-process worker, no warning is needed: the job fails and reports the same reason.
	if message == "" || l.c.config.InProcessWorker {
		return
	}

	j := l.jobs[model.JobID(outcome.Range.GetJob())]
	key := workerWarningKey{worker: worker, class: outcome.Class}
	if j == nil || j.loggedWarnings[key] {
		return
	}
	if j.loggedWarnings == nil {
		j.loggedWarnings = make(map[workerWarningKey]bool)
	}
	j.loggedWarnings[key] = true

	l.logger.Warn(message, "job", j.name, "worker", string(worker),
		"reason", protocol.Truncate(outcome.Failure.GetMessage(), protocol.MaxReasonBytes))
}
