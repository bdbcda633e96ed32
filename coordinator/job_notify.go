package coordinator

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// handleJobChanged logs a job's new phase, and wakes its watchers and subscribers.
func (l *leader) handleJobChanged(id model.JobID) {
	sj := l.ledger.State().Job(id)
	if sj == nil {
		return
	}
	j := l.getOrCreateJobEntry(id)
	if sj.Phase != j.lastLoggedPhase && !sj.Phase.HasEnded() {
		l.logger.Info("job "+formatEnum(pb.JobState(sj.Phase)), "job", j.name, "fragments", sj.FragmentCount)
	}
	j.lastLoggedPhase = sj.Phase
	for s := range j.subscribers {
		trySignal(s.jobChanged)
	}
	l.scheduleWatchUpdate(j)
}

// handleStageEnded announces the end of a stage to the workers that have had a lease of the job.
func (l *leader) handleStageEnded(e ledger.AnnounceStageEnded) {
	j := l.jobs[e.Job]
	if j == nil {
		return
	}
	for _, s := range j.sessionsWithData {
		if out := l.pendingMessageFor(s.worker, s.id); out != nil {
			out.EndedStages = append(out.EndedStages, &pb.Range{Job: uint64(e.Job), Stage: uint32(e.Stage)})
		}
	}
}

// handleJobEnded starts the cleanup of a job, and informs its workers and clients.
func (l *leader) handleJobEnded(e ledger.AnnounceJobEnded) {
	l.housekeeper.handleCleanupOrder(e)
	l.c.overflowReader.Forget(uint64(e.Job))
	l.expectLogFlush(e.Job)
	l.notifyWorkersOfJobEnd(e.Job)
	view, err := l.buildJobView(e.Job)
	if err != nil {
		return // the job was forgotten as soon as it ended
	}
	l.logger.Info("job ended", "job", view.GetId(), "user", view.GetUser(), "state", formatEnum(view.GetState()),
		"slot_time", view.GetStats().GetSlotTime().GetUseful().AsDuration().Round(time.Millisecond),
		"batches", view.GetStats().GetBatchesDone(), "retries", view.GetStats().GetRetries(),
		"elapsed", view.GetStats().GetElapsed().AsDuration().Round(time.Millisecond), "failure", view.GetFailure().GetMessage())
	if j := l.jobs[e.Job]; j != nil {
		j.trace.end(view)
		j.jobCache = jobCache{}
		l.notifyClientsOfJobEnd(j)
	}
}

func (l *leader) handleJobForgotten(e ledger.AnnounceJobForgotten) {
	l.housekeeper.handleCleanupOrder(e)
	l.logger.Info("job forgotten", "job", l.jobIDs.format(e.Job))
	l.jobOwners.Delete(e.Job)
	l.jobSecrets.Delete(e.Job)
	l.notifyWorkersOfJobEnd(e.Job)
	if j := l.jobs[e.Job]; j != nil {
		l.notifyClientsOfJobEnd(j)
		delete(l.jobs, e.Job)
	}
}

// trackJobInSession records that a session's worker holds data for a job. It returns the job's entry in the session.
func (l *leader) trackJobInSession(s *session, id model.JobID) *sentJobData {
	if sent := s.knownJobs[id]; sent != nil {
		return sent
	}
	s.knownJobs[id] = &sentJobData{contextDigestsByStage: map[uint32]string{}}
	j := l.getOrCreateJobEntry(id)
	// Remove ended sessions before the slice grows, because a long job can outlive many sessions.
	if len(j.sessionsWithData) == cap(j.sessionsWithData) {
		j.sessionsWithData = slices.DeleteFunc(j.sessionsWithData, func(s *session) bool { return l.sessions[s.worker] != s })
	}
	j.sessionsWithData = append(j.sessionsWithData, s)
	return s.knownJobs[id]
}

// notifyWorkersOfJobEnd announces the end of a job to every worker that holds data for the job.
func (l *leader) notifyWorkersOfJobEnd(id model.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	for _, s := range j.sessionsWithData {
		l.notifySessionOfJobEnd(s, id)
	}
	if !keepsUncommittedFiles(l.ledger.State().Job(id)) {
		j.sessionsWithData = nil
	}
}

// notifySessionOfJobEnd tells a worker that a job has ended. It does nothing if the worker holds no data for the job.
func (l *leader) notifySessionOfJobEnd(s *session, id model.JobID) {
	if _, known := s.knownJobs[id]; !known {
		return
	}
	switch out := l.pendingMessageFor(s.worker, s.id); {
	case out == nil:
	case keepsUncommittedFiles(l.ledger.State().Job(id)):
		s.knownJobs[id].isPartner = false
		out.StoppedJobs = append(out.StoppedJobs, uint64(id))
	default:
		delete(s.knownJobs, id)
		out.EndedJobs = append(out.EndedJobs, uint64(id))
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
