package stream

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/peer"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// executorFixture is a test fixture that runs a stream in virtual time. The input is the numbers below fixtureRecords,
// and the stream's function takes one second to copy each number.
type executorFixture struct {
	sources.Source
	sink.Sink

	planned   *workpb.Step
	spec      *pb.JobSpec
	executors int
	fails     func(record, call int) bool // may be nil
	wrap      func(net.Conn) net.Conn     // wraps an executor's connection; may be nil
	draining  chan struct{}
	onCall    func(ctx context.Context, record int, emit func(string)) // may be nil

	calls                  [fixtureRecords]atomic.Int64
	made, leases, permits  atomic.Int64
	bundles, remoteBundles atomic.Int64
	written                string
	bad                    []string
	took                   time.Duration
}

const fixtureRecords = 200

func numbersBelow(n int) (text string) {
	for i := range n {
		text += fmt.Sprintf("%03d\n", i)
	}
	return text
}

func (r *executorFixture) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	for i := range int64(fixtureRecords) {
		p := sources.Chunk{Fragment: "f", From: 4 * i, To: 4*i + 4, Text: fmt.Appendf(nil, "%03d\n", i), ProducedAt: time.Now()}
		if err := to.Put(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

func (*executorFixture) Check(context.Context) error { return nil }

func (r *executorFixture) Fence(context.Context) ([]byte, error) { return nil, nil }
func (r *executorFixture) Close() error                          { return nil }

func (r *executorFixture) Commit(_ context.Context, results *sink.EpochResults, _ []byte) error {
	r.written += string(results.Text)
	return nil
}

// makeStep returns the fixture's Go function as the step, whichever step the plan asks for.
func (r *executorFixture) makeStep(*workpb.Step) (processor.Step, error) {
	r.made.Add(1)
	functions, err := function.NewRegistry(function.Map("f", func(ctx context.Context, line string, emit func(string)) error {
		n, _ := strconv.Atoi(line)
		if call := r.calls[n].Add(1); r.fails != nil && r.fails(n, int(call)) {
			return errors.New("refused")
		}
		if r.onCall != nil {
			r.onCall(ctx, n, emit)
		}
		time.Sleep(time.Second)
		emit(line)
		return nil
	}))
	f := function.New(&workpb.FunctionStep{Name: "f", Phase: workpb.FunctionPhase_FUNCTION_PHASE_MAP}, functions)
	started := false
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		if a.OnlyStartsProcess {
			started = true
			return nil
		} else if a.IsStreamExecutor && !started {
			return processor.Fatal("a bundle came before the start")
		}
		if r.bundles.Add(1); a.IsStreamExecutor {
			r.remoteBundles.Add(1)
		}
		return f.Run(ctx, a, in, out)
	}), err
}

func (r *executorFixture) attempt(executes bool) *processor.Attempt {
	return &processor.Attempt{
		IsStreamExecutor: executes, AttemptNumber: 1, Threads: 1, MemoryBytes: 64 << 20, MaySkipBadRecords: !executes,
		ReportRead: func(int64, int64) {}, ReportDelivered: func(*pb.Counters) {}, SetStatus: func(string) {}, MarkLastBatch: func() {}, AddToCounter: func(string, int64) {},
		SkipBadRecord:    func(bad *processor.BadRecord) error { r.bad = append(r.bad, string(bad.Record)); return nil },
		WaitForRateLimit: func(context.Context) error { r.permits.Add(1); return nil },
	}
}

func (r *executorFixture) deps() Deps {
	dialed := make(chan net.Conn)
	return Deps{
		MakeStep: r.makeStep, CheckpointInterval: time.Hour, Draining: r.draining,
		OpenSource: func(context.Context) (sources.Source, error) { return r, nil }, OpenSink: func() (sink.Sink, error) { return r, nil },
		AcceptExecutor: func(ctx context.Context) (io.ReadWriteCloser, error) {
			select {
			case conn := <-dialed:
				return conn, nil
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		},
		DialDriver: func(ctx context.Context) (io.ReadWriteCloser, error) {
			near, far := net.Pipe()
			if r.wrap != nil {
				near = r.wrap(near)
			}
			select {
			case dialed <- far:
				return near, nil
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		},
	}
}

func pythonStep(threads bool) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Function: "f.py:f", Options: &pb.PythonOptions{Threads: threads}}}}
}

func linesJob(spec *pb.JobSpec) *workpb.JobContext {
	spec = cmp.Or(spec, &pb.JobSpec{})
	spec.Source, spec.Follow = &pb.Source{}, &pb.Follow{}
	return &workpb.JobContext{JobId: "job", Spec: spec, Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES}}
}

// follow runs the stream to its end, and renews the executors' leases.
func (r *executorFixture) follow(t *testing.T) (err error) {
	synctest.Test(t, func(t *testing.T) {
		s := New(&workpb.StreamStep{Rows: []*workpb.Step{r.planned}}, linesJob(r.spec), r.deps())
		defer s.Close()
		var executors sync.WaitGroup
		defer executors.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		for range r.executors {
			executors.Go(func() {
				for s.Run(ctx, r.attempt(true), processor.Input{}, nil) == nil {
					r.leases.Add(1)
				}
			})
		}
		began := time.Now()
		a, ended := r.attempt(false), false
		a.MarkLastBatch = func() { ended = true }
		for in := (processor.Input{}); err == nil && !ended; { // several leases may be needed, because a bad record shortens a lease
			out := &sink.EpochResults{}
			err = s.Run(ctx, a, in, out)
			in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(out.Text)), nil }}}
		}
		r.took = time.Since(began)
	})
	return err
}

func (r *executorFixture) mustWrite(t *testing.T, want string) (calls int64) {
	t.Helper()
	if err := r.follow(t); err != nil || r.written != want {
		t.Fatalf("wrote %q: %v", r.written, err)
	}
	for i := range r.calls {
		calls += r.calls[i].Load()
	}
	if r.permits.Load() < calls {
		t.Errorf("%d calls had %d permits", calls, r.permits.Load())
	}
	return calls
}

func TestExecutors_LeaseRenewalRepeatsNoCall(t *testing.T) {
	r := &executorFixture{planned: pythonStep(false), executors: 3}
	calls := r.mustWrite(t, numbersBelow(fixtureRecords))
	if calls != fixtureRecords || r.made.Load() != 4 || r.leases.Load() < 3 || r.took > fixtureRecords*time.Second/3 {
		t.Errorf("%d calls in %v, with %d steps and %d leases", calls, r.took, r.made.Load(), r.leases.Load())
	}
}

// silentConn is a connection that silently drops all writes after a given time.
type silentConn struct {
	net.Conn
	from time.Time
}

func (m silentConn) Write(p []byte) (int, error) {
	if time.Now().After(m.from) {
		return len(p), nil
	}
	return m.Conn.Write(p)
}

func TestExecutors_LostBundlesRunAgain(t *testing.T) {
	const life = 3500 * time.Millisecond
	for name, wrap := range map[string]func(net.Conn) net.Conn{
		"dead":   func(c net.Conn) net.Conn { time.AfterFunc(life, func() { c.Close() }); return c },
		"frozen": func(c net.Conn) net.Conn { return silentConn{c, time.Now().Add(life)} },
	} {
		r := &executorFixture{planned: pythonStep(false), executors: 2, wrap: wrap}
		if calls := r.mustWrite(t, numbersBelow(fixtureRecords)); calls == fixtureRecords {
			t.Errorf("%s: no bundle was lost", name)
		}
	}
}

func TestExecutors_DrainEndsLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, began := &executorFixture{draining: make(chan struct{})}, time.Now()
		s := New(&workpb.StreamStep{}, linesJob(nil), r.deps())
		defer s.Close()
		time.AfterFunc(time.Second, func() { close(r.draining) })
		if err := s.Run(t.Context(), r.attempt(true), processor.Input{}, nil); err != nil || time.Since(began) != time.Second {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}

func TestCalls_OnlyFailedCallsAreRetried(t *testing.T) {
	const good = 170
	r := &executorFixture{planned: pythonStep(false), executors: 3, spec: &pb.JobSpec{Retries: new(uint32(2))}}
	r.fails = func(record, call int) bool { return record >= good || record%10 == 0 && call == 1 }
	r.mustWrite(t, numbersBelow(good))
	if r.written+strings.Join(r.bad, "\n")+"\n" != numbersBelow(fixtureRecords) {
		t.Errorf("it dead-lettered %q", r.bad)
	}
	for record := range good {
		if calls := r.calls[record].Load(); calls > 2 || calls == 2 != (record%10 == 0) {
			t.Errorf("record %d had %d calls", record, calls)
		}
	}
}

func TestCalls_AlwaysFailingFunctionStopsStream(t *testing.T) {
	for _, executors := range []int{0, 3} {
		r := &executorFixture{planned: pythonStep(false), executors: executors, fails: func(int, int) bool { return true }}
		if err := r.follow(t); err == nil || len(r.bad) > maxInitialBadRecords {
			t.Errorf("%d records were dead-lettered with %d executors: %v", len(r.bad), executors, err)
		}
	}
}

func TestCalls_SharedProcessRunsThemConcurrently(t *testing.T) {
	r := &executorFixture{planned: pythonStep(true), spec: &pb.JobSpec{Limits: &pb.Limits{Concurrency: 5}}}
	r.mustWrite(t, numbersBelow(fixtureRecords))
	if least := fixtureRecords * time.Second / 5; r.made.Load() != 1 || r.took < least || r.took > 2*least {
		t.Errorf("%d steps took %v", r.made.Load(), r.took)
	}
}

func TestCalls_ConcurrencyIsDividedAmongSlots(t *testing.T) {
	r := &executorFixture{planned: pythonStep(true), executors: 1, spec: &pb.JobSpec{Limits: &pb.Limits{Concurrency: 10}}}
	calls := r.mustWrite(t, numbersBelow(fixtureRecords))
	if least := fixtureRecords * time.Second / 10; calls != fixtureRecords || r.took < least || r.took > 2*least {
		t.Errorf("%d calls took %v", calls, r.took)
	}
	if remote, all := r.remoteBundles.Load(), r.bundles.Load(); 3*remote < all {
		t.Errorf("the executor ran %d of %d bundles", remote, all)
	}
}

func TestCalls_TimeoutLimitsProgramBundle(t *testing.T) {
	hangs := func(*workpb.Step) (processor.Step, error) {
		return processor.StepFunc(func(ctx context.Context, _ *processor.Attempt, _ processor.Input, _ processor.Output) error {
			<-ctx.Done()
			return ctx.Err()
		}), nil
	}
	spec := &pb.JobSpec{Limits: &pb.Limits{BatchTimeout: durationpb.New(time.Millisecond)}}
	s, _ := withRetriesAndTimeouts(hangs, spec)(&workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}})
	err := s.Run(t.Context(), &processor.Attempt{}, processor.Input{}, nil)
	if _, bisects := asRecordFailure(err, true); !bisects || !strings.Contains(err.Error(), "--timeout") {
		t.Error(err)
	}
}

func TestLookupTables_ExecutorsReadBundleSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		planned, made := pythonStep(false), 0
		planned.Tables = []*workpb.Table{{Name: "teams"}}
		s := &streamStep{plan: &workpb.StreamStep{Rows: []*workpb.Step{planned}, Kept: []*workpb.Column{{}}}, job: linesJob(nil)}
		s.deps.MakeStep = func(*workpb.Step) (processor.Step, error) {
			made++
			return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, _ processor.Input, out processor.Output) error {
				table, _ := a.UpstreamInputs[0].Parts[0].OpenText(ctx)
				_, err := io.Copy(out, table)
				return err
			}), nil
		}
		v, err := s.newExecutorServer(0)
		if err != nil {
			t.Fatal(err)
		}
		for _, contents := range []string{"red red blue", "blue red"} { // each string lists the table contents that one driver sends in turn
			near, far := net.Pipe()
			go v.serve(t.Context(), t.Context(), &processor.Attempt{}, peer.New(t.Context(), far)) //nolint:errcheck // execute fails too
			x, err := receiveHello(peer.New(t.Context(), near), s.plan)
			if err != nil {
				t.Fatal(err)
			}
			go x.receiveResponses() //nolint:errcheck // execute fails too
			for content := range bytes.FieldsSeq([]byte(contents)) {
				tables := map[string]*tableSnapshot{"function/teams": {Version: "same", content: content}}
				got, err := x.execute(t.Context(), &bundle{chunks: []sources.Chunk{{Text: []byte("a\n")}}, tableSnapshots: tables})
				if err != nil || !bytes.Equal(got.output.Text, content) {
					t.Fatalf("want %s, got %v, %v", content, got, err)
				}
			}
			x.conn.Close(nil)
			synctest.Wait()
		}
		if made != 4 {
			t.Errorf("the step was made %d times, want once and for three changes", made)
		}
	})
}
