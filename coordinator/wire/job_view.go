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

// maxIneligibleWorkersShown limits how many workers are listed in a job's notes as unable to run the job.
const maxIneligibleWorkersShown = 5

// maxSkippedRecordsShown is how many skipped records a job shows.
const maxSkippedRecordsShown = 20

// maxRetryMessageBytes limits JobStats.retrying.
const maxRetryMessageBytes = 1_000

// MaxFailedInputsShown is how many inputs of a failed batch are listed.
const MaxFailedInputsShown = 3

// JobToProto converts the ledger's view of a job for clients.
func JobToProto(view placement.JobView, id string) *pb.Job {
	name, _ := rawproto.FindField(view.EncodedSpec, specNameFieldNumber)
	j := &pb.Job{
		Id:        id,
		Name:      string(name),
		Title:     JobTitle(view.Job),
		Follows:   view.Settings.IsStream,
		State:     view.PublicState(),
		Paused:    view.IsPaused,
		Uploading: view.AwaitsUploads && !view.Phase.HasEnded(),
		Stats:     jobStatsToProto(view),
		Submitted: TimeToProto(view.SubmittedAt.Add(view.ClockSkew)),
		Notes:     buildJobNotes(view),
		User:      view.Settings.User,
		Retriable: view.CanReopen() && view.SupersededBy == 0,
		Kept:      !view.Settings.ReadOnce && !view.PlanOnly && !HasExternalOutput(view.EncodedSpec),

		Bookmark:           jobBookmarkToProto(view.Job),
		FileFormat:         outputFileFormatName(view),
		DeadLettersDropped: view.WereDeadLettersDropped(),
		HasEarlierResult:   view.WasRetryRolledBack(),
		Incomplete:         view.IsResultIncomplete(),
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
	if view.Settings.FinishBy > 0 {
		j.FinishBy = TimeToProto(model.Time(view.Settings.FinishBy))
	}
	if view.Phase.HasEnded() {
		j.Ended = TimeToProto(view.EndedAt.Add(view.ClockSkew))
		j.Expires = TimeToProto(view.ExpiresAt.Add(view.ClockSkew))
	}
	if view.IsRetainedForBookmark() || view.IsStreamAwaitingRetry() {
		j.Expires = nil
	}
	if view.Phase == state.PhaseDone && view.ResultStage() != nil {
		j.ResultBytes = view.ResultStage().OutputBytes
	}
	if view.Failure != nil && j.State == pb.JobState_JOB_STATE_FAILED {
		j.Failure = jobFailureToProto(view.Failure)
		j.FailureClass = publicOutcomeClass(view.Failure.Class)
		if view.LostOnlyAttempt() {
			j.Failure.Notes = append(j.Failure.Notes, note.StartedOnce.New("job", id))
		}
	}
	return j
}

// jobBookmarkToProto returns the value of Job.bookmark.
func jobBookmarkToProto(j *state.Job) *pb.JobBookmark {
	draft := j.Plan.GetBookmark()
	if draft == nil {
		return nil
	}
	// The job is being planned again for a retry, so the commit in its old plan no longer applies.
	if n, unfinished := j.FirstIncompleteStage(); unfinished != nil && n == 0 {
		return nil
	}
	return &pb.JobBookmark{
		Id: draft.Marker.GetId(), Commit: draft.Marker.GetTag(), Receipt: draft.Receipt,
		NothingNew: draft.NothingNew, ReplacesResult: draft.ReplacesResult, StartsOver: draft.StartsOver, ReplacedCommits: j.ReplacedCommitTags(),
		NeedsConfirmation: j.ResultStageIndex() > 0 && !draft.Committed, LeavesInput: j.HasSkippedInput(),
		KeepsJob: j.IsRetainedForBookmark() && j.CanRetryDeadLetters(),
	}
}

// publicOutcomeClass converts an outcome class to the class that clients see. An expired lease is shown as a retryable
// failure.
func publicOutcomeClass(c model.OutcomeClass) pb.OutcomeClass {
	if c == model.ClassExpired {
		return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	}
	return c
}

// jobFailureToProto describes why a job failed. The message is the ledger's reason, followed by the worker's error. If the
// ledger's reason is FailedPermanently, it is left out, because it adds no information.
func jobFailureToProto(fact *facts.JobFailure) *pb.Failure {
	f := &pb.Failure{ExitStatus: -1}
	if fact.Detail != nil {
		f = model.ShallowCopy(fact.Detail)
	}
	f.AfterSource = fact.Range.GetStage() > 0 && len(fact.Splits) == 0 && len(f.BadRecords) == 0
	switch {
	case fact.Class == model.ClassCancelled:
		f.Message = strings.TrimSuffix("it was cancelled: "+fact.Reason, ": ")
	case f.GetMessage() == "":
		f.Message = fact.Reason
	case fact.Reason != "" && fact.Reason != ledger.ReasonFailedPermanently:
		f.Message = fact.Reason + ": " + f.GetMessage()
	}
	f.Notes = slices.Concat(fact.ReasonNotes, f.Notes)
	if len(f.Notes) == 0 {
		f.Notes = []*pb.Note{note.Failed.New("reason", protocol.Clip(f.Message, protocol.MaxReasonBytes))}
	}
	// Name the input only if no worker has reported an error, because a worker's error already names it.
	if fact.Detail == nil && len(fact.Splits) > 0 && !note.NoEligibleWorker.Caused(f) {
		protocol.SetInput(f, formatFailedInputRanges(fact))
	}
	return f
}

// formatFailedInputRanges formats the parts of the source that a failed batch read.
func formatFailedInputRanges(fact *facts.JobFailure) string {
	if ends := FailedFileListSplits(fact); len(ends) > 0 {
		return formatFileNumbers(ends)
	}
	list := fact.Splits[:min(len(fact.Splits), MaxFailedInputsShown)]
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

// buildJobNotes returns all notes to show for a job. They include the notes from the planner and from attempts. They also
// explain a restart, workers that can't run the job, attempts that were lost with their workers, and a
// cancellation.
func buildJobNotes(job placement.JobView) []*pb.Note {
	notes := note.Add(slices.Clip(job.Plan.GetNotes()), job.Stats.Counters.GetNotes()...)
	notes = note.Add(notes, job.Stats.StreamStatus.GetNotes()...)
	if job.TypeWideningFailure != nil {
		// Put the note about the restart first, because the planner's notes may report that it has widened the
		// types further.
		notes = append([]*pb.Note{protocol.RestartNote(job.TypeWideningFailure.Widenings)}, notes...)
	}
	if job.ShuffleLossRestarts >= state.MaxShuffleLossRestarts {
		notes = append(notes, note.LostShuffleServers.New("worker", job.LastLostShuffleServer))
	} else if job.ShuffleLossRestarts > 0 {
		notes = append(notes, note.LostShuffleServer.New("worker", job.LastLostShuffleServer))
	}
	for _, u := range job.IneligibleWorkers[:min(len(job.IneligibleWorkers), maxIneligibleWorkersShown)] {
		notes = append(notes, note.Scheduling.New("detail", fmt.Sprintf("worker %s gets no batches of this job: %s", u.Worker, u.Reason)))
	}
	if more := len(job.IneligibleWorkers) - maxIneligibleWorkersShown; more > 0 {
		notes = append(notes, note.Scheduling.New("detail", fmt.Sprintf("and %d more workers", more)))
	}
	if job.LostAttempts.Count > 0 {
		notes = append(notes, note.Scheduling.New("detail", job.LostAttempts.String()))
	}
	notes = append(notes, buildRetryWarnings(job.Job)...)
	switch {
	case job.Failure == nil:
	case job.Phase == state.PhaseCancelled && job.Failure.Reason != "":
		notes = append(notes, note.Cancelled.New("reason", job.Failure.Reason))
	case job.Phase == state.PhaseDone:
		notes = append(notes, note.Scheduling.New("detail", formatDeadLetterRetryFailure(job.Failure)))
	}
	return notes
}

// buildRetryWarnings returns a warning about retrying an ended job. It returns nil if a retry would simply run the missing
// work.
func buildRetryWarnings(j *state.Job) []*pb.Note {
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
	if stage == 0 || j.Phase == state.PhaseDone && jobspec.NamingStage(DecodeSpec(j.EncodedSpec)) != nil {
		return nil
	}
	return []*pb.Note{note.RetryRepeats.New()}
}

// formatDeadLetterRetryFailure returns the note about a failed retry of dead letters.
func formatDeadLetterRetryFailure(fact *facts.JobFailure) string {
	firstLine, _, _ := strings.Cut(jobFailureToProto(fact).GetMessage(), "\n")
	return "the retry of the records that were sent to the dead letters has failed, and the result is unchanged: " + firstLine
}

func jobStatsToProto(job placement.JobView) *pb.JobStats {
	s := statsAcrossRounds(job)
	m := &pb.JobStats{
		BatchesDone:    s.FinishedBatches,
		BatchesRunning: s.ActiveLeases,
		PositionsDone:  int64(s.WorkDone),
		PositionsTotal: int64(s.WorkTotal),
		Counters:       s.Counters,
		Retries:        job.UserVisibleRetries,
		Wasted:         s.DiscardedAttempts,
		BatchRecords:   s.MeanBatchRecords,
		BatchTime:      durationpb.New(s.MeanBatchTime),
		Elapsed:        durationpb.New(s.Elapsed),
		Merges:         s.FinishedMerges,
		Status:         s.StreamStatusText,
		Stream:         s.StreamStatus,
		Items:          &pb.Items{Unit: s.Items.Unit, Done: s.Items.Done, Total: s.Items.Total},
		Slow:           RunningBatchesToProto(job.Plan, job.SlowLeases),
		Reasons:        job.SlowReasons,
		Programs:       job.RunningPrograms,
		Retrying:       protocol.Clip(s.RetryingError, maxRetryMessageBytes),
		Skipped:        firstSkippedRecords(slices.Concat(job.SkippedRecordReports, job.FailedRecordReports)),
		SlotTime:       s.SlotTime.Proto(),
	}
	if s.MeanBatchTime > 0 {
		m.RecordsPerSecond = s.MeanBatchRecords / s.MeanBatchTime.Seconds()
	}
	if s.FinishedBatches > 0 {
		m.DelayTime = durationpb.New(s.Elapsed / time.Duration(s.FinishedBatches))
	}
	if s.TimeLeft >= 0 && !job.Phase.HasEnded() {
		m.Remaining = durationpb.New(s.TimeLeft)
	}
	return m
}

// firstSkippedRecords returns the first bad records that workers reported.
func firstSkippedRecords(skips []*pb.Failure) []*pb.BadRecord {
	var bad []*pb.BadRecord
	for _, f := range skips {
		bad = append(bad, f.BadRecords...)
	}
	return bad[:min(len(bad), maxSkippedRecordsShown)]
}

// TimeToProto converts a model.Time to a protobuf timestamp.
func TimeToProto(t model.Time) *timestamppb.Timestamp {
	return timestamppb.New(time.Unix(0, int64(t)))
}

// outputFileFormatName returns the value of Job.file_format.
func outputFileFormatName(job placement.JobView) string {
	f := job.Plan.GetFileEncoding().GetFormat()
	if f == pb.Format_FORMAT_UNSPECIFIED || f == pb.Format_FORMAT_LINES || job.Plan.GetOutputTable() != nil {
		return ""
	}
	compression, _ := jobspec.CompressionOf(job.Plan.GetPartExtension())
	return jobspec.ShortName(f) + jobspec.CompressionSuffix(compression)
}
