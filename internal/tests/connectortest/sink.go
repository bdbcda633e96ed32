package connectortest

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// Sink is a place that a connector writes. It is empty at first, or doesn't exist yet.
type Sink struct {
	// Spec names the place as a job does.
	Spec *pb.Sink
	// Committed returns the rows that a reader of the place sees now, in any order. It returns no rows and no error if
	// the place doesn't exist.
	Committed func() ([]Row, error)
	// NoOffsets means that the place of a sink.Receiver can't store committed offsets, as with a webhook. Each row must then arrive
	// at least once, and no writer is fenced.
	NoOffsets bool
}

// TestSink checks a connector's sink, with one subtest for each invariant. The sink is a sink.Target or a
// sink.Receiver, as its endpoint.Output says. Both kinds must also fence writers, which a stream relies on.
func TestSink(t *testing.T, newSink func(testing.TB) Sink) { runAll(t, sinkChecks, newSink) }

var sinkChecks = []check[Sink]{
	{"a repeated commit adds nothing", checkRepeated},
	{"an interrupted commit can be repeated", checkInterrupted},
	{"two workers commit once", checkTwoAtOnce},
	{"a discarded job leaves all rows or none", checkDiscard},
	{"a second job adds its own rows", checkSecondJob},
	{"a fenced writer commits nothing", checkFence},
}

// Write commits rows to a sink as one job. It can serve as [Source.Append] for a connector that passes [TestSink].
func Write(t testing.TB, to *pb.Sink, rows []Row) {
	t.Helper()
	succeeds(t, "commit", newWriting(t, Sink{Spec: to}).prepare(rows)(t.Context()))
}

// result is the result of the suite's jobs.
var result = rowsBetween(1, 9)

// writing is a planned job with a sink. Each of its actions gets a new sink.Sink, as if it ran on another worker.
type writing struct {
	Sink
	t     testing.TB
	job   *workpb.JobContext
	sends bool // the sink is a sink.Receiver, and no sink.Target
}

func newWriting(t testing.TB, s Sink) *writing {
	t.Helper()
	fragments := []*workpb.Fragment{connector.RecordsFragment("rows", 1, 1, nil)}
	input := listed{listing: &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: columns, Fragments: fragments}}
	job := plan(t, copyJob(&pb.Source{Files: []string{"rows"}}, s.Spec), input)
	w := &writing{Sink: s, t: t, job: job, sends: endpoint.OutputOf(s.Spec).Commit == endpoint.Messages}
	_, stages := w.open().(sink.Target)
	_, receives := w.open().(sink.Receiver)
	if stages == w.sends || w.sends && !receives {
		t.Fatalf("broken invariant: a sink whose Output.Commit is Messages is a sink.Receiver, and any other is a sink.Target\ngot: %T", w.open())
	}
	return w
}

func (w *writing) open() sink.Sink { return connector.Env{}.SinkOf(w.job) }

func (w *writing) target() sink.Target { return w.open().(sink.Target) }

// prepare does all that precedes a commit of the rows, and returns the commit. A target also gets losing attempts.
func (w *writing) prepare(rows []Row) (commit func(context.Context) error) {
	w.t.Helper()
	if w.sends {
		return func(ctx context.Context) error {
			return sink.Send(ctx, smallEpochs{w.open().(sink.Receiver)}, newAttempt(), inputOf(rows))
		}
	}
	var files []*workpb.OutputFile
	for batch := range slices.Chunk(rows, 5) {
		w.finish(w.attempt(batch))
		files = append(files, w.finish(w.attempt(batch))...)
		w.attempt(rowsBetween(101, 103)).Abandon()
	}
	list, err := w.target().List(w.t.Context(), files)
	succeeds(w.t, "List", err)
	return func(ctx context.Context) error { return w.target().Place(ctx, list) }
}

// attempt begins an attempt, and writes rows in the form that the plan has chosen.
func (w *writing) attempt(rows []Row) sink.Writer {
	w.t.Helper()
	out, err := w.target().Begin(w.t.Context(), "worker", strings.ToLower(rand.Text()), nil)
	succeeds(w.t, "Begin", err)
	if _, isFolder := w.open().(sink.FileTarget); isFolder {
		err = format.Encode(w.t.Context(), newAttempt(), inputOf(rows), w.job.GetPlan().GetResultFormat(), format.EncoderOptions{}, out)
	} else {
		err = out.WriteRecords(batchOf(rows))
	}
	succeeds(w.t, "write an attempt's rows", err)
	return out
}

// finish ends an attempt, and returns its files.
func (w *writing) finish(out sink.Writer) (files []*workpb.OutputFile) {
	w.t.Helper()
	described, err := out.Finish()
	succeeds(w.t, "Finish", err)
	frames, err := output.Open(w.t.Context(), nil, described)
	succeeds(w.t, "open the result of Finish, which must come from sink.OutputOf", err)
	for all := bufio.NewReader(frames.Bytes()); ; {
		file := &workpb.OutputFile{}
		err := protodelim.UnmarshalFrom(all, file)
		if err == io.EOF {
			return files
		}
		succeeds(w.t, "read the result of Finish, which must come from sink.OutputOf", err)
		files = append(files, file)
	}
}

func (w *writing) committed() []Row {
	w.t.Helper()
	rows, err := w.Committed()
	succeeds(w.t, "Committed", err)
	if w.NoOffsets {
		return distinct(rows)
	}
	return rows
}

// smallEpochs makes sink.Send commit several times.
type smallEpochs struct{ sink.Receiver }

func (s smallEpochs) EpochRecords() int64 { return min(s.Receiver.EpochRecords(), 3) }

func newAttempt() *processor.Attempt {
	return &processor.Attempt{Read: func(int64, int64) {}, Status: func(string) {}, Reads: []processor.Read{{}}}
}

func batchOf(rows []Row) arrow.RecordBatch {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{
		{Name: "id", Type: arrow.PrimitiveTypes.Int64, Nullable: true}, {Name: "name", Type: arrow.BinaryTypes.String, Nullable: true},
	}, nil))
	for _, row := range rows {
		b.Field(0).(*array.Int64Builder).Append(row.ID)
		if row.Name == nil {
			b.Field(1).AppendNull()
		} else {
			b.Field(1).(*array.StringBuilder).Append(*row.Name)
		}
	}
	return b.NewRecordBatch()
}

func inputOf(rows []Row) processor.Input {
	records := func(yield func(arrow.RecordBatch, error) bool) { yield(batchOf(rows), nil) }
	part := processor.Part{Records: func(context.Context) processor.Records { return records }}
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{part}}
}

func checkRepeated(t testing.TB, newSink func(testing.TB) Sink) {
	w := newWriting(t, newSink(t))
	if !w.sends {
		marker, err := w.target().Mark(t.Context())
		succeeds(t, "Mark", err)
		if first := w.job.GetPlan().GetSinkMarker(); marker != first {
			t.Fatalf("broken invariant: every planner of a job gets the first marker\ngot %q after %q", marker, first)
		}
	}
	commit := w.prepare(result)
	wantRows(t, "no row is visible before the commit", w.committed(), nil)
	succeeds(t, "commit", commit(t.Context()))
	wantRows(t, "a commit shows exactly the rows of the winning attempts", w.committed(), result)
	succeeds(t, "repeat a commit that has succeeded", commit(t.Context()))
	wantRows(t, "a repeated commit adds nothing", w.committed(), result)
	if !w.sends {
		succeeds(t, "Discard after a commit", w.target().Discard(t.Context()))
		wantRows(t, "Discard leaves a finished commit alone", w.committed(), result)
	}
}

func checkSecondJob(t testing.TB, newSink func(testing.TB) Sink) {
	s := newSink(t)
	first := newWriting(t, s)
	commit := first.prepare(result)
	succeeds(t, "commit", commit(t.Context()))
	more := rowsBetween(9, 20)
	both := slices.Concat(result, more)
	second := newWriting(t, Sink{Spec: appending(s.Spec)})
	succeeds(t, "commit a second job", second.prepare(more)(t.Context()))
	wantRows(t, "a second job adds all its rows, and keeps the earlier ones", first.committed(), both)
	succeeds(t, "repeat a commit after another job's", commit(t.Context()))
	wantRows(t, "a commit that is repeated after another job's changes nothing", first.committed(), both)
}

// appending returns a copy of a sink that accepts a place with rows.
func appending(to *pb.Sink) *pb.Sink {
	to = proto.CloneOf(to)
	if endpoint.HasIfExists(to) {
		endpoint.SetIfExists(to, pb.IfExists_IF_EXISTS_APPEND)
	} else if to.GetFiles() != nil {
		to.Files.IfExists = pb.IfExists_IF_EXISTS_APPEND
	}
	return to
}

// fuse is a context that is cancelled once it has been asked a number of times whether it has ended.
type fuse struct {
	context.Context
	cancel func()
	left   atomic.Int64
}

func (f *fuse) burn() context.Context {
	if f.left.Add(-1) < 0 {
		f.cancel()
	}
	return f.Context
}

func (f *fuse) Done() <-chan struct{} { return f.burn().Done() }

func (f *fuse) Err() error { return f.burn().Err() }

// interruptCommits interrupts the commits of new jobs at ever later points, until one is not interrupted. It calls then
// after each of them.
func interruptCommits(t testing.TB, newSink func(testing.TB) Sink, then func(w *writing, commit func(context.Context) error, when string)) {
	for looks, interrupted := int64(0), true; interrupted; looks += 1 + looks/3 {
		w := newWriting(t, newSink(t))
		commit := w.prepare(result)
		ctx := &fuse{}
		ctx.Context, ctx.cancel = context.WithCancel(t.Context())
		ctx.left.Store(looks)
		err := commit(ctx)
		interrupted = ctx.Context.Err() != nil
		ctx.cancel()
		when := fmt.Sprintf(" (its context was cancelled after %d uses)", looks)
		if err == nil {
			wantRows(t, "a commit that returns no error is complete"+when, w.committed(), result)
		}
		then(w, commit, when)
	}
}

func checkInterrupted(t testing.TB, newSink func(testing.TB) Sink) {
	interruptCommits(t, newSink, func(w *writing, commit func(context.Context) error, when string) {
		succeeds(t, "repeat an interrupted commit"+when, commit(t.Context()))
		wantRows(t, "an interrupted commit that is repeated has each row once"+when, w.committed(), result)
	})
}

func checkTwoAtOnce(t testing.TB, newSink func(testing.TB) Sink) {
	for range 3 {
		w := newWriting(t, newSink(t))
		commit := w.prepare(result)
		var workers sync.WaitGroup
		for range 2 {
			workers.Go(func() { _ = commit(t.Context()) }) // either may fail, and the job then tries again
		}
		workers.Wait()
		succeeds(t, "repeat a commit that two workers ran at once", commit(t.Context()))
		wantRows(t, "a commit that two workers run at once has each row once", w.committed(), result)
	}
}

func checkDiscard(t testing.TB, newSink func(testing.TB) Sink) {
	w := newWriting(t, newSink(t))
	if w.sends {
		t.Skip("a sink.Receiver can't take rows back")
	}
	commit := w.prepare(result)
	succeeds(t, "Discard", w.target().Discard(t.Context()))
	succeeds(t, "repeat Discard", w.target().Discard(t.Context()))
	_ = commit(t.Context()) // a delayed worker; only its effect counts
	wantRows(t, "a job that is discarded before its commit leaves no rows, even if a delayed worker calls Place", w.committed(), nil)
	interruptCommits(t, newSink, func(w *writing, _ func(context.Context) error, when string) {
		succeeds(t, "Discard after an interrupted commit"+when, w.target().Discard(t.Context()))
		if got := w.committed(); len(got) > 0 {
			wantRows(t, "an interrupted commit that is discarded leaves all rows or none"+when, got, result)
		}
	})
}

func checkFence(t testing.TB, newSink func(testing.TB) Sink) {
	w := newWriting(t, newSink(t))
	if w.NoOffsets {
		t.Skip("a sink without committed offsets fences no writer")
	}
	// A target gets Fence and Commit only from a stream, which has no staging area.
	if !w.sends {
		succeeds(t, "Discard", w.target().Discard(t.Context()))
		w.job.Spec.Follow = &pb.Follow{}
		w.job.Plan.SinkMarker = ""
	}
	wantOffsets := func(method string, read func(context.Context) ([]byte, error), want string) {
		t.Helper()
		got, err := read(t.Context())
		succeeds(t, method, err)
		if string(got) != want {
			t.Fatalf("broken invariant: %s returns the last committed offsets\ngot %q, want %q", method, got, want)
		}
	}
	commit := func(to sink.Sink, rows []Row, offsets string) error {
		return to.Commit(t.Context(), &sink.Results{Records: []arrow.RecordBatch{batchOf(rows)}}, []byte(offsets))
	}
	old, next := w.open(), w.open()
	defer old.Close()
	defer next.Close()
	wantOffsets("Fence", old.Fence, "")
	succeeds(t, "Commit", commit(old, result[:2], `{"records":2}`))
	wantOffsets("Last", next.Last, `{"records":2}`)
	succeeds(t, "Commit after another's Last, which must not fence", commit(old, result[2:4], `{"records":4}`))
	wantOffsets("Fence", next.Fence, `{"records":4}`)
	if commit(old, rowsBetween(101, 103), `{"records":6}`) == nil {
		t.Fatalf("broken invariant: the Commit of a fenced writer fails")
	}
	succeeds(t, "Commit", commit(next, result[4:], `{"records":8}`))
	wantOffsets("Last", next.Last, `{"records":8}`)
	wantRows(t, "a fenced writer commits nothing", w.committed(), result)
}
