package state

import (
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FromSnapshot decodes a state that EncodeSnapshot has encoded. An empty snapshot gives a new state.
func FromSnapshot(snapshot []byte) (*State, error) {
	m := &facts.Snapshot{}
	if err := unmarshalStrict(snapshot, m); err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", err)
	}

	var d snapshotDecoder
	s := New()
	s.FactCount = m.FactCount
	s.LastJobID = model.JobID(m.LastJobId)
	s.JobIDRanges = mapSlice(m.JobIdRanges, jobIDRangeFromProto)
	s.LeaderTerms = mapSlice(m.LeaderTerms, termStartFromProto)
	s.Jobs = mapSlice(m.Jobs, d.decodeJob)
	s.CordonedWorkers = convertStrings[model.WorkerID](m.CordonedWorkers)
	s.GroupCordons = m.GroupCordons
	s.KnownWorkers = convertStrings[model.WorkerID](m.Workers)
	s.BannedCredentials = m.BannedCredentials
	s.LeaderLiveness = LeaderLiveness{HasStandby: m.HasStandby, LacksWorkers: m.LacksWorkers, HeardWorkers: int(m.HeardWorkers)}
	s.WorkerCertificates = mapSlice(m.WorkerCertificates, workerCertificateFromProto)
	s.ClockSkew = model.Duration(m.ClockSkew)
	s.ClockSkewMeasuredAt = model.Time(m.ClockSkewMeasuredAt)
	s.LastCommits = m.CommittedOffsets
	s.HeldResults = m.HeldResults
	for _, result := range s.HeldResults {
		s.heldResultIndex.add(result)
	}
	if d.err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", d.err)
	}

	for _, job := range s.Jobs {
		s.indexJob(job)
	}
	for _, k := range m.Keys {
		s.addSubmissionKey(submissionKeyFromProto(k))
	}
	return s, nil
}

func jobIDRangeFromProto(m *facts.JobIDRange) JobIDRange {
	return JobIDRange{FirstJob: model.JobID(m.FirstJob), Salt: m.Salt}
}

func termStartFromProto(m *facts.TermStart) TermStart {
	return TermStart{Number: model.Term(m.Number), FactsBefore: m.FactsBefore}
}

func submissionKeyFromProto(m *facts.SubmissionKey) *SubmissionKey {
	return &SubmissionKey{
		Name:              m.Name,
		User:              m.User,
		Job:               model.JobID(m.Job),
		JobForgottenAt:    model.Time(m.JobForgottenAt),
		IsClientGenerated: m.IsClientGenerated,
		RequestID:         m.RequestId,
		RequestHash:       m.RequestHash,
		JobIdentity:       m.Identity,
		JobSucceeded:      m.JobSucceeded,
	}
}

func workerCertificateFromProto(m *facts.WorkerCertificate) WorkerCertificate {
	return WorkerCertificate{Worker: model.WorkerID(m.Worker), CertificateName: m.CertificateName}
}

func pauseClockFromProto(m *facts.PauseClock) PauseClock {
	return PauseClock{EndedPausesTotal: model.Duration(m.GetEndedPausesTotal()), PausedAt: model.Time(m.GetPausedAt())}
}

// snapshotDecoder converts the parts of a snapshot that need validation. If a part is malformed, the decoder sets its
// err field, and the converted values must not be used.
type snapshotDecoder struct{ err error }

func (d *snapshotDecoder) decodeJob(m *facts.Job) *Job {
	if m.Settings == nil || m.DeadLetters == nil {
		d.err = fmt.Errorf("job %d is incomplete", m.Id)
		return nil
	}

	job := &Job{
		ID:             model.JobID(m.Id),
		SubmissionKey:  m.Key,
		Settings:       m.Settings,
		EncodedSpec:    m.Spec,
		PlanOnly:       m.PlanOnly,
		EncodedUploads: m.Uploads,
		AwaitsUploads:  m.AwaitsUploads,
		SubmittedAt:    model.Time(m.SubmittedAt),

		Phase:              Phase(m.Phase),
		IsPaused:           m.IsPaused,
		PauseClock:         pauseClockFromProto(m.PauseClock),
		EndedAt:            model.Time(m.EndedAt),
		Failure:            m.Failure,
		FragmentCount:      int(m.FragmentCount),
		Stages:             mapSlice(m.Stages, d.decodeStage),
		RetriedAttempts:    m.Retries,
		UserVisibleRetries: m.UserVisibleRetries,
		SlotTime:           model.SlotTimeFromProto(m.SlotTime),
		ResultReadPosition: model.Position(m.ResultReadPosition),
		ResultOutputsRead:  m.ResultOutputsRead,
		WorkerCrashCount:   m.WorkerCrashCount,

		UnreadableRecordReports: m.UnreadableRecordReports,
		FailedRecordReports:     m.FailedRecordReports,
		DeadLetters:             *d.decodeStage(m.DeadLetters),
		FailedRecordDeadLetters: d.decodePositionSet(m.FailedRecordBounds),
		RetriedDeadLetters:      d.decodePositionSet(m.RetriedBounds),

		LastRetriedAt:              model.Time(m.LastRetriedAt),
		DeadLetterRetryCount:       int(m.DeadLetterRetryCount),
		RetryFromScratchCount:      int(m.RetryFromScratchCount),
		FailureRequiringWiderTypes: m.FailureRequiringWiderTypes,
		Warnings:                   m.Warnings,
		LastLostShuffleServer:      m.LostShuffleServer,
		ShuffleLossRestarts:        m.ShuffleLossRestarts,
		PinnedTableSnapshots:       m.PinnedTableSnapshots,
		SpansTerms:                 m.SpansTerms,
		LastActiveAt:               model.Time(m.LastActiveAt),
		Outages:                    Outages{Time: model.Duration(m.OutageTime), Count: m.OutageCount},
		IsResumable:                m.IsResumable,
		LastBatchNumber:            m.LastBatchNumber,
		RetriedAttemptsAtJobRetry:  m.RetriedAttemptsAtJobRetry,
		TimeAwaitingRetry:          model.Duration(m.TimeAwaitingRetry),
		FactCountAtLastReset:       m.FactCountAtLastReset,
		ProgressBeforeRetry:        d.decodeSavedProgress(m.ProgressBeforeRetry),
		FailedRetryProgress:        d.decodeSavedProgress(m.FailedRetryProgress),
		SupersededBy:               model.JobID(m.SupersededBy),
		OutputCommits:              m.Commits,

		HasReadingClients:       m.HasReadingClients,
		ReadingClientsChangedAt: model.Time(m.ReadingClientsChangedAt),
		IsReaderWaitOver:        m.IsReaderWaitOver,
		WasLeftUnread:           m.WasLeftUnread,

		FactCountAtDriverChange: m.FactCountAtDriverChange,
		StreamInput:             d.decodeStreamQueue(m.StreamInput),
		StreamResults:           d.decodeStreamQueue(m.StreamResults),
		Producers:               m.Producers,
		HasInputEnded:           m.HasInputEnded,
	}
	job.setPlan(m.Plan)
	return job
}

func (d *snapshotDecoder) decodeStreamQueue(m *facts.StreamQueue) StreamQueue {
	if m == nil {
		return StreamQueue{}
	}
	q := StreamQueue{Start: model.Position(m.Start), End: model.Position(m.End), Entries: d.decodeOutputSpans(m.Entries)}
	q.ProducerRanges = slices.Clone(m.ProducerRanges)
	for _, entry := range q.Entries.List {
		q.inlineBytes += inlineEntryBytes(entry.Value)
	}
	return q
}

func (d *snapshotDecoder) decodeSavedProgress(m *facts.SavedProgress) *SavedProgress {
	if m == nil {
		return nil
	}
	return &SavedProgress{
		Plan:                m.Plan,
		Stages:              mapSlice(m.Stages, d.decodeStage),
		RetriedDeadLetters:  d.decodePositionSet(m.RetriedBounds),
		DeadLetterCount:     model.Position(m.DeadLetterCount),
		FailedRecordReports: m.FailedRecordReports,
		EndedAt:             model.Time(m.EndedAt),
		TimeAwaitingRetry:   model.Duration(m.TimeAwaitingRetry),
		PauseClock:          pauseClockFromProto(m.PauseClock),
	}
}

func (d *snapshotDecoder) decodeStage(m *facts.Stage) *Stage {
	return &Stage{
		PositionCount:             model.Position(m.Width),
		ProgressWeight:            m.ProgressWeight,
		OutputsDropped:            m.OutputsDropped,
		HasLocalOutputs:           m.HasLocalOutputs,
		LeaseHighWater:            model.Position(m.LeaseHighWater),
		DoneRanges:                d.decodeOutputSpans(m.Done),
		KeepsOutputsSeparate:      m.KeepsOutputsSeparate,
		InputStillGrowing:         m.InputStillGrowing,
		InputQueue:                d.decodeOutputSpans(m.InputQueue),
		FailedRanges:              failedRangesFromProto(m.Failed),
		StartedAtMostOnceBatches:  atMostOnceStartsFromProto(m.StartedAtMostOnceBatches),
		DonePrefixEnd:             model.Position(m.DonePrefixEnd),
		DonePrefixRecords:         m.DonePrefixRecords,
		OutputBytes:               m.OutputBytes,
		MaxBatchPositions:         model.Position(m.MaxBatchPositions),
		LargestBatchPositions:     model.Position(m.LargestBatchPositions),
		DeadLetteredRanges:        d.decodePositionSet(m.DeadLetteredBounds),
		DeadLetterCounters:        m.DeadLetterCounters,
		BadRecordsExemptFromLimit: m.BadRecordsExemptFromLimit,
		DeadLetterPositions:       d.decodePositionSet(m.DeadLetterIndexBounds),
		Counters:                  m.Counters,
		BatchCount:                m.Batches,
		MergeCount:                m.Merges,
		TotalBatchTime:            model.Duration(m.Elapsed),
		SuccessCount:              m.SuccessCount,
		BatchCountBeforeRetry:     m.BatchCountBeforeRetry,
		PastIterationRoundTotals:  stageTotalsFromProto(m.PastIterationRoundTotals),
	}
}

func stageTotalsFromProto(m *facts.Stage) StageTotals {
	return StageTotals{
		Counters:           m.GetCounters(),
		DeadLetterCounters: m.GetDeadLetterCounters(),
		BatchCount:         m.GetBatches(),
		MergeCount:         m.GetMerges(),
		TotalBatchTime:     model.Duration(m.GetElapsed()),
	}
}

var errRangeListMismatch = errors.New("the lists that describe its ranges differ in length")

func (d *snapshotDecoder) decodeOutputSpans(m *facts.DoneRanges) batching.Spans[*workpb.Output] {
	done := spansFromBounds[*workpb.Output](d, m.GetBounds())
	outputs := m.GetOutputs()
	if len(m.GetHasOutput()) != len(done.List) || countTrue(m.GetHasOutput()) != len(outputs) {
		d.err = errRangeListMismatch
		return done
	}

	for i, has := range m.GetHasOutput() {
		if has {
			done.List[i].Value = outputs[0]
			outputs = outputs[1:]
		}
	}
	return done
}

// countTrue returns the number of true values.
func countTrue(list []bool) (n int) {
	for _, is := range list {
		if is {
			n++
		}
	}
	return n
}

func (d *snapshotDecoder) decodePositionSet(bounds []int64) batching.PositionSet {
	return batching.PositionSet{Spans: spansFromBounds[struct{}](d, bounds)}
}

// spansFromBounds is the inverse of flattenSpanBounds: it builds spans from a flat list of their bounds. The Value of
// each span is zero.
func spansFromBounds[T any](d *snapshotDecoder, bounds []int64) (s batching.Spans[T]) {
	if len(bounds)%2 != 0 {
		d.err = errRangeListMismatch
	}
	s.List = make([]batching.Span[T], len(bounds)/2)
	for i := range s.List {
		x := &s.List[i]
		x.From = model.Position(bounds[2*i])
		x.To = model.Position(bounds[2*i+1])
		s.PositionCount += x.To - x.From
	}
	return s
}

func failedRangesFromProto(list []*facts.FailedRange) (s batching.Spans[RangeFailure]) {
	for _, m := range list {
		f := RangeFailure{
			AttemptsUsed:            m.AttemptsUsed,
			LoggedAttemptFences:     mapSlice(m.LoggedAttemptFences, model.FenceFromProto),
			FirstClass:              m.Class,
			FirstDetail:             m.Detail,
			NeedsCrashIsolation:     m.NeedsCrashIsolation,
			ExtraAttemptState:       m.ExtraAttemptState,
			HostToAvoid:             m.HostToAvoid,
			UsedOnlyAttempt:         m.UsedOnlyAttempt,
			PostponedRetry:          m.PostponedRetry,
			LastError:               attemptErrorFromProto(m.LastError),
			FirstFailedAt:           model.Time(m.FirstFailedAt),
			SearchAttemptsUsed:      m.SearchAttemptsUsed,
			InheritedAttempts:       m.InheritedAttempts,
			ConsecutiveLosses:       m.ConsecutiveLosses,
			CrashCount:              m.CrashCount,
			SuccessesBeforeFailure:  m.SuccessesBeforeFailure,
			IsIndivisible:           m.IsIndivisible,
			IsGivenUp:               m.IsGivenUp,
			IsLostItem:              m.IsLostItem,
			NeedsAllSlots:           m.NeedsAllSlots,
			InsufficientMemoryBytes: m.InsufficientMemoryBytes,
		}
		// A snapshot of version 0.1.0 has only one error, and doesn't mark a failed item as indivisible.
		if m.LastError == nil {
			f.LastError = AttemptError{Class: m.Class, Detail: m.Detail}
			f.IsIndivisible = m.ExtraAttemptState > 0
		}
		s.Insert(model.Position(m.From), model.Position(m.To), f)
	}
	return s
}

func attemptErrorFromProto(m *facts.AttemptError) AttemptError {
	return AttemptError{
		Class: m.GetClass(), Detail: m.GetDetail(), Reason: m.GetReason(), Worker: model.WorkerID(m.GetWorker()),
		Attempt: m.GetAttempt(), WasReported: m.GetWasReported(),
	}
}

func atMostOnceStartsFromProto(list []*facts.RangeStarted) (s batching.Spans[*facts.RangeStarted]) {
	for _, m := range list {
		s.Insert(model.Position(m.Range.GetFrom()), model.Position(m.Range.GetTo()), m)
	}
	return s
}
