package state

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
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
		return s.termBegan(plan.Term(f.Term))
	case *facts.WorkerJoined:
		s.Workers = with(s.Workers, plan.WorkerID(f.Worker))
		s.setCertificate(plan.WorkerID(f.Worker), f.Certificate)
	case *facts.WorkerForgotten:
		s.Workers = without(s.Workers, plan.WorkerID(f.Worker))
		s.setCertificate(plan.WorkerID(f.Worker), "")
	case *facts.CordonSet:
		for _, w := range f.Workers {
			if f.Cordoned {
				s.Cordoned = with(s.Cordoned, plan.WorkerID(w))
			} else {
				s.Cordoned = without(s.Cordoned, plan.WorkerID(w))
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
	case *facts.SkewSet:
		s.Skew, s.SkewedAt = plan.Duration(f.Skew), plan.Time(f.At)
	default:
		return s.applyToJob(f)
	}
	return nil
}

func (s *State) termBegan(n plan.Term) error {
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
		return s.updateLiveJob(f.Job, func(j *Job) error { j.Uploading = false; return nil })
	case *facts.PauseSet:
		return s.updateLiveJob(f.Job, func(j *Job) error { j.setPaused(f.Paused, plan.Time(f.At)); return nil })
	case *facts.HandedOut:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error { return j.handedOut(f) })
	case *facts.RangeDone:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error {
			repairs := j.Before != nil
			err := j.rangeDone(f, s.Facts+1)
			if j.Phase == PhaseDone {
				s.supersede(j, repairs)
			}
			return err
		})
	case *facts.RangeStarted:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error { return j.rangeStarted(f) })
	case *facts.RangeFailed:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error { return j.rangeFailed(f) })
	case *facts.RangeCrashed:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error { return j.rangeCrashed(f) })
	case *facts.RangeSplit:
		return s.updateLiveJob(f.Range.GetJob(), func(j *Job) error { return j.split(f) })
	case *facts.JobEnded:
		return s.updateLiveJob(f.Job, func(j *Job) error { return j.ended(f) })
	case *facts.LettersDropped:
		return s.updateJob(f.Job, func(j *Job) error { return j.dropLetters() })
	case *facts.JobReopened:
		return s.updateJob(f.Job, func(j *Job) error { j.Basis = s.Facts; return j.reopen(f) })
	case *facts.JobDropped:
		return s.updateJob(f.Job, (*Job).drop)
	case *facts.JobRestarted:
		return s.updateLiveJob(f.Job, func(j *Job) error { return j.restart(f, s.Facts+1) })
	case *facts.RangePacked:
		return s.updateJob(f.Range.GetJob(), func(j *Job) error { return j.packed(f) })
	case *facts.ResultRead:
		return s.updateJob(f.Range.GetJob(), func(j *Job) error { return j.resultRead(f) })
	case *facts.ReadingSet:
		return s.updateJob(f.Job, func(j *Job) error { j.Reading, j.LastRead = f.Reading, plan.Time(f.At); return nil })
	case *facts.JobForgotten:
		return s.updateJob(f.Job, func(j *Job) error { return s.forget(j, plan.Time(f.At)) })
	}
	return fmt.Errorf("a fact of unknown type: %T", f)
}

func (s *State) updateJob(id uint64, do func(*Job) error) error {
	j := s.jobs[plan.JobID(id)]
	if j == nil {
		return fmt.Errorf("a fact of job %d, which does not exist", id)
	}
	return do(j)
}

func (s *State) updateLiveJob(id uint64, do func(*Job) error) error {
	return s.updateJob(id, func(j *Job) error {
		if j.Phase.Over() {
			return fmt.Errorf("a fact of job %d, which has ended", id)
		}
		return do(j)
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
	j := &Job{
		ID: s.LastJob, Key: f.Key, Settings: f.Settings, Spec: f.Spec, PlanOnly: f.PlanOnly, Submitted: plan.Time(f.At),
		Uploads: f.Uploads, Uploading: len(f.Uploads) > 0 || f.Settings.Overflow != nil,
		Phase: PhasePlanning, Stages: []*Stage{{Width: 1, HandedOut: 1}},
	}
	s.Jobs = append(s.Jobs, j)
	s.jobs[j.ID] = j
	if f.Key != "" {
		k := &Key{Name: f.Key, User: j.Settings.User, Job: j.ID, Temporary: f.TemporaryKey}
		s.Keys = append(s.Keys, k)
		s.keys[keyOf{k.User, k.Name}] = k
	}
	return nil
}

func (s *State) forget(j *Job, at plan.Time) error {
	if !j.Phase.Over() {
		return fmt.Errorf("job %d is forgotten, and has not ended", j.ID)
	}
	if k := s.keys[keyOf{j.Settings.User, j.Key}]; k != nil {
		k.Gone, k.Complete = at, j.PublicState() == pb.JobState_JOB_STATE_DONE
		if !k.Temporary {
			k.Identity = j.Settings.Identity
		}
	}
	delete(s.jobs, j.ID)
	i, _ := slices.BinarySearchFunc(s.Jobs, j.ID, func(x *Job, id plan.JobID) int { return cmp.Compare(x.ID, id) })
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
func (j *Job) planned(p *workpb.Plan) error {
	if p == nil {
		return fmt.Errorf("job %d has no plan", j.ID)
	}
	// The job is retrying its dead letters, so it keeps the fragments of its earlier plan.
	if j.Before != nil {
		again := plan.Copy(p)
		again.Fragments, again.FileList = slices.Clone(j.Plan.Fragments), j.Plan.FileList
		// Take the new paths, because a file may have been renamed. See sameFile.
		for i, f := range p.Fragments[:min(len(p.Fragments), len(again.Fragments))] {
			again.Fragments[i] = plan.Copy(again.Fragments[i])
			again.Fragments[i].Path = f.Path
		}
		j.setPlan(again)
		return nil
	}
	j.setPlan(p)
	j.Fragments = plan.Count(p)
	j.addStages()
	return nil
}

// Step returns by how many positions each HandedOut fact advances the stage's HandedOut field.
func (g *Stage) Step() plan.Position { return g.Width/steps + 1 }

func (j *Job) handedOut(f *facts.HandedOut) error {
	g, err := j.stage(plan.RangeOf(f.Range))
	if err == nil {
		g.HandedOut = max(g.HandedOut, plan.Position(f.Range.To))
	}
	return err
}

// end ends a job, and frees the state that only a live job needs.
func (j *Job) end(p Phase, at plan.Time, why *facts.Fault) {
	if why != nil && why.Spent {
		j.Retries-- // the last failure was counted as a retry, but won't be retried
		j.notRepeated(plan.RangeOf(why.Range))
	}
	j.setPaused(false, at)
	j.Phase, j.Ended, j.Fault = p, max(at, j.Submitted), why
	for _, g := range j.Stages {
		g.Failed, g.Started = cut.Spans[Failure]{}, cut.Spans[*facts.RangeStarted]{}
	}
	if p == PhaseDone {
		j.recordCommit()
	}
	j.freeEnded()
}

// freeEnded drops an ended job's outputs and uploads, unless a retry or a client still needs them.
func (j *Job) freeEnded() {
	if j.Before != nil && j.Phase != PhaseDone && !j.Resumable {
		j.restore()
	}
	// A resumable job keeps Before, because its current retry may continue later.
	if !j.Resumable {
		j.Before = nil
	}
	again := j.mayRun()
	for i, g := range j.Stages {
		isResult := j.AwaitsClient(i) && j.Phase == PhaseDone
		isCheckpoint := i > 0 && j.StagePlan(i).Cut.GetSerial()
		if !isResult && !isCheckpoint && !again {
			g.dropOutputs()
		}
	}
	if !again {
		j.Uploads, j.Uploading = nil, false
	}
	j.setPlan(j.Plan) // trims the plan if the job can't run again
}

// forDisplay returns a smaller copy of a plan, for display. It leaves out the large fields that are needed only to
// cut batches and to retry the job.
func forDisplay(p *workpb.Plan) *workpb.Plan {
	p = plan.Copy(p)
	p.Fragments, p.Original = slices.Clone(p.Fragments[:min(len(p.Fragments), keptFragments)]), nil
	for i, f := range p.Fragments {
		p.Fragments[i] = plan.WithoutCuts(f)
	}
	if p.FileList != nil {
		p.FileList = plan.Copy(p.FileList)
		p.FileList.Layout = nil
	}
	return p
}

// keptFragments is how many inline fragments an ended job keeps in its plan, for display.
const keptFragments = 100

func (j *Job) ended(f *facts.JobEnded) error {
	j.Time.Add(plan.SlotTimeOf(f.Time))
	j.Resumable, j.Numbered = f.Resumable, f.Numbered
	if f.Suspends {
		j.Suspended = j.progress()
	}
	j.end(Phase(f.Phase), plan.Time(f.At), f.Fault)
	return nil
}
