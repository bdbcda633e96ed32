//go:build cgo

package stream

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// outageFixture is a test fixture that runs a stream of numbers in virtual time. The stream's step calls a service that
// is sometimes down. The service also always refuses certain "poison" records.
type outageFixture struct {
	executorFixture
	records  int
	arrives  func(record int) time.Duration
	ends     bool // the input ends after its last record
	messages bool // the records come from a topic
	down     [][2]time.Duration
	poison   []int
	callTime time.Duration // the default is 20 ms
	length   time.Duration // the time until Ctrl-C
	// kind selects the step: "function", "threads", "program", "filtered" or "connected". A program reads whole
	// batches. A filtered function comes after a step that drops nine in ten records. A connected function can't
	// start while the service is down.
	kind string

	began          time.Time
	lock           sync.Mutex
	answered       map[int]int // successful calls, by record
	refused        int         // failed calls
	results        []int
	resultAt       map[int]time.Duration
	deadLettered   []int
	deadLetteredAt map[int]time.Duration
	told           []*pb.Note
	log, said      string
	wanted         uint32 // the highest number of slots wanted
	saved          []int  // how many records were dead-lettered at each checkpoint
}

func every(pause time.Duration) func(int) time.Duration {
	return func(record int) time.Duration { return time.Duration(record) * pause }
}

func (n *outageFixture) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	for i := range int64(n.records) {
		select {
		case <-time.After(n.arrives(int(i)) - time.Since(n.began)):
		case <-ctx.Done():
			return nil
		}
		p := sources.Chunk{Fragment: "f", DisplayName: "f", From: 6 * i, To: 6*i + 6, Text: fmt.Appendf(nil, "%05d\n", i), ProducedAt: time.Now()}
		if n.messages {
			p.From, p.To, p.MessageEnds = 2*i, 2*i+2, []sources.MessageEnd{{Bytes: 6, Position: 2*i + 2}}
		}
		if err := to.Put(ctx, p); err != nil {
			return err
		}
	}
	if !n.ends {
		<-ctx.Done()
	}
	return nil
}

func (n *outageFixture) Commit(_ context.Context, results *sink.EpochResults, _ []byte) error {
	for line := range bytes.FieldsSeq(results.Text) {
		record, _ := strconv.Atoi(string(line))
		n.results, n.resultAt[record] = append(n.results, record), time.Since(n.began)
	}
	return nil
}

func (n *outageFixture) isDown() bool {
	at := time.Since(n.began)
	return slices.ContainsFunc(n.down, func(d [2]time.Duration) bool { return d[0] <= at && at < d[1] })
}

// call simulates a call to the service. It fails at once if the service is down. A call that has already begun is
// not affected by an outage.
func (n *outageFixture) call(ctx context.Context, line string) error {
	record, _ := strconv.Atoi(strings.TrimSpace(line))
	isDown := n.isDown()
	if !isDown {
		select {
		case <-time.After(cmp.Or(n.callTime, 20*time.Millisecond)):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	n.lock.Lock()
	defer n.lock.Unlock()
	if isDown || slices.Contains(n.poison, record) {
		n.refused++
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "connection refused")
	}
	n.answered[record]++
	return nil
}

// eachLine returns a step that copies the lines that f accepts. If f fails for any line, the step's whole run
// fails.
func eachLine(f func(context.Context, string) (bool, error)) processor.StepFunc {
	return func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		for _, part := range in.Parts {
			from, _ := part.OpenText(ctx)
			text, err := io.ReadAll(from)
			for line := range bytes.Lines(text) {
				a.ReportRead(1, int64(len(line)))
				if keep, err := f(ctx, string(line)); err != nil {
					return err
				} else if keep {
					out.Write(line)
				}
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
}

func (n *outageFixture) makeStep(planned *workpb.Step) (processor.Step, error) {
	switch {
	case planned.GetProcessor() == nil:
		return eachLine(func(_ context.Context, line string) (bool, error) { return strings.HasSuffix(line, "0\n"), nil }), nil
	case planned.GetCommand() != nil:
		return eachLine(func(ctx context.Context, line string) (bool, error) { return true, n.call(ctx, line) }), nil
	}
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		if n.kind == "connected" && n.isDown() {
			return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "it can't start")
		}
		functions, err := function.NewRegistry(function.Map("f", func(_ context.Context, line string, emit func(string)) error {
			emit(line)
			return n.call(ctx, line)
		}))
		if a.OnlyStartsProcess || err != nil {
			return err
		}
		return function.New(&workpb.FunctionStep{Name: "f", Phase: workpb.FunctionPhase_FUNCTION_PHASE_MAP}, functions).Run(ctx, a, in, out)
	}), nil
}

// runStream runs the stream until its input ends, or until the simulated Ctrl-C. Executors are started when the driver
// asks for more slots, except that n.executors of them are started at once.
func (n *outageFixture) runStream(t *testing.T, slots uint32) (err error) {
	n.answered, n.resultAt, n.deadLetteredAt = map[int]int{}, map[int]time.Duration{}, map[int]time.Duration{}
	steps := map[string][]*workpb.Step{
		"function": {pythonStep(false)}, "threads": {pythonStep(true)}, "filtered": {{}, pythonStep(false)}, "connected": {pythonStep(false)},
		"program": {{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}}},
	}[cmp.Or(n.kind, "function")]
	synctest.Test(t, func(t *testing.T) {
		deps, halt := n.deps(), make(chan struct{})
		deps.MakeStep, deps.StopRequested, deps.CheckpointInterval, n.began = n.makeStep, halt, 0, time.Now()
		deps.OpenSource, deps.OpenSink = func(context.Context) (sources.Source, error) { return n, nil }, func() (sink.Sink, error) { return n, nil }
		defer time.AfterFunc(n.length, func() { close(halt) }).Stop()
		s := New(&workpb.StreamStep{Rows: steps}, linesJob(n.spec), deps)
		defer s.Close()
		var executors sync.WaitGroup
		defer executors.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		a, ended, granted := n.attempt(false), false, uint32(1)
		a.ReportStreamStatus = func(status *pb.StreamStatus, _ *workpb.StreamBatches) {
			n.wanted = max(n.wanted, status.WantedSlots)
			for ; granted < max(min(n.wanted, slots), uint32(n.executors+1)); granted++ {
				executors.Go(func() {
					for time.Sleep(300 * time.Millisecond); s.Run(ctx, n.attempt(true), processor.Input{}, nil) == nil; {
					}
				})
			}
		}
		a.MarkLastBatch, a.SetStatus = func() { ended = true }, func(text string) { n.said += text + "\n" }
		a.LogNote = func(told *pb.Note) { n.told, n.log = append(n.told, told), n.log+told.GetText()+"\n" }
		a.SkipBadRecord = func(bad *processor.BadRecord) error {
			record, _ := strconv.Atoi(string(bad.Record))
			n.deadLettered, n.deadLetteredAt[record] = append(n.deadLettered, record), time.Since(n.began)
			return nil
		}
		for in := (processor.Input{}); err == nil && !ended; {
			out := &sink.EpochResults{}
			err = s.Run(ctx, a, in, out)
			n.saved = append(n.saved, len(n.deadLettered))
			in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(out.Text)), nil }}}
		}
		n.took = time.Since(n.began)
	})
	return err
}

// mustLoseNothing checks that each poison record is dead-lettered, and that all others are written once and in order.
func (n *outageFixture) mustLoseNothing(t *testing.T) {
	t.Helper()
	err := n.runStream(t, 1)
	var want []int
	for record := range n.records {
		if !slices.Contains(n.poison, record) && (n.kind != "filtered" || record%10 == 0) {
			want = append(want, record)
		}
	}
	if err != nil || !slices.Equal(n.results, want) || !slices.Equal(n.deadLettered, n.poison) {
		t.Fatalf("%d results of %d; dead-lettered %v, want %v: %v\n%s", len(n.results), len(want), n.deadLettered, n.poison, err, n.log)
	}
	for record, calls := range n.answered {
		if locates := n.kind != "filtered" && n.kind != "program"; locates && calls > 1 {
			t.Errorf("record %d had %d successful calls", record, calls)
		}
	}
}

func TestOutage_FiveMinutesLosesNoRecord(t *testing.T) {
	longtest.Skip(t)
	for _, kind := range []string{"function", "threads", "program", "filtered"} {
		for _, from := range []time.Duration{0, 10 * time.Second} {
			t.Run(fmt.Sprint(kind, " from ", from), func(t *testing.T) {
				back := from + 5*time.Minute
				n := &outageFixture{kind: kind, records: 340, arrives: every(time.Second), down: [][2]time.Duration{{from, back}}, poison: []int{20}, length: 6 * time.Minute}
				if from > 0 {
					n.executors, n.messages = 2, true
				}
				n.mustLoseNothing(t)
				if after := n.deadLetteredAt[20] - back; after < 0 || after > 20*time.Second || n.refused > 400 {
					t.Errorf("the poison record was dead-lettered %v after the outage, and %d calls failed", after, n.refused)
				}
				inOrder := len(n.told) > 1 && note.StreamWaits.Is(n.told[0]) && slices.ContainsFunc(n.told, func(n *pb.Note) bool { return note.StreamContinues.Is(n) })
				if !inOrder || !strings.Contains(n.log, "connection refused") || !strings.Contains(n.said, "it has waited for 4m") {
					t.Errorf("the log is:\n%s", n.log)
				}
			})
		}
	}
}

func span(from, to int) (records []int) {
	for ; from < to; from++ {
		records = append(records, from)
	}
	return records
}

func TestOutage_IsDistinguishedFromPoisonRecords(t *testing.T) {
	const s, m = time.Second, time.Minute
	for name, n := range map[string]*outageFixture{
		"one record comes during the outage":  {records: 2, arrives: every(m), down: [][2]time.Duration{{30 * s, 5 * m}}, length: 5*m + 6*s},
		"the input ends during the outage":    {records: 100, arrives: every(s / 10), ends: true, down: [][2]time.Duration{{5 * s, 5 * m}}, length: 6 * m},
		"slow calls survive the start":        {kind: "threads", records: 60, arrives: every(s), callTime: 10 * s, down: [][2]time.Duration{{20 * s, m}}, length: 3 * m},
		"the service is back for a moment":    {records: 300, arrives: every(s / 2), callTime: s / 4, down: [][2]time.Duration{{5 * s, m}, {m + 6*s, 2 * m}}, length: 4 * m},
		"the function can't start":            {kind: "connected", records: 60, arrives: every(s), poison: []int{20}, down: [][2]time.Duration{{0, 2 * m}}, length: 3 * m},
		"the first records are poison":        {records: 100, arrives: every(s / 10), poison: span(0, 30), length: m},
		"500 poison records in a row":         {records: 1000, arrives: every(s / 10), poison: span(10, 510), length: 2 * m},
		"poison within a burst":               {kind: "threads", records: 20, arrives: every(0), poison: []int{3, 4, 9, 15}, length: 10 * s},
		"poison waits for the next record":    {records: 3, arrives: every(10 * m), poison: []int{1}, length: 20*m + 5*s},
		"poison is the last of the input":     {records: 5, arrives: every(s), ends: true, poison: []int{4}, length: 10 * s},
		"several are the last of the input":   {records: 9, arrives: every(s), ends: true, poison: span(4, 9), length: 11 * m},
		"the oldest of the held ones is good": {records: 14, arrives: every(6 * s), poison: span(2, 8), down: [][2]time.Duration{{s, m}}, length: 2 * m},
	} {
		t.Run(name, n.mustLoseNothing)
	}
}

func TestOutage_RandomOutagesLoseNoRecord(t *testing.T) {
	for seed := range longtest.Size[uint64](4, 16) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 1))
			n := &outageFixture{kind: []string{"function", "threads", "program", "filtered"}[seed%4], records: 600, length: 3 * time.Minute, messages: r.IntN(2) == 0}
			burst := 1 + r.IntN(30)
			n.arrives, n.executors = func(record int) time.Duration { return time.Duration(record/burst*burst) * time.Second / 5 }, r.IntN(3)
			for at := time.Duration(r.IntN(20_000)) * time.Millisecond; at < time.Minute; at += 50 * time.Second {
				n.down = append(n.down, [2]time.Duration{at, at + time.Duration(r.IntN(30_000))*time.Millisecond})
			}
			for record := 0; record < 500; record += 10 {
				if r.IntN(5) == 0 {
					n.poison = append(n.poison, record)
				}
			}
			n.mustLoseNothing(t)
		})
	}
}

func TestOutage_ProbingContinuesWithFullQueue(t *testing.T) {
	longtest.Skip(t)
	const records = queue.MaxEntries + 100 // no call has been measured yet, so each record gets its own bundle
	n := &outageFixture{records: records, arrives: every(0), callTime: time.Microsecond, down: [][2]time.Duration{{0, 30 * time.Second}}, poison: []int{7}, length: time.Minute}
	n.mustLoseNothing(t)
}

func TestOutage_ZeroRetriesDisablesProbing(t *testing.T) {
	n := &outageFixture{records: 10, arrives: every(time.Second), down: [][2]time.Duration{{2500 * time.Millisecond, 7500 * time.Millisecond}}, length: time.Minute}
	n.spec = &pb.JobSpec{Retries: new(uint32(0))}
	if err := n.runStream(t, 1); err != nil || !slices.Equal(n.deadLettered, span(3, 8)) || n.refused != 5 {
		t.Errorf("%d failed calls dead-lettered %v: %v", n.refused, n.deadLettered, err)
	}
}

// The job allows only one bad record, so the second would fail it. A retry would start at the sink's committed offsets,
// past the first bad record. So the first record's dead letter must be saved before that can happen.
func TestDeadLetters_SavedBeforeLimitCanBeExceeded(t *testing.T) {
	n := &outageFixture{records: 10, arrives: every(time.Second / 2), poison: []int{3, 5}, length: time.Minute}
	n.spec = &pb.JobSpec{Retries: new(uint32(0)), Limits: &pb.Limits{MaxBad: &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Records{Records: 1}}}}
	if n.mustLoseNothing(t); !slices.Contains(n.saved, 1) {
		t.Errorf("the checkpoints had these numbers of dead letters: %v", n.saved)
	}
}

func TestStop_DoesNotWaitForSlowCallsOrOutage(t *testing.T) {
	for name, n := range map[string]*outageFixture{
		"a backlog of slow calls": {callTime: 40 * time.Second},
		"an outage":               {down: [][2]time.Duration{{time.Second, time.Hour}}},
	} {
		n.records, n.arrives, n.length, n.executors = 1000, every(time.Second/10), time.Minute, 2
		err := n.runStream(t, 1)
		if n.took > n.length+stopGracePeriod || !slices.Equal(n.results, span(0, len(n.results))) || len(n.deadLettered) > 0 || err != nil {
			t.Errorf("%s: it ended after %v with the results %v, and dead-lettered %v: %v", name, n.took, n.results, n.deadLettered, err)
		}
	}
}

// With five records per second and 2 s per call, the stream needs ten slots.
func TestScaling_SlowCallsGetSlotsQuickly(t *testing.T) {
	n := &outageFixture{records: 300, arrives: every(time.Second / 5), callTime: 2 * time.Second, length: 65 * time.Second}
	n.spec = &pb.JobSpec{Limits: &pb.Limits{Concurrency: 24}}
	if err := n.runStream(t, 24); err != nil || len(n.results) != n.records {
		t.Fatal(errors.Join(err, fmt.Errorf("%d results", len(n.results))))
	}
	for record, at := range n.resultAt {
		if age := at - n.arrives(record); at > 10*time.Second && age > 3*time.Second {
			t.Fatalf("the result at %v was %v old; the stream wanted %d slots", at, age, n.wanted)
		}
	}
}
