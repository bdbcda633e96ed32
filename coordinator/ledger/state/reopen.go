package state

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Before is a saved copy of a job's progress. It has two uses. Job.Before holds the state of a done job from
// before a retry of its dead letters. Job.Suspended holds the progress of such a retry after it has failed.
type Before struct {
	Plan   *workpb.Plan
	Stages []*Stage
	Gone   batching.Set
	Width  model.Position // the number of dead letters
	Breaks []*pb.Failure
	Ended  model.Time
	Rested model.Duration
	Pauses Pauses
}

// progress returns a copy of the job fields that a retry of dead letters will overwrite.
func (job *Job) progress() *Before {
	return &Before{
		Plan: job.Plan, Stages: slices.Clone(job.Stages), Gone: job.Gone, Width: job.Letters.Width,
		Breaks: job.Breaks, Ended: job.Ended, Rested: job.Rested, Pauses: job.Pauses,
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
func (job *Job) Retriable() bool {
	return !job.Consumed() && !job.PlanOnly && slices.ContainsFunc(job.Stages, (*Stage).hasDeadLettered)
}

// Consumed reports whether the job's result is deleted as the client reads it. Such a job can't be retried.
func (job *Job) Consumed() bool {
	return job.Settings.Once && (job.Settings.RetainBytes == 0 || job.Read > 0)
}

// CanReopen reports whether the job has ended and can be retried.
func (job *Job) CanReopen() bool {
	if job.Phase != PhaseDone || !job.Retriable() {
		return job.Resumable
	}
	return !job.Incremental() || job.canAdd()
}

// AwaitsRetry reports whether the job is a failed stream that a retry can continue. Such a job doesn't expire.
func (job *Job) AwaitsRetry() bool {
	return job.Settings.Stream && job.Phase == PhaseFailed && job.Resumable
}

// RetryNumber returns a counter that increases whenever a retry plans the job again.
func (job *Job) RetryNumber() uint32 { return uint32(job.Again + job.Replanned) }

// Repair returns how a retry completes the output that the job has already committed: by adding to that output, or
// by replacing it. The answer applies to the running retry, or else to the next one.
func (job *Job) Repair() workpb.Repair {
	switch {
	case len(job.Commits) == 0:
		return workpb.Repair_REPAIR_UNSPECIFIED
	case job.Combines() && !job.Incremental():
		return workpb.Repair_REPAIR_REPLACE
	}
	return workpb.Repair_REPAIR_ADD
}

// recordCommit updates Commits when the job becomes done.
func (job *Job) recordCommit() {
	commits := job.Incremental() || slices.ContainsFunc(job.Plan.Stages, (*workpb.StagePlan).GetCommits)
	if !job.Retriable() || !commits {
		job.Commits = nil
		return
	}
	commit := &workpb.Commit{Retry: job.RetryNumber()}
	for _, stage := range job.Stages {
		commit.Files += stage.Sum.GetFilesOut()
	}
	if job.Repair() != workpb.Repair_REPAIR_ADD {
		job.Commits = []*workpb.Commit{commit}
	} else if commit.Files > 0 {
		job.Commits = append(slices.Clip(job.Commits), commit)
	}
}

// SourceBatches is the number of finished batches of all scanning stages.
func (job *Job) SourceBatches() (n int64) {
	for _, stage := range job.Scans() {
		n += stage.Total().Batches
	}
	return n
}

// HasProgress reports whether an ended job has finished batches that a retry can keep. If not, a retry plans the
// job again. Outputs on the disks of workers can't be kept, because workers delete them when the job ends.
func (job *Job) HasProgress() bool {
	// Any planned stream counts, because it may have written results even before its first checkpoint.
	if job.Settings.Stream {
		return job.Plan != nil
	}
	noInvocationSucceeded := job.failedBy(note.NoInvocationSucceeded) && job.Stages[1].Done.Size == job.Stages[1].DeadLettered.Size
	return job.SourceBatches() > 0 && !noInvocationSucceeded && !job.HasShuffleServers()
}

// Sending reports whether the job has computed its whole result, but has not finished sending that result to the
// sink.
func (job *Job) Sending() bool {
	n, unfinished := job.Current()
	lacksInvocations := job.failedBy(note.InvocationsMissing) || job.failedBy(note.NoInvocationSucceeded)
	return unfinished != nil && model.Sends(job.StagePlan(n)) && !lacksInvocations
}

func (job *Job) failedBy(cause *note.Kind) bool {
	return cause.In(job.Fault.GetCauses()) != nil
}

// reopen makes an ended job run again. If the job has no finished batch, it starts over with planning.
func (job *Job) reopen(f *facts.JobReopened) error {
	if !job.CanReopen() {
		return fmt.Errorf("job %d is reopened, and has nothing to try again", job.ID)
	}
	if f.Revision != nil && f.Revision.Settings == nil {
		return fmt.Errorf("job %d is revised without settings", job.ID)
	}
	job.revise(f.Revision)
	job.Settings = model.Copy(job.Settings) // a snapshot in progress may share the old settings
	job.Settings.RequestId = f.RequestId
	job.Settings.RequestHash = f.RequestHash
	committed := false
	interrupted := job.Fault.GetInterrupted()
	// Evaluate both now, because they depend on job.Fault, which is cleared below.
	hasProgress := job.HasProgress()
	sending := job.Sending()
	switch retry := job.Suspended; {
	case retry != nil && !f.DiscardFailedRetry: // resume the failed retry, with the same staging area and RetryNumber
		job.Before = job.progress()
		job.Plan = retry.Plan
		job.Stages = retry.Stages
		job.Gone = retry.Gone
		job.Breaks = retry.Breaks
	case job.Phase == PhaseDone:
		job.Again++
		job.Before = job.progress()
		committed = len(job.Commits) > 0
	}
	job.Suspended = nil
	at := model.Time(f.At)
	job.Rested += at.Sub(job.Ended)
	job.Phase = PhaseRunning
	job.Reopened = at
	job.Ended = 0
	job.Fault = nil
	job.Resumable = false
	job.EarlierRetries = job.Retries
	job.Crashes = 0
	// Only finish sending the result. The result must not change now, so the dead letters wait for the next retry.
	if sending {
		job.Phase = PhaseCommitting
		return nil
	}
	if !hasProgress && job.Before == nil {
		job.Skips = nil
		job.Breaks = nil
		job.Gone = batching.Set{}
		// Mark the old dead letters as gone, because the new run reports its bad records again.
		job.Gone.Add(0, job.Letters.Width)
		// Raising Replanned gives the new run a new staging area. An interrupted job reuses its old area, which
		// was not cleaned up.
		if !interrupted {
			job.Replanned++
		}
		job.setPlan(nil)
		job.Phase = PhasePlanning
		job.Fragments = 0
		job.Stages = []*Stage{{Width: 1, HandedOut: 1}}
		return nil
	}
	// Skip this for an unfinished retry of an incremental job. That retry only adds rows, so it must not rerun a
	// whole stage.
	if job.Retriable() && (committed || !job.RetryAdds()) {
		job.undoDeadLettered(committed)
	}
	for n, stage := range job.Stages {
		if model.HasRecords(job.StagePlan(n)) {
			stage.EarlierBatches = stage.Batches
		}
	}
	return nil
}

// revise applies the changes that the user has made to the job for a retry. The only change that must be copied
// into the plan is the number of retries for calls. Changed variables and modules need no copy, because workers
// read them from the spec.
func (job *Job) revise(r *facts.Revision) {
	if r == nil {
		return
	}
	job.Settings = r.Settings
	job.Spec = r.Spec
	job.Uploads = r.Uploads
	job.Uploading = r.Uploading
	job.setPlan(job.withCallRetries(job.Plan, r.Retries))
	if job.Suspended != nil {
		job.Suspended.Plan = job.withCallRetries(job.Suspended.Plan, r.Retries)
	}
}

func (job *Job) withCallRetries(p *workpb.Plan, retries *uint32) *workpb.Plan {
	if p == nil {
		return nil
	}
	limits := job.StepLimits()
	revised := func(s *workpb.StagePlan) *workpb.StagePlan {
		if s.Calls != nil {
			s = model.Copy(s)
			s.Calls = model.Copy(s.Calls)
			s.Calls.Retries = jobspec.CallRetries(cmp.Or(limits.OfCalls(s).Retries, retries), protocol.CallsProgram(s))
		}
		return s
	}
	p = model.Copy(p)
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
	for _, job := range s.Jobs {
		// Each user has separate bookmarks, so a commit can't supersede another user's job that has a bookmark.
		if job.Settings.User != by.Settings.User && job.Settings.Identity.GetBookmark() != 0 {
			continue
		}
		later := by.ID > job.ID && !repairs
		if job.SupersededBy != 0 || !job.mayRun() && !job.KeptByBookmark() {
			continue
		}
		isRedone := job.isReplacedBy(by) || later && by.takesItemsOf(job)
		if isRedone || jobspec.Supersedes(by.Settings.Identity, job.Settings.Identity, later, len(job.Commits) > 0) {
			job.SupersededBy = by.ID
		}
	}
	by.SupersededBy = 0
}

// LostOnlyAttempt reports whether the job has failed because a batch was interrupted, and that batch allowed no
// retries.
func (job *Job) LostOnlyAttempt() bool {
	return job.Fault.GetClass() == model.ClassExpired && slices.ContainsFunc(job.Plan.GetStages(), func(s *workpb.StagePlan) bool {
		return model.RunsUsersCode(s) && job.MaxAttempts(job.StepLimits().OfBatches(s)) == 1
	})
}

// retryFrom returns the first stage that a retry of dead letters runs. This is normally stage 1. But if the first
// stage with dead-lettered records reads the records of earlier stages (model.OverRecords), the retry starts at that
// stage. This avoids repeating the stage's successful calls.
func (job *Job) retryFrom(stages []*Stage) int {
	for n, end := 1, min(len(stages), job.firstVarying()); n < end; n++ {
		if stages[n].DeadLettered.Size == 0 {
			continue
		}
		if model.OverRecords(job.StagePlan(n)) {
			return n
		}
		break
	}
	return 1
}

// RedoesStage reports whether the running retry of a done job recomputes a whole stage, because that stage's input
// has changed.
func (job *Job) RedoesStage(index int) bool {
	if job.Before == nil || job.RetryAdds() {
		return false
	}
	return redoes(job.Plan, index, job.retryFrom(job.Before.Stages))
}

// redoes reports whether a retry of dead letters reruns all of a stage. The argument from is the first stage that
// the retry runs.
func redoes(p *workpb.Plan, index, from int) bool {
	for index > from && p.Stages[index-2].Feeds {
		index--
	}
	return index > from && !reusable(p.Stages[index-1])
}

// RedoneCalls finds out whether a retry of dead letters repeats calls that have already succeeded. It returns the
// last stage whose calls are repeated, or 0 if there is none. The answer applies to the running retry, or else to
// the next one. The result onlyGrows is true if that stage gets the same records as before, plus the records that
// the retry recovers.
func (job *Job) RedoneCalls() (index int, onlyGrows bool) {
	p := job.Plan
	stages := job.Stages
	if job.Before != nil {
		p = job.Before.Plan
		stages = job.Before.Stages
	}
	if job.Incremental() || !slices.ContainsFunc(stages, (*Stage).hasDeadLettered) {
		return 0, false
	}
	for n, from := len(stages)-1, job.retryFrom(stages); n > from; n-- {
		if model.OverRecords(p.Stages[n-1]) && redoes(p, n, from) && stages[n].Done.Size > stages[n].DeadLettered.Size {
			return n, n == from+1 && p.Stages[from-1].PrefixLimit == nil
		}
	}
	return 0, false
}

// undoDeadLettered prepares a retry of dead letters. In each scanning stage, it marks the dead-lettered ranges as not
// done. Stages that depend on other stages are reset, and run again in full. If the job has committed, it is also
// planned again, so that it gets a new staging area.
func (job *Job) undoDeadLettered(committed bool) {
	old := slices.Clone(job.Stages)
	whole := job.Combines()
	gone := slices.Clone(job.Broken.List)
	from := job.retryFrom(old)
	job.setPlan(model.AsPlanned(job.Plan))
	job.Stages = []*Stage{old[0]}
	job.addStages()
	continued := 0 // the latest stage that keeps its finished batches
	for n, end := 1, job.firstVarying(); n < min(len(old), len(job.Stages)); n++ {
		switch s := job.StagePlan(n); {
		case job.RetryAdds() && job.runsOnlyDeadLettered(n, from):
			job.Stages[n] = old[n].onlyDeadLettered()
			old[n] = &Stage{}
		case n < from:
			job.Stages[n] = old[n].undo(false)
			old[n] = &Stage{}
		// The retry doesn't read this stage's bad records again, so keep their count and their dead letters.
		case job.RetryAdds() && model.OverRecords(s) && !job.readsTotals(n):
			stage := job.Stages[n]
			stage.Sum = &pb.Counters{RecordsSkipped: old[n].Sum.GetRecordsSkipped()}
			stage.Letters = old[n].Letters
			stage.Letters.List = slices.Clone(stage.Letters.List)
			old[n] = &Stage{}
		case n >= end, old[n].Dropped:
		case reusable(s), n == from, job.IsFed(n) && continued == n-1:
			continued = n
			job.Stages[n] = old[n].undo(committed && (!whole || s.Output == workpb.OutputKind_OUTPUT_KIND_FILES))
			old[n] = &Stage{}
		}
	}
	job.markGrowing()
	// The stages that remain in old run again in full. Drop their dead letters, because they will report their bad
	// records again.
	for _, stage := range old {
		gone = append(gone, stage.Letters.List...)
	}
	if committed {
		job.Stages[0] = &Stage{Width: 1, HandedOut: 1}
	}
	job.Breaks = nil
	job.Gone.List = slices.Clone(job.Gone.List)
	for _, x := range gone {
		job.Gone.Add(x.From, x.To)
	}
}

// undo returns a copy of the stage in which the dead-lettered ranges are not done. If the argument committed is true,
// the copy also omits the outputs of the other ranges.
func (stage *Stage) undo(committed bool) *Stage {
	again := *stage
	again.Done = batching.Spans[*workpb.Output]{}
	again.DeadLettered = batching.Set{}
	again.DeadLetterSum = nil
	again.Excused = 0
	again.Letters.List, again.Queue.List = slices.Clone(stage.Letters.List), slices.Clone(stage.Queue.List)
	again.Front = 0
	again.Records = 0
	again.Bytes = 0
	again.Sum = model.Minus(stage.Sum, stage.DeadLetterSum)
	if again.Sum != nil {
		// Remove the hints about the failed program invocations, because these invocations are now retried.
		again.Sum.Notes = slices.DeleteFunc(again.Sum.Notes, note.StatusOne.Is)
		again.Sum.Notes = slices.DeleteFunc(again.Sum.Notes, note.RetryWithLimit.Is)
	}
	// Reset the output counts, so that the retry reports only the files that it writes itself.
	if committed && again.Sum.GetFilesOut() > 0 {
		again.Sum.FilesOut = 0
		again.Sum.BytesOut = 0
	}
	for _, x := range stage.Done.List {
		switch {
		case stage.DeadLettered.Overlaps(x.From, x.To):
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
func (job *Job) restore() {
	b := job.Before
	job.Phase = PhaseDone
	job.Plan = b.Plan
	job.Gone = b.Gone
	job.Breaks = b.Breaks
	job.Rested = b.Rested + job.Ended.Sub(b.Ended)
	job.Pauses = b.Pauses
	job.Stages = b.Stages
	job.Gone.List = slices.Clone(job.Gone.List)
	job.Gone.Add(b.Width, job.Letters.Width) // discard the dead letters that the failed retry has added
}

// HasEarlierResult reports whether the job's latest retry has failed or was cancelled, so that the job has
// returned to its earlier result.
func (job *Job) HasEarlierResult() bool { return job.Phase == PhaseDone && job.Fault != nil }

// HasBadRecords reports whether any stage has dead-lettered records.
func (job *Job) HasBadRecords() bool { return job.BadRecords() > 0 }

// BadRecords returns the number of records that the job has dead-lettered.
func (job *Job) BadRecords() (n int64) {
	for _, stage := range job.Stages {
		if stage != nil {
			n += stage.Total().Sum.GetRecordsSkipped()
		}
	}
	return n
}

// LeavesInput reports whether the job has skipped input that needs a decision from the user, such as files that
// have changed since the bookmark's last run.
func (job *Job) LeavesInput() bool { return job.Plan.GetLeavesInput() && !job.PlanOnly }

// Incomplete reports whether the job's result lacks more than the bad records that the user has allowed. A job
// without an explicit limit may still dead-letter failed invocations, and a stream any bad record.
func (job *Job) Incomplete() bool {
	return job.LeavesInput() || job.HasBadRecords() && !job.withinMaxBad()
}

// withinMaxBad reports whether the user has set a limit that allows all bad records of the job. The ledger fails a job
// that passes its limit. But it doesn't count items that have failed before, and a retry can lower the limit.
func (job *Job) withinMaxBad() bool {
	items := float64(job.Fragments)
	switch {
	case job.Settings.Limits.GetMaxBad() == nil:
		return false
	case job.MaxBad().Share > 0 && job.Plan.GetBookmark().GetFailedBefore() == 0:
		return true
	case protocol.HasValues(job.Plan.GetBookmark()):
		items = float64(job.Stages[1].Width)
	}
	return uint64(job.BadRecords()) <= job.MaxBad().Of(items)
}

// PublicState returns the job's state as clients see it. It can differ from the phase: a job in PhaseDone has a
// result, but may be shown as partial, failed or cancelled.
func (job *Job) PublicState() pb.JobState {
	switch {
	case job.HasEarlierResult() && job.Fault.Class == model.ClassCancelled:
		return pb.JobState_JOB_STATE_CANCELLED
	case job.HasEarlierResult():
		return pb.JobState_JOB_STATE_FAILED
	case job.Phase == PhaseDone && (job.HasBadRecords() || job.LeavesInput()):
		return pb.JobState_JOB_STATE_PARTIAL
	}
	return pb.JobState(job.Phase)
}

// Began is when a job was submitted, or last reopened.
func (job *Job) Began() model.Time { return max(job.Submitted, job.Reopened) }

// SamePlan reports whether a new plan p has the same source and stages as the job's plan. As a side effect, it
// removes any files from p that have appeared since the job was first planned. If p uses a file list, the planner
// has already removed such files.
func (job *Job) SamePlan(p *workpb.Plan) bool {
	if list := job.Plan.FileList; list != nil {
		return bytes.Equal(p.FileList.GetSha256(), list.Sha256) && model.SameGraph(job.Plan, p)
	}
	had := job.Plan.Fragments
	p.Fragments = slices.DeleteFunc(p.Fragments, func(f *workpb.Fragment) bool {
		if len(had) == 0 || !job.sameFile(f, had[0]) {
			return true
		}
		had = had[1:]
		return false
	})
	return len(had) == 0 && model.SameGraph(job.Plan, p)
}

// sameFile reports whether a fragment in a new plan is the same file as a fragment in the earlier plan. For an
// incremental job it ignores the path: the planner identifies files by their content, so a file may have been
// renamed. For a stage that runs a program it compares only the path: the user may have corrected a file after a
// failed invocation, and the worker checks that case.
func (job *Job) sameFile(now, before *workpb.Fragment) bool {
	if job.Incremental() {
		now = model.Copy(now)
		now.Path = before.Path
	} else if job.StagePlan(1).Invocations != nil {
		return now.Path == before.Path
	}
	return proto.Equal(model.WithoutCuts(now), model.WithoutCuts(before))
}

// LettersDropped reports whether the job had dead letters, and all of them were dropped.
func (job *Job) LettersDropped() bool {
	return job.Letters.Width > 0 && len(job.Letters.Done.List) == 0
}

// dropLetters forgets all dead letters. Their positions are not reused, because some of the letters may still be
// on their way to the store.
func (job *Job) dropLetters() error {
	n := job.Letters.Width
	job.Letters = Stage{Width: n, Front: n}
	job.Broken = batching.Set{}
	job.Gone = batching.Set{}
	job.Suspended = nil
	if job.Phase.Over() && !job.Resumable && job.Plan != nil {
		for i, stage := range job.Stages {
			stage.DeadLettered = batching.Set{}
			stage.PastRounds.DeadLetterSum = nil
			if !job.AwaitsClient(i) || job.Phase != PhaseDone {
				stage.dropOutputs()
			}
		}
		job.setPlan(job.Plan) // trims the plan, because the job can't run again
	}
	return nil
}
