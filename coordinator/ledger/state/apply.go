package state

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Apply applies a fact to the state. If the fact is inconsistent with the state, Apply changes nothing and returns
// an error. No leader writes such a fact, so the error means that the log is corrupt.
func (s *State) Apply(f Fact) error {
	err := s.apply(f)
	if err == nil {
		s.Facts++
	}
	return err
}

func (s *State) apply(f Fact) error {
	switch f := f.(type) {
	case *facts.TermBegan:
		return s.termBegan(model.Term(f.Term))
	case *facts.WorkerJoined:
		s.Workers = with(s.Workers, model.WorkerID(f.Worker))
		s.setCertificate(model.WorkerID(f.Worker), f.Certificate)
	case *facts.WorkerForgotten:
		s.Workers = without(s.Workers, model.WorkerID(f.Worker))
		s.setCertificate(model.WorkerID(f.Worker), "")
	case *facts.CordonSet:
		for _, w := range f.Workers {
			if f.Cordoned {
				s.Cordoned = with(s.Cordoned, model.WorkerID(w))
			} else {
				s.Cordoned = without(s.Cordoned, model.WorkerID(w))
			}
		}
	case *facts.BanSet:
		if f.Banned {
			s.Banned = with(s.Banned, f.Name)
		} else {
			s.Banned = without(s.Banned, f.Name)
		}
	case *facts.JobAdded:
		return s.jobAdded(f)
	case *facts.KeysDropped:
		s.keysDropped(f)
	case *facts.LivenessSet:
		s.Liveness = Liveness{HasStandby: f.HasStandby, LacksWorkers: f.LacksWorkers}
	case *facts.SkewSet:
		s.Skew = model.Duration(f.Skew)
		s.SkewedAt = model.Time(f.At)
	default:
		return s.applyToJob(f)
	}
	return nil
}

func (s *State) termBegan(n model.Term) error {
	if last := s.Term(); n <= last {
		return fmt.Errorf("term %d begins after term %d", n, last)
	}
	if len(s.Terms) == keptTerms {
		s.Terms = slices.Delete(s.Terms, 0, 1)
	}
	s.Terms = append(s.Terms, Term{n, s.Facts})
	return nil
}

func (s *State) applyToJob(f Fact) error {
	switch f := f.(type) {
	case *facts.FilesUploaded:
		return s.updateLiveJob(f.Job, func(job *Job) error { job.Uploading = false; return nil })
	case *facts.PauseSet:
		return s.updateLiveJob(f.Job, func(job *Job) error { job.setPaused(f.Paused, model.Time(f.At)); return nil })
	case *facts.HandedOut:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.handedOut(f) })
	case *facts.RangeDone:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error {
			repairs := job.Before != nil
			err := job.rangeDone(f, s.Facts+1)
			if job.Phase == PhaseDone {
				s.supersede(job, repairs)
			}
			return err
		})
	case *facts.RangeStarted:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.rangeStarted(f) })
	case *facts.RangeFailed:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.rangeFailed(f) })
	case *facts.RangeCrashed:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.rangeCrashed(f) })
	case *facts.LeaseLost:
		return s.updateLiveJob(f.Job, func(job *Job) error { job.Repeats++; return nil })
	case *facts.RangeSplit:
		return s.updateLiveJob(f.Range.GetJob(), func(job *Job) error { return job.split(f) })
	case *facts.JobEnded:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.ended(f) })
	case *facts.LettersDropped:
		return s.updateJob(f.Job, func(job *Job) error { return job.dropLetters() })
	case *facts.JobReopened:
		return s.updateJob(f.Job, func(job *Job) error { job.RequiredFacts = s.Facts; return job.reopen(f) })
	case *facts.JobDropped:
		return s.updateJob(f.Job, (*Job).drop)
	case *facts.JobRestarted:
		return s.updateLiveJob(f.Job, func(job *Job) error { return job.restart(f, s.Facts+1) })
	case *facts.RangePacked:
		return s.updateJob(f.Range.GetJob(), func(job *Job) error { return job.spilled(f) })
	case *facts.ResultRead:
		return s.updateJob(f.Range.GetJob(), func(job *Job) error { return job.resultRead(f) })
	case *facts.ReadingSet:
		return s.updateJob(f.Job, func(job *Job) error {
			job.Reading = f.Reading
			job.LastRead = model.Time(f.At)
			return nil
		})
	case *facts.JobForgotten:
		return s.updateJob(f.Job, func(job *Job) error { return s.forget(job, model.Time(f.At)) })
	}
	return fmt.Errorf("a fact of unknown type: %T", f)
}

func (s *State) updateJob(id uint64, do func(*Job) error) error {
	job := s.jobs[model.JobID(id)]
	if job == nil {
		return fmt.Errorf("a fact of job %d, which does not exist", id)
	}
	return do(job)
}

func (s *State) updateLiveJob(id uint64, do func(*Job) error) error {
	return s.updateJob(id, func(job *Job) error {
		if job.Phase.Over() {
			return fmt.Errorf("a fact of job %d, which has ended", id)
		}
		return do(job)
	})
}

// with adds a name to a sorted list, unless the list already has it.
func with[T ~string](list []T, w T) []T {
	i, found := slices.BinarySearch(list, w)
	if found {
		return list
	}
	return slices.Insert(list, i, w)
}

func without[T ~string](list []T, w T) []T {
	i, found := slices.BinarySearch(list, w)
	if !found {
		return list
	}
	return slices.Delete(list, i, i+1)
}

func (s *State) jobAdded(f *facts.JobAdded) error {
	if f.Settings == nil {
		return errors.New("a job without settings")
	}
	if f.Key != "" && s.keys[keyOf{f.Settings.User, f.Key}] != nil {
		return fmt.Errorf("a job with the key %q, which is taken", f.Key)
	}
	s.LastJob++
	job := &Job{
		ID: s.LastJob, Key: f.Key, Settings: f.Settings, Spec: f.Spec, PlanOnly: f.PlanOnly, Submitted: model.Time(f.At),
		Uploads: f.Uploads, Uploading: len(f.Uploads) > 0 || f.Settings.Overflow != nil,
		Phase: PhasePlanning, Stages: []*Stage{{Width: 1, HandedOut: 1}},
	}
	s.Jobs = append(s.Jobs, job)
	s.jobs[job.ID] = job
	if f.Key != "" {
		k := &Key{
			Name: f.Key, User: job.Settings.User, Job: job.ID, Temporary: f.TemporaryKey,
			RequestID: f.Settings.RequestId, RequestHash: f.Settings.RequestHash,
		}
		s.Keys = append(s.Keys, k)
		s.keys[keyOf{k.User, k.Name}] = k
	}
	return nil
}

func (s *State) forget(job *Job, at model.Time) error {
	if !job.Phase.Over() {
		return fmt.Errorf("job %d is forgotten, and has not ended", job.ID)
	}
	if k := s.keys[keyOf{job.Settings.User, job.Key}]; k != nil {
		k.Gone, k.Complete = at, job.PublicState() == pb.JobState_JOB_STATE_DONE
		if !k.Temporary {
			k.Identity = job.Settings.Identity
		}
	}
	delete(s.jobs, job.ID)
	i, _ := slices.BinarySearchFunc(s.Jobs, job.ID, func(x *Job, id model.JobID) int { return cmp.Compare(x.ID, id) })
	s.Jobs = slices.Delete(s.Jobs, i, i+1)
	return nil
}

func (s *State) keysDropped(f *facts.KeysDropped) {
	s.Keys = slices.DeleteFunc(s.Keys, func(k *Key) bool {
		_, dropped := slices.BinarySearch(f.Jobs, uint64(k.Job))
		if dropped {
			delete(s.keys, keyOf{k.User, k.Name})
		}
		return dropped
	})
}

// planned stores the job's plan, and creates its stages.
func (job *Job) planned(p *workpb.Plan) error {
	if p == nil {
		return fmt.Errorf("job %d has no plan", job.ID)
	}
	// The leader checked the plan before logging it, so this fails only if the fact is damaged.
	if err := model.Check(p); err != nil {
		return fmt.Errorf("job %d has an invalid plan: %w", job.ID, err)
	}
	// The job is retrying its dead letters, so it keeps the fragments of its earlier plan.
	if job.Before != nil {
		again := model.Copy(p)
		again.Fragments = slices.Clone(job.Plan.Fragments)
		again.FileList = job.Plan.FileList
		// Take the new paths, because a file may have been renamed. See sameFile.
		for i, f := range p.Fragments[:min(len(p.Fragments), len(again.Fragments))] {
			again.Fragments[i] = model.Copy(again.Fragments[i])
			again.Fragments[i].Path = f.Path
		}
		job.setPlan(again)
		return nil
	}
	job.setPlan(p)
	job.Fragments = model.Count(p)
	job.addStages()
	return nil
}

// Step returns by how many positions each HandedOut fact advances the stage's HandedOut field.
func (stage *Stage) Step() model.Position { return stage.Width/steps + 1 }

func (job *Job) handedOut(f *facts.HandedOut) error {
	stage, err := job.stage(model.RangeOf(f.Range))
	if err == nil {
		stage.HandedOut = max(stage.HandedOut, model.Position(f.Range.To))
	}
	return err
}

// end ends a job, and frees the state that only a live job needs.
func (job *Job) end(p Phase, at model.Time, why *facts.Fault) {
	if why.GetSpent() {
		job.Retries-- // the last failure was counted as a retry, but won't be retried
	}
	if why.GetSpent() || why.GetClass() == model.ClassExpired {
		job.notRepeated(model.RangeOf(why.Range))
	}
	job.setPaused(false, at)
	job.Phase = p
	job.Ended = max(at, job.Submitted)
	job.Fault = why
	for _, stage := range job.Stages {
		stage.Failed, stage.Started = batching.Spans[Failure]{}, batching.Spans[*facts.RangeStarted]{}
	}
	if p == PhaseDone {
		job.recordCommit()
	}
	job.freeEnded()
}

// freeEnded drops an ended job's outputs and uploads, unless a retry or a client still needs them.
func (job *Job) freeEnded() {
	if job.Before != nil && job.Phase != PhaseDone && !job.Resumable {
		job.restore()
	}
	// A resumable job keeps Before, because its current retry may continue later.
	if !job.Resumable {
		job.Before = nil
	}
	again := job.mayRun()
	for i, stage := range job.Stages {
		isResult := job.AwaitsClient(i) && job.Phase == PhaseDone
		isCheckpoint := i > 0 && job.StagePlan(i).Cut.GetSerial()
		if !isResult && !isCheckpoint && !again {
			stage.dropOutputs()
		}
	}
	if !again {
		job.Uploads = nil
		job.Uploading = false
	}
	job.setPlan(job.Plan) // trims the plan if the job can't run again
}

// forDisplay returns a smaller copy of a plan, for display. It leaves out the large fields that are needed only to
// cut batches and to retry the job.
func forDisplay(p *workpb.Plan) *workpb.Plan {
	p = model.Copy(p)
	p.Fragments = slices.Clone(p.Fragments[:min(len(p.Fragments), keptFragments)])
	p.Original = nil
	for i, f := range p.Fragments {
		p.Fragments[i] = model.WithoutCuts(f)
	}
	if p.FileList != nil {
		p.FileList = model.Copy(p.FileList)
		p.FileList.Layout = nil
	}
	return p
}

// keptFragments is how many inline fragments an ended job keeps in its plan, for display.
const keptFragments = 100

func (job *Job) ended(f *facts.JobEnded) error {
	job.Time.Add(model.SlotTimeOf(f.Time))
	job.Resumable = f.Resumable
	job.Numbered = f.Numbered
	if f.Suspends {
		job.Suspended = job.progress()
	}
	job.end(Phase(f.Phase), model.Time(f.At), f.Fault)
	return nil
}
