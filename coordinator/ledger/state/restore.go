package state

import (
	"errors"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Restore decodes a state that Snapshot has encoded. An empty snapshot gives a new state.
func Restore(snapshot []byte) (*State, error) {
	m := &facts.Snapshot{}
	if err := unmarshal(snapshot, m); err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", err)
	}
	var r restorer
	s := New()
	s.Facts = m.Facts
	s.LastJob = model.JobID(m.LastJob)
	s.Terms = convert(m.Terms, termFrom)
	s.Jobs = convert(m.Jobs, r.job)
	s.Keys = convert(m.Keys, keyFrom)
	s.Cordoned = names[model.WorkerID](m.Cordoned)
	s.Workers = names[model.WorkerID](m.Workers)
	s.Banned = m.Banned
	s.Liveness = Liveness{HasStandby: m.HasStandby, LacksWorkers: m.LacksWorkers}
	s.Certified = convert(m.Certified, certifiedFrom)
	s.Skew = model.Duration(m.Skew)
	s.SkewedAt = model.Time(m.SkewedAt)
	if r.err != nil {
		return nil, fmt.Errorf("read a snapshot: %w", r.err)
	}
	for _, job := range s.Jobs {
		s.jobs[job.ID] = job
	}
	for _, k := range s.Keys {
		s.keys[keyOf{k.User, k.Name}] = k
	}
	return s, nil
}

func termFrom(m *facts.Term) Term { return Term{Number: model.Term(m.Number), Facts: m.Facts} }

func keyFrom(m *facts.Key) *Key {
	return &Key{
		Name:        m.Name,
		User:        m.User,
		Job:         model.JobID(m.Job),
		Gone:        model.Time(m.Gone),
		Temporary:   m.Temporary,
		RequestID:   m.RequestId,
		RequestHash: m.RequestHash,
		Identity:    m.Identity,
		Complete:    m.Complete,
	}
}

func certifiedFrom(m *facts.Certified) Certified {
	return Certified{Worker: model.WorkerID(m.Worker), Certificate: m.Certificate}
}

func pausesFrom(m *facts.Pauses) Pauses {
	return Pauses{Past: model.Duration(m.GetPast()), Since: model.Time(m.GetSince())}
}

// restorer converts the parts of a snapshot that need validation. If a part is malformed, the restorer sets its
// err field, and the converted values must not be used.
type restorer struct{ err error }

func (r *restorer) job(m *facts.Job) *Job {
	if m.Settings == nil || m.Letters == nil {
		r.err = fmt.Errorf("job %d is incomplete", m.Id)
		return nil
	}
	job := &Job{
		ID:        model.JobID(m.Id),
		Key:       m.Key,
		Settings:  m.Settings,
		Spec:      m.Spec,
		PlanOnly:  m.PlanOnly,
		Uploads:   m.Uploads,
		Uploading: m.Uploading,
		Submitted: model.Time(m.Submitted),

		Phase:       Phase(m.Phase),
		Paused:      m.Paused,
		Pauses:      pausesFrom(m.Pauses),
		Ended:       model.Time(m.Ended),
		Fault:       m.Fault,
		Fragments:   int(m.Fragments),
		Stages:      convert(m.Stages, r.stage),
		Retries:     m.Retries,
		Repeats:     m.Repeats,
		Time:        model.SlotTimeOf(m.Time),
		Read:        model.Position(m.Read),
		ReadOutputs: m.ReadOutputs,
		Crashes:     m.Crashes,

		Skips:   m.Skips,
		Breaks:  m.Breaks,
		Letters: *r.stage(m.Letters),
		Broken:  r.set(m.BrokenBounds),
		Gone:    r.set(m.GoneBounds),

		Reopened:           model.Time(m.Reopened),
		Again:              int(m.Again),
		Replanned:          int(m.Replanned),
		RestartedBy:        m.RestartedBy,
		LostShuffleServer:  m.LostShuffleServer,
		LostShuffleServers: m.LostShuffleServers,
		RestartedAt:        m.RestartedAt,
		Resumable:          m.Resumable,
		Numbered:           m.Numbered,
		EarlierRetries:     m.EarlierRetries,
		Rested:             model.Duration(m.Rested),
		RequiredFacts:      m.RequiredFacts,
		Before:             r.before(m.Before),
		Suspended:          r.before(m.Suspended),
		SupersededBy:       model.JobID(m.SupersededBy),
		Commits:            m.Commits,

		Reading:  m.Reading,
		LastRead: model.Time(m.LastRead),
	}
	job.setPlan(m.Plan)
	return job
}

func (r *restorer) before(m *facts.Before) *Before {
	if m == nil {
		return nil
	}
	return &Before{
		Plan:   m.Plan,
		Stages: convert(m.Stages, r.stage),
		Gone:   r.set(m.GoneBounds),
		Width:  model.Position(m.Width),
		Breaks: m.Breaks,
		Ended:  model.Time(m.Ended),
		Rested: model.Duration(m.Rested),
		Pauses: pausesFrom(m.Pauses),
	}
}

func (r *restorer) stage(m *facts.Stage) *Stage {
	return &Stage{
		Width:          model.Position(m.Width),
		Weight:         m.Weight,
		Dropped:        m.Dropped,
		Held:           m.Held,
		HandedOut:      model.Position(m.HandedOut),
		Done:           r.done(m.Done),
		Apart:          m.Apart,
		Growing:        m.Growing,
		Queue:          r.done(m.Queue),
		Failed:         failuresFrom(m.Failed),
		Started:        startsFrom(m.Started),
		Front:          model.Position(m.Front),
		Records:        m.Records,
		Bytes:          m.Bytes,
		Most:           model.Position(m.Most),
		Largest:        model.Position(m.Largest),
		DeadLettered:   r.set(m.DeadLetterBounds),
		DeadLetterSum:  m.DeadLetterSum,
		Excused:        m.Excused,
		Letters:        r.set(m.LetterBounds),
		Sum:            m.Sum,
		Batches:        m.Batches,
		Merges:         m.Merges,
		Elapsed:        model.Duration(m.Elapsed),
		EarlierBatches: m.EarlierBatches,
		PastRounds:     countsFrom(m.PastRounds),
	}
}

func countsFrom(m *facts.Stage) Counts {
	return Counts{
		Sum:           m.GetSum(),
		DeadLetterSum: m.GetDeadLetterSum(),
		Batches:       m.GetBatches(),
		Merges:        m.GetMerges(),
		Elapsed:       model.Duration(m.GetElapsed()),
	}
}

var errColumns = errors.New("the lists that describe its ranges differ in length")

func (r *restorer) done(m *facts.DoneRanges) batching.Spans[*workpb.Output] {
	done := spansFrom[*workpb.Output](r, m.GetBounds())
	outputs := m.GetOutputs()
	if len(m.GetHasOutput()) != len(done.List) || count(m.GetHasOutput()) != len(outputs) {
		r.err = errColumns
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

// count returns the number of true values.
func count(list []bool) (n int) {
	for _, is := range list {
		if is {
			n++
		}
	}
	return n
}

func (r *restorer) set(bounds []int64) batching.Set {
	return batching.Set{Spans: spansFrom[struct{}](r, bounds)}
}

// spansFrom is the inverse of boundsOf: it builds spans from a flat list of their bounds. The Value of each span
// is zero.
func spansFrom[T any](r *restorer, bounds []int64) (s batching.Spans[T]) {
	if len(bounds)%2 != 0 {
		r.err = errColumns
	}
	s.List = make([]batching.Span[T], len(bounds)/2)
	for i := range s.List {
		x := &s.List[i]
		x.From = model.Position(bounds[2*i])
		x.To = model.Position(bounds[2*i+1])
		s.Size += x.To - x.From
	}
	return s
}

func failuresFrom(list []*facts.FailedRange) (s batching.Spans[Failure]) {
	for _, m := range list {
		f := Failure{
			Spent:     m.Spent,
			Reported:  convert(m.Reported, model.FenceOf),
			Class:     m.Class,
			Detail:    m.Detail,
			Isolated:  m.Isolated,
			Calls:     m.Calls,
			Host:      m.Host,
			Postponed: m.Postponed,
		}
		s.Put(model.Position(m.From), model.Position(m.To), f)
	}
	return s
}

func startsFrom(list []*facts.RangeStarted) (s batching.Spans[*facts.RangeStarted]) {
	for _, m := range list {
		s.Put(model.Position(m.Range.GetFrom()), model.Position(m.Range.GetTo()), m)
	}
	return s
}
