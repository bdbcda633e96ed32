package state

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Before is a saved copy of a job's progress. It has two uses. Job.Before holds the state of a done job from
// before a retry of its dead letters. Job.Suspended holds the progress of such a retry after it has failed.
type Before struct {
	Plan   *workpb.Plan
	Stages []*Stage
	Gone   cut.Set
	Width  plan.Position // the number of dead letters
	Breaks []*pb.Failure
	Ended  plan.Time
	Rested plan.Duration
	Pauses Pauses
}

// progress returns a copy of the job fields that a retry of dead letters will overwrite.
func (j *Job) progress() *Before {
	return &Before{
		Plan: j.Plan, Stages: slices.Clone(j.Stages), Gone: j.Gone, Width: j.Letters.Width,
		Breaks: j.Breaks, Ended: j.Ended, Rested: j.Rested, Pauses: j.Pauses,
	}
}

func (b *Before) stages() []*Stage {
	if b == nil {
		return nil
	}
	return b.Stages
}

// Retriable reports whether the job has dead letters that can be retried. Such a job keeps the
// outputs of its scanning stages.
func (j *Job) Retriable() bool {
	return !j.Consumed() && !j.PlanOnly && slices.ContainsFunc(j.Stages, (*Stage).hasAside)
}

// Consumed reports whether the job's result is deleted as the client reads it. Such a job can't be retried.
func (j *Job) Consumed() bool {
	return j.Settings.Once && (j.Settings.RetainBytes == 0 || j.Read > 0)
}

// CanReopen reports whether the job has ended and can be retried.
func (j *Job) CanReopen() bool {
	if j.Phase != PhaseDone || !j.Retriable() {
		return j.Resumable
	}
	return !j.Incremental() || j.canAdd()
}

// AwaitsRetry reports whether the job is a failed stream that a retry can continue. Such a job doesn't expire.
func (j *Job) AwaitsRetry() bool { return j.Settings.Stream && j.Phase == PhaseFailed && j.Resumable }

// RetryNumber returns a counter that increases whenever a retry plans the job again.
func (j *Job) RetryNumber() uint32 { return uint32(j.Again + j.Replanned) }

// Repair returns how a retry completes the output that the job has already committed: by adding to that output, or
// by replacing it. The answer applies to the running retry, or else to the next one.
func (j *Job) Repair() workpb.Repair {
	switch {
	case len(j.Commits) == 0:
		return workpb.Repair_REPAIR_UNSPECIFIED
	case j.Combines() && !j.Incremental():
		return workpb.Repair_REPAIR_REPLACE
	}
	return workpb.Repair_REPAIR_ADD
}

// recordCommit updates Commits when the job becomes done.
func (j *Job) recordCommit() {
	commits := j.Incremental() || slices.ContainsFunc(j.Plan.Stages, (*workpb.StagePlan).GetCommits)
	if !j.Retriable() || !commits {
		j.Commits = nil
		return
	}
	commit := &workpb.Commit{Retry: j.RetryNumber()}
	for _, g := range j.Stages {
		commit.Files += g.Sum.GetFilesOut()
	}
	if j.Repair() != workpb.Repair_REPAIR_ADD {
		j.Commits = []*workpb.Commit{commit}
	} else if commit.Files > 0 {
		j.Commits = append(slices.Clip(j.Commits), commit)
	}
}

// SourceBatches is the number of finished batches of all scanning stages.
func (j *Job) SourceBatches() (n int64) {
	for _, g := range j.Scans() {
		n += g.Total().Batches
	}
	return n
}

// HasProgress reports whether an ended job has finished batches that a retry can keep. If not, a retry plans the
// job again. Outputs on the disks of workers can't be kept, because workers delete them when the job ends.
func (j *Job) HasProgress() bool {
	// Any planned stream counts, because it may have written results even before its first checkpoint.
	if j.Settings.Stream {
		return j.Plan != nil
	}
	noRunSucceeded := j.failedBy(note.NoRunSucceeded) && j.Stages[1].Done.Size == j.Stages[1].Aside.Size
	return j.SourceBatches() > 0 && !noRunSucceeded && !j.HasHolders()
}

// Sending reports whether the job has computed its whole result, but has not finished sending that result to the
// sink.
func (j *Job) Sending() bool {
	n, unfinished := j.Current()
	lacksRuns := j.failedBy(note.RunsMissing) || j.failedBy(note.NoRunSucceeded)
	return unfinished != nil && plan.Sends(j.StagePlan(n)) && !lacksRuns
}

func (j *Job) failedBy(cause *note.Kind) bool {
	return cause.In(j.Fault.GetCauses()) != nil
}

// reopen makes an ended job run again. If the job has no finished batch, it starts over with planning.
func (j *Job) reopen(f *facts.JobReopened) error {
	if !j.CanReopen() {
		return fmt.Errorf("job %d is reopened, and has nothing to try again", j.ID)
	}
	if f.Revision != nil && f.Revision.Settings == nil {
		return fmt.Errorf("job %d is revised without settings", j.ID)
	}
	j.revise(f.Revision)
	committed, interrupted := false, j.Fault.GetInterrupted()
	// Evaluate both now, because they depend on j.Fault, which is cleared below.
	hasProgress, sending := j.HasProgress(), j.Sending()
	switch retry := j.Suspended; {
	case retry != nil && !f.DiscardFailedRetry: // resume the failed retry, with the same staging area and RetryNumber
		j.Before = j.progress()
		j.Plan, j.Stages, j.Gone, j.Breaks = retry.Plan, retry.Stages, retry.Gone, retry.Breaks
	case j.Phase == PhaseDone:
		j.Again++
		j.Before, committed = j.progress(), len(j.Commits) > 0
	}
	j.Suspended = nil
	at := plan.Time(f.At)
	j.Rested += at.Sub(j.Ended)
	j.Phase, j.Reopened, j.Ended, j.Fault, j.Resumable = PhaseRunning, at, 0, nil, false
	j.EarlierRetries, j.Crashes = j.Retries, 0
	// Only finish sending the result. The result must not change now, so the dead letters wait for the next retry.
	if sending {
		j.Phase = PhaseCommitting
		return nil
	}
	if !hasProgress && j.Before == nil {
		j.Skips, j.Breaks, j.Gone = nil, nil, cut.Set{}
		// Mark the old dead letters as gone, because the new run reports its bad records again.
		j.Gone.Add(0, j.Letters.Width)
		// Raising Replanned gives the new run a new staging area. An interrupted job reuses its old area, which
		// was not cleaned up.
		if !interrupted {
			j.Replanned++
		}
		j.setPlan(nil)
		j.Phase, j.Fragments, j.Stages = PhasePlanning, 0, []*Stage{{Width: 1, HandedOut: 1}}
		return nil
	}
	// Skip this for an unfinished retry of an incremental job. That retry only adds rows, so it must not rerun a
	// whole stage.
	if j.Retriable() && (committed || !j.RetryAdds()) {
		j.undoSetAside(committed)
	}
	for n, g := range j.Stages {
		if plan.HasRecords(j.StagePlan(n)) {
			g.EarlierBatches = g.Batches
		}
	}
	return nil
}

// revise applies the changes that the user has made to the job for a retry. The only change that must be copied
// into the plan is the number of retries for calls. Changed variables and modules need no copy, because workers
// read them from the spec.
func (j *Job) revise(r *facts.Revision) {
	if r == nil {
		return
	}
	j.Settings, j.Spec, j.Uploads, j.Uploading = r.Settings, r.Spec, r.Uploads, r.Uploading
	j.setPlan(j.withCallRetries(j.Plan, r.Retries))
	if j.Suspended != nil {
		j.Suspended.Plan = j.withCallRetries(j.Suspended.Plan, r.Retries)
	}
}

func (j *Job) withCallRetries(p *workpb.Plan, retries *uint32) *workpb.Plan {
	if p == nil {
		return nil
	}
	limits := j.StepLimits()
	revised := func(s *workpb.StagePlan) *workpb.StagePlan {
		if s.Calls != nil {
			s = plan.Copy(s)
			s.Calls = plan.Copy(s.Calls)
			s.Calls.Retries = jobspec.CallRetries(cmp.Or(limits.OfCalls(s).Retries, retries), protocol.CallsProgram(s))
		}
		return s
	}
	p = plan.Copy(p)
	p.Stages, p.Original = convert(p.Stages, revised), convert(p.Original, revised)
	return p
}

// supersede is called after a job has committed; the argument by is that job. It sets SupersededBy in the other
// jobs that must no longer be retried, because their results would be stale. The field stays set after the
// committed job is forgotten. The argument repairs is true if the commit only completed that job's earlier output.
func (s *State) supersede(by *Job, repairs bool) {
	if by.Settings.Identity.GetOutput() == 0 && !by.Incremental() {
		return
	}
	for _, j := range s.Jobs {
		// Each user has separate bookmarks, so a commit can't supersede another user's job that has a bookmark.
		if j.Settings.User != by.Settings.User && j.Settings.Identity.GetBookmark() != 0 {
			continue
		}
		later := by.ID > j.ID && !repairs
		if j.SupersededBy == 0 && j.mayRun() && jobspec.Supersedes(by.Settings.Identity, j.Settings.Identity, later, len(j.Commits) > 0) {
			j.SupersededBy = by.ID
		}
	}
	by.SupersededBy = 0
}

// LostOnlyAttempt reports whether the job has failed because a batch was interrupted, and that batch allowed no
// retries.
func (j *Job) LostOnlyAttempt() bool {
	return j.Fault.GetClass() == plan.ClassExpired && slices.ContainsFunc(j.Plan.GetStages(), func(s *workpb.StagePlan) bool {
		return plan.RunsUsersCode(s) && j.MaxAttempts(j.StepLimits().OfBatches(s)) == 1
	})
}

// retryFrom returns the first stage that a retry of dead letters runs. This is normally stage 1. But if the first
// stage with set-aside records reads the records of earlier stages (plan.OverRecords), the retry starts at that
// stage. This avoids repeating the stage's successful calls.
func (j *Job) retryFrom(stages []*Stage) int {
	for n, end := 1, min(len(stages), j.firstVarying()); n < end; n++ {
		if stages[n].Aside.Size == 0 {
			continue
		}
		if plan.OverRecords(j.StagePlan(n)) {
			return n
		}
		break
	}
	return 1
}

// RedoesStage reports whether the running retry of a done job recomputes a whole stage, because that stage's input
// has changed.
func (j *Job) RedoesStage(stage int) bool {
	if j.Before == nil || j.RetryAdds() {
		return false
	}
	return redoes(j.Plan, stage, j.retryFrom(j.Before.Stages))
}

// redoes reports whether a retry of dead letters reruns all of a stage. The argument from is the first stage that
// the retry runs.
func redoes(p *workpb.Plan, stage, from int) bool {
	for stage > from && p.Stages[stage-2].Feeds {
		stage--
	}
	return stage > from && !reusable(p.Stages[stage-1])
}

// RedoneCalls finds out whether a retry of dead letters repeats calls that have already succeeded. It returns the
// last stage whose calls are repeated, or 0 if there is none. The answer applies to the running retry, or else to
// the next one. The result onlyGrows is true if that stage gets the same records as before, plus the records that
// the retry recovers.
func (j *Job) RedoneCalls() (stage int, onlyGrows bool) {
	p, stages := j.Plan, j.Stages
	if j.Before != nil {
		p, stages = j.Before.Plan, j.Before.Stages
	}
	if j.Incremental() || !slices.ContainsFunc(stages, (*Stage).hasAside) {
		return 0, false
	}
	for n, from := len(stages)-1, j.retryFrom(stages); n > from; n-- {
		if plan.OverRecords(p.Stages[n-1]) && redoes(p, n, from) && stages[n].Done.Size > stages[n].Aside.Size {
			return n, n == from+1 && p.Stages[from-1].PrefixLimit == nil
		}
	}
	return 0, false
}

// undoSetAside prepares a retry of dead letters. In each scanning stage, it marks the set-aside ranges as not
// done. Stages that depend on other stages are reset, and run again in full. If the job has committed, it is also
// planned again, so that it gets a new staging area.
func (j *Job) undoSetAside(committed bool) {
	old, whole, gone := slices.Clone(j.Stages), j.Combines(), slices.Clone(j.Broken.List)
	from := j.retryFrom(old)
	j.setPlan(plan.AsPlanned(j.Plan))
	j.Stages = []*Stage{old[0]}
	j.addStages()
	continued := 0 // the latest stage that keeps its finished batches
	for n, end := 1, j.firstVarying(); n < min(len(old), len(j.Stages)); n++ {
		switch s := j.StagePlan(n); {
		case j.RetryAdds() && j.runsOnlyAside(n, from):
			j.Stages[n], old[n] = old[n].onlyAside(), &Stage{}
		case n < from:
			j.Stages[n], old[n] = old[n].undo(false), &Stage{}
		// The retry doesn't read this stage's bad records again, so keep their count and their dead letters.
		case j.RetryAdds() && plan.OverRecords(s) && !j.readsTotals(n):
			g := j.Stages[n]
			g.Sum, g.Letters = &pb.Counters{RecordsSkipped: old[n].Sum.GetRecordsSkipped()}, old[n].Letters
			g.Letters.List, old[n] = slices.Clone(g.Letters.List), &Stage{}
		case n >= end, old[n].Dropped:
		case reusable(s), n == from, j.IsFed(n) && continued == n-1:
			continued = n
			j.Stages[n] = old[n].undo(committed && (!whole || s.Output == workpb.OutputKind_OUTPUT_KIND_FILES))
			old[n] = &Stage{}
		}
	}
	j.markGrowing()
	// The stages that remain in old run again in full. Drop their dead letters, because they will report their bad
	// records again.
	for _, g := range old {
		gone = append(gone, g.Letters.List...)
	}
	if committed {
		j.Stages[0] = &Stage{Width: 1, HandedOut: 1}
	}
	j.Breaks, j.Gone.List = nil, slices.Clone(j.Gone.List)
	for _, x := range gone {
		j.Gone.Add(x.From, x.To)
	}
}

// undo returns a copy of the stage in which the set-aside ranges are not done. If the argument committed is true,
// the copy also omits the outputs of the other ranges.
func (g *Stage) undo(committed bool) *Stage {
	again := *g
	again.Done, again.Aside, again.AsideSum = cut.Spans[*workpb.Output]{}, cut.Set{}, nil
	again.Letters.List, again.Queue.List = slices.Clone(g.Letters.List), slices.Clone(g.Queue.List)
	again.Front, again.Records, again.Bytes = 0, 0, 0
	again.Sum = plan.Minus(g.Sum, g.AsideSum)
	if again.Sum != nil {
		// Remove the hints about the failed program runs, because these runs are now retried.
		again.Sum.Notes = slices.DeleteFunc(again.Sum.Notes, note.StatusOne.Is)
		again.Sum.Notes = slices.DeleteFunc(again.Sum.Notes, note.RetryWithLimit.Is)
	}
	// Reset the output counts, so that the retry reports only the files that it writes itself.
	if committed && again.Sum.GetFilesOut() > 0 {
		again.Sum.FilesOut, again.Sum.BytesOut = 0, 0
	}
	for _, x := range g.Done.List {
		switch {
		case g.Aside.Overlaps(x.From, x.To):
		case committed:
			again.insert(x.From, x.To, nil)
		default:
			again.insert(x.From, x.To, x.Value)
		}
	}
	return &again
}

// restore undoes a failed retry of dead letters, and returns the job to its earlier result. The job keeps only the
// error and the end time of the retry.
func (j *Job) restore() {
	b := j.Before
	j.Phase, j.Plan, j.Gone, j.Breaks = PhaseDone, b.Plan, b.Gone, b.Breaks
	j.Rested, j.Pauses = b.Rested+j.Ended.Sub(b.Ended), b.Pauses
	j.Stages = b.Stages
	j.Gone.List = slices.Clone(j.Gone.List)
	j.Gone.Add(b.Width, j.Letters.Width) // discard the dead letters that the failed retry has added
}

// HasEarlierResult reports whether the job's latest retry has failed or was cancelled, so that the job has
// returned to its earlier result.
func (j *Job) HasEarlierResult() bool { return j.Phase == PhaseDone && j.Fault != nil }

// HasBadRecords reports whether any stage has set records aside.
func (j *Job) HasBadRecords() bool {
	return slices.ContainsFunc(j.Stages, func(g *Stage) bool { return g != nil && g.Total().Sum.GetRecordsSkipped() > 0 })
}

// LeavesInput reports whether the job has skipped input that needs a decision from the user, such as files that
// have changed since the bookmark's last run.
func (j *Job) LeavesInput() bool { return j.Plan.GetLeavesInput() && !j.PlanOnly }

// PublicState returns the job's state as clients see it. It can differ from the phase: a job in PhaseDone has a
// result, but may be shown as partial, failed or cancelled.
func (j *Job) PublicState() pb.JobState {
	switch {
	case j.HasEarlierResult() && j.Fault.Class == plan.ClassCancelled:
		return pb.JobState_JOB_STATE_CANCELLED
	case j.HasEarlierResult():
		return pb.JobState_JOB_STATE_FAILED
	case j.Phase == PhaseDone && (j.HasBadRecords() || j.LeavesInput()):
		return pb.JobState_JOB_STATE_PARTIAL
	}
	return pb.JobState(j.Phase)
}

// Began is when a job was submitted, or last reopened.
func (j *Job) Began() plan.Time { return max(j.Submitted, j.Reopened) }

// SamePlan reports whether a new plan p has the same source and stages as the job's plan. As a side effect, it
// removes any files from p that have appeared since the job was first planned. If p uses a file list, the planner
// has already removed such files.
func (j *Job) SamePlan(p *workpb.Plan) bool {
	if list := j.Plan.FileList; list != nil {
		return bytes.Equal(p.FileList.GetSha256(), list.Sha256) && plan.SameGraph(j.Plan, p)
	}
	had := j.Plan.Fragments
	p.Fragments = slices.DeleteFunc(p.Fragments, func(f *workpb.Fragment) bool {
		if len(had) == 0 || !j.sameFile(f, had[0]) {
			return true
		}
		had = had[1:]
		return false
	})
	return len(had) == 0 && plan.SameGraph(j.Plan, p)
}

// sameFile reports whether a fragment in a new plan is the same file as a fragment in the earlier plan. For an
// incremental job it ignores the path: the planner identifies files by their content, so a file may have been
// renamed. For a stage that runs a program it compares only the path: the user may have corrected a file after a
// failed run, and the worker checks that case.
func (j *Job) sameFile(now, before *workpb.Fragment) bool {
	if j.Incremental() {
		now = plan.Copy(now)
		now.Path = before.Path
	} else if j.StagePlan(1).Runs != nil {
		return now.Path == before.Path
	}
	return proto.Equal(plan.WithoutCuts(now), plan.WithoutCuts(before))
}

// LettersDropped reports whether the job had dead letters, and all of them were dropped.
func (j *Job) LettersDropped() bool { return j.Letters.Width > 0 && len(j.Letters.Done.List) == 0 }

// dropLetters forgets all dead letters. Their positions are not reused, because some of the letters may still be
// on their way to the store.
func (j *Job) dropLetters() error {
	n := j.Letters.Width
	j.Letters, j.Broken, j.Gone, j.Suspended = Stage{Width: n, Front: n}, cut.Set{}, cut.Set{}, nil
	if j.Phase.Over() && !j.Resumable && j.Plan != nil {
		for i, g := range j.Stages {
			g.Aside, g.PastRounds.AsideSum = cut.Set{}, nil
			if !j.AwaitsClient(i) || j.Phase != PhaseDone {
				g.dropOutputs()
			}
		}
		j.setPlan(j.Plan) // trims the plan, because the job can't run again
	}
	return nil
}
