package stream

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// steadySource is a source that delivers chunks at a steady rate, and ends some time after the last.
type steadySource struct {
	sources.Source
	pieces, each int           // the number of chunks, and of records in each (default: 1)
	every, rest  time.Duration // the pause after each chunk, and before the end
	age          time.Duration // how old the records are when they come
	padding      int           // more bytes in each record
	partitions   int           // if set, the records are messages in that many partitions
}

func (s steadySource) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	at := sources.Positions{}
	pause := func(d time.Duration) {
		select {
		case <-time.After(d):
		case <-ctx.Done():
		}
	}
	record := strings.Repeat("x", s.padding) + "\n"
	produced := time.Now().Add(-s.age)
	for i := range s.pieces {
		name := fmt.Sprint(i % max(s.partitions, 1))
		p := sources.Chunk{Fragment: name, From: at[name], Text: bytes.Repeat([]byte(record), max(s.each, 1)), ProducedAt: produced}
		if s.age == 0 {
			p.ProducedAt = time.Now()
		}
		p.To = p.From + int64(len(p.Text))
		for n := 0; s.partitions > 0 && n < max(s.each, 1); n++ {
			p.To = p.From + int64(n) + 1
			p.MessageEnds = append(p.MessageEnds, sources.MessageEnd{Bytes: len(record), Position: p.To})
		}
		at[name] = p.To
		if err := to.Put(ctx, p); err != nil {
			return err
		}
		pause(s.every)
	}
	pause(s.rest)
	return nil
}

// batchingFixture is a stream in virtual time whose only step notes the size and the time of each bundle.
type batchingFixture struct {
	sink.Console
	from                     steadySource
	records                  uint64
	call                     uint32
	interval, latency, delay time.Duration
	takes                    time.Duration // the step's time for a bundle
	stopAfter                time.Duration // if set, the input is a pipe, and the job is stopped after this time

	sizes    []int
	times    []time.Duration
	reports  []*pb.StreamStatus
	batches  []*workpb.StreamBatches // one for each report
	statuses []string
	short    int  // the number of notes about short batches
	dropped  bool // a note says that the stop has dropped records
}

func optional(d time.Duration) *durationpb.Duration {
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}

func (b *batchingFixture) step(began time.Time) processor.StepFunc {
	return func(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) error {
		records := 0
		for _, part := range in.Parts {
			from, err := part.OpenText(ctx)
			if err != nil {
				return err
			}
			text, err := io.ReadAll(from)
			if err != nil {
				return err
			}
			records += bytes.Count(text, []byte("\n"))
		}
		a.ReportRead(int64(records), 0)
		b.sizes = append(b.sizes, records)
		b.times = append(b.times, time.Since(began))
		select {
		case <-time.After(b.takes):
		case <-ctx.Done():
		}
		return nil
	}
}

func (b *batchingFixture) run(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		planned := pythonStep(false)
		planned.GetPython().Options = &pb.PythonOptions{Batches: true, Size: b.call}
		job := linesJob(&pb.JobSpec{Batch: &pb.Batching{Records: b.records, Delay: optional(b.interval)}, StartAfter: optional(b.delay)})
		job.Spec.Follow.Latency = optional(b.latency)
		b.Out = io.Discard
		stop := make(chan struct{})
		if b.stopAfter > 0 {
			time.AfterFunc(b.stopAfter, func() { close(stop) })
		}
		s := &streamStep{plan: &workpb.StreamStep{Rows: []*workpb.Step{planned}}, job: job, deps: Deps{
			MakeStep:      func(*workpb.Step) (processor.Step, error) { return b.step(time.Now()), nil },
			OpenSource:    func(context.Context) (sources.Source, error) { return b.from, nil },
			OpenSink:      func() (sink.Sink, error) { return b, nil },
			StopRequested: stop,
			ReadsPipe:     b.stopAfter > 0,
		}}
		a := (&executorFixture{}).attempt(false)
		a.ReportStreamStatus = func(status *pb.StreamStatus, batches *workpb.StreamBatches) {
			b.reports = append(b.reports, status)
			b.batches = append(b.batches, batches)
		}
		a.SetStatus = func(text string) { b.statuses = append(b.statuses, text) }
		a.LogNote = func(n *pb.Note) {
			if note.ShortBatches.Is(n) {
				b.short++
			}
			b.dropped = b.dropped || note.StoppedBeforeBatch.Is(n) && strings.Contains(n.GetText(), "without results for 4 bytes of standard input")
		}
		k, err := s.startDriver(t.Context(), a, nil, &handover{})
		if err != nil {
			t.Fatal(err)
		}
		defer k.close() //nolint:errcheck // the step can't fail
		// The leases are shorter than some waits, which must outlast them.
		for outcome := streamContinues; outcome == streamContinues && err == nil; {
			outcome, err = beginLease(t.Context(), k, a, 3*time.Second).run(nil, io.Discard)
		}
		if err != nil {
			t.Fatal(err)
		}
	})
}

func TestBatching_HonorsExplicitSizeAndInterval(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	fast := steadySource{pieces: 200, every: 50 * ms}
	slow := steadySource{pieces: 25, every: 501 * ms}
	for name, c := range map[string]struct {
		batchingFixture
		sizes []int
		times []time.Duration // not checked if nil
		short int
	}{
		"the size comes first": {
			batchingFixture{from: fast, records: 64, interval: 5 * s}, []int{64, 64, 64, 8}, []time.Duration{3150 * ms, 6350 * ms, 9550 * ms, 10 * s}, 0,
		},
		"the interval comes first": {
			batchingFixture{from: slow, records: 64, interval: 5 * s}, []int{10, 10, 5}, []time.Duration{5 * s, 10010 * ms, 12525 * ms}, 0,
		},
		"an interval alone":        {batchingFixture{from: steadySource{pieces: 200, every: 51 * ms}, interval: 5 * s}, []int{99, 99, 2}, nil, 0},
		"calls within the latency": {batchingFixture{from: fast, call: 64, latency: 5 * s}, []int{64, 64, 64, 8}, nil, 0},
		"calls and an interval":    {batchingFixture{from: fast, call: 64, interval: 5 * s}, []int{64, 64, 64, 8}, nil, 0},
		"a size beyond the latency": {
			batchingFixture{from: slow, records: 64, latency: 5 * s}, []int{9, 9, 7}, []time.Duration{4500 * ms, 9009 * ms, 12525 * ms}, 1,
		},
		"old messages of several partitions": {
			batchingFixture{from: steadySource{pieces: 50, each: 3, every: 50 * ms, age: time.Hour, partitions: 4}, records: 64, interval: 5 * s},
			[]int{64, 64, 22}, nil, 0,
		},
		"the rest waits from its own arrival": {
			batchingFixture{from: steadySource{pieces: 3, each: 3, every: 2 * s, rest: time.Minute, age: time.Hour}, records: 7, interval: 5 * s},
			[]int{7, 2}, []time.Duration{4 * s, 9 * s}, 0,
		},
		"a backlog behind slow steps": {
			batchingFixture{from: steadySource{pieces: 3, each: 100}, records: 70, interval: s, takes: 4 * s}, []int{70, 70, 70, 70, 20}, nil, 0,
		},
		"more than the usual buffer": {
			batchingFixture{from: steadySource{pieces: 25, padding: 1<<20 - 1}, records: 12, interval: s, takes: 4 * s}, []int{12, 12, 1}, nil, 0,
		},
		"the limit in bytes": {
			batchingFixture{from: steadySource{pieces: 33, padding: 1<<20 - 1, rest: time.Minute}, records: 100, interval: 5 * s},
			[]int{32, 1}, []time.Duration{0, 5 * s}, 0,
		},
		"delayed records": {
			batchingFixture{from: fast, records: 64, interval: 5 * s, delay: time.Minute},
			[]int{64, 64, 64, 8}, []time.Duration{63150 * ms, 66350 * ms, 69550 * ms, 69950 * ms}, 0,
		},
		"a stopped pipe": {batchingFixture{from: slow, records: 64, interval: time.Minute, stopAfter: 2 * s}, []int{4}, []time.Duration{2 * s}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			got := &c.batchingFixture
			got.run(t)
			if !slices.Equal(got.sizes, c.sizes) || c.times != nil && !slices.Equal(got.times, c.times) {
				t.Errorf("got %v at %v, want %v at %v", got.sizes, got.times, c.sizes, c.times)
			}
			if got.short != c.short {
				t.Errorf("got %d notes about short batches, want %d", got.short, c.short)
			}
		})
	}
}

func TestBatching_WarnsIfStopDropsBatch(t *testing.T) {
	for takes, want := range map[time.Duration]bool{stopGracePeriod / 2: false, 2 * stopGracePeriod: true} {
		b := &batchingFixture{from: steadySource{pieces: 4, rest: time.Hour}, interval: time.Minute, stopAfter: 2 * time.Second, takes: takes}
		b.run(t)
		if b.dropped != want {
			t.Errorf("a batch that takes %v is reported as dropped: %t", takes, b.dropped)
		}
	}
}

func TestBatching_CutsBacklogIntoWholeCalls(t *testing.T) {
	b := &batchingFixture{from: steadySource{pieces: 10, each: 1000}, call: 32, takes: time.Millisecond}
	b.run(t)
	calls, rest := 0, 0
	for _, size := range b.sizes {
		calls += size / 32
		rest += min(size%32, 1)
	}
	if calls != 10_000/32 || rest != 1 || len(b.sizes) > 20 {
		t.Errorf("got bundles of %v, want a few, with one short call in all", b.sizes)
	}
}

func TestBatching_SizeWithoutIntervalMeetsLatencyTarget(t *testing.T) {
	b := &batchingFixture{from: steadySource{pieces: 100, every: 501 * time.Millisecond}, records: 64, latency: 5 * time.Second, takes: 2 * time.Second}
	b.run(t)
	for _, r := range b.reports[len(b.reports)/2:] {
		if r.GetLag().AsDuration() > b.latency {
			t.Fatalf("the lag is %v, with batches of %v", r.GetLag().AsDuration(), b.sizes)
		}
	}
}

func TestBatching_IntervalWaitIsNotReportedAsBehind(t *testing.T) {
	b := &batchingFixture{from: steadySource{pieces: 60, every: 501 * time.Millisecond}, records: 64, interval: 5 * time.Second, takes: time.Second}
	b.run(t)
	for _, r := range b.reports {
		isBehind := r.GetLag().AsDuration() > r.GetTarget().AsDuration() || r.GetLimit() != pb.StreamLimit_STREAM_LIMIT_SOURCE
		showsWanted := r.GetWantedRecords() == 64 && r.GetWantedDelay().AsDuration() == b.interval
		if isBehind || !showsWanted || r.GetWantedSlots() != 1 {
			t.Fatal(r)
		}
	}
	all := strings.Join(b.statuses, "\n")
	if strings.Contains(all, "behind") || !strings.Contains(all, "the last batch had 10 records (64 wanted) after 5s (5s wanted)") {
		t.Error(all)
	}
}

func TestBatching_SizeDoesNotChangeDigests(t *testing.T) {
	digests := func(function string, size uint32) (state, spec string) {
		options := &pb.PythonOptions{Batches: true, Size: size}
		planned := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Function: function, Options: options}}}
		plan := &workpb.StreamStep{Rows: []*workpb.Step{planned}}
		k := newDriver(plan, linesJob(&pb.JobSpec{
			Stages: []*pb.Stage{{Processor: &pb.Stage_Python{Python: function}, PythonOptions: options}},
			Batch:  &pb.Batching{Records: uint64(size), Delay: durationpb.New(time.Duration(size))},
		}))
		state, spec = stateDigest(plan), k.specDigest()
		if options.GetSize() != size {
			t.Error("a digest has changed the job")
		}
		return state, spec
	}
	state, spec := digests("f.py:f", 64)
	if otherState, otherSpec := digests("f.py:f", 500); otherState != state || otherSpec != spec {
		t.Error("another size gives another digest")
	}
	if otherState, otherSpec := digests("f.py:g", 64); otherState == state || otherSpec == spec {
		t.Error("another function gives the same digest")
	}
}
