package state

import (
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FromSnapshot decodes a state that Snapshot has encoded. An empty snapshot gives a new state.
func FromSnapshot(snapshot []byte) (*State, error) {
	m := &facts.Snapshot{}
	if err := unmarshalStrict(snapshot, m); err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", err)
	}
	var d snapshotDecoder
	s := New()
	s.FactCount = m.Facts
	s.LastJobID = model.JobID(m.LastJob)
	s.Terms = mapSlice(m.Terms, termStartFromProto)
	s.Jobs = mapSlice(m.Jobs, d.decodeJob)
	s.SubmissionKeys = mapSlice(m.Keys, submissionKeyFromProto)
	s.CordonedWorkers = convertStrings[model.WorkerID](m.Cordoned)
	s.KnownWorkers = convertStrings[model.WorkerID](m.Workers)
	s.BannedCredentials = m.Banned
	s.LeaderLiveness = LeaderLiveness{HasStandby: m.HasStandby, LacksWorkers: m.LacksWorkers}
	s.WorkerCertificates = mapSlice(m.Certified, workerCertificateFromProto)
	s.ClockSkew = model.Duration(m.Skew)
	s.SkewMeasuredAt = model.Time(m.SkewedAt)
	if d.err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", d.err)
	}
	for _, job := range s.Jobs {
		s.jobsByID[job.ID] = job
	}
	for _, k := range s.SubmissionKeys {
		s.keysByID[submissionKeyID{k.User, k.Name}] = k
	}
	return s, nil
}

func termStartFromProto(m *facts.Term) TermStart {
	return TermStart{Number: model.Term(m.Number), FactsBefore: m.Facts}
}

func submissionKeyFromProto(m *facts.Key) *SubmissionKey {
	return &SubmissionKey{
		Name:           m.Name,
		User:           m.User,
		Job:            model.JobID(m.Job),
		JobForgottenAt: model.Time(m.Gone),
		IsTemporary:    m.Temporary,
		RequestID:      m.RequestId,
		RequestHash:    m.RequestHash,
		JobIdentity:    m.Identity,
		JobSucceeded:   m.Complete,
	}
}

func workerCertificateFromProto(m *facts.Certified) WorkerCertificate {
	return WorkerCertificate{Worker: model.WorkerID(m.Worker), CertificateName: m.Certificate}
}

func pauseClockFromProto(m *facts.Pauses) PauseClock {
	return PauseClock{PastTotal: model.Duration(m.GetPast()), PausedAt: model.Time(m.GetSince())}
}

// snapshotDecoder converts the parts of a snapshot that need validation. If a part is malformed, the restorer sets its
// err field, and the converted values must not be used.
type snapshotDecoder struct{ err error }

func (d *snapshotDecoder) decodeJob(m *facts.Job) *Job {
	if m.Settings == nil || m.Letters == nil {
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
		AwaitsUploads:  m.Uploading,
		SubmittedAt:    model.Time(m.Submitted),

		Phase:              Phase(m.Phase),
		IsPaused:           m.Paused,
		PauseClock:         pauseClockFromProto(m.Pauses),
		EndedAt:            model.Time(m.Ended),
		Failure:            m.Fault,
		FragmentCount:      int(m.Fragments),
		Stages:             mapSlice(m.Stages, d.decodeStage),
		RetriedAttempts:    m.Retries,
		UserVisibleRetries: m.Repeats,
		SlotTime:           model.SlotTimeFromProto(m.Time),
		ResultReadPosition: model.Position(m.Read),
		ResultOutputsRead:  m.ReadOutputs,
		WorkerCrashCount:   m.Crashes,

		SkippedRecordReports:    m.Skips,
		FailedRecordReports:     m.Breaks,
		DeadLetters:             *d.decodeStage(m.Letters),
		FailedRecordDeadLetters: d.decodePositionSet(m.BrokenBounds),
		RetriedDeadLetters:      d.decodePositionSet(m.GoneBounds),

		ReopenedAt:            model.Time(m.Reopened),
		DeadLetterRetryCount:  int(m.Again),
		RetryFromScratchCount: int(m.Replanned),
		TypeWideningFailure:   m.RestartedBy,
		LastLostShuffleServer: m.LostShuffleServer,
		ShuffleLossRestarts:   m.LostShuffleServers,
		PinnedTableSnapshots:  m.RestartedAt,
		IsResumable:           m.Resumable,
		LastBatchNumber:       m.Numbered,
		RetriesBeforeReopen:   m.EarlierRetries,
		TimeAwaitingRetry:     model.Duration(m.Rested),
		RequiredFacts:         m.RequiredFacts,
		ProgressBeforeRetry:   d.decodeSavedProgress(m.Before),
		SuspendedRetry:        d.decodeSavedProgress(m.Suspended),
		SupersededBy:          model.JobID(m.SupersededBy),
		OutputCommits:         m.Commits,

		HasReaders:       m.Reading,
		ReadersChangedAt: model.Time(m.LastRead),
	}
	job.setPlan(m.Plan)
	return job
}

func (d *snapshotDecoder) decodeSavedProgress(m *facts.Before) *SavedProgress {
	if m == nil {
		return nil
	}
	return &SavedProgress{
		Plan:                m.Plan,
		Stages:              mapSlice(m.Stages, d.decodeStage),
		RetriedDeadLetters:  d.decodePositionSet(m.GoneBounds),
		DeadLetterCount:     model.Position(m.Width),
		FailedRecordReports: m.Breaks,
		EndedAt:             model.Time(m.Ended),
		TimeAwaitingRetry:   model.Duration(m.Rested),
		PauseClock:          pauseClockFromProto(m.Pauses),
	}
}

func (d *snapshotDecoder) decodeStage(m *facts.Stage) *Stage {
	return &Stage{
		PositionCount:         model.Position(m.Width),
		ProgressWeight:        m.Weight,
		OutputsDropped:        m.Dropped,
		HasLocalOutputs:       m.Held,
		LeaseHighWater:        model.Position(m.HandedOut),
		DoneRanges:            d.decodeOutputSpans(m.Done),
		KeepsOutputsSeparate:  m.Apart,
		InputStillGrowing:     m.Growing,
		InputQueue:            d.decodeOutputSpans(m.Queue),
		FailedRanges:          failedRangesFromProto(m.Failed),
		AtMostOnceStarts:      atMostOnceStartsFromProto(m.Started),
		DonePrefixEnd:         model.Position(m.Front),
		DonePrefixRecords:     m.Records,
		OutputBytes:           m.Bytes,
		MaxBatchPositions:     model.Position(m.Most),
		LargestBatchPositions: model.Position(m.Largest),
		DeadLetteredRanges:    d.decodePositionSet(m.DeadLetterBounds),
		DeadLetterCounters:    m.DeadLetterSum,
		ExemptBadRecords:      m.Excused,
		DeadLetterPositions:   d.decodePositionSet(m.LetterBounds),
		Counters:              m.Sum,
		BatchCount:            m.Batches,
		MergeCount:            m.Merges,
		TotalBatchTime:        model.Duration(m.Elapsed),
		BatchCountBeforeRetry: m.EarlierBatches,
		PastRoundTotals:       stageTotalsFromProto(m.PastRounds),
	}
}

func stageTotalsFromProto(m *facts.Stage) StageTotals {
	return StageTotals{
		Counters:           m.GetSum(),
		DeadLetterCounters: m.GetDeadLetterSum(),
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

// spansFromBounds is the inverse of flattenSpanBounds: it builds spans from a flat list of their bounds. The Value of each span
// is zero.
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
			AttemptsUsed:      m.Spent,
			LoggedFences:      mapSlice(m.Reported, model.FenceFromProto),
			Class:             m.Class,
			Detail:            m.Detail,
			NeedsIsolation:    m.Isolated,
			ExtraAttemptState: m.Calls,
			HostToAvoid:       m.Host,
			PostponedRetry:    m.Postponed,
		}
		s.Insert(model.Position(m.From), model.Position(m.To), f)
	}
	return s
}

func atMostOnceStartsFromProto(list []*facts.RangeStarted) (s batching.Spans[*facts.RangeStarted]) {
	for _, m := range list {
		s.Insert(model.Position(m.Range.GetFrom()), model.Position(m.Range.GetTo()), m)
	}
	return s
}
