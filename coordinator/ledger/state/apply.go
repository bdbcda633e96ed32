package state

import (
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file routes each fact to the code that applies it. applyFact handles the facts about the cluster, such as a new
// term or a cordoned worker, and applyJobFact handles those that change one job. Most facts about a job are valid only
// while the job is live, which means that it has not ended.

// Apply applies a fact to the state. If the fact is inconsistent with the state, Apply changes nothing and returns
// an error. No leader writes such a fact, so the error means that the log is corrupt.
func (s *State) Apply(f Fact) error {
	if err := s.applyFact(f); err != nil {
		return err
	}
	s.FactCount++
	return nil
}

// JobChangedBy returns the job that the most recently applied fact is about, or 0 if it is about none.
func (s *State) JobChangedBy(f Fact) model.JobID {
	switch f := f.(type) {
	case *facts.JobAdded:
		return s.LastJobID
	case interface{ GetJob() uint64 }:
		return model.JobID(f.GetJob())
	case interface{ GetRange() *pb.Range }:
		return model.JobID(f.GetRange().GetJob())
	}
	return 0
}

func (s *State) applyFact(f Fact) error {
	switch f := f.(type) {
	case *facts.TermBegan:
		return s.applyTermBegan(model.Term(f.Term), f.JobIdSalt, model.Time(f.At))
	case *facts.WorkerJoined:
		s.KnownWorkers = insertSorted(s.KnownWorkers, model.WorkerID(f.Worker))
		s.setCertificate(model.WorkerID(f.Worker), f.CertificateName)
	case *facts.WorkerForgotten:
		s.KnownWorkers = removeSorted(s.KnownWorkers, model.WorkerID(f.Worker))
		s.setCertificate(model.WorkerID(f.Worker), "")
	case *facts.CordonSet:
		s.applyCordonSet(f)
	case *facts.BanSet:
		if f.Banned {
			s.BannedCredentials = insertSorted(s.BannedCredentials, f.Name)
		} else {
			s.BannedCredentials = removeSorted(s.BannedCredentials, f.Name)
		}
	case *facts.JobAdded:
		return s.applyJobAdded(f)
	case *facts.KeysDropped:
		s.applySubmissionKeysDropped(f)
	case *facts.ResultHeld:
		return s.applyResultHeld(f)
	case *facts.HeldResultsDropped:
		return s.applyHeldResultsDropped(f)
	case *facts.LivenessSet:
		s.LeaderLiveness = LeaderLiveness{HasStandby: f.HasStandby, LacksWorkers: f.LacksWorkers, HeardWorkers: int(f.HeardWorkers)}
	case *facts.ClockSkewSet:
		s.ClockSkew = model.Duration(f.Skew)
		s.ClockSkewMeasuredAt = model.Time(f.At)
	default:
		return s.applyJobFact(f)
	}
	return nil
}

func (s *State) applyTermBegan(term model.Term, jobIDSalt uint32, at model.Time) error {
	if last := s.CurrentTerm(); term <= last {
		return fmt.Errorf("term %d begins after term %d", term, last)
	}
	if len(s.LeaderTerms) == maxRetainedTerms {
		s.LeaderTerms = slices.Delete(s.LeaderTerms, 0, 1)
	}
	s.LeaderTerms = append(s.LeaderTerms, TermStart{Number: term, FactsBefore: s.FactCount})

	// Drop the previous term's range if no job was submitted in it.
	s.JobIDRanges = slices.DeleteFunc(s.JobIDRanges, func(r JobIDRange) bool { return r.FirstJob > s.LastJobID })
	if jobIDSalt != 0 || len(s.JobIDRanges) > 0 {
		s.JobIDRanges = append(s.JobIDRanges, JobIDRange{FirstJob: s.LastJobID + 1, Salt: jobIDSalt})
	}

	// Include the jobs that have no plan yet, because a leader grants leases before the plan is durable.
	for _, job := range s.Jobs {
		if !job.Phase.HasEnded() {
			job.SpansTerms = true
			job.recordOutageUntil(at)
		}
	}
	return nil
}

func (s *State) applyJobFact(f Fact) error {
	switch f := f.(type) {
	case *facts.FilesUploaded:
		return s.updateLiveJob(f.Job, func(job *Job) error {
			job.AwaitsUploads = false
			return nil
		})
	case *facts.PauseSet:
		return s.updateLiveJob(f.Job, func(job *Job) error {
			job.setPaused(f.Paused, model.Time(f.At))
			return nil
		})
	case *facts.LeaseHighWaterSet:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.raiseLeaseHighWater(f) })
	case *facts.RangeDone:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error {
			isRepair := job.ProgressBeforeRetry != nil
			err := job.applyRangeDone(f, s.FactCount+1)
			if job.Phase == PhaseDone {
				s.markSupersededJobs(job, isRepair)
			}
			return err
		})
	case *facts.RangeStarted:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.applyRangeStarted(f) })
	case *facts.RangeFailed:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.applyRangeFailed(f) })
	case *facts.FailureAmended:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.applyFailureAmended(f) })
	case *facts.RangeCrashed:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.applyRangeCrashed(f) })
	case *facts.LeaseLost:
		return s.updateLiveJob(f.Job, func(job *Job) error {
			job.UserVisibleRetries++
			return nil
		})
	case *facts.JobWarned:
		return s.updateLiveJob(f.Job, func(job *Job) error {
			job.Warnings = append(slices.Clip(job.Warnings), f.Warning) // a snapshot in progress may share the list
			return nil
		})
	case *facts.RangeSplit:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.applyRangeSplit(f) })
	case *facts.JobEnded:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.applyJobEnded(f) })
	case *facts.DeadLettersDropped:
		return s.updateJob(f.Job, (*Job).dropDeadLetters)
	case *facts.JobReopened:
		return s.updateJob(f.Job, func(job *Job) error {
			job.FactCountAtLastReset = s.FactCount
			return job.applyJobReopened(f)
		})
	case *facts.JobRevised:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.applyJobRevised(f.Revision) })
	case *facts.JobProgressDropped:
		return s.updateJob(f.Job, (*Job).applyProgressDropped)
	case *facts.JobRestarted:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.applyJobRestarted(f, s.FactCount+1) })
	case *facts.OutputsPacked:
		return s.updateJob(f.Range.GetJob(), func(job *Job) error { return job.applyInlineOutputsStored(f) })
	case *facts.ResultRead:
		return s.updateJob(f.Range.GetJob(), func(job *Job) error { return job.applyResultRead(f) })
	case *facts.DriverReplaced:
		return s.updateLiveJob(f.Job, func(job *Job) error {
			job.FactCountAtDriverChange = s.FactCount + 1
			return nil
		})
	case *facts.InputAppended:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.applyInputAppended(f) })
	case *facts.ResultsCommitted:
		return s.updateLiveJob(f.Job, func(job *Job) error { return s.applyResultsCommitted(job, f) })
	case *facts.ResultsConfirmed:
		return s.updateJob(f.Job, func(job *Job) error {
			job.StreamResults.dropBefore(model.Position(f.Position))
			return nil
		})
	case *facts.HasReadersSet:
		return s.updateJob(f.Job, func(job *Job) error {
			job.HasReadingClients = f.HasReadingClients
			job.ReadingClientsChangedAt = model.Time(f.At)
			job.IsReaderWaitOver = job.IsReaderWaitOver || f.EndsReaderWait
			job.WasLeftUnread = job.WasLeftUnread || f.WasLeftUnread
			return nil
		})
	case *facts.JobForgotten:
		return s.updateJob(f.Job, func(job *Job) error { return s.applyJobForgotten(job, model.Time(f.At)) })
	}
	return fmt.Errorf("a log record of unknown type: %T", f)
}

func (s *State) updateJob(id uint64, update func(*Job) error) error {
	job := s.jobsByID[model.JobID(id)]
	if job == nil {
		return fmt.Errorf("a log record of job %d, which does not exist", id)
	}

	identity := job.Settings.GetIdentity()
	err := update(job)
	if job.Settings.GetIdentity() != identity { // an update or a retry has replaced the settings
		s.unindexJob(job, identity)
		s.indexJob(job)
	}
	return err
}

func (s *State) updateLiveJob(id uint64, update func(*Job) error) error {
	return s.updateJob(id, func(job *Job) error {
		if job.Phase.HasEnded() {
			return fmt.Errorf("a log record of job %d, which has ended", id)
		}
		return update(job)
	})
}

// insertSorted adds a name to a sorted list, unless the list already has it.
func insertSorted[T ~string](list []T, name T) []T {
	i, found := slices.BinarySearch(list, name)
	if found {
		return list
	}
	return slices.Insert(list, i, name)
}

func removeSorted[T ~string](list []T, name T) []T {
	i, found := slices.BinarySearch(list, name)
	if !found {
		return list
	}
	return slices.Delete(list, i, i+1)
}

func (s *State) applyJobAdded(f *facts.JobAdded) error {
	if f.Settings == nil {
		return errors.New("a job without settings")
	}
	if f.Key != "" && s.submissionKeysByID[submissionKeyID{f.Settings.User, f.Key}] != nil {
		return fmt.Errorf("a job with the key %q, which is taken", f.Key)
	}

	s.LastJobID++
	job := &Job{
		ID:             s.LastJobID,
		SubmissionKey:  f.Key,
		Settings:       f.Settings,
		EncodedSpec:    f.Spec,
		PlanOnly:       f.PlanOnly,
		SubmittedAt:    model.Time(f.At),
		EncodedUploads: f.Uploads,
		AwaitsUploads:  len(f.Uploads) > 0 || f.Settings.SpecOverflow != nil,
		Phase:          PhasePlanning,
		Stages:         []*Stage{newSingleBatchStage()},
	}
	s.Jobs = append(s.Jobs, job)
	s.indexJob(job)

	if f.Key != "" {
		s.addSubmissionKey(&SubmissionKey{
			Name: f.Key, User: job.Settings.User, Job: job.ID, IsClientGenerated: f.IsTemporaryKey,
			RequestID: f.Settings.RequestId, RequestHash: f.Settings.RequestHash,
		})
	}
	return nil
}

func (s *State) applyJobForgotten(job *Job, at model.Time) error {
	if !job.Phase.HasEnded() {
		return fmt.Errorf("job %d is forgotten, and has not ended", job.ID)
	}

	// The submission key outlives the job, so it must be able to answer a repeated submission by itself.
	if key := s.SubmissionKey(job.Settings.User, job.SubmissionKey); key != nil {
		key.JobForgottenAt = at
		key.JobSucceeded = job.ClientVisibleState() == pb.JobState_JOB_STATE_DONE
		if !key.IsClientGenerated {
			key.JobIdentity = job.Settings.Identity
		}
	}

	s.unindexJob(job, job.Settings.GetIdentity())
	i, _ := slices.BinarySearchFunc(s.Jobs, job.ID, compareJobWithID)
	s.Jobs = DeleteJobAt(s.Jobs, i)
	s.dropLastCommitIfUnused(job)
	return nil
}

// DeleteJobAt removes an element from a list that is sorted by ID, in place. Old jobs are usually removed first, so it
// shifts the jobs before that element rather than the possibly thousands after it.
func DeleteJobAt(jobs []*Job, i int) []*Job {
	copy(jobs[1:], jobs[:i])
	jobs[0] = nil
	return jobs[1:]
}

func (s *State) applySubmissionKeysDropped(f *facts.KeysDropped) {
	for _, id := range f.Jobs {
		if k := s.SubmissionKeys[model.JobID(id)]; k != nil {
			delete(s.SubmissionKeys, k.Job)
			delete(s.submissionKeysByID, submissionKeyID{k.User, k.Name})
		}
	}
}
