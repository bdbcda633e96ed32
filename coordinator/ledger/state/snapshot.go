package state

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Snapshot encodes the whole state as a facts.Snapshot. Equal states give equal bytes.
func (s *State) Snapshot() []byte { return s.Freeze()() }

// Freeze returns a function that encodes the state as it is now. Another goroutine may call that function while
// more facts are applied. Freeze copies only the data that facts modify in place. It shares plans, outputs and
// specs with the live state, so their sizes don't affect its cost.
func (s *State) Freeze() (snapshot func() []byte) {
	m := &facts.Snapshot{
		Facts:     s.Facts,
		Terms:     convert(s.Terms, Term.stored),
		LastJob:   uint64(s.LastJob),
		Jobs:      convert(s.Jobs, (*Job).stored),
		Keys:      convert(s.Keys, (*Key).stored),
		Cordoned:  names[string](s.Cordoned),
		Workers:   names[string](s.Workers),
		Banned:    names[string](s.Banned),
		Certified: convert(s.Certified, Certified.stored),
		Skew:      int64(s.Skew),
		SkewedAt:  int64(s.SkewedAt),

		HasStandby:   s.Liveness.HasStandby,
		LacksWorkers: s.Liveness.LacksWorkers,
	}
	return func() []byte { return model.Marshal(m) }
}

func (t Term) stored() *facts.Term { return &facts.Term{Number: uint64(t.Number), Facts: t.Facts} }

func (k *Key) stored() *facts.Key {
	return &facts.Key{
		Name:        k.Name,
		User:        k.User,
		Job:         uint64(k.Job),
		Gone:        int64(k.Gone),
		Temporary:   k.Temporary,
		RequestId:   k.RequestID,
		RequestHash: k.RequestHash,
		Identity:    k.Identity,
		Complete:    k.Complete,
	}
}

func (c Certified) stored() *facts.Certified {
	return &facts.Certified{Worker: string(c.Worker), Certificate: c.Certificate}
}

func (job *Job) stored() *facts.Job {
	return &facts.Job{
		Id:        uint64(job.ID),
		Key:       job.Key,
		Settings:  job.Settings,
		Spec:      job.Spec,
		PlanOnly:  job.PlanOnly,
		Uploads:   job.Uploads,
		Uploading: job.Uploading,
		Submitted: int64(job.Submitted),

		Phase:       pb.JobState(job.Phase),
		Paused:      job.Paused,
		Pauses:      job.Pauses.stored(),
		Ended:       int64(job.Ended),
		Fault:       job.Fault,
		Plan:        job.Plan,
		Fragments:   int64(job.Fragments),
		Stages:      convert(job.Stages, (*Stage).stored),
		Retries:     job.Retries,
		Repeats:     job.Repeats,
		Time:        job.Time.Proto(),
		Read:        int64(job.Read),
		ReadOutputs: job.ReadOutputs,
		Crashes:     job.Crashes,

		Skips:        job.Skips,
		Breaks:       job.Breaks,
		Letters:      job.Letters.stored(),
		BrokenBounds: boundsOf(job.Broken.Spans),
		GoneBounds:   boundsOf(job.Gone.Spans),

		Reopened:           int64(job.Reopened),
		Again:              int64(job.Again),
		Replanned:          int64(job.Replanned),
		RestartedBy:        job.RestartedBy,
		LostShuffleServer:  job.LostShuffleServer,
		LostShuffleServers: job.LostShuffleServers,
		RestartedAt:        job.RestartedAt,
		Resumable:          job.Resumable,
		Numbered:           job.Numbered,
		EarlierRetries:     job.EarlierRetries,
		Rested:             int64(job.Rested),
		RequiredFacts:      job.RequiredFacts,
		Before:             job.Before.stored(),
		Suspended:          job.Suspended.stored(),
		SupersededBy:       uint64(job.SupersededBy),
		Commits:            job.Commits,

		Reading:  job.Reading,
		LastRead: int64(job.LastRead),
	}
}

func (p Pauses) stored() *facts.Pauses {
	return &facts.Pauses{Past: int64(p.Past), Since: int64(p.Since)}
}

func (b *Before) stored() *facts.Before {
	if b == nil {
		return nil
	}
	return &facts.Before{
		Plan:       b.Plan,
		Stages:     convert(b.Stages, (*Stage).stored),
		GoneBounds: boundsOf(b.Gone.Spans),
		Width:      int64(b.Width),
		Breaks:     b.Breaks,
		Ended:      int64(b.Ended),
		Rested:     int64(b.Rested),
		Pauses:     b.Pauses.stored(),
	}
}

func (stage *Stage) stored() *facts.Stage {
	return &facts.Stage{
		Width:            int64(stage.Width),
		Weight:           stage.Weight,
		Dropped:          stage.Dropped,
		Held:             stage.Held,
		HandedOut:        int64(stage.HandedOut),
		Done:             storedDone(stage.Done),
		Apart:            stage.Apart,
		Growing:          stage.Growing,
		Queue:            storedDone(stage.Queue),
		Failed:           convert(stage.Failed.List, storedFailure),
		Started:          convert(stage.Started.List, func(x batching.Span[*facts.RangeStarted]) *facts.RangeStarted { return x.Value }),
		Front:            int64(stage.Front),
		Records:          stage.Records,
		Bytes:            stage.Bytes,
		Most:             int64(stage.Most),
		Largest:          int64(stage.Largest),
		DeadLetterBounds: boundsOf(stage.DeadLettered.Spans),
		DeadLetterSum:    proto.CloneOf(stage.DeadLetterSum),
		Excused:          stage.Excused,
		LetterBounds:     boundsOf(stage.Letters.Spans),
		Sum:              proto.CloneOf(stage.Sum),
		Batches:          stage.Batches,
		Merges:           stage.Merges,
		Elapsed:          int64(stage.Elapsed),
		EarlierBatches:   stage.EarlierBatches,
		PastRounds:       stage.PastRounds.stored(),
	}
}

func (c Counts) stored() *facts.Stage {
	if c == (Counts{}) {
		return nil
	}
	return &facts.Stage{Sum: c.Sum, DeadLetterSum: c.DeadLetterSum, Batches: c.Batches, Merges: c.Merges, Elapsed: int64(c.Elapsed)}
}

func storedDone(done batching.Spans[*workpb.Output]) *facts.DoneRanges {
	n := len(done.List)
	m := &facts.DoneRanges{Bounds: boundsOf(done), HasOutput: make([]bool, n), Outputs: make([]*workpb.Output, 0, n)}
	for i, x := range done.List {
		if x.Value != nil {
			m.HasOutput[i] = true
			m.Outputs = append(m.Outputs, x.Value)
		}
	}
	return m
}

func storedFailure(x batching.Span[Failure]) *facts.FailedRange {
	f := x.Value
	return &facts.FailedRange{
		From: int64(x.From), To: int64(x.To),
		Spent:     f.Spent,
		Reported:  convert(f.Reported, model.Fence.Proto),
		Class:     f.Class,
		Detail:    f.Detail,
		Isolated:  f.Isolated,
		Calls:     f.Calls,
		Host:      f.Host,
		Postponed: f.Postponed,
	}
}

// boundsOf returns a flat list that has the From and the To of each span.
func boundsOf[T any](s batching.Spans[T]) []int64 {
	bounds := make([]int64, 0, 2*len(s.List))
	for _, x := range s.List {
		bounds = append(bounds, int64(x.From), int64(x.To))
	}
	return bounds
}

// convert returns a new list with f applied to each item.
func convert[From, To any](list []From, f func(From) To) []To {
	if len(list) == 0 {
		return nil
	}
	converted := make([]To, len(list))
	for i, item := range list {
		converted[i] = f(item)
	}
	return converted
}

// names copies a list of names to another string type.
func names[To, From ~string](list []From) []To {
	return convert(list, func(name From) To { return To(name) })
}
