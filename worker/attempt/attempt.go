// Package attempt runs one lease: it opens the input, runs the stage's steps, stores the output,
// and returns the outcome. The session decides when a lease runs, and whether its outcome counts.
//
// This package is not part of the public API, and makes no compatibility promise.
package attempt

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/network"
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
	// ShuffleServer keeps and fetches the outputs that stay on workers. It may be nil.
	ShuffleServer *shuffle.Server
	// Temp is the folder for temporary files.
	Temp *temp.Folder
	// MaxCopyBytes limits the size of each input file that is copied into Temp; 0 means no limit.
	MaxCopyBytes int64
	// MaxSpillBytes limits the size of the rows that one attempt's shuffle spills into Temp; 0 means no limit.
	MaxSpillBytes int64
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
		Config: config, stages: stages{open: map[stageKey]*stage{}, closing: map[*stage]uint64{}},
		spool: source.Spool{Temp: config.Temp, MaxBytes: config.MaxCopyBytes},
		lists: filelist.NewReader(config.Store), stored: overflow.NewReader(config.Store),
	}
}

// Close closes the steps of all jobs. No attempt may be running.
func (r *Runner) Close() error { return r.stages.close(func(stageKey, *stage) bool { return true }) }

// CloseSteps closes an ended job's steps, and waits for those that other goroutines are closing. No attempt of the
// job may be running.
func (r *Runner) CloseSteps(job uint64) error {
	defer r.stages.awaitClosing(job)
	return r.stages.close(func(key stageKey, _ *stage) bool { return key.job == job })
}

// EndJob removes an ended job's cached data and uncommitted output files. The caller must call CloseSteps first, and
// must pass all contexts of the job, because each retry has its own files.
func (r *Runner) EndJob(number uint64, contexts ...*workpb.JobContext) error {
	r.starts.Forget(number)
	r.spool.Forget(number)
	r.stored.Forget(number)
	r.values.Delete(number)
	if r.ShuffleServer != nil {
		r.ShuffleServer.EndJob(number)
	}
	err := r.Uploads.End(number)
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
	// A bookmark must not record a file's old content for an invocation over the new one.
	if err == nil && r.ReadsEdited && !protocol.LeavesChangedItems(job.GetPlan().GetBookmark()) {
		lease, err = r.withEdits(ctx, lease, job)
	}
	if isQueryStage(job.GetStage()) {
		ctx = remote.WithoutSpool(ctx)
	}
	ctx = r.withShuffleServers(ctx, lease)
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
	err = reportShuffleServers(ctx, outcome, damage.Load(), err)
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

// isQueryStage reports whether a stage is neither a stream nor runs the user's code. Repeating one of its batches after
// a rare failure of the store is cheaper than spooling all of their outputs.
func isQueryStage(stage *workpb.StagePlan) bool {
	return stage != nil && !stage.GetCut().GetSerial() && len(jobspec.UsersSteps(stage.GetSteps())) == 0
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
		return processor.Ineligible("the folder for temporary files was replaced: %v; restart the worker", err)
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
	case pb.LeaseKind_LEASE_KIND_BISECT:
		err = r.bisect(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_DEAD_LETTER:
		err = r.deadLetter(ctx, lease, job, files, live, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	return err
}

func (r *Runner) env() connector.Env { return connector.Env{Roots: r.Roots, Network: r.Network} }

func (r *Runner) memory(job *workpb.JobContext) int64 {
	return needs.UsableMemory(r.MemoryBytes, job.GetSpec().GetLimits())
}

func (r *Runner) reader(job *workpb.JobContext, files *uploads.Files) *source.Reader {
	src, plan := protocol.Scanned(job)
	return source.NewReader(src, plan, r.env().Reading(src, source.Options{
		Roots: r.Roots, Uploads: files, Starts: &r.starts, Spool: &r.spool, MaxCopyBytes: r.MaxCopyBytes,
		TempDir: r.Temp.Path(), Job: job.GetJob(), Shift: r.Shift,
		TimeZone: job.GetSpec().GetTimeZone(),
	}))
}
