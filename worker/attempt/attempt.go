// Package attempt runs one attempt of one lease, from what the coordinator
// granted to the outcome that it is told: it opens the input, runs the steps of
// the stage one after the other, keeps the output, and says how it ended. When
// it runs, and whether its outcome still counts, is decided by the session.
package attempt

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"path/filepath"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
	"github.com/millrace/millrace/store/remote"
	"github.com/millrace/millrace/telemetry"
	"github.com/millrace/millrace/worker/exchange"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/joblog"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/roots"
	"github.com/millrace/millrace/worker/sink"
	"github.com/millrace/millrace/worker/source"
	"github.com/millrace/millrace/worker/temp"
	"github.com/millrace/millrace/worker/uploads"
)

// Causes of a cancelled attempt, given to the context that it runs in.
var (
	// ErrRevoked says that the coordinator took the lease back.
	ErrRevoked = errors.New("the lease was revoked")
	// ErrDrained says that the worker leaves and could wait no longer.
	ErrDrained = errors.New("the worker leaves")
	// ErrTimeout says that the batch ran longer than the job allows.
	ErrTimeout = errors.New("the batch ran too long")
)

// Planner makes the plan of a job, of which only the spec, the identifier and the files
// that its client has uploaded are known.
type Planner func(ctx context.Context, job *pb.JobContext, files *uploads.Files) (*pb.Plan, error)

// Config is what a Runner needs.
type Config struct {
	// Worker is the worker's name.
	Worker string
	// Slots is how many attempts of one slot run at once.
	Slots int
	// MemoryBytes is shared by the slots.
	MemoryBytes int64
	// Store takes the outputs that an outcome doesn't carry, and has those that
	// attempts read.
	Store store.Store
	// Temp is where temporary files lie.
	Temp *temp.Folder
	// Roots are the folders whose files jobs may read and write; all when nil.
	Roots *roots.Roots
	// Logs keeps what programs say; nobody does when nil.
	Logs *joblog.Book
	// Uploads reads the files that clients have uploaded; there are none when nil.
	Uploads *uploads.Uploads
	// Verify refuses a lease whose plan does not match its job; nil trusts every plan.
	Verify func(context.Context, *pb.Lease, *pb.JobContext) error
	// Plan makes plans.
	Plan Planner
	// Steps makes the step that a stage of a job asks for.
	Steps func(job *pb.JobContext, step *pb.Step) (processor.Step, error)
}

// Runner runs attempts. It is safe for use by several goroutines.
type Runner struct {
	Config
	stages stages
	starts source.Starts
}

// NewRunner makes a runner.
func NewRunner(config Config) *Runner {
	r := &Runner{Config: config}
	r.stages.make = config.Steps
	return r
}

// Close frees what the stages of all jobs keep. No attempt may be running.
func (r *Runner) Close() error { return r.stages.closeAll() }

// EndJob frees what the stages of a job that is over keep, and removes files that
// lie aside in its sink. No attempt of the job may be running. Contexts are those that
// the worker had of it: each retry has a sink of its own.
func (r *Runner) EndJob(number uint64, contexts ...*pb.JobContext) error {
	r.stages.end(number)
	r.starts.Forget(number)
	r.Logs.End(number)
	err := r.Uploads.End(number)
	discarded := map[uint32]bool{}
	for _, c := range contexts {
		if c.GetSpec().GetSink().GetFiles() != nil && !discarded[c.GetRetry()] {
			discarded[c.GetRetry()] = true
			err = errors.Join(err, r.folder(c).Discard())
		}
	}
	return err
}

// Run runs one attempt to its end. What panics on the way is a failure.
// Live is where others may look at its progress meanwhile.
func (r *Runner) Run(ctx context.Context, lease *pb.Lease, job *pb.JobContext, live *Live) *pb.Outcome {
	started, made := time.Now(), r.Temp.Made()
	outcome := &pb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
	}
	ctx = remote.WithLease(ctx, r.Proof(lease))
	files := r.Uploads.Of(ctx, job)
	defer files.Close()
	err := chain.Caught(func() error { return r.dispatch(ctx, lease, job, files, live, outcome) })
	if err == nil {
		err = live.tooManySkipped()
	}
	outcome.Elapsed = durationpb.New(time.Since(started))
	if err != nil {
		exchange.Drop(ctx, r.Store, outcome.GetOutput())
		exchange.Drop(ctx, r.Store, outcome.GetLetters())
		outcome.Output, outcome.Letters, outcome.Counters, outcome.Plan, outcome.Cuts, outcome.Last = nil, nil, nil, nil, nil, false
		class, failure := r.classify(ctx, r.blameless(ctx, err, made), lease, job)
		files.Name(failure)
		outcome.Class, outcome.Failure = class, api.ClipFailure(placed(failure, err, lease))
		return outcome
	}
	outcome.Counters = live.counters(outcome.GetCounters())
	if bad := live.skipped(); bad != nil {
		outcome.Class, outcome.Failure = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS, bad
	}
	return outcome
}

// Proof returns the authorization for the store calls of a lease.
func (r *Runner) Proof(lease *pb.Lease) *pb.LeaseProof {
	return &pb.LeaseProof{Worker: r.Worker, Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange()}
}

// blameless is the error of an attempt, unless another than the attempt is to blame
// for it.
func (r *Runner) blameless(ctx context.Context, err error, made int) error {
	excuse, fault := r.Temp.Excuse(ctx, err, made)
	if excuse != "" {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "%s", excuse)
	}
	return errors.Join(err, fault)
}

func (r *Runner) dispatch(ctx context.Context, lease *pb.Lease, job *pb.JobContext, files *uploads.Files, live *Live, outcome *pb.Outcome) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx) // it was cancelled before it began
	}
	if job == nil {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "the coordinator sent a lease without its job")
	}
	if r.Verify != nil {
		if err := r.Verify(ctx, lease, job); err != nil {
			return err
		}
	}
	switch lease.GetKind() {
	case pb.LeaseKind_LEASE_KIND_PLAN:
		outcome.Plan, err = r.plan(ctx, job, files)
	case pb.LeaseKind_LEASE_KIND_PROCESS, pb.LeaseKind_LEASE_KIND_MERGE:
		err = r.process(ctx, lease, job, files, live, outcome)
	case pb.LeaseKind_LEASE_KIND_HALVE:
		err = r.halve(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_SET_ASIDE:
		err = r.setAside(ctx, lease, job, files, live, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	return err
}

func (r *Runner) plan(ctx context.Context, job *pb.JobContext, files *uploads.Files) (*pb.Plan, error) {
	plan, err := r.Plan(ctx, job, files)
	if err != nil {
		return nil, err
	}
	for _, stage := range plan.GetStages() {
		stage.Requires = append(stage.Requires, api.PlanVersion)
	}
	return plan, checkPlan(plan)
}

func (r *Runner) folder(job *pb.JobContext) *sink.Folder { return sink.In(r.Roots, job) }

// process runs the steps of a stage over the lease's input.
func (r *Runner) process(ctx context.Context, lease *pb.Lease, job *pb.JobContext, files *uploads.Files, live *Live, outcome *pb.Outcome) error {
	stage, err := r.stages.use(job, lease.GetKind())
	if err != nil {
		return err
	}
	defer r.stages.release(stage)
	temp := tempFolder{parent: r.Temp.Path()}
	defer temp.remove()

	out, err := r.output(ctx, lease, job)
	if err != nil {
		return err
	}
	counted := &tap{Output: out}
	links, last := stage.tapped(counted)
	attempt, letters := r.attempt(lease, job, live, &temp), r.letters(ctx, lease)
	attempt.Programs, attempt.Last = files.Programs, func() { outcome.Last = true }
	wider := &restart{allowed: lease.GetMayRestart(), types: source.Widenings{Plan: job.GetPlan(), Splits: lease.GetSplits()}}
	attempt.Skip = func(bad *processor.BadRecord) error {
		if wider.take(bad) {
			return nil // the rest of the batch may need still wider types
		}
		atOnce := job.GetStage().GetCut().GetSerial() // whose results are there at once, too
		if err := live.skip(format.Told(bad), lease.GetMaySkip(), atOnce); err != nil {
			return err
		}
		return letters.skipped(bad)
	}
	err = run(ctx, attempt, links, r.input(lease, job, files), last)
	if err = cmp.Or(wider.failure(), err); err != nil {
		out.Abandon()
		letters.abandon()
		return err
	}
	_, writing := telemetry.StartChildSpan(ctx, "write")
	defer writing.End()
	if outcome.Letters, err = letters.finish(); err != nil {
		out.Abandon()
		return err
	}
	if outcome.Output, err = out.Finish(); err != nil {
		return err
	}
	records := counted.total()
	if outcome.Output != nil {
		outcome.Output.Records = records
	}
	outcome.Counters = &pb.Counters{RecordsOut: records, BytesOut: outcome.GetOutput().GetBytes()}
	if job.GetStage().GetCut().GetSerial() {
		outcome.Counters = &pb.Counters{RecordsOut: live.told.Load(), BytesOut: live.size.Load()}
	}
	return ctx.Err()
}

func (r *Runner) output(ctx context.Context, lease *pb.Lease, job *pb.JobContext) (writer, error) {
	name := output.Name(lease.GetRange(), lease.GetFence())
	if kind := job.GetStage().GetOutput(); kind != pb.OutputKind_OUTPUT_KIND_FILES {
		return exchange.Create(ctx, r.Store, name, kind), nil
	}
	return r.folder(job).Begin(r.Worker, path.Base(name), lease.GetSplits())
}

func (r *Runner) attempt(lease *pb.Lease, job *pb.JobContext, live *Live, temp *tempFolder) *processor.Attempt {
	live.maySkip.Store(lease.GetMaySkip())
	cut := job.GetStage().GetCut()
	slots := min(max(int(lease.GetSlots()), 1), r.Slots)
	return &processor.Attempt{
		JobID: job.GetJobId(), Job: job.GetJob(), Stage: job.GetStage().GetName(),
		Batch: uint64(lease.GetBatch()), Number: lease.GetAttempt(),
		Position: lease.GetRange().GetFrom(), EndPosition: lease.GetRange().GetTo(),
		TimeZone: job.GetSpec().GetTimeZone(), Threads: slots, MemoryBytes: r.memory(job) * int64(slots) / int64(r.Slots), TempDir: temp.make,
		Read: live.read, Told: live.tell, Status: live.setStatus, Count: live.count,
		MaySkip: lease.GetMaySkip() > 0, Divisible: cut.GetRule() != pb.CutRule_CUT_RULE_ONE && !cut.GetSeen() && !cut.GetSerial(),
		Log: func(text []byte) {
			r.Logs.Note(r.Proof(lease), job.GetStage().GetName(), uint64(lease.GetBatch()), lease.GetAttempt(), text)
		},
	}
}

func (r *Runner) memory(job *pb.JobContext) int64 {
	if limit := job.GetSpec().GetLimits().GetMaxMemoryBytes(); limit > 0 {
		return min(limit, r.MemoryBytes)
	}
	return r.MemoryBytes
}

func (r *Runner) reader(job *pb.JobContext, files *uploads.Files) *source.Reader {
	return source.NewReader(job.GetSpec().GetSource(), job.GetPlan(), source.Options{Roots: r.Roots, Uploads: files, Starts: &r.starts, Job: job.GetJob()})
}

// input is what the first step of a lease reads.
func (r *Runner) input(lease *pb.Lease, job *pb.JobContext, files *uploads.Files) processor.Input {
	in := r.reader(job, files).Input(lease.GetSplits())
	if len(lease.GetSplits()) > 0 {
		return in
	}
	in.Format, in.Csv, in.Columns, in.Documents = collectedFormat(lease, job), nil, nil, false
	in.Parts, in.RecordStart = exchange.Parts(r.Store, lease.GetInputs()), ""
	return in
}

// collectedFormat is the format of outputs that a stage reads.
func collectedFormat(lease *pb.Lease, job *pb.JobContext) pb.Format {
	for _, ref := range lease.GetInputs() {
		if ref.GetKind() != pb.OutputKind_OUTPUT_KIND_BYTES {
			return pb.Format_FORMAT_ARROW
		}
	}
	if format := job.GetStage().GetInputFormat(); format != pb.Format_FORMAT_UNSPECIFIED {
		return format
	}
	return pb.Format_FORMAT_LINES
}

// classify says how an attempt ended that returned an error.
func (r *Runner) classify(ctx context.Context, err error, lease *pb.Lease, job *pb.JobContext) (pb.OutcomeClass, *pb.Failure) {
	switch cause := context.Cause(ctx); {
	case errors.Is(cause, ErrTimeout):
		what, whose := "the batch", "that the job allows"
		if lease.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN {
			what = "planning"
		}
		if job.GetSpec().GetLimits().GetBatchTimeout().AsDuration() != lease.GetTimeout().AsDuration() {
			whose = "allowed (raise --timeout, up to the coordinator's --max-batch-time)"
		}
		f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
			"%s ran longer than the %s %s", what, lease.GetTimeout().AsDuration().Round(time.Millisecond), whose)
		return f.Class, withEvidence(f.Detail, err)
	case errors.Is(cause, ErrDrained):
		return pb.OutcomeClass_OUTCOME_CLASS_RETURNED, nil
	case cause != nil:
		return pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, nil
	}
	var failure *processor.Failure
	if errors.As(err, &failure) {
		if failure.Class == pb.OutcomeClass_OUTCOME_CLASS_CANCELLED { // and nobody cancelled it: it would be leased for ever
			return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, failure.Detail
		}
		return failure.Class, failure.Detail
	}
	class, message := pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, err.Error()
	if name := job.GetStage().GetName(); name != "" {
		message = "stage " + name + ": " + message
	}
	if temp.IsFull(err) {
		class, message = pb.OutcomeClass_OUTCOME_CLASS_NO_ROOM, fmt.Sprintf("worker %s found a disk full: %v", r.Worker, diskError(err))
	}
	return class, &pb.Failure{Message: message, ExitStatus: -1}
}

// withEvidence keeps what a killed program had said.
func withEvidence(f *pb.Failure, err error) *pb.Failure {
	var said *processor.Failure
	if errors.As(err, &said) {
		f.Detail = said.Detail.GetDetail()
	}
	return f
}

func diskError(err error) error {
	var at *fs.PathError
	if errors.As(err, &at) {
		return fmt.Errorf("writing in %s: %w", filepath.Dir(at.Path), at.Err)
	}
	return err
}
