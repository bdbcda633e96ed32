package attempt

import (
	"context"
	"errors"
	"fmt"
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the core's connector
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// stepFunc turns a function into a step. The function receives the attempt.
type stepFunc func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error

func (f stepFunc) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	return f(ctx, a, in, out)
}

func (stepFunc) Close() error { return nil }

// runnerFixture is a runner with 4 slots and 400 bytes of memory. Each test supplies its own steps for Go functions.
// The steps for commands and encodings are the real ones.
type runnerFixture struct {
	*Runner
	*testing.T
	stepsByFunction map[string]processor.Step
	progress        ProgressTracker
	lastLeaseNumber uint64
}

func newRunnerFixture(t *testing.T) *runnerFixture {
	t.Helper()
	folder, err := temp.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	b := &runnerFixture{T: t, stepsByFunction: map[string]processor.Step{}}
	b.Runner = NewRunner(Config{
		WorkerName: "w", Slots: 4, MemoryBytes: 400, Store: store.NewMemory(), TempFolder: folder,
		PlanJob: func(context.Context, *workpb.JobContext, *uploads.JobFiles, *workpb.Lease, func([]*pb.Note)) (*workpb.Plan, error) {
			return &workpb.Plan{Notes: []*pb.Note{{Text: "planned"}}, Stages: []*workpb.StagePlan{{}}}, nil
		},
		NewStep: b.newStep,
	})
	t.Cleanup(func() {
		if err := errors.Join(b.Close(), folder.Close()); err != nil {
			t.Error(err)
		}
	})
	return b
}

func (b *runnerFixture) newStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Commit:
		return sink.BookmarkCommitter{NewSink: connector.Env{}.NewSink}.NewCommitStep(job, p.Commit), nil
	case *workpb.Step_Command:
		return command.New(p.Command, nil), nil
	case *workpb.Step_Encode:
		return format.NewEncodeStep(p.Encode), nil
	}
	if s := b.stepsByFunction[step.GetFunction().GetName()]; s != nil {
		return s, nil
	}
	return nil, processor.Fatal("no step %s", step)
}

func commandStep(argv ...string) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{Argv: argv, Options: &pb.CommandOptions{
		InputFormat: pb.Format_FORMAT_LINES, OutputFormat: pb.Format_FORMAT_LINES,
	}}}}
}

func functionStep(name string) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Function{Function: &workpb.FunctionStep{Name: name}}}
}

// newJobContext returns a job over the lines a and b, with one stage that has the given steps.
func newJobContext(steps ...*workpb.Step) *workpb.JobContext {
	c := &workpb.JobContext{
		Job: 1, JobId: "job-1", Spec: &pb.JobSpec{Source: &pb.Source{Records: []string{"a", "b"}}},
		Plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES},
		Stage: &workpb.StagePlan{
			Name: "mill", Steps: steps, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, InputFormat: pb.Format_FORMAT_LINES,
		},
	}
	c.Digest = fmt.Sprint(steps)
	return c
}

// runLease runs a lease of the next batch.
func (b *runnerFixture) runLease(c *workpb.JobContext, change ...func(*workpb.Lease)) *workpb.Outcome {
	b.Helper()
	return b.runLeaseWithContext(b.Context(), c, change...)
}

func (b *runnerFixture) runLeaseWithContext(ctx context.Context, c *workpb.JobContext, change ...func(*workpb.Lease)) *workpb.Outcome {
	b.Helper()
	b.lastLeaseNumber++
	lease := &workpb.Lease{
		Fence: &workpb.Fence{LogId: 7, Term: 1, LeaseNumber: b.lastLeaseNumber}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS,
		Range: &pb.Range{Job: 1, Stage: 1, From: 10, To: 12}, Batch: 3, Attempt: 2,
		Splits: []*workpb.Split{{From: 0, To: 2, Source: &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 2}}},
	}
	for _, f := range change {
		f(lease)
	}
	b.progress = ProgressTracker{}
	o := b.Runner.Run(ctx, lease, c, &b.progress)
	if o.GetFence() != lease.GetFence() || o.GetRange() != lease.GetRange() || o.GetKind() != lease.GetKind() || o.GetElapsed() == nil {
		b.Errorf("the outcome %v is not of lease %v", o, lease.GetFence())
	}
	return o
}

// withUpstreamInputs makes a lease read the given outputs instead of the source.
func withUpstreamInputs(kind pb.LeaseKind, inputs ...*workpb.Output) func(*workpb.Lease) {
	return func(l *workpb.Lease) { l.Kind, l.Splits, l.Inputs = kind, nil, inputs }
}

func (b *runnerFixture) requireDone(o *workpb.Outcome) *workpb.Output {
	b.Helper()
	if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE {
		b.Fatalf("the outcome is %v", o)
	}
	return o.GetOutput()
}

// readOutputs returns the text of the given outputs.
func (b *runnerFixture) readOutputs(outputs ...*workpb.Output) string {
	b.Helper()
	r, err := exchange.ToInputParts(b.Store, outputs)[0].OpenText(b.Context())
	if err != nil {
		b.Fatal(err)
	}
	defer r.Close()
	text, err := io.ReadAll(r)
	if err != nil {
		b.Fatal(err)
	}
	return string(text)
}

// expectNoLeftovers checks that attempts have left nothing in the store or the temporary folder.
func (b *runnerFixture) expectNoLeftovers() {
	b.Helper()
	entries, _ := os.ReadDir(b.TempFolder.Path())
	if len(entries) != 1 { // only the folder's lock file remains
		b.Errorf("left are the files %v", entries)
	}
	for object := range b.Store.List(b.Context(), "", "") {
		b.Errorf("left is the object %v", object)
	}
}

func TestProcessLease_RunsStepsAndCountsRecords(t *testing.T) {
	b := newRunnerFixture(t)
	o := b.runLease(newJobContext(commandStep("tr", "a-z", "A-Z"), commandStep("sed", "s/$/!/")))
	if text := b.readOutputs(b.requireDone(o)); text != "A!\nB!\n" {
		t.Errorf("the output is %q", text)
	}
	c := o.GetCounters()
	if c.GetRecordsIn() != 2 || c.GetRecordsOut() != 2 || c.GetBytesOut() != 6 || o.GetOutput().GetRecords() != 2 {
		t.Errorf("counted %v of %v", c, o.GetOutput())
	}
}

func TestMergeLease_RunsCombineStep(t *testing.T) {
	b := newRunnerFixture(t)
	c := newJobContext(commandStep("cat"))
	c.Stage.Combine = commandStep("sort")
	first, second := b.requireDone(b.runLease(c)), b.requireDone(b.runLease(c))
	merge := withUpstreamInputs(pb.LeaseKind_LEASE_KIND_MERGE, first, second)
	if text := b.readOutputs(b.requireDone(b.runLease(c, merge))); text != "a\na\nb\nb\n" {
		t.Errorf("combined to %q", text)
	}
}

// largeText is a text that is too large to be sent in an outcome.
var largeText = strings.Repeat("0123456789abcde\n", 64<<10)

func TestProcessLease_ReadsInlineAndStoredOutputs(t *testing.T) {
	b := newRunnerFixture(t)
	b.stepsByFunction["writes"] = stepFunc(func(_ context.Context, _ *processor.Attempt, _ processor.Input, out processor.Output) error {
		_, err := io.WriteString(out, largeText)
		return err
	})
	small, object := b.requireDone(b.runLease(newJobContext(commandStep("cat")))), b.requireDone(b.runLease(newJobContext(functionStep("writes"))))
	if object.GetObject() != "jobs/1/stage-1/0000000000000007-1-2" {
		t.Errorf("the object is called %q", object.GetObject())
	}
	o := b.runLease(newJobContext(commandStep("wc", "-l")), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, small, object, small))
	if text := b.readOutputs(b.requireDone(o)); strings.TrimSpace(text) != "65540" {
		t.Errorf("counted %q lines", text)
	}
}

// If one of an attempt's inputs is missing, the attempt fails and names that input, even though its program
// succeeds with the rest.
func TestFailure_MissingUpstreamOutputFailsAttempt(t *testing.T) {
	b := newRunnerFixture(t)
	b.stepsByFunction["writes"] = stepFunc(func(_ context.Context, _ *processor.Attempt, _ processor.Input, out processor.Output) error {
		_, err := io.WriteString(out, largeText)
		return err
	})
	there, lost := b.requireDone(b.runLease(newJobContext(functionStep("writes")))), b.requireDone(b.runLease(newJobContext(functionStep("writes"))))
	exchange.DeleteOutput(t.Context(), b.Store, lost)
	for _, argv := range [][]string{{"cat"}, {"sh", "-c", "cat; true"}, {"wc", "-l"}} {
		o := b.runLease(newJobContext(commandStep(argv...)), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, there, lost, there))
		if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE || !strings.Contains(o.GetFailure().GetMessage(), lost.GetObject()) {
			t.Errorf("%v: the outcome is %v", argv, o)
		}
	}
	exchange.DeleteOutput(t.Context(), b.Store, there)
	b.expectNoLeftovers()
}

// commitStageContext returns a job's context for one stage of the commit.
func commitStageContext(c *workpb.JobContext, phase workpb.CommitPhase, output workpb.OutputKind) *workpb.JobContext {
	c = proto.CloneOf(c)
	c.Digest = phase.String()
	c.Stage = &workpb.StagePlan{
		Steps: []*workpb.Step{{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: phase}}}}, Output: output, Commits: true,
	}
	return c
}

func TestOutputFiles_CommitsOnlyAcceptedAttempts(t *testing.T) {
	b := newRunnerFixture(t)
	folder := filepath.Join(t.TempDir(), "out")
	c := newJobContext(commandStep("cat"))
	c.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: folder}}
	c.Stage.Output = workpb.OutputKind_OUTPUT_KIND_FILES
	if o := b.runLease(c); o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		t.Errorf("a worker that does not see the folder says %v", o)
	}
	var err error
	if c.Plan.SinkMarker, err = sink.NewOutputFolder(nil, c).CreateStaging(t.Context()); err != nil {
		t.Fatal(err)
	}
	first, second := b.requireDone(b.runLease(c)), b.requireDone(b.runLease(c))
	// This attempt's outcome is not used, so its file must not be committed.
	b.requireDone(b.runLease(c))
	packed := &workpb.Output{Kind: first.GetKind(), BatchCount: 2, InlineData: append(first.GetInlineData(), second.GetInlineData()...)}
	list := b.requireDone(b.runLease(commitStageContext(c, workpb.CommitPhase_COMMIT_PHASE_LIST, workpb.OutputKind_OUTPUT_KIND_BYTES), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, packed)))
	b.requireDone(b.runLease(commitStageContext(c, workpb.CommitPhase_COMMIT_PHASE_PLACE, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, list)))
	names, _ := filepath.Glob(filepath.Join(folder, "*"))
	text, _ := os.ReadFile(filepath.Join(folder, "part-job-1-00001.txt"))
	if len(names) != 3 || string(text) != "a\nb\n" {
		t.Errorf("the folder holds %q, the second file %q", names, text)
	}
	b.expectNoLeftovers()
}

func TestOutputFiles_JobCleanupRemovesUncommitted(t *testing.T) {
	b := newRunnerFixture(t)
	around := t.TempDir()
	c := newJobContext(commandStep("cat"))
	c.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: filepath.Join(around, "out")}}
	c.Stage.Output = workpb.OutputKind_OUTPUT_KIND_FILES
	c.Plan.SinkMarker, _ = sink.NewOutputFolder(nil, c).CreateStaging(t.Context())
	b.requireDone(b.runLease(c))
	if err := errors.Join(b.CloseJobSteps(1), b.CleanUpJob(1, c)); err != nil {
		t.Error(err)
	}
	if left, _ := os.ReadDir(around); len(left) > 0 {
		t.Errorf("%v is still there", left)
	}
}

func TestPlanLease_ReturnsPlanAndRecoversPanic(t *testing.T) {
	b := newRunnerFixture(t)
	o := b.runLease(newJobContext(), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PLAN))
	if b.requireDone(o) != nil || len(o.GetPlan().GetNotes()) != 1 || !slices.Contains(o.GetPlan().GetStages()[0].GetRequires(), protocol.PlanVersionRequirement()) {
		t.Errorf("the outcome is %v", o)
	}
	b.Config.PlanJob = func(context.Context, *workpb.JobContext, *uploads.JobFiles, *workpb.Lease, func([]*pb.Note)) (*workpb.Plan, error) {
		panic("no plan")
	}
	if o := b.runLease(newJobContext(), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PLAN)); o.GetPlan() != nil ||
		!strings.Contains(o.GetFailure().GetMessage(), "no plan") {
		t.Errorf("a planner that panics gives %v", o)
	}
}

// Each kind of failure gets its own class, and leaves no files or objects behind.
func TestFailure_IsClassifiedAndLeavesNoFiles(t *testing.T) {
	full := &os.PathError{Op: "write", Path: "/data/out/x", Err: syscall.ENOSPC}
	for name, test := range map[string]struct {
		err   error // the step's error
		cause error // the cause with which the context ends, before the step returns
		class pb.OutcomeClass
		says  string
	}{
		"unknown":  {errors.New("broken wheel"), nil, pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "stage mill: broken wheel"},
		"fatal":    {processor.Fatal("wrong"), nil, pb.OutcomeClass_OUTCOME_CLASS_FATAL, "wrong"},
		"wrapped":  {fmt.Errorf("x: %w", processor.InputMissing("no file")), nil, pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, "no file"},
		"memory":   {processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "too much"), nil, pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "too much"},
		"disk":     {fmt.Errorf("x: %w", full), nil, pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "the worker's disk is full (--temp-dir or TMPDIR): writing in /data/out"},
		"quota":    {syscall.EDQUOT, nil, pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "the worker's disk is full"},
		"store":    {fmt.Errorf("x: %w", store.FullError{Reason: "y"}), nil, pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "the store's disk is full"},
		"revoked":  {errors.New("stopped"), ErrRevoked, pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, ""},
		"drained":  {errors.New("stopped"), ErrDrained, pb.OutcomeClass_OUTCOME_CLASS_RETURNED, ""},
		"too long": {errors.New("stopped"), ErrTimeout, pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME, "longer than the 3s"},
		"no error": {nil, ErrRevoked, pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, ""},
	} {
		t.Run(name, func(t *testing.T) {
			b := newRunnerFixture(t)
			ctx, cancel := context.WithCancelCause(t.Context())
			b.stepsByFunction["fails"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, out processor.Output) error {
				if _, err := a.TempDir(); err != nil {
					return err
				}
				if _, err := out.Write(make([]byte, 300<<10)); err != nil {
					return err
				}
				if test.cause != nil {
					cancel(test.cause)
				}
				return test.err
			})
			o := b.runLeaseWithContext(ctx, newJobContext(functionStep("fails")), func(l *workpb.Lease) { l.Timeout = durationpb.New(3 * time.Second) })
			if o.GetClass() != test.class || !strings.Contains(o.GetFailure().GetMessage(), test.says) {
				t.Errorf("the outcome is %v, want %s and %q", o, test.class, test.says)
			}
			if o.GetOutput() != nil || o.GetCounters() != nil {
				t.Errorf("a failure has output %v and counters %v", o.GetOutput(), o.GetCounters())
			}
			b.expectNoLeftovers()
		})
	}
}

// If someone removes the temporary folder, no batch fails: the batch is returned, and the next attempt succeeds.
func TestFailure_DeletedTempFolderReturnsBatch(t *testing.T) {
	b := newRunnerFixture(t)
	b.stepsByFunction["spills"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
		_, err := a.TempDir()
		return err
	})
	if err := os.RemoveAll(b.TempFolder.Path()); err != nil {
		t.Fatal(err)
	}
	for _, class := range []pb.OutcomeClass{pb.OutcomeClass_OUTCOME_CLASS_RETURNED, pb.OutcomeClass_OUTCOME_CLASS_DONE} {
		if o := b.runLease(newJobContext(functionStep("spills"))); o.GetClass() != class {
			t.Errorf("the outcome is %v, want %s", o, class)
		}
	}
}

func TestFailure_CancelledLeaseRunsNoStep(t *testing.T) {
	b := newRunnerFixture(t)
	b.stepsByFunction["never"] = stepFunc(func(context.Context, *processor.Attempt, processor.Input, processor.Output) error {
		t.Error("it has begun")
		return nil
	})
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(ErrTimeout)
	o := b.runLeaseWithContext(ctx, newJobContext(functionStep("never")))
	if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME || o.GetFailure() == nil {
		t.Errorf("the outcome is %v", o)
	}
}

func TestFailure_InvalidLeaseIsRejected(t *testing.T) {
	b := newRunnerFixture(t)
	for want, o := range map[string]*workpb.Outcome{
		"without its job": b.runLease(nil),
		"leases of":       b.runLease(newJobContext(), func(l *workpb.Lease) { l.Kind = 99 }),
		"no step":         b.runLease(newJobContext(functionStep("unknown"))),
		"unregistered":    b.runLease(newJobContext(commandStep("cat"), functionStep("unregistered"))),
	} {
		if !strings.Contains(o.GetFailure().GetMessage(), want) {
			t.Errorf("%q is missing in %v", want, o)
		}
	}
}

func TestProcessLease_ScalesThreadsAndMemoryWithSlots(t *testing.T) {
	b := newRunnerFixture(t)
	var threads int
	var memory int64
	b.stepsByFunction["look"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
		threads, memory = a.Threads, a.MemoryBytes
		return nil
	})
	c := newJobContext(functionStep("look"))
	limited := newJobContext(functionStep("look"))
	limited.Spec.Limits = &pb.Limits{MaxMemoryBytes: 40}
	for _, test := range []struct {
		job     *workpb.JobContext
		slots   uint32
		threads int
		memory  int64
	}{{c, 1, 1, 100}, {c, 3, 3, 300}, {c, 4, 4, 400}, {limited, 0, 1, 10}, {limited, 9, 4, 40}} {
		b.requireDone(b.runLease(test.job, func(l *workpb.Lease) { l.Slots = test.slots }))
		if threads != test.threads || memory != test.memory {
			t.Errorf("with %d slots: %d threads and %d bytes, want %d and %d", test.slots, threads, memory, test.threads, test.memory)
		}
	}
}

func TestDeadLetter_SkipsBadRecordsUpToLimit(t *testing.T) {
	const bad = 30
	b := newRunnerFixture(t)
	b.stepsByFunction["skips"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, out processor.Output) error {
		for i := range int64(bad) {
			if err := a.SkipBadRecord(&processor.BadRecord{File: "f", Offset: i, Reason: "ragged"}); err != nil {
				return err
			}
		}
		_, err := io.WriteString(out, "rest\n")
		return err
	})
	for limit, class := range map[uint64]pb.OutcomeClass{
		0:       pb.OutcomeClass_OUTCOME_CLASS_FATAL,
		bad - 1: pb.OutcomeClass_OUTCOME_CLASS_FATAL,
		bad:     pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS,
	} {
		o := b.runLease(newJobContext(functionStep("skips")), func(l *workpb.Lease) { l.DeadLetterBudget = limit })
		if o.GetClass() != class || len(o.GetFailure().GetBadRecords()) != 20 {
			t.Errorf("with %d allowed the outcome is %v", limit, o)
		}
		if class != pb.OutcomeClass_OUTCOME_CLASS_FATAL && o.GetCounters().GetRecordsSkipped() != bad {
			t.Errorf("counted %v", o.GetCounters())
		}
		b.expectNoLeftovers()
	}
}

// A damaged input fails the job at once, no matter how a step handles the read error. If the failure were not
// fatal, it would use up retries, count against the worker, or dead-letter records.
func TestFailure_CorruptInputIsFatal(t *testing.T) {
	b := newRunnerFixture(t)
	damaged := storetest.NewCorruptingStore(b.Store)
	b.Store = damaged
	large := b.requireDone(b.runLease(newJobContext(commandStep("seq", "100000"))))
	damaged.CorruptByte(large.GetObject(), large.GetObjectBytes()/2, storetest.AllReads)
	b.stepsByFunction["skips"] = stepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, _ processor.Output) error {
		text, err := in.Parts[0].OpenText(ctx)
		if err != nil {
			return err
		}
		defer text.Close()
		_, err = io.ReadAll(text)
		return a.SkipBadRecord(&processor.BadRecord{Reason: fmt.Sprint(err)})
	})
	for _, step := range []*workpb.Step{commandStep("cat"), functionStep("skips")} {
		o := b.runLease(newJobContext(step), withUpstreamInputs(pb.LeaseKind_LEASE_KIND_PROCESS, large), func(l *workpb.Lease) { l.DeadLetterBudget = 5 })
		if o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_FATAL || o.GetDeadLetters() != nil || !strings.Contains(o.GetFailure().GetMessage(), large.GetObject()) {
			t.Errorf("%v: the outcome is %v", step, o)
		}
	}
}

func TestFailure_IdentifiesWhichDiskIsFull(t *testing.T) {
	r := newRunnerFixture(t).Runner
	toFolder := &workpb.JobContext{Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}}}
	in := func(folder string) error { return &os.PathError{Op: "write", Path: folder + "/x", Err: syscall.ENOSPC} }
	for _, test := range []struct {
		kind *note.Kind
		err  error
	}{
		{note.WorkerDiskFull, in(r.TempFolder.Path())},
		{note.WorkerDiskFull, fmt.Errorf("%w (could not write %s/spilled)", syscall.ENOSPC, r.TempFolder.Path())},
		{note.StoreFull, fmt.Errorf("create x: %w", store.FullError{Reason: "y"})},
		{note.OutputFull, in("/out")},
	} {
		if _, failure := r.classifyError(t.Context(), test.err, nil, toFolder); !test.kind.Caused(failure) {
			t.Errorf("%v: got %v, want %s", test.err, failure, test.kind.Name)
		}
	}
	r.DataRoots = dataroots.ForSSHHost(struct{ dataroots.OriginMachine }{})
	if _, failure := r.classifyError(t.Context(), in(r.TempFolder.Path()), nil, toFolder); !note.HostDiskFull.Caused(failure) {
		t.Errorf("on a host: got %v", failure)
	}
}
