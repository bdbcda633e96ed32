package coordinator

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// The functions in this file run on the event loop, and carry out the ledger's orders that announce a change to a job.
// They notify the clients that watch or read the job, and the workers that hold data for it, so that these workers can
// release the data. A job first ends, and is later forgotten, when it expires or is removed.

// handleJobChanged logs a job's new phase, and wakes its watchers and subscribers.
func (l *leader) handleJobChanged(id model.JobID) {
	job := l.ledger.State().Job(id)
	if job == nil {
		return
	}

	j := l.getOrCreateJobEntry(id)
	if job.Phase != j.lastLoggedPhase && !job.Phase.HasEnded() {
		l.logger.Info("job "+formatEnum(pb.JobState(job.Phase)), "job", j.name, "fragments", job.FragmentCount)
	}
	j.lastLoggedPhase = job.Phase

	j.wakeSubscribers()
	l.scheduleWatchUpdate(j)
}

func (j *jobEntry) wakeSubscribers() {
	for s := range j.subscribers {
		trySignal(s.jobChanged)
	}
}

// handleStageEnded announces the end of a stage to the workers that have had a lease of the job.
func (l *leader) handleStageEnded(order ledger.AnnounceStageEnded) {
	j := l.jobs[order.Job]
	if j == nil {
		return
	}
	for _, s := range j.sessionsHoldingJobData {
		if message := l.getOrCreatePendingMessage(s.worker, s.id); message != nil {
			message.EndedStages = append(message.EndedStages, &pb.Range{Job: uint64(order.Job), Stage: uint32(order.Stage)})
		}
	}
}

// handleJobEnded starts the cleanup of a job, and informs its workers and clients.
func (l *leader) handleJobEnded(order ledger.AnnounceJobEnded) {
	l.housekeeper.handleCleanupOrder(order)
	l.c.overflowReader.EvictJob(uint64(order.Job))
	l.expectWorkerLogFlush(order.Job)
	l.notifyWorkersOfJobEnd(order.Job)

	view, err := l.buildJobView(order.Job)
	if err != nil {
		return // the job was forgotten as soon as it ended
	}
	l.logger.Info("job ended", "job", view.GetId(), "user", view.GetUser(), "state", formatEnum(view.GetState()),
		"slot_time", view.GetStats().GetSlotTime().GetUseful().AsDuration().Round(time.Millisecond),
		"batches", view.GetStats().GetBatchesDone(), "retries", view.GetStats().GetRetries(),
		"spans_failover", view.GetStats().GetSpansFailover(),
		"elapsed", view.GetStats().GetElapsed().AsDuration().Round(time.Millisecond), "failure", view.GetFailure().GetMessage())

	if j := l.jobs[order.Job]; j != nil {
		j.trace.end(view)
		j.jobCache = jobCache{}
		l.notifyClientsOfJobEnd(j)
	}
}

// handleJobForgotten starts the deletion of a job's remaining objects, and drops the leader's state for the job.
func (l *leader) handleJobForgotten(order ledger.AnnounceJobForgotten) {
	l.housekeeper.handleCleanupOrder(order)
	l.logger.Info("job forgotten", "job", l.idCodec.format(order.Job))
	l.jobOwners.Delete(order.Job)
	l.jobSecrets.Delete(order.Job)

	l.notifyWorkersOfJobEnd(order.Job)
	if j := l.jobs[order.Job]; j != nil {
		l.notifyClientsOfJobEnd(j)
		delete(l.jobs, order.Job)
	}
}

// trackJobInSession records that a session's worker holds data for a job. It returns the job's entry in the session.
func (l *leader) trackJobInSession(s *session, id model.JobID) *sentJobData {
	if sent := s.sentJobData[id]; sent != nil {
		return sent
	}
	s.sentJobData[id] = &sentJobData{contextDigestsByStage: map[uint32]string{}}

	j := l.getOrCreateJobEntry(id)
	// Remove ended sessions before the slice grows, because a long job can outlive many sessions.
	if len(j.sessionsHoldingJobData) == cap(j.sessionsHoldingJobData) {
		j.sessionsHoldingJobData = slices.DeleteFunc(j.sessionsHoldingJobData, func(s *session) bool { return l.sessions[s.worker] != s })
	}
	j.sessionsHoldingJobData = append(j.sessionsHoldingJobData, s)
	return s.sentJobData[id]
}

// notifyWorkersOfJobEnd announces the end of a job to every worker that holds data for the job.
func (l *leader) notifyWorkersOfJobEnd(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	for _, s := range j.sessionsHoldingJobData {
		l.notifySessionOfJobEnd(s, id)
	}
	// Workers that keep files for a retry must be notified again when the job is forgotten.
	if !keepsUncommittedFilesForRetry(l.ledger.State().Job(id)) {
		j.sessionsHoldingJobData = nil
	}
}

// notifySessionOfJobEnd tells a worker that a job has ended. It does nothing if the worker holds no data for the job.
// If the job's uncommitted files are kept for a retry, the job is only reported as stopped, and the session keeps track
// of it.
func (l *leader) notifySessionOfJobEnd(s *session, id model.JobID) {
	if _, known := s.sentJobData[id]; !known {
		return
	}
	switch message := l.getOrCreatePendingMessage(s.worker, s.id); {
	case message == nil:
	case keepsUncommittedFilesForRetry(l.ledger.State().Job(id)):
		s.sentJobData[id].isShufflePartner = false
		message.StoppedJobs = append(message.StoppedJobs, uint64(id))
	default:
		delete(s.sentJobData, id)
		message.EndedJobs = append(message.EndedJobs, uint64(id))
	}
}

// notifyClientsOfJobEnd wakes the watchers and subscribers of a job that has ended or is forgotten.
func (l *leader) notifyClientsOfJobEnd(j *jobEntry) {
	l.publishWatchUpdate(j)
	for s := range j.subscribers {
		trySignal(s.jobEnded)
		trySignal(s.jobChanged)
	}
}
