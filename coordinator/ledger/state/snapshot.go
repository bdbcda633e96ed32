package state

import (
	"cmp"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file converts the state to a facts.Snapshot, and snapshot_decode.go converts it back. A new field of the state
// must be added to both files and to snapshot.proto.

// EncodeSnapshot encodes the whole state as a facts.Snapshot. Equal states give equal bytes.
func (s *State) EncodeSnapshot() []byte { return s.CaptureSnapshot()() }

// CaptureSnapshot returns a function that encodes the state as it is now. Another goroutine may call that function
// while more facts are applied. CaptureSnapshot copies only the data that facts modify in place. It shares plans,
// outputs and specs with the live state, so their sizes don't affect its cost.
func (s *State) CaptureSnapshot() (encode func() []byte) {
	m := &facts.Snapshot{
		FactCount:           s.FactCount,
		LeaderTerms:         mapSlice(s.LeaderTerms, TermStart.toProto),
		LastJobId:           uint64(s.LastJobID),
		JobIdRanges:         mapSlice(s.JobIDRanges, JobIDRange.toProto),
		Jobs:                mapSlice(s.Jobs, (*Job).toProto),
		Keys:                mapSlice(slices.Collect(maps.Values(s.SubmissionKeys)), (*SubmissionKey).toProto),
		CordonedWorkers:     convertStrings[string](s.CordonedWorkers),
		GroupCordons:        slices.Clone(s.GroupCordons),
		Workers:             convertStrings[string](s.KnownWorkers),
		BannedCredentials:   convertStrings[string](s.BannedCredentials),
		WorkerCertificates:  mapSlice(s.WorkerCertificates, WorkerCertificate.toProto),
		ClockSkew:           int64(s.ClockSkew),
		ClockSkewMeasuredAt: int64(s.ClockSkewMeasuredAt),

		HasStandby:   s.LeaderLiveness.HasStandby,
		LacksWorkers: s.LeaderLiveness.LacksWorkers,
		HeardWorkers: int64(s.LeaderLiveness.HeardWorkers),

		CommittedOffsets: slices.Clone(s.LastCommits),
		HeldResults:      slices.Clone(s.HeldResults),
	}
	return func() []byte {
		slices.SortFunc(m.Keys, func(a, b *facts.SubmissionKey) int { return cmp.Compare(a.Job, b.Job) })
		return model.MustMarshal(m)
	}
}

func (r JobIDRange) toProto() *facts.JobIDRange {
	return &facts.JobIDRange{FirstJob: uint64(r.FirstJob), Salt: r.Salt}
}

func (t TermStart) toProto() *facts.TermStart {
	return &facts.TermStart{Number: uint64(t.Number), FactsBefore: t.FactsBefore}
}

func (k *SubmissionKey) toProto() *facts.SubmissionKey {
	return &facts.SubmissionKey{
		Name:              k.Name,
		User:              k.User,
		Job:               uint64(k.Job),
		JobForgottenAt:    int64(k.JobForgottenAt),
		IsClientGenerated: k.IsClientGenerated,
		RequestId:         k.RequestID,
		RequestHash:       k.RequestHash,
		Identity:          k.JobIdentity,
		JobSucceeded:      k.JobSucceeded,
	}
}

func (c WorkerCertificate) toProto() *facts.WorkerCertificate {
	return &facts.WorkerCertificate{Worker: string(c.Worker), CertificateName: c.CertificateName}
}

func (job *Job) toProto() *facts.Job {
	return &facts.Job{
		Id:            uint64(job.ID),
		Key:           job.SubmissionKey,
		Settings:      job.Settings,
		Spec:          job.EncodedSpec,
		PlanOnly:      job.PlanOnly,
		Uploads:       job.EncodedUploads,
		AwaitsUploads: job.AwaitsUploads,
		SubmittedAt:   int64(job.SubmittedAt),

		Phase:              pb.JobState(job.Phase),
		IsPaused:           job.IsPaused,
		PauseClock:         job.PauseClock.toProto(),
		EndedAt:            int64(job.EndedAt),
		Failure:            job.Failure,
		Plan:               job.Plan,
		FragmentCount:      int64(job.FragmentCount),
		Stages:             mapSlice(job.Stages, (*Stage).toProto),
		Retries:            job.RetriedAttempts,
		UserVisibleRetries: job.UserVisibleRetries,
		SlotTime:           job.SlotTime.Proto(),
		ResultReadPosition: int64(job.ResultReadPosition),
		ResultOutputsRead:  job.ResultOutputsRead,
		WorkerCrashCount:   job.WorkerCrashCount,

		UnreadableRecordReports: job.UnreadableRecordReports,
		FailedRecordReports:     job.FailedRecordReports,
		DeadLetters:             job.DeadLetters.toProto(),
		FailedRecordBounds:      flattenSpanBounds(job.FailedRecordDeadLetters.Spans),
		RetriedBounds:           flattenSpanBounds(job.RetriedDeadLetters.Spans),

		LastRetriedAt:              int64(job.LastRetriedAt),
		DeadLetterRetryCount:       int64(job.DeadLetterRetryCount),
		RetryFromScratchCount:      int64(job.RetryFromScratchCount),
		FailureRequiringWiderTypes: job.FailureRequiringWiderTypes,
		LostShuffleServer:          job.LastLostShuffleServer,
		ShuffleLossRestarts:        job.ShuffleLossRestarts,
		PinnedTableSnapshots:       job.PinnedTableSnapshots,
		Warnings:                   job.Warnings,
		SpansTerms:                 job.SpansTerms,
		LastActiveAt:               int64(job.LastActiveAt),
		OutageTime:                 int64(job.Outages.Time),
		OutageCount:                job.Outages.Count,
		IsResumable:                job.IsResumable,
		LastBatchNumber:            job.LastBatchNumber,
		RetriedAttemptsAtJobRetry:  job.RetriedAttemptsAtJobRetry,
		TimeAwaitingRetry:          int64(job.TimeAwaitingRetry),
		FactCountAtLastReset:       job.FactCountAtLastReset,
		ProgressBeforeRetry:        job.ProgressBeforeRetry.toProto(),
		FailedRetryProgress:        job.FailedRetryProgress.toProto(),
		SupersededBy:               uint64(job.SupersededBy),
		Commits:                    job.OutputCommits,

		HasReadingClients:       job.HasReadingClients,
		ReadingClientsChangedAt: int64(job.ReadingClientsChangedAt),
		IsReaderWaitOver:        job.IsReaderWaitOver,
		WasLeftUnread:           job.WasLeftUnread,

		FactCountAtDriverChange: job.FactCountAtDriverChange,
		StreamInput:             job.StreamInput.toProto(),
		StreamResults:           job.StreamResults.toProto(),
		Producers:               slices.Clone(job.Producers),
		HasInputEnded:           job.HasInputEnded,
	}
}

func (q *StreamQueue) toProto() *facts.StreamQueue {
	if q.Start == 0 && q.End == 0 {
		return nil
	}
	return &facts.StreamQueue{
		Start: int64(q.Start), End: int64(q.End), Entries: outputSpansToProto(q.Entries), ProducerRanges: slices.Clone(q.ProducerRanges),
	}
}

func (p PauseClock) toProto() *facts.PauseClock {
	return &facts.PauseClock{EndedPausesTotal: int64(p.EndedPausesTotal), PausedAt: int64(p.PausedAt)}
}

func (p *SavedProgress) toProto() *facts.SavedProgress {
	if p == nil {
		return nil
	}
	return &facts.SavedProgress{
		Plan:                p.Plan,
		Stages:              mapSlice(p.Stages, (*Stage).toProto),
		RetriedBounds:       flattenSpanBounds(p.RetriedDeadLetters.Spans),
		DeadLetterCount:     int64(p.DeadLetterCount),
		FailedRecordReports: p.FailedRecordReports,
		EndedAt:             int64(p.EndedAt),
		TimeAwaitingRetry:   int64(p.TimeAwaitingRetry),
		PauseClock:          p.PauseClock.toProto(),
	}
}

func (stage *Stage) toProto() *facts.Stage {
	startFact := func(x batching.Span[*facts.RangeStarted]) *facts.RangeStarted { return x.Value }
	return &facts.Stage{
		Width:                     int64(stage.PositionCount),
		ProgressWeight:            stage.ProgressWeight,
		OutputsDropped:            stage.OutputsDropped,
		HasLocalOutputs:           stage.HasLocalOutputs,
		LeaseHighWater:            int64(stage.LeaseHighWater),
		Done:                      outputSpansToProto(stage.DoneRanges),
		KeepsOutputsSeparate:      stage.KeepsOutputsSeparate,
		InputStillGrowing:         stage.InputStillGrowing,
		InputQueue:                outputSpansToProto(stage.InputQueue),
		Failed:                    mapSlice(stage.FailedRanges.List, failedRangeToProto),
		StartedAtMostOnceBatches:  mapSlice(stage.StartedAtMostOnceBatches.List, startFact),
		DonePrefixEnd:             int64(stage.DonePrefixEnd),
		DonePrefixRecords:         stage.DonePrefixRecords,
		OutputBytes:               stage.OutputBytes,
		MaxBatchPositions:         int64(stage.MaxBatchPositions),
		LargestBatchPositions:     int64(stage.LargestBatchPositions),
		DeadLetteredBounds:        flattenSpanBounds(stage.DeadLetteredRanges.Spans),
		DeadLetterCounters:        proto.CloneOf(stage.DeadLetterCounters),
		BadRecordsExemptFromLimit: stage.BadRecordsExemptFromLimit,
		DeadLetterIndexBounds:     flattenSpanBounds(stage.DeadLetterPositions.Spans),
		Counters:                  proto.CloneOf(stage.Counters),
		Batches:                   stage.BatchCount,
		Merges:                    stage.MergeCount,
		Elapsed:                   int64(stage.TotalBatchTime),
		SuccessCount:              stage.SuccessCount,
		BatchCountBeforeRetry:     stage.BatchCountBeforeRetry,
		PastIterationRoundTotals:  stage.PastIterationRoundTotals.toProto(),
	}
}

func (t StageTotals) toProto() *facts.Stage {
	if t == (StageTotals{}) {
		return nil
	}
	return &facts.Stage{
		Counters:           t.Counters,
		DeadLetterCounters: t.DeadLetterCounters,
		Batches:            t.BatchCount,
		Merges:             t.MergeCount,
		Elapsed:            int64(t.TotalBatchTime),
	}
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
		AttemptsUsed:            f.AttemptsUsed,
		LoggedAttemptFences:     mapSlice(f.LoggedAttemptFences, model.Fence.Proto),
		Class:                   f.FirstClass,
		Detail:                  f.FirstDetail,
		NeedsCrashIsolation:     f.NeedsCrashIsolation,
		ExtraAttemptState:       f.ExtraAttemptState,
		HostToAvoid:             f.HostToAvoid,
		UsedOnlyAttempt:         f.UsedOnlyAttempt,
		PostponedRetry:          f.PostponedRetry,
		LastError:               f.LastError.toProto(),
		FirstFailedAt:           int64(f.FirstFailedAt),
		SearchAttemptsUsed:      f.SearchAttemptsUsed,
		InheritedAttempts:       f.InheritedAttempts,
		ConsecutiveLosses:       f.ConsecutiveLosses,
		CrashCount:              f.CrashCount,
		SuccessesBeforeFailure:  f.SuccessesBeforeFailure,
		IsIndivisible:           f.IsIndivisible,
		IsGivenUp:               f.IsGivenUp,
		IsLostItem:              f.IsLostItem,
		NeedsAllSlots:           f.NeedsAllSlots,
		InsufficientMemoryBytes: f.InsufficientMemoryBytes,
	}
}

func (e AttemptError) toProto() *facts.AttemptError {
	return &facts.AttemptError{
		Class: e.Class, Detail: e.Detail, Reason: e.Reason, Worker: string(e.Worker), Attempt: e.Attempt, WasReported: e.WasReported,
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
