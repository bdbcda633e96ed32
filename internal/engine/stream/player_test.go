//go:build cgo

package stream_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the core's connector
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	_ "github.com/millrace/millrace/worker/drivers/all" // the other connectors
)

// record is a record of a fragment, with its time and its key.
type record struct {
	at  int // in seconds
	key string
}

func (r record) line() string {
	return fmt.Sprintf(`{"ts":"%s","pad":"x","key":"%s"}`+"\n", time.Unix(int64(r.at), 0).UTC().Format("2006-01-02 15:04:05"), r.key)
}

// replayableSource is a test source that acts like a Kafka topic. It can be read again from any position, and divides
// the records into different chunks each time.
type replayableSource struct {
	fragments map[string][]record
	sample    []byte // if set, Sample returns this instead of the first records
	seed      uint64
	runs      atomic.Uint64
	// moreFields, if set, returns further members for a record's object, each after a comma.
	moreFields func(record) string
}

func (l *replayableSource) line(r record) string {
	if l.moreFields == nil {
		return r.line()
	}
	return strings.TrimSuffix(r.line(), "}\n") + l.moreFields(r) + "}\n"
}

func (l *replayableSource) Sample(context.Context, sources.SampleCheck) ([]byte, string, error) {
	if l.sample != nil {
		return l.sample, "", nil
	}
	var text []byte
	for _, name := range slices.Sorted(maps.Keys(l.fragments)) {
		text = append(text, l.line(l.fragments[name][0])...)
	}
	return text, "", nil
}

func (l *replayableSource) Since(context.Context, time.Time) (sources.Positions, error) {
	return nil, nil
}

func (l *replayableSource) Run(ctx context.Context, _ sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	at, random := sources.Positions{}, rand.New(rand.NewPCG(l.seed, l.runs.Add(1)))
	for name := range l.fragments {
		at[name] = from[name]
		to.MarkHasInput(name)
	}
	for len(at) > 0 {
		for _, name := range slices.Sorted(maps.Keys(at)) {
			records := l.fragments[name][at[name]:]
			n := min(random.IntN(20), len(records))
			p := sources.Chunk{Fragment: name, DisplayName: name, From: at[name], To: at[name] + int64(n), ProducedAt: time.Now()}
			for i, r := range records[:n] {
				p.Text, p.MessageEnds = append(p.Text, l.line(r)...), append(p.MessageEnds, sources.MessageEnd{Bytes: len(l.line(r)), Position: p.From + int64(i) + 1})
			}
			if n > 0 {
				if err := to.Put(ctx, p); err != nil {
					return err
				}
			}
			if at[name] = p.To; n == len(records) {
				to.MarkIdle(name)
				delete(at, name)
			}
		}
	}
	return nil
}

// flakyTable is a sink that fails at random, either before or after it has committed.
type flakyTable struct {
	lock    sync.Mutex
	rows    []row
	offsets []byte
	owner   int
	random  *rand.Rand
	fails   float64
}

type row struct {
	T   string
	Key string
	N   int
}

type flakyTableWriter struct {
	*flakyTable
	sink.RejectHandler
	number int
}

// rejectedKey is the key of the rows that a flakyTable refuses.
const rejectedKey = "rejected"

var errBroken = errors.New("the connection broke")

func (w *flakyTableWriter) LastOffsets(context.Context) ([]byte, error) { return w.offsets, nil }

func (*flakyTableWriter) Check(context.Context) error { return nil }

func (w *flakyTableWriter) Fence(context.Context) ([]byte, error) {
	w.lock.Lock()
	defer w.lock.Unlock()
	w.owner++
	w.number = w.owner
	return w.offsets, nil
}

func (w *flakyTableWriter) Commit(_ context.Context, r *sink.EpochResults, offsets []byte) error {
	w.lock.Lock()
	defer w.lock.Unlock()
	if w.number != w.owner || w.random.Float64() < w.fails/2 {
		return errBroken
	}
	for _, batch := range r.Records {
		var text bytes.Buffer
		encoder, err := format.NewEncoder(pb.Format_FORMAT_JSON, &text, batch.Schema(), format.EncoderOptions{})
		if err == nil {
			err = errors.Join(encoder.Write(batch), encoder.Close())
		}
		if err != nil {
			return err
		}
		for d := json.NewDecoder(&text); d.More(); {
			var next row
			if err := d.Decode(&next); err != nil {
				return err
			}
			if next.Key != rejectedKey {
				w.rows = append(w.rows, next)
			} else if err := w.Reject(fmt.Append(nil, next), "refused"); err != nil {
				return err
			}
		}
	}
	offsets, err := r.FinalOffsets(offsets)
	if err != nil {
		return err
	}
	w.offsets = slices.Clone(offsets)
	if w.random.Float64() < w.fails/2 {
		return errBroken
	}
	return nil
}

func (w *flakyTableWriter) Close() error { return nil }

// memoryOutput is an output in memory.
type memoryOutput struct {
	processor.Output
	bytes.Buffer
}

func (b *memoryOutput) Write(p []byte) (int, error) { return b.Buffer.Write(p) }

// leaseRunner runs a streaming query over a test log, one lease at a time. It loses some checkpoints, as if their
// worker had died.
type leaseRunner struct {
	t          testing.TB
	random     *rand.Rand
	fails      float64
	step       processor.Step
	newStep    func() processor.Step
	checkpoint []byte
	late       int64
	leases     int64 // the number of finished leases
	ended      bool
	notes      []*pb.Note
}

// runToEnd runs a query over a log until it ends, and returns how many records were late.
func runToEnd(t testing.TB, query string, follow *pb.Follow, input sources.Source, from *replayableSource, to *flakyTable) (late int64) {
	p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, query, follow, input, from, to)
	for !p.ended {
		p.runLease()
	}
	return p.late
}

func newLeaseRunner(t testing.TB, job *workpb.JobContext, query string, follow *pb.Follow, input sources.Source, from *replayableSource, to *flakyTable, options ...func(*stream.Deps)) *leaseRunner {
	deps := stream.Deps{
		CheckpointInterval: time.Duration(to.random.IntN(30)) * time.Millisecond,
		OpenSource:         func(context.Context) (sources.Source, error) { return input, nil },
		OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: to}, nil },
	}
	for _, set := range options {
		set(&deps)
	}
	p := &leaseRunner{t: t, random: to.random, fails: to.fails, newStep: planStream(t, job, query, follow, from, deps)}
	p.step = p.newStep()
	return p
}

// planStream plans a query over an unbounded JSON input, and returns a function that makes the stream's step.
func planStream(t testing.TB, job *workpb.JobContext, query string, follow *pb.Follow, from sources.Source, deps stream.Deps) func() processor.Step {
	engine := sql.NewEngine(sql.Options{MinIdleInstances: stream.SQLEngineInstances})
	t.Cleanup(func() { engine.Close() })
	source := job.GetSpec().GetSource()
	if source == nil {
		source = &pb.Source{Files: []string{"input"}, Format: pb.Format_FORMAT_JSON}
	}
	// Clear the window options, because a query without windows refuses them.
	if windowed, _ := regexp.MatchString(`time_bucket|session_|DISTINCT.*ORDER BY`, query); !windowed {
		follow = proto.CloneOf(follow)
		follow.Late, follow.Idle, follow.KeepLate = nil, nil, false
	}
	job.Spec = &pb.JobSpec{Source: source, Follow: follow, StartAfter: job.GetSpec().GetStartAfter(), Tables: job.GetSpec().GetTables(), Bookmark: job.GetSpec().GetBookmark(), TimeZone: job.GetSpec().GetTimeZone()}
	job.Spec.IfChanged = []pb.IfChanged{pb.IfChanged_IF_CHANGED_KEEP}
	for stage := range strings.SplitSeq(query, ";") {
		job.Spec.Stages = append(job.Spec.Stages, stageOf(stage))
	}
	plan, err := planner.Plan(t.Context(), job, planner.Deps{BookmarkStore: deps.Store, LoadPreviousStreamPlan: stream.LoadPreviousPlan, OpenSQL: engine.AcquirePlanner, SampleStreamStart: func(ctx context.Context, _ *pb.JobSpec, _ planner.SampleHooks) (*planner.StreamStart, error) {
		text, _, err := from.Sample(ctx, func([]byte, string) bool { return true })
		if err != nil {
			return nil, err
		}
		path := filepath.Join(t.TempDir(), "start")
		return &planner.StreamStart{SamplePath: path}, os.WriteFile(path, text, 0o600)
	}})
	if err != nil {
		t.Fatal(err)
	}
	job.Plan = plan
	if err := planner.VerifyStage(t.Context(), &workpb.JobContext{Spec: job.Spec, Plan: &workpb.Plan{}, Stage: plan.GetStages()[0]}, planner.Deps{OpenSQL: engine.AcquirePlanner}); err != nil {
		t.Fatal(err)
	}
	deps.ReplanForColumns = func(ctx context.Context, columns []*workpb.Column) (*workpb.Plan, []string, error) {
		return planner.ReplanForNewColumns(ctx, job, columns, planner.Deps{OpenSQL: engine.AcquirePlanner})
	}
	deps.MakeStep = func(s *workpb.Step) (processor.Step, error) {
		if s.GetPython() != nil {
			return processor.StepFunc(randomStatefulFunc), nil
		}
		if s.GetRead() != nil {
			return format.NewReadStep(s.GetRead()), nil
		}
		if s.GetSql() == nil {
			return nil, fmt.Errorf("no step %v", s)
		}
		return engine.NewStep(s.GetSql(), nil), nil
	}
	return func() processor.Step { return stream.New(plan.GetStages()[0].GetSteps()[0].GetStream(), job, deps) }
}

// runLease runs the stream to the next checkpoint.
func (p *leaseRunner) runLease() {
	var counted, deadLettered int64
	ended := false
	a := attempt(p.leases, 1+uint32(p.random.IntN(6)))
	a.MarkLastBatch, a.AddToCounter = func() { ended = true }, func(name string, n int64) { counted += n }
	a.SkipBadRecord = func(*processor.BadRecord) error { deadLettered++; return nil }
	a.LogNote = func(n *pb.Note) { p.notes = append(p.notes, n) }
	in := checkpointOf(p.checkpoint)
	out := &memoryOutput{}
	switch err := p.step.Run(p.t.Context(), a, in, out); {
	case err != nil && !errors.Is(err, errBroken):
		p.t.Fatal(err)
	case err != nil:
	case !ended && p.random.Float64() < p.fails: // lose the checkpoint, as if the worker died before reporting it
		p.closeStep()
		p.step = p.newStep()
	default:
		if deadLettered != counted {
			p.t.Errorf("%d records were late, and %d were dead-lettered", counted, deadLettered)
		}
		p.checkpoint, p.late, p.leases, p.ended = out.Bytes(), p.late+counted, p.leases+1, ended
	}
}

// closeStep closes the step, and with it the driver that waits for its next lease.
func (p *leaseRunner) closeStep() {
	if err := p.step.Close(); err != nil {
		p.t.Fatal(err)
	}
}

// randomLog makes a test log with a few fragments. Event times increase at a different rate in each fragment, and are
// out of order by at most jitter seconds.
func randomLog(r *rand.Rand, jitter int) *replayableSource {
	l := &replayableSource{fragments: map[string][]record{}, seed: r.Uint64()}
	for f := range 1 + r.IntN(4) {
		at, records := 1_500_000_000+r.IntN(50), []record{}
		for range 1 + r.IntN(400) {
			at += r.IntN(3)
			records = append(records, record{at - r.IntN(jitter+1), string(rune('a' + r.IntN(3)))})
		}
		l.fragments[fmt.Sprint("f", f)] = records
	}
	return l
}

// jsonTimeLayout is how a TIMESTAMP is written in JSON.
const jsonTimeLayout = "2006-01-02T15:04:05"

// counts returns the expected result: the number of records for each key in each ten-second window.
func (l *replayableSource) counts() map[row]int {
	all := map[row]int{}
	for _, records := range l.fragments {
		for _, r := range records {
			start := r.at - (r.at-946857600)%10 // windows are aligned to 2000-01-03
			all[row{T: time.Unix(int64(start), 0).UTC().Format(jsonTimeLayout), Key: r.key}]++
		}
	}
	return all
}

// missingIn returns how many records are missing from the windows' counts. It fails the test if a window occurs
// twice.
func (l *replayableSource) missingIn(t *testing.T, rows []row) int64 {
	want, missing := l.counts(), 0
	for _, got := range rows {
		of := row{T: got.T, Key: got.Key}
		n, known := want[of]
		if !known || got.N > n {
			t.Errorf("%+v was told, and there are %d, or it was told twice", got, n)
		}
		delete(want, of)
		missing += n - got.N
	}
	for _, n := range want {
		missing += n
	}
	return int64(missing)
}
