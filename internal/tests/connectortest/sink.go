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
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file checks a connector's sink. There are two kinds of sink. A staged target collects the outputs of attempts in
// a staging area, and later commits the accepted ones atomically. An unstaged target, here called a receiver, is sent
// its rows in epochs, and stores offsets so that a repeated send can skip what has arrived.
//
// sinkJob.prepareCommit hides that difference. The checks then repeat, interrupt or race the commit, and compare the
// visible rows with the expected ones.

// Sink is a destination that a connector writes to, such as a table. It is empty at first, or doesn't exist yet.
type Sink struct {
	// Spec names the destination as a job does.
	Spec *pb.Sink
	// ReadCommitted returns the rows that a reader of the destination sees now, in any order. It returns no rows and no
	// error if the destination doesn't exist.
	ReadCommitted func() ([]Row, error)
	// CannotStoreOffsets means that the destination of a sink.UnstagedTarget can't store committed offsets, as with a
	// webhook. Each row must then arrive at least once, and no writer is fenced.
	CannotStoreOffsets bool
}

// TestSink checks a connector's sink, with one subtest for each invariant. The sink is a sink.StagedTarget or a
// sink.UnstagedTarget, as its connectorspec.OutputTraits says. Both kinds must also fence writers, which a stream
// relies on.
func TestSink(t *testing.T, newSink func(testing.TB) Sink) { runChecks(t, sinkChecks, newSink) }

var sinkChecks = []invariantCheck[Sink]{
	{"a repeated commit adds nothing", checkCommitIsIdempotent},
	{"an interrupted commit can be repeated", checkInterruptedCommit},
	{"two workers commit once", checkConcurrentCommits},
	{"a discarded job leaves all rows or none", checkDiscardIsAtomic},
	{"a second job adds its own rows", checkSecondJobAppends},
	{"a fenced writer commits nothing", checkWriterFencing},
}

// WriteRows commits rows to a sink as one job. It can serve as [Source.Append] for a connector that passes [TestSink].
func WriteRows(t testing.TB, to *pb.Sink, rows []Row) {
	t.Helper()
	mustSucceed(t, "commit", newSinkJob(t, Sink{Spec: to}).prepareCommit(rows)(t.Context()))
}

// jobResultRows is the result of the suite's jobs.
var jobResultRows = rowsInIDRange(1, 9)

// sinkJob is a planned job with a sink. Each of its actions gets a new sink.Sink, as if it ran on another worker.
type sinkJob struct {
	Sink
	t          testing.TB
	job        *workpb.JobContext
	isReceiver bool // the sink is a sink.UnstagedTarget, rather than a sink.StagedTarget
}

func newSinkJob(t testing.TB, s Sink) *sinkJob {
	t.Helper()
	fragments := []*workpb.Fragment{connector.NewRecordsFragment("rows", 1, 1, nil)}
	input := prelistedSource{listing: &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: rowColumns, Fragments: fragments}}
	job := planJob(t, copyJobSpec(&pb.Source{Files: []string{"rows"}}, s.Spec), input)
	j := &sinkJob{Sink: s, t: t, job: job, isReceiver: connectorspec.TraitsForSink(s.Spec).CommitMode == connectorspec.SendMessages}
	_, stages := j.openSink().(sink.StagedTarget)
	_, receives := j.openSink().(sink.UnstagedTarget)
	if stages == j.isReceiver || j.isReceiver && !receives {
		t.Fatalf("broken invariant: a sink whose CommitMode is SendMessages is a sink.UnstagedTarget, and any other is a sink.StagedTarget\ngot: %T", j.openSink())
	}
	return j
}

func (j *sinkJob) openSink() sink.Sink { return connector.Env{}.NewSink(j.job) }

func (j *sinkJob) openTarget() sink.StagedTarget { return j.openSink().(sink.StagedTarget) }

// prepareCommit does all that precedes a commit of the rows, and returns the commit. For a staged target, each batch
// has a losing, a winning and an abandoned attempt, of which only the winner's rows may become visible.
func (j *sinkJob) prepareCommit(rows []Row) (commit func(context.Context) error) {
	j.t.Helper()
	if j.isReceiver {
		return func(ctx context.Context) error {
			return sink.Send(ctx, smallEpochReceiver{j.openSink().(sink.UnstagedTarget)}, newAttempt(), toProcessorInput(rows))
		}
	}

	var files []*workpb.OutputFile
	for batch := range slices.Chunk(rows, 5) {
		j.finishAttempt(j.writeAttempt(batch))
		files = append(files, j.finishAttempt(j.writeAttempt(batch))...)
		j.writeAttempt(rowsInIDRange(101, 103)).Abandon()
	}
	list, err := j.openTarget().PlanCommit(j.t.Context(), files)
	mustSucceed(j.t, "PlanCommit", err)
	return func(ctx context.Context) error { return j.openTarget().ApplyCommit(ctx, list) }
}

// writeAttempt begins an attempt, and writes rows in the format that the plan has chosen.
func (j *sinkJob) writeAttempt(rows []Row) sink.AttemptWriter {
	j.t.Helper()
	out, err := j.openTarget().Begin(j.t.Context(), "worker", strings.ToLower(rand.Text()), nil)
	mustSucceed(j.t, "Begin", err)
	if _, isFolder := j.openSink().(sink.OutputFolder); isFolder {
		err = format.Encode(j.t.Context(), newAttempt(), toProcessorInput(rows),
			j.job.GetPlan().GetResultFormat(), format.EncoderOptions{}, out)
	} else {
		err = out.WriteRecords(toRecordBatch(rows))
	}
	mustSucceed(j.t, "write an attempt's rows", err)
	return out
}

// finishAttempt ends an attempt, and returns its files.
func (j *sinkJob) finishAttempt(out sink.AttemptWriter) (files []*workpb.OutputFile) {
	j.t.Helper()
	described, err := out.Finish()
	mustSucceed(j.t, "Finish", err)
	frames, err := jobdata.Open(j.t.Context(), nil, described)
	mustSucceed(j.t, "open the result of Finish, which must come from sink.EncodeOutputFiles", err)
	for all := bufio.NewReader(frames.ContentReader()); ; {
		file := &workpb.OutputFile{}
		err := protodelim.UnmarshalFrom(all, file)
		if err == io.EOF {
			return files
		}
		mustSucceed(j.t, "read the result of Finish, which must come from sink.EncodeOutputFiles", err)
		files = append(files, file)
	}
}

func (j *sinkJob) committedRows() []Row {
	j.t.Helper()
	rows, err := j.ReadCommitted()
	mustSucceed(j.t, "ReadCommitted", err)
	if j.CannotStoreOffsets {
		return distinctRows(rows)
	}
	return rows
}

// smallEpochReceiver makes sink.Send commit several times.
type smallEpochReceiver struct{ sink.UnstagedTarget }

func (s smallEpochReceiver) MaxEpochRecords() int64 {
	return min(s.UnstagedTarget.MaxEpochRecords(), 3)
}

func newAttempt() *processor.Attempt {
	return &processor.Attempt{ReportRead: func(int64, int64) {}, SetStatus: func(string) {}, UpstreamInputs: []processor.UpstreamInput{{}}}
}

func toRecordBatch(rows []Row) arrow.RecordBatch {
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

func toProcessorInput(rows []Row) processor.Input {
	records := func(yield func(arrow.RecordBatch, error) bool) { yield(toRecordBatch(rows), nil) }
	part := processor.Part{Records: func(context.Context) processor.Records { return records }}
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{part}}
}

func checkCommitIsIdempotent(t testing.TB, newSink func(testing.TB) Sink) {
	job := newSinkJob(t, newSink(t))
	if !job.isReceiver {
		marker, err := job.openTarget().CreateStaging(t.Context())
		mustSucceed(t, "CreateStaging", err)
		if first := job.job.GetPlan().GetSinkMarker(); marker != first {
			t.Fatalf("broken invariant: every planner of a job gets the first marker\ngot %q after %q", marker, first)
		}
	}

	commit := job.prepareCommit(jobResultRows)
	wantRows(t, "no row is visible before the commit", job.committedRows(), nil)
	mustSucceed(t, "commit", commit(t.Context()))
	wantRows(t, "a commit shows exactly the rows of the winning attempts", job.committedRows(), jobResultRows)
	mustSucceed(t, "repeat a commit that has succeeded", commit(t.Context()))
	wantRows(t, "a repeated commit adds nothing", job.committedRows(), jobResultRows)
	if !job.isReceiver {
		mustSucceed(t, "Discard after a commit", job.openTarget().Discard(t.Context()))
		wantRows(t, "Discard leaves a finished commit alone", job.committedRows(), jobResultRows)
	}
}

func checkSecondJobAppends(t testing.TB, newSink func(testing.TB) Sink) {
	s := newSink(t)
	first := newSinkJob(t, s)
	commit := first.prepareCommit(jobResultRows)
	mustSucceed(t, "commit", commit(t.Context()))
	more := rowsInIDRange(9, 20)
	both := slices.Concat(jobResultRows, more)
	second := newSinkJob(t, Sink{Spec: withAppendMode(s.Spec)})
	mustSucceed(t, "commit a second job", second.prepareCommit(more)(t.Context()))
	wantRows(t, "a second job adds all its rows, and keeps the earlier ones", first.committedRows(), both)
	mustSucceed(t, "repeat a commit after another job's", commit(t.Context()))
	wantRows(t, "a commit that is repeated after another job's changes nothing", first.committedRows(), both)
}

// withAppendMode returns a copy of a sink that accepts a destination that already has rows.
func withAppendMode(to *pb.Sink) *pb.Sink {
	to = proto.CloneOf(to)
	if connectorspec.SupportsIfExists(to) {
		connectorspec.SetIfExists(to, pb.IfExists_IF_EXISTS_APPEND)
	} else if to.GetFiles() != nil {
		to.Files.IfExists = pb.IfExists_IF_EXISTS_APPEND
	}
	return to
}

// countdownContext is a context that is cancelled after a number of calls of Done or Err. This interrupts a commit at a
// chosen point without depending on timing.
type countdownContext struct {
	context.Context
	cancel           func()
	pollsUntilCancel atomic.Int64
}

func (c *countdownContext) countPoll() context.Context {
	if c.pollsUntilCancel.Add(-1) < 0 {
		c.cancel()
	}
	return c.Context
}

func (c *countdownContext) Done() <-chan struct{} { return c.countPoll().Done() }

func (c *countdownContext) Err() error { return c.countPoll().Err() }

// interruptCommits interrupts the commits of new jobs at ever later points, until one is not interrupted. It calls then
// after each of them.
func interruptCommits(
	t testing.TB, newSink func(testing.TB) Sink, then func(job *sinkJob, commit func(context.Context) error, when string),
) {
	for polls, interrupted := int64(0), true; interrupted; polls += 1 + polls/3 {
		job := newSinkJob(t, newSink(t))

		commit := job.prepareCommit(jobResultRows)
		ctx := &countdownContext{}
		ctx.Context, ctx.cancel = context.WithCancel(t.Context())
		ctx.pollsUntilCancel.Store(polls)
		err := commit(ctx)
		interrupted = ctx.Context.Err() != nil
		ctx.cancel()
		when := fmt.Sprintf(" (its context was cancelled after %d uses)", polls)
		if err == nil {
			wantRows(t, "a commit that returns no error is complete"+when, job.committedRows(), jobResultRows)
		}
		then(job, commit, when)
	}
}

func checkInterruptedCommit(t testing.TB, newSink func(testing.TB) Sink) {
	interruptCommits(t, newSink, func(job *sinkJob, commit func(context.Context) error, when string) {
		mustSucceed(t, "repeat an interrupted commit"+when, commit(t.Context()))
		wantRows(t, "an interrupted commit that is repeated has each row once"+when, job.committedRows(), jobResultRows)
	})
}

func checkConcurrentCommits(t testing.TB, newSink func(testing.TB) Sink) {
	for range 3 {
		job := newSinkJob(t, newSink(t))
		commit := job.prepareCommit(jobResultRows)
		var workers sync.WaitGroup
		for range 2 {
			workers.Go(func() { _ = commit(t.Context()) }) // either may fail, and the job then tries again
		}
		workers.Wait()
		mustSucceed(t, "repeat a commit that two workers ran at once", commit(t.Context()))
		wantRows(t, "a commit that two workers run at once has each row once", job.committedRows(), jobResultRows)
	}
}

func checkDiscardIsAtomic(t testing.TB, newSink func(testing.TB) Sink) {
	job := newSinkJob(t, newSink(t))
	if job.isReceiver {
		t.Skip("a sink.UnstagedTarget can't take rows back")
	}

	commit := job.prepareCommit(jobResultRows)
	mustSucceed(t, "Discard", job.openTarget().Discard(t.Context()))
	mustSucceed(t, "repeat Discard", job.openTarget().Discard(t.Context()))
	_ = commit(t.Context()) // a delayed worker; only its effect counts
	wantRows(t, "a job that is discarded before its commit leaves no rows, even if a delayed worker calls ApplyCommit", job.committedRows(), nil)
	interruptCommits(t, newSink, func(job *sinkJob, _ func(context.Context) error, when string) {
		mustSucceed(t, "Discard after an interrupted commit"+when, job.openTarget().Discard(t.Context()))
		if got := job.committedRows(); len(got) > 0 {
			wantRows(t, "an interrupted commit that is discarded leaves all rows or none"+when, got, jobResultRows)
		}
	})
}

func checkWriterFencing(t testing.TB, newSink func(testing.TB) Sink) {
	job := newSinkJob(t, newSink(t))
	if job.CannotStoreOffsets {
		t.Skip("a sink without committed offsets fences no writer")
	}
	// A target gets Fence and Commit only from a stream, which has no staging area.
	if !job.isReceiver {
		mustSucceed(t, "Discard", job.openTarget().Discard(t.Context()))
		job.job.Spec.Follow = &pb.Follow{}
		job.job.Plan.SinkMarker = ""
	}

	wantOffsets := func(method string, read func(context.Context) ([]byte, error), want string) {
		t.Helper()
		got, err := read(t.Context())
		mustSucceed(t, method, err)
		if string(got) != want {
			t.Fatalf("broken invariant: %s returns the last committed offsets\ngot %q, want %q", method, got, want)
		}
	}
	commit := func(to sink.Sink, rows []Row, offsets string) error {
		return to.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{toRecordBatch(rows)}}, []byte(offsets))
	}

	// The old writer can commit until the next one calls Fence. Merely reading the offsets must not fence it.
	old, next := job.openSink(), job.openSink()
	defer old.Close()
	defer next.Close()

	wantOffsets("Fence", old.Fence, "")
	mustSucceed(t, "Commit", commit(old, jobResultRows[:2], `{"records":2}`))
	wantOffsets("LastOffsets", next.LastOffsets, `{"records":2}`)
	mustSucceed(t, "Commit after another's LastOffsets, which must not fence", commit(old, jobResultRows[2:4], `{"records":4}`))

	wantOffsets("Fence", next.Fence, `{"records":4}`)
	if commit(old, rowsInIDRange(101, 103), `{"records":6}`) == nil {
		t.Fatalf("broken invariant: the Commit of a fenced writer fails")
	}
	mustSucceed(t, "Commit", commit(next, jobResultRows[4:], `{"records":8}`))
	wantOffsets("LastOffsets", next.LastOffsets, `{"records":8}`)
	wantRows(t, "a fenced writer commits nothing", job.committedRows(), jobResultRows)
}
