package state

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// EncodeSnapshot encodes the whole state as a facts.Snapshot. Equal states give equal bytes.
func (s *State) EncodeSnapshot() []byte { return s.CaptureSnapshot()() }

// CaptureSnapshot returns a function that encodes the state as it is now. Another goroutine may call that function while
// more facts are applied. Freeze copies only the data that facts modify in place. It shares plans, outputs and
// specs with the live state, so their sizes don't affect its cost.
func (s *State) CaptureSnapshot() (encode func() []byte) {
	m := &facts.Snapshot{
		Facts:     s.FactCount,
		Terms:     mapSlice(s.Terms, TermStart.toProto),
		LastJob:   uint64(s.LastJobID),
		Jobs:      mapSlice(s.Jobs, (*Job).toProto),
		Keys:      mapSlice(s.SubmissionKeys, (*SubmissionKey).toProto),
		Cordoned:  convertStrings[string](s.CordonedWorkers),
		Workers:   convertStrings[string](s.KnownWorkers),
		Banned:    convertStrings[string](s.BannedCredentials),
		Certified: mapSlice(s.WorkerCertificates, WorkerCertificate.toProto),
		Skew:      int64(s.ClockSkew),
		SkewedAt:  int64(s.SkewMeasuredAt),

		HasStandby:   s.LeaderLiveness.HasStandby,
		LacksWorkers: s.LeaderLiveness.LacksWorkers,
	}
	return func() []byte { return model.MustMarshal(m) }
}

func (t TermStart) toProto() *facts.Term {
	return &facts.Term{Number: uint64(t.Number), Facts: t.FactsBefore}
}

func (k *SubmissionKey) toProto() *facts.Key {
	return &facts.Key{
		Name:        k.Name,
		User:        k.User,
		Job:         uint64(k.Job),
		Gone:        int64(k.JobForgottenAt),
		Temporary:   k.IsTemporary,
		RequestId:   k.RequestID,
		RequestHash: k.RequestHash,
		Identity:    k.JobIdentity,
		Complete:    k.JobSucceeded,
	}
}

func (c WorkerCertificate) toProto() *facts.Certified {
	return &facts.Certified{Worker: string(c.Worker), Certificate: c.CertificateName}
}

func (job *Job) toProto() *facts.Job {
	return &facts.Job{
		Id:        uint64(job.ID),
		Key:       job.SubmissionKey,
		Settings:  job.Settings,
		Spec:      job.EncodedSpec,
		PlanOnly:  job.PlanOnly,
		Uploads:   job.EncodedUploads,
		Uploading: job.AwaitsUploads,
		Submitted: int64(job.SubmittedAt),

		Phase:       pb.JobState(job.Phase),
		Paused:      job.IsPaused,
		Pauses:      job.PauseClock.toProto(),
		Ended:       int64(job.EndedAt),
		Fault:       job.Failure,
		Plan:        job.Plan,
		Fragments:   int64(job.FragmentCount),
		Stages:      mapSlice(job.Stages, (*Stage).toProto),
		Retries:     job.RetriedAttempts,
		Repeats:     job.UserVisibleRetries,
		Time:        job.SlotTime.Proto(),
		Read:        int64(job.ResultReadPosition),
		ReadOutputs: job.ResultOutputsRead,
		Crashes:     job.WorkerCrashCount,

		Skips:        job.SkippedRecordReports,
		Breaks:       job.FailedRecordReports,
		Letters:      job.DeadLetters.toProto(),
		BrokenBounds: flattenSpanBounds(job.FailedRecordDeadLetters.Spans),
		GoneBounds:   flattenSpanBounds(job.RetriedDeadLetters.Spans),

		Reopened:           int64(job.ReopenedAt),
		Again:              int64(job.DeadLetterRetryCount),
		Replanned:          int64(job.RetryFromScratchCount),
		RestartedBy:        job.TypeWideningFailure,
		LostShuffleServer:  job.LastLostShuffleServer,
		LostShuffleServers: job.ShuffleLossRestarts,
		RestartedAt:        job.PinnedTableSnapshots,
		Resumable:          job.IsResumable,
		Numbered:           job.LastBatchNumber,
		EarlierRetries:     job.RetriesBeforeReopen,
		Rested:             int64(job.TimeAwaitingRetry),
		RequiredFacts:      job.RequiredFacts,
		Before:             job.ProgressBeforeRetry.toProto(),
		Suspended:          job.SuspendedRetry.toProto(),
		SupersededBy:       uint64(job.SupersededBy),
		Commits:            job.OutputCommits,

		Reading:  job.HasReaders,
		LastRead: int64(job.ReadersChangedAt),
	}
}

func (p PauseClock) toProto() *facts.Pauses {
	return &facts.Pauses{Past: int64(p.PastTotal), Since: int64(p.PausedAt)}
}

func (p *SavedProgress) toProto() *facts.Before {
	if p == nil {
		return nil
	}
	return &facts.Before{
		Plan:       p.Plan,
		Stages:     mapSlice(p.Stages, (*Stage).toProto),
		GoneBounds: flattenSpanBounds(p.RetriedDeadLetters.Spans),
		Width:      int64(p.DeadLetterCount),
		Breaks:     p.FailedRecordReports,
		Ended:      int64(p.EndedAt),
		Rested:     int64(p.TimeAwaitingRetry),
		Pauses:     p.PauseClock.toProto(),
	}
}

func (stage *Stage) toProto() *facts.Stage {
	return &facts.Stage{
		Width:            int64(stage.PositionCount),
		Weight:           stage.ProgressWeight,
		Dropped:          stage.OutputsDropped,
		Held:             stage.HasLocalOutputs,
		HandedOut:        int64(stage.LeaseHighWater),
		Done:             outputSpansToProto(stage.DoneRanges),
		Apart:            stage.KeepsOutputsSeparate,
		Growing:          stage.InputStillGrowing,
		Queue:            outputSpansToProto(stage.InputQueue),
		Failed:           mapSlice(stage.FailedRanges.List, failedRangeToProto),
		Started:          mapSlice(stage.AtMostOnceStarts.List, func(x batching.Span[*facts.RangeStarted]) *facts.RangeStarted { return x.Value }),
		Front:            int64(stage.DonePrefixEnd),
		Records:          stage.DonePrefixRecords,
		Bytes:            stage.OutputBytes,
		Most:             int64(stage.MaxBatchPositions),
		Largest:          int64(stage.LargestBatchPositions),
		DeadLetterBounds: flattenSpanBounds(stage.DeadLetteredRanges.Spans),
		DeadLetterSum:    proto.CloneOf(stage.DeadLetterCounters),
		Excused:          stage.ExemptBadRecords,
		LetterBounds:     flattenSpanBounds(stage.DeadLetterPositions.Spans),
		Sum:              proto.CloneOf(stage.Counters),
		Batches:          stage.BatchCount,
		Merges:           stage.MergeCount,
		Elapsed:          int64(stage.TotalBatchTime),
		EarlierBatches:   stage.BatchCountBeforeRetry,
		PastRounds:       stage.PastRoundTotals.toProto(),
	}
}

func (t StageTotals) toProto() *facts.Stage {
	if t == (StageTotals{}) {
		return nil
	}
	return &facts.Stage{Sum: t.Counters, DeadLetterSum: t.DeadLetterCounters, Batches: t.BatchCount, Merges: t.MergeCount, Elapsed: int64(t.TotalBatchTime)}
}

func outputSpansToProto(done batching.Spans[*workpb.Output]) *facts.DoneRanges {
	n := len(done.List)
	m := &facts.DoneRanges{Bounds: flattenSpanBounds(done), HasOutput: make([]bool, n), Outputs: make([]*workpb.Output, 0, n)}
	for i, x := range done.List {
		if x.Value != nil {
			m.HasOutput[i] = true
			m.Outputs = append(m.Outputs, x.Value)
		}
	}
	return m
}

func failedRangeToProto(x batching.Span[RangeFailure]) *facts.FailedRange {
	f := x.Value
	return &facts.FailedRange{
		From: int64(x.From), To: int64(x.To),
		Spent:     f.AttemptsUsed,
		Reported:  mapSlice(f.LoggedFences, model.Fence.Proto),
		Class:     f.Class,
		Detail:    f.Detail,
		Isolated:  f.NeedsIsolation,
		Calls:     f.ExtraAttemptState,
		Host:      f.HostToAvoid,
		Postponed: f.PostponedRetry,
	}
}

// flattenSpanBounds returns a flat list that has the From and the To of each span.
func flattenSpanBounds[T any](s batching.Spans[T]) []int64 {
	bounds := make([]int64, 0, 2*len(s.List))
	for _, x := range s.List {
		bounds = append(bounds, int64(x.From), int64(x.To))
	}
	return bounds
}

// mapSlice returns a new list with f applied to each item.
func mapSlice[From, To any](list []From, f func(From) To) []To {
	if len(list) == 0 {
		return nil
	}
	converted := make([]To, len(list))
	for i, item := range list {
		converted[i] = f(item)
	}
	return converted
}

// convertStrings copies a list of names to another string type.
func convertStrings[To, From ~string](list []From) []To {
	return mapSlice(list, func(name From) To { return To(name) })
}
