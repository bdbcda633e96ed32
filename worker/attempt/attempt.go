// Package attempt runs one lease: it opens the input, runs the stage's steps, stores the output,
// and returns the outcome. The session decides when a lease runs, and whether its outcome counts.
//
// This package is not part of the public API, and makes no compatibility promise.
package attempt

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/cluster/holder"
	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/overflow"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// These errors are the causes with which an attempt's context is cancelled. The cause can also be a
// *processor.Failure, which then becomes the attempt's outcome.
var (
	// ErrRevoked means that the coordinator took the lease back.
	ErrRevoked = errors.New("the lease was revoked")
	// ErrDrained means that the worker is shutting down, and can't wait any longer for the attempt.
	ErrDrained = errors.New("the worker leaves")
	// ErrTimeout means that the batch ran longer than the job allows.
	ErrTimeout = errors.New("the batch ran too long")
)

// Planner makes a job's plan from its spec, its ID and its uploads, for a cluster with the given number of slots.
type Planner func(ctx context.Context, job *workpb.JobContext, files *uploads.Files, slots int) (*workpb.Plan, error)

// Config configures a Runner.
type Config struct {
	// Worker is the worker's name.
	Worker string
	// Slots is how many single-slot attempts can run at once.
	Slots int
	// MemoryBytes is the total memory that all slots share.
	MemoryBytes int64
	// Store holds the outputs that are too large for an outcome.
	Store store.Store
	// Holder keeps and fetches the outputs that stay on workers. It may be nil.
	Holder *holder.Holder
	// Temp is the folder for temporary files.
	Temp *temp.Folder
	// MaxCopyBytes limits the size of each input file that is copied into Temp; 0 means no limit.
	MaxCopyBytes int64
	// Roots are the folders whose files jobs may read and write. Nil allows all folders.
	Roots *roots.Roots
	// Logs keeps the programs' messages. It may be nil.
	Logs *joblog.Writer
	// ProgramOutput receives the same messages immediately. It may be nil.
	ProgramOutput func(*pb.LogEntry)
	// Network holds the addresses that a job may read from and write to. Nil allows all addresses.
	Network *network.Rules
	// ReadsEdited accepts input files that have changed since the job was planned, where possible.
	ReadsEdited bool
	// Uploads reads the files that clients have uploaded. Nil means that there are no uploads.
	Uploads *uploads.Uploads
	// Verify refuses a lease whose plan does not match its job; nil trusts every plan.
	Verify func(context.Context, *workpb.Lease, *workpb.JobContext) error
	// Permit waits until the rate of a job's step allows one more call; nil ignores rates.
	Permit func(ctx context.Context, job uint64, step uint32) error
	// Plan makes plans.
	Plan Planner
	// Steps makes the processor for a step of a job's plan.
	Steps func(job *workpb.JobContext, step *workpb.Step) (processor.Step, error)
}

// Runner runs attempts. It is safe for use by several goroutines.
type Runner struct {
	Config
	Shift  int64 // added to the offsets of records in a replay; see source.Options
	stages stages
	starts source.Starts
	spool  source.Spool
	lists  *filelist.Reader
	stored *overflow.Reader
	values sync.Map // *jobValues, by the job's number
}

// NewRunner makes a runner.
func NewRunner(config Config) *Runner {
	return &Runner{
		Config: config, stages: stages{open: map[stageKey]*stage{}}, spool: source.Spool{Temp: config.Temp, MaxBytes: config.MaxCopyBytes},
		lists: filelist.NewReader(config.Store), stored: overflow.NewReader(config.Store),
	}
}

// Close closes the steps of all jobs. No attempt may be running.
func (r *Runner) Close() error { return r.stages.close(func(stageKey, *stage) bool { return true }) }

// EndJob closes an ended job's steps, and removes its uncommitted output files. No attempt of the job may be
// running. The caller must pass all contexts of the job, because each retry has its own files.
func (r *Runner) EndJob(number uint64, contexts ...*workpb.JobContext) error {
	err := r.stages.close(func(key stageKey, _ *stage) bool { return key.job == number })
	r.starts.Forget(number)
	r.spool.Forget(number)
	r.stored.Forget(number)
	r.values.Delete(number)
	r.Logs.End(number)
	if r.Holder != nil {
		r.Holder.EndJob(number)
	}
	err = errors.Join(err, r.Uploads.End(number))
	// A host of `run --ssh` leaves the output files alone. The user's machine decides whether a later run needs
	// them.
	if r.Roots.Origin() != nil {
		return err
	}
	retries := map[uint32]*workpb.JobContext{}
	for _, c := range contexts {
		// Prefer a context that has a stage. Such a context includes the plan, which names the folder of an output
		// table.
		if retries[c.GetRetry()].GetStage() == nil {
			retries[c.GetRetry()] = c
		}
	}
	for _, c := range retries {
		// Ignore the error for a job that never got past planning. Such a job has usually failed with the same
		// error.
		if failed := r.env().Discard(context.Background(), c); len(contexts) > 1 || c.GetStage() != nil {
			err = errors.Join(err, failed)
		}
	}
	return err
}

// Run runs one attempt, and records its progress in the parameter live. A panic becomes a failure.
func (r *Runner) Run(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, live *Live) *workpb.Outcome {
	started := time.Now()
	generation := r.Temp.Generation()
	outcome := &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
	}
	ctx = linkwait.With(ctx, &live.link)
	var damage atomic.Pointer[store.Damage]
	ctx = store.WatchDamage(remote.WithLease(ctx, r.Proof(lease)), &damage)
	var unread atomic.Pointer[processor.Failure]
	ctx = source.WatchReads(ctx, &unread)
	lease, job, err := r.complete(ctx, lease, job)
	live.allowsBad = !jobspec.MaxBadOf(job.GetSpec()).None()
	// A bookmark must not record a file's old content for a run over the new one.
	if err == nil && r.ReadsEdited && !protocol.LeavesChangedItems(job.GetPlan().GetBookmark()) {
		lease, err = r.withEdits(ctx, lease, job)
	}
	ctx = r.withHolders(ctx, lease)
	files := r.Uploads.Of(ctx, job)
	defer files.Close()
	if err == nil {
		err = chain.Caught(func() error { return r.dispatch(ctx, lease, job, files, live, outcome) })
	}
	if err == nil {
		err = live.tooManySkipped(lease.GetMaySkip())
	}
	if failed := unread.Load(); failed != nil && (err != nil || !survivesRead(outcome, job)) {
		err = withoutFreeRerun(failed, lease, job)
	}
	// Damaged data in the store fails the job at once. No retry can help, and neither the worker nor a record is
	// at fault.
	if d := damage.Load(); d != nil {
		err = processor.Fatal("%v; %s", d, store.DamageAdvice)
	}
	outcome.LinkWait = live.linkWait()
	err = reportHolders(ctx, outcome, damage.Load(), err)
	outcome.Elapsed = durationpb.New(time.Since(started))
	if waited := live.rateWait.Load(); waited > 0 {
		outcome.RateWait = durationpb.New(time.Duration(waited))
	}
	if err != nil {
		if job.GetStage() != nil {
			err = sink.ExplainByBookmark(ctx, r.Store, job.GetPlan().GetBookmark(), err)
		}
		exchange.Drop(ctx, r.outputs(ctx), outcome.GetOutput())
		exchange.Drop(ctx, r.Store, outcome.GetLetters())
		outcome.Output = nil
		outcome.Letters = nil
		outcome.Counters = nil
		outcome.Plan = nil
		outcome.Cuts = nil
		outcome.Last = false
		outcome.Stop = nil
		class, failure := r.classify(ctx, r.checkTemp(ctx, err, generation), lease, job)
		files.Name(failure)
		outcome.Class, outcome.Failure = class, protocol.ClipFailure(withInput(failure, err, lease))
		r.makeRoom(ctx, outcome)
		return outcome
	}
	if stop := outcome.GetStop(); stop.GetFailure() != nil {
		files.Name(stop.Failure)
		stop.Failure = protocol.ClipFailure(stop.Failure)
	}
	outcome.DiskFull = live.diskFull.Load()
	outcome.Counters = live.counters(outcome.GetCounters())
	if bad := live.skipped(); bad != nil {
		outcome.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
		outcome.Failure = bad
	}
	return outcome
}

// withoutFreeRerun changes a failure's class from UNABLE to UNAVAILABLE if the batch allows no retries. The
// failure then uses up the batch's only attempt. With UNABLE, the ledger would assume that the batch's program has
// not started, and would run the batch again on another worker.
func withoutFreeRerun(failed *processor.Failure, lease *workpb.Lease, job *workpb.JobContext) *processor.Failure {
	retries := jobspec.AllLimits(job.GetSpec()).OfBatches(job.GetStage()).Retries
	noRetries := retries != nil && *retries == 0
	if noRetries && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_UNABLE {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", failed)
	}
	return failed
}

// survivesRead reports whether an attempt still counts as a success after the read of an object has failed. There
// are two such cases. A batch of calls may have stopped before it needed that object. A stream keeps using the
// previous version of its table.
func survivesRead(outcome *workpb.Outcome, job *workpb.JobContext) bool {
	stop := outcome.GetStop()
	return stop != nil && stop.GetFailure() == nil || job.GetStage().GetCut().GetSerial()
}

// Unfinished returns the outcome of an attempt whose context has ended, without waiting for the attempt.
func (r *Runner) Unfinished(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) *workpb.Outcome {
	class, failure := r.classify(ctx, nil, lease, job)
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: class,
		// A nonzero Elapsed shows that the attempt has started.
		Failure: protocol.ClipFailure(withInput(failure, nil, lease)), Elapsed: durationpb.New(time.Nanosecond),
	}
}

// Proof returns the authorization for the store calls of a lease.
func (r *Runner) Proof(lease *workpb.Lease) *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: r.Worker, Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange()}
}

// checkTemp checks whether a problem with the temporary folder has caused an attempt's error. If so, it returns a
// failure of the class RETURNED, which gives the batch back to the coordinator. Otherwise it returns the error.
func (r *Runner) checkTemp(ctx context.Context, err error, generation int) error {
	reason, fault := r.Temp.Recover(ctx, err, generation)
	if reason != "" {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "%s", reason)
	}
	return errors.Join(err, fault)
}

func (r *Runner) dispatch(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	live *Live,
	outcome *workpb.Outcome,
) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx) // the attempt was cancelled before it began
	}
	if err := r.Temp.CheckRecent(); err != nil {
		return processor.Unable("the folder for temporary files was replaced: %v; restart the worker", err)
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
		outcome.Plan, err = r.plan(ctx, lease, job, files)
	case pb.LeaseKind_LEASE_KIND_MERGE:
		err = r.merge(ctx, lease, job, files, live, outcome)
	case pb.LeaseKind_LEASE_KIND_PROCESS:
		if err = r.process(ctx, lease, job, files, live, outcome); err == nil && outcome.GetPlan() != nil {
			err = finishPlan(outcome.GetPlan())
		}
	case pb.LeaseKind_LEASE_KIND_EXECUTE:
		err = r.execute(ctx, lease, job, files, live)
	case pb.LeaseKind_LEASE_KIND_HALVE:
		err = r.bisect(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_SET_ASIDE:
		err = r.setAside(ctx, lease, job, files, live, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	return err
}

func (r *Runner) plan(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files) (*workpb.Plan, error) {
	plan, err := r.Plan(ctx, job, files, int(lease.GetFleetSlots()))
	if err == nil {
		err = r.storeFiles(ctx, lease, job, plan)
	}
	if err != nil {
		return nil, err
	}
	return plan, finishPlan(plan)
}

// finishPlan adds the plan's version to the requirements of its stages, and checks the plan.
func finishPlan(plan *workpb.Plan) error {
	for _, stage := range plan.GetStages() {
		if !slices.Contains(stage.GetRequires(), protocol.PlanVersion) {
			stage.Requires = append(stage.Requires, protocol.PlanVersion)
		}
	}
	return checkPlan(plan)
}

// maxPlan limits a plan, in bytes, so that it fits into a message of 64 MiB.
const maxPlan = 60 << 20

// checkPlan refuses a plan that can't be sent in a gRPC message. Such a plan would break every session that tried
// to send it.
func checkPlan(plan *workpb.Plan) error {
	encoded, err := proto.Marshal(plan)
	if err != nil {
		return processor.Fatal("the plan contains a name that is not UTF-8, such as a column name: %v", err)
	}
	if len(encoded) > maxPlan {
		return processor.Fatal("the plan is too large, with %d bytes for %d files (at most %d bytes): "+
			"give the files in several jobs, or join small ones", len(encoded), max(len(plan.GetFragments()), int(plan.GetFileList().GetFiles())), maxPlan)
	}
	return nil
}

// process runs the steps of a stage over the lease's input.
func (r *Runner) process(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	live *Live,
	outcome *workpb.Outcome,
) error {
	outcome.Input = protocol.Clip(inputOf(lease.GetSplits(), givenName), protocol.MaxProgressBytes)
	live.setInput(outcome.Input)
	stage, err := r.stage(lease, job)
	if err != nil {
		return err
	}
	defer r.stages.release(stage)
	reads, err := r.reads(ctx, lease, job, &stage.outputs)
	if err != nil {
		return err
	}
	values, err := r.valuesOf(ctx, lease, job)
	if err != nil {
		return err
	}
	name := output.Name(lease.GetRange(), lease.GetFence())
	out, err := r.output(ctx, name, lease, job)
	if errors.Is(err, processor.ErrNothingToDo) {
		out.Abandon()
		return nil
	} else if err != nil {
		return err
	}
	if noter, is := out.(sink.Noter); is {
		noter.OnNote(live.note)
	}
	if job.GetStage().GetPieces() {
		out = inPieces(out, lease, job)
	}
	b := &batch{
		runner: r, lease: lease, job: job, live: live, outcome: outcome,
		tap: tap{Output: out}, letters: letters{ctx: ctx, store: r.Store, lease: lease}, wider: newRestart(lease, job),
	}
	defer b.removeTempDir()
	if job.GetStage().GetExports() {
		b.tap.Output = format.Export(out)
	}
	from := stage.source
	if files != nil {
		from = r.reader(job, files)
	}
	from = from.WithNotes(b.noteOfSource)
	links, last := b.tap.insert(stage.links)
	b.describe(files, reads)
	b.attempt.Output, _ = out.(processor.NamedOutput)
	if b.attempt.Output == nil {
		b.attempt.Output = sink.Preview(ctx, r.Roots, job, lease.GetSplits(), out)
	}
	if job.GetStage().GetCut().GetSerial() {
		early := &earlyWriter{writer: out, drop: func(o *workpb.Output) { exchange.Drop(ctx, r.Store, o) }}
		out = early
		b.attempt.FinishOutput = early.finish
	}
	in := input(from, lease, job, reads)
	in.Values = values
	if job.GetStage().GetCalls() != nil && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS {
		err = (&calling{batch: b, source: from}).run(ctx, &stage.futile, links, in, last)
	} else {
		err = b.runSteps(ctx, links, in, last)
	}
	return b.finish(ctx, cmp.Or(b.wider.failure(), err), out, name, links[len(links)-1].Headed)
}

// finish ends a batch whose steps have returned. It runs all checks before it finishes the output, because a
// finished output may be visible at once.
func (b *batch) finish(ctx context.Context, err error, out writer, name string, headed bool) error {
	if err == nil {
		planner.CheckLaterTables(ctx, b.job.GetStage(), b.attempt.Position == 0, b.runner.Roots, b.live.note)
		err = b.live.tooManySkipped(b.lease.GetMaySkip())
	}
	if err != nil || b.stoppedAtStart() {
		out.Abandon()
		b.letters.abandon()
		return err
	}
	if err := b.finishOutput(ctx, out, name); err != nil {
		return err
	}
	b.countOutput(out, headed)
	return ctx.Err()
}

// finishOutput stores the batch's dead letters and its output, and adds both to the outcome.
func (b *batch) finishOutput(ctx context.Context, out writer, name string) (err error) {
	_, writing := telemetry.StartChildSpan(ctx, "write")
	defer writing.End()
	b.outcome.Letters, err = b.letters.finish()
	if err != nil {
		out.Abandon()
		return err
	}
	if b.job.GetStage().GetReplans() || b.idle {
		out.Abandon()
	} else {
		b.outcome.Output, err = out.Finish()
		if err != nil {
			return err
		}
	}
	return exchange.Spill(ctx, b.runner.Store, name, b.outcome.GetOutput())
}

// countOutput sets the outcome's counters. If headed is true, the output's first line is a header.
func (b *batch) countOutput(out writer, headed bool) {
	outcome := b.outcome
	live := b.live
	records := b.tap.total()
	if records > 0 && headed {
		records--
	}
	if outcome.Output != nil {
		outcome.Output.Records = records
	}
	outcome.Counters = &pb.Counters{RecordsOut: records, BytesOut: outcome.GetOutput().GetBytes(), RecordsRepeated: b.repeated}
	if staged, ok := out.(stagedFiles); ok {
		outcome.Counters.FilesOut = int64(staged.Files())
		if n := staged.Misnamed(); n != nil {
			live.note(n)
		}
	}
	if b.job.GetStage().GetCut().GetSerial() {
		outcome.Counters = &pb.Counters{
			RecordsOut: live.sinkRecords.Load(),
			BytesOut:   live.sinkBytes.Load(),
			FilesOut:   live.sinkFiles.Load(),
		}
	}
}

// stagedFiles is an output that goes to a folder.
type stagedFiles interface {
	Files() int
	Misnamed() *pb.Note
}

func (r *Runner) output(ctx context.Context, name string, lease *workpb.Lease, job *workpb.JobContext) (writer, error) {
	if kind := job.GetStage().GetOutput(); kind != workpb.OutputKind_OUTPUT_KIND_FILES {
		w := exchange.Create(ctx, r.outputs(ctx), name, kind)
		w.IsResult = job.GetStage().GetExports()
		w.IsQueued = job.GetStage().GetFeeds()
		return w, nil
	}
	to := r.env().Staging(job)
	if to == nil {
		return nil, processor.Fatal("the plan writes to a folder or a table, and the job has none")
	}
	return to.Begin(ctx, r.Worker, path.Base(name), lease.GetSplits())
}

// Trial returns a single-slot attempt with which the planner can try out a step. The first bad record fails the
// attempt.
func (r *Runner) Trial(job *workpb.JobContext) *processor.Attempt {
	return &processor.Attempt{
		JobID: job.GetJobId(), TimeZone: job.GetSpec().GetTimeZone(), Threads: 1, MemoryBytes: r.memory(job) / int64(r.Slots),
		Read: func(int64, int64) {}, Skip: func(bad *processor.BadRecord) error { return errors.New(bad.Reason) },
	}
}

func (r *Runner) env() connector.Env { return connector.Env{Roots: r.Roots, Network: r.Network} }

func (r *Runner) memory(job *workpb.JobContext) int64 {
	if limit := job.GetSpec().GetLimits().GetMaxMemoryBytes(); limit > 0 {
		return min(limit, r.MemoryBytes)
	}
	return r.MemoryBytes
}

func (r *Runner) reader(job *workpb.JobContext, files *uploads.Files) *source.Reader {
	src, plan := protocol.Scanned(job)
	return source.NewReader(src, plan, r.env().Reading(src, source.Options{
		Roots: r.Roots, Uploads: files, Starts: &r.starts, Spool: &r.spool, MaxCopyBytes: r.MaxCopyBytes,
		TempDir: r.Temp.Path(), Job: job.GetJob(), Shift: r.Shift,
		TimeZone: job.GetSpec().GetTimeZone(),
	}))
}

// input returns the input of a lease's first step.
func input(from *source.Reader, lease *workpb.Lease, job *workpb.JobContext, reads []processor.Read) processor.Input {
	in := from.Input(lease.GetSplits())
	if len(lease.GetSplits()) > 0 {
		return in
	}
	in.Format = collectedFormat(lease, job)
	in.Csv = nil
	in.Columns = nil
	in.Documents = false
	in.Parts = nil
	in.RecordStart = ""
	in.Files = false
	if i := slices.IndexFunc(reads, func(read processor.Read) bool { return read.Table == "" }); i >= 0 {
		in.Parts = reads[i].Parts
	}
	return in
}

// collectedFormat returns the format of the outputs that a stage reads.
func collectedFormat(lease *workpb.Lease, job *workpb.JobContext) pb.Format {
	for _, ref := range lease.GetInputs() {
		if ref.GetKind() != workpb.OutputKind_OUTPUT_KIND_BYTES {
			return pb.Format_FORMAT_ARROW
		}
	}
	if f := job.GetStage().GetInputFormat(); f != pb.Format_FORMAT_UNSPECIFIED {
		return f
	}
	return pb.Format_FORMAT_LINES
}

// classify returns the class and the failure for an attempt's error.
func (r *Runner) classify(ctx context.Context, err error, lease *workpb.Lease, job *workpb.JobContext) (pb.OutcomeClass, *pb.Failure) {
	failure, classified := errors.AsType[*processor.Failure](err)
	if !classified {
		failure = source.RequestFailure(err)
		classified = failure != nil
	}
	cause := context.Cause(ctx)
	switch stopped, byFailure := errors.AsType[*processor.Failure](cause); {
	case byFailure:
		return stopped.Class, stopped.Detail
	case errors.Is(cause, ErrTimeout):
		what := "the batch"
		whose := "that the job allows"
		if lease.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN {
			what = "planning"
		}
		if jobspec.AllLimits(job.GetSpec()).OfBatches(job.GetStage()).GetTimeout().AsDuration() != lease.GetTimeout().AsDuration() {
			whose = "allowed (raise --timeout, up to the coordinator's --max-batch-time)"
		}
		f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
			"%s ran longer than the %s %s", what, lease.GetTimeout().AsDuration().Round(time.Millisecond), whose)
		// Keep the last messages that the killed program has printed.
		if classified {
			f.Detail.Detail = failure.Detail.GetDetail()
			f.Detail.Output = failure.Detail.GetOutput()
		}
		f.Detail.FailedRun = isOneRun(job.GetStage())
		if f.Detail.FailedRun {
			f.TimedOut(lease.GetTimeout().AsDuration())
		}
		return f.Class, f.Detail
	case errors.Is(cause, ErrDrained):
		return pb.OutcomeClass_OUTCOME_CLASS_RETURNED, nil
	case cause != nil:
		return pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, nil
	// A step reports CANCELLED although the attempt was not cancelled. Change the class, or the batch would be
	// leased again forever.
	case classified && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_CANCELLED:
		return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, failure.Detail
	case classified:
		return failure.Class, failure.Detail
	case temp.IsFull(err):
		full := processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_NO_ROOM, r.fullDisk(err, job))
		return full.Class, full.Detail
	}
	message := err.Error()
	if name := job.GetStage().GetName(); name != "" {
		message = "stage " + name + ": " + message
	}
	return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, &pb.Failure{Message: message, ExitStatus: -1}
}

// checkDisk implements processor.Attempt.CheckDisk. The failure keeps its class, because the program has run: the
// ledger's rule of blame decides whether another host tries it.
func (r *Runner) checkDisk(live *Live, stderr string) string {
	state := "is full"
	switch {
	case r.Temp.Full():
		live.diskFull.Store(true)
	case temp.MentionsFull(stderr): // the program may have deleted its files, or filled another disk
		state = "may have been full"
	default:
		return ""
	}
	remedy := "set TMPDIR, or a worker's --temp-dir, to a folder with more room"
	if r.Roots.Origin() != nil {
		remedy = "make room on that host, or set its TMPDIR, or temp-dir in ~/.config/millrace/config.yaml there"
	}
	return fmt.Sprintf("; the temporary folder %s %s: %s", r.Temp.Parent(), state, remedy)
}

// fullDisk returns a note that says which disk is full, for an error that a full disk has caused. It has to search
// the error's text for the path, because DuckDB's errors have the path nowhere else.
func (r *Runner) fullDisk(err error, job *workpb.JobContext) *pb.Note {
	if full, ok := errors.AsType[store.FullError](err); ok {
		return note.StoreFull.New("reason", full.Reason)
	}
	kind := note.WorkerDiskFull
	// A host of `run --ssh` needs different advice, because the flags and variables of `run` don't apply to it.
	if r.Roots.Origin() != nil {
		kind = note.HostDiskFull
	}
	if job.GetSpec().GetSink().GetFiles() != nil && !strings.Contains(err.Error(), r.Temp.Path()) {
		kind = note.OutputFull
	}
	if at, ok := errors.AsType[*fs.PathError](err); ok {
		err = fmt.Errorf("writing in %s: %w", filepath.Dir(at.Path), at.Err)
	}
	return kind.New("reason", err.Error())
}
