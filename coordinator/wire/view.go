package wire

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// maxIneligible limits how many workers are listed in a job's notes as unable to run the job.
const maxIneligible = 5

// maxSkipped is how many skipped records a job shows.
const maxSkipped = 20

// maxRetryingBytes limits JobStats.retrying.
const maxRetryingBytes = 1_000

// MaxInputs is how many inputs of a failed batch are listed.
const MaxInputs = 3

// Job converts the ledger's view of a job for clients.
func Job(v placement.JobView, id string) *pb.Job {
	name, _ := rawproto.Field(v.EncodedSpec, nameField)
	j := &pb.Job{
		Id:        id,
		Name:      string(name),
		Title:     Title(v.Job),
		Follows:   v.Settings.Stream,
		State:     v.PublicState(),
		Paused:    v.IsPaused,
		Uploading: v.AwaitsUploads && !v.Phase.HasEnded(),
		Stats:     stats(v),
		Submitted: Timestamp(v.SubmittedAt.Add(v.ClockSkew)),
		Notes:     notes(v),
		User:      v.Settings.User,
		Retriable: v.CanReopen() && v.SupersededBy == 0,
		Kept:      !v.Settings.Once && !v.PlanOnly && !HasCommit(v.EncodedSpec),

		Bookmark:           bookmarkOf(v.Job),
		FileFormat:         fileFormat(v),
		DeadLettersDropped: v.WereDeadLettersDropped(),
		HasEarlierResult:   v.WasRetryRolledBack(),
		Incomplete:         v.IsResultIncomplete(),
	}
	// Remove the notes from the counters, because j.Notes already has them.
	if len(j.Stats.Counters.GetNotes()) > 0 {
		j.Stats.Counters = model.ShallowCopy(j.Stats.Counters)
		j.Stats.Counters.Notes = nil
	}
	// Remove the notes from the stream's status, because j.Notes already has them.
	if len(j.Stats.Stream.GetNotes()) > 0 {
		j.Stats.Stream = model.ShallowCopy(j.Stats.Stream)
		j.Stats.Stream.Notes = nil
	}
	if v.Settings.FinishBy > 0 {
		j.FinishBy = Timestamp(model.Time(v.Settings.FinishBy))
	}
	if v.Phase.HasEnded() {
		j.Ended = Timestamp(v.EndedAt.Add(v.ClockSkew))
		j.Expires = Timestamp(v.ExpiresAt.Add(v.ClockSkew))
	}
	if v.IsRetainedForBookmark() || v.IsStreamAwaitingRetry() {
		j.Expires = nil
	}
	if v.Phase == state.PhaseDone && v.ResultStage() != nil {
		j.ResultBytes = v.ResultStage().OutputBytes
	}
	if v.Failure != nil && j.State == pb.JobState_JOB_STATE_FAILED {
		j.Failure = failure(v.Failure)
		j.FailureClass = outcomeClass(v.Failure.Class)
		if v.LostOnlyAttempt() {
			j.Failure.Notes = append(j.Failure.Notes, note.StartedOnce.New("job", id))
		}
	}
	return j
}

// bookmarkOf returns the value of Job.bookmark.
func bookmarkOf(j *state.Job) *pb.JobBookmark {
	d := j.Plan.GetBookmark()
	if d == nil {
		return nil
	}
	// The job is being planned again for a retry, so the commit in its old plan no longer applies.
	if n, unfinished := j.FirstIncompleteStage(); unfinished != nil && n == 0 {
		return nil
	}
	return &pb.JobBookmark{
		Id: d.Marker.GetId(), Commit: d.Marker.GetTag(), Receipt: d.Receipt,
		NothingNew: d.NothingNew, ReplacesResult: d.ReplacesResult, StartsOver: d.StartsOver, ReplacedCommits: j.ReplacedCommitTags(),
		NeedsConfirmation: j.ResultStageIndex() > 0 && !d.Committed, LeavesInput: j.HasSkippedInput(),
		KeepsJob: j.IsRetainedForBookmark() && j.CanRetryDeadLetters(),
	}
}

// outcomeClass converts an outcome class to the class that clients see. An expired lease is shown as a retryable
// failure.
func outcomeClass(c model.OutcomeClass) pb.OutcomeClass {
	if c == model.ClassExpired {
		return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return c
}

// failure describes why a job failed. The message is the ledger's reason, followed by the worker's error. If the
// ledger's reason is FailedPermanently, it is left out, because it adds no information.
func failure(v *facts.Fault) *pb.Failure {
	f := &pb.Failure{ExitStatus: -1}
	if v.Detail != nil {
		f = model.ShallowCopy(v.Detail)
	}
	f.AfterSource = v.Range.GetStage() > 0 && len(v.Inputs) == 0 && len(f.BadRecords) == 0
	switch {
	case v.Class == model.ClassCancelled:
		f.Message = strings.TrimSuffix("it was cancelled: "+v.Reason, ": ")
	case f.GetMessage() == "":
		f.Message = v.Reason
	case v.Reason != "" && v.Reason != ledger.ReasonFailedPermanently:
		f.Message = v.Reason + ": " + f.GetMessage()
	}
	f.Notes = slices.Concat(v.Causes, f.Notes)
	if len(f.Notes) == 0 {
		f.Notes = []*pb.Note{note.Failed.New("reason", protocol.Clip(f.Message, protocol.MaxReasonBytes))}
	}
	// Name the input only if no worker has reported an error, because a worker's error already names it.
	if v.Detail == nil && len(v.Inputs) > 0 && !note.NoEligibleWorker.Caused(f) {
		protocol.SetInput(f, ranges(v))
	}
	return f
}

// ranges formats the parts of the source that a failed batch read.
func ranges(v *facts.Fault) string {
	if ends := ListedInput(v); len(ends) > 0 {
		return numbered(ends)
	}
	list := v.Inputs[:min(len(v.Inputs), MaxInputs)]
	parts := make([]string, len(list))
	for i, in := range list {
		f := in.Source
		parts[i] = fmt.Sprintf("%s %d to %d", cmp.Or(jobspec.ShortName(f.GetUnit()), "bytes"), in.From, in.To)
		if f.GetPath() != "" {
			parts[i] = f.GetPath() + ", " + parts[i]
		} else if p := f.GetPartition(); p != nil {
			parts[i] = fmt.Sprintf("%s, offsets %d to %d", f.GetName(), p.From+in.From, p.From+in.To)
		}
	}
	return strings.Join(parts, "; ")
}

// notes returns all notes to show for a job. They include the notes from the planner and from attempts. They also
// explain a restart, workers that can't run the job, attempts that were lost with their workers, and a
// cancellation.
func notes(v placement.JobView) []*pb.Note {
	parts := note.Add(slices.Clip(v.Plan.GetNotes()), v.Stats.Counters.GetNotes()...)
	parts = note.Add(parts, v.Stats.StreamStatus.GetNotes()...)
	if v.TypeWideningFailure != nil {
		// Put the note about the restart first, because the planner's notes may report that it has widened the
		// types further.
		parts = append([]*pb.Note{protocol.RestartNote(v.TypeWideningFailure.Widenings)}, parts...)
	}
	if v.ShuffleLossRestarts >= state.MaxShuffleLossRestarts {
		parts = append(parts, note.LostShuffleServers.New("worker", v.LastLostShuffleServer))
	} else if v.ShuffleLossRestarts > 0 {
		parts = append(parts, note.LostShuffleServer.New("worker", v.LastLostShuffleServer))
	}
	for _, u := range v.IneligibleWorkers[:min(len(v.IneligibleWorkers), maxIneligible)] {
		parts = append(parts, note.Scheduling.New("detail", fmt.Sprintf("worker %s gets no batches of this job: %s", u.Worker, u.Reason)))
	}
	if more := len(v.IneligibleWorkers) - maxIneligible; more > 0 {
		parts = append(parts, note.Scheduling.New("detail", fmt.Sprintf("and %d more workers", more)))
	}
	if v.LostAttempts.Count > 0 {
		parts = append(parts, note.Scheduling.New("detail", v.LostAttempts.String()))
	}
	parts = append(parts, retryNotes(v.Job)...)
	switch {
	case v.Failure == nil:
	case v.Phase == state.PhaseCancelled && v.Failure.Reason != "":
		parts = append(parts, note.Cancelled.New("reason", v.Failure.Reason))
	case v.Phase == state.PhaseDone:
		parts = append(parts, note.Scheduling.New("detail", retryFailure(v.Failure)))
	}
	return parts
}

// retryNotes returns a warning about retrying an ended job. It returns nil if a retry would simply run the missing
// work.
func retryNotes(j *state.Job) []*pb.Note {
	switch {
	case j.NeedsRebuild():
		return []*pb.Note{note.RetryCannotAdd.New()}
	case !j.CanReopen():
		return nil
	case j.HasLocalOutputs():
		return []*pb.Note{note.RetryStartsOver.New()}
	}
	stage, _ := j.LastStageRepeatingCalls()
	if stage == 0 && j.RetryAppendsToPipeline() {
		return []*pb.Note{note.RetryAppends.New()}
	}
	// No warning is needed if no call is repeated. That includes a done job in which each program invocation writes its
	// own output file, because a retry keeps these files.
	if stage == 0 || j.Phase == state.PhaseDone && jobspec.NamingStage(Spec(j.EncodedSpec)) != nil {
		return nil
	}
	return []*pb.Note{note.RetryRepeats.New()}
}

// retryFailure returns the note about a failed retry of dead letters.
func retryFailure(v *facts.Fault) string {
	why, _, _ := strings.Cut(failure(v).GetMessage(), "\n")
	return "the retry of the records that were sent to the dead letters has failed, and the result is unchanged: " + why
}

func stats(v placement.JobView) *pb.JobStats {
	s := withRounds(v)
	m := &pb.JobStats{
		BatchesDone:    s.FinishedBatches,
		BatchesRunning: s.ActiveLeases,
		PositionsDone:  int64(s.WorkDone),
		PositionsTotal: int64(s.WorkTotal),
		Counters:       s.Counters,
		Retries:        v.UserVisibleRetries,
		Wasted:         s.DiscardedAttempts,
		BatchRecords:   s.MeanBatchRecords,
		BatchTime:      durationpb.New(s.MeanBatchTime),
		Elapsed:        durationpb.New(s.Elapsed),
		Merges:         s.FinishedMerges,
		Status:         s.StreamStatusText,
		Stream:         s.StreamStatus,
		Items:          &pb.Items{Unit: s.Items.Unit, Done: s.Items.Done, Total: s.Items.Total},
		Slow:           Running(v.Plan, v.SlowLeases),
		Reasons:        v.SlowReasons,
		Programs:       v.RunningPrograms,
		Retrying:       protocol.Clip(s.RetryingError, maxRetryingBytes),
		Skipped:        skipped(slices.Concat(v.SkippedRecordReports, v.FailedRecordReports)),
		SlotTime:       s.SlotTime.Proto(),
	}
	if s.MeanBatchTime > 0 {
		m.RecordsPerSecond = s.MeanBatchRecords / s.MeanBatchTime.Seconds()
	}
	if s.FinishedBatches > 0 {
		m.DelayTime = durationpb.New(s.Elapsed / time.Duration(s.FinishedBatches))
	}
	if s.TimeLeft >= 0 && !v.Phase.HasEnded() {
		m.Remaining = durationpb.New(s.TimeLeft)
	}
	return m
}

// skipped returns the first bad records that workers reported.
func skipped(skips []*pb.Failure) []*pb.BadRecord {
	var bad []*pb.BadRecord
	for _, f := range skips {
		bad = append(bad, f.BadRecords...)
	}
	return bad[:min(len(bad), maxSkipped)]
}

// Timestamp converts a model.Time to a protobuf timestamp.
func Timestamp(t model.Time) *timestamppb.Timestamp {
	return timestamppb.New(time.Unix(0, int64(t)))
}

// fileFormat returns the value of Job.file_format.
func fileFormat(v placement.JobView) string {
	f := v.Plan.GetFileEncoding().GetFormat()
	if f == pb.Format_FORMAT_UNSPECIFIED || f == pb.Format_FORMAT_LINES || v.Plan.GetOutputTable() != nil {
		return ""
	}
	compression, _ := jobspec.CompressionOf(v.Plan.GetPartExtension())
	return jobspec.ShortName(f) + jobspec.CompressionSuffix(compression)
}
