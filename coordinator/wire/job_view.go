package wire

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file builds the Job message that clients see from the ledger's view of a job. The view shares its messages with
// the ledger, so they are copied before they are changed. job_notes.go and job_failure.go add the notes and failure.

// maxSkippedRecordsShown is how many skipped records a job shows.
const maxSkippedRecordsShown = 20

// maxRetryMessageBytes limits JobStats.retrying.
const maxRetryMessageBytes = 1_000

// JobToProto converts the ledger's view of a job for clients.
func JobToProto(view placement.JobView, id string) *pb.Job {
	name, _ := rawproto.FindField(view.EncodedSpec, specNameFieldNumber)
	j := &pb.Job{
		Id:        id,
		Name:      string(name),
		Key:       view.UserChosenKey,
		Title:     JobTitle(view.Job),
		Follows:   view.Settings.IsStream,
		State:     view.ClientVisibleState(),
		Paused:    view.IsPaused,
		Uploading: view.AwaitsUploads && !view.Phase.HasEnded(),
		Stats:     jobStatsToProto(view),
		Submitted: TimeToProto(view.SubmittedAt.Add(view.ClockSkew)),
		Notes:     buildJobNotes(view),
		User:      view.Settings.User,
		Retriable: view.CanBeRetried() && view.SupersededBy == 0,
		Kept:      !view.Settings.ReadOnce && !view.PlanOnly && !HasExternalOutput(view.EncodedSpec),

		Bookmark:           jobBookmarkToProto(view.Job),
		FileFormat:         outputFileFormatName(view),
		DeadLettersDropped: view.WereDeadLettersDropped(),
		HasEarlierResult:   view.WasRetryRolledBack(),
		Incomplete:         view.IsResultIncomplete(),
	}

	// Remove the notes from the counters and the stream's status, because j.Notes already has them.
	if len(j.Stats.Counters.GetNotes()) > 0 {
		j.Stats.Counters = model.ShallowCopy(j.Stats.Counters)
		j.Stats.Counters.Notes = nil
	}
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
	if view.RetainsIncrementalDeadLetters() || view.IsStreamAwaitingRetry() {
		j.Expires = nil
	}

	if view.Phase == state.PhaseDone && view.ResultStage() != nil {
		j.ResultBytes = view.ResultStage().OutputBytes
	}
	if view.Failure != nil && j.State == pb.JobState_JOB_STATE_FAILED {
		j.Failure = jobFailureToProto(view.Failure)
		j.FailureClass = publicOutcomeClass(view.Failure.Class)
		if view.FailedByLosingOnlyAttempt() {
			j.Failure.Notes = append(j.Failure.Notes, note.StartedOnce.New("job", id))
		}
	}
	return j
}

// jobBookmarkToProto returns the value of Job.bookmark.
func jobBookmarkToProto(j *state.Job) *pb.JobBookmark {
	bookmark := j.Plan.GetBookmark()
	if bookmark == nil {
		return nil
	}
	// The job is being planned again for a retry, so the commit in its old plan no longer applies.
	if n, unfinished := j.FirstIncompleteStage(); unfinished != nil && n == 0 {
		return nil
	}

	return &pb.JobBookmark{
		Id:                bookmark.Marker.GetId(),
		Commit:            bookmark.Marker.GetTag(),
		Receipt:           bookmark.Receipt,
		NothingNew:        bookmark.NothingNew,
		ReplacesResult:    bookmark.ReplacesResult,
		StartsOver:        bookmark.StartsOver,
		ReplacedCommits:   j.ReplacedCommitTags(),
		NeedsConfirmation: j.ResultStageIndex() > 0 && !bookmark.Committed,
		LeavesInput:       j.HasSkippedInput(),
		KeepsJob:          j.RetainsIncrementalDeadLetters() && j.CanRetryDeadLetters(),
	}
}

func jobStatsToProto(job placement.JobView) *pb.JobStats {
	s := statsAcrossRounds(job)
	stats := &pb.JobStats{
		BatchesDone:    s.FinishedBatches,
		BatchesRunning: s.ActiveLeases,
		PositionsDone:  int64(s.WorkDone),
		PositionsTotal: int64(s.WorkTotal),
		Counters:       s.Counters,
		Retries:        job.UserVisibleRetries,
		SpansFailover:  s.SpansFailover,
		Wasted:         s.DiscardedAttempts,
		BatchRecords:   s.MeanBatchRecords,
		BatchTime:      durationpb.New(s.MeanBatchTime),
		Elapsed:        durationpb.New(s.Elapsed),
		Merges:         s.FinishedMerges,
		Status:         s.StreamStatusText,
		Stream:         s.StreamStatus,
		Items:          &pb.Items{Unit: s.Items.Unit, Done: s.Items.Done, Total: s.Items.Total, PerSecond: s.Items.PerSecond},
		BytesPerSecond: s.BytesPerSecond,
		Waiting:        s.IsWaiting,
		Slow:           RunningBatchesToProto(job.Plan, job.SlowLeases),
		Reasons:        job.SlownessReasons,
		Programs:       job.RunningPrograms,
		Retrying:       protocol.Truncate(s.RetriedBatchError, maxRetryMessageBytes),
		Skipped:        firstSkippedRecords(slices.Concat(job.UnreadableRecordReports, job.FailedRecordReports)),
		SlotTime:       s.SlotTime.Proto(),
	}

	if s.MeanBatchTime > 0 {
		stats.RecordsPerSecond = s.MeanBatchRecords / s.MeanBatchTime.Seconds()
	}
	if s.HasMeanDelay {
		stats.DelayTime = durationpb.New(s.MeanDelay)
	}
	// While a batch hangs, the estimate only grows.
	isStraggler := func(r *pb.SlowReason) bool { return r.Kind == "straggler" }
	seemsToHang := len(job.SlowLeases) > 0 && slices.ContainsFunc(job.SlownessReasons, isStraggler)
	if s.TimeLeft >= 0 && !job.Phase.HasEnded() && !seemsToHang {
		stats.Remaining = durationpb.New(s.TimeLeft)
	}
	return stats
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
	format := job.Plan.GetFileEncoding().GetFormat()
	isUnnamed := format == pb.Format_FORMAT_UNSPECIFIED || format == pb.Format_FORMAT_LINES
	if isUnnamed || job.Plan.GetOutputTable() != nil {
		return ""
	}
	compression, _ := jobspec.CutCompressionSuffix(job.Plan.GetPartExtension())
	return jobspec.EnumShortName(format) + jobspec.CompressionSuffix(compression)
}
