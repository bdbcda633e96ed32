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

// PlanFunc makes a job's plan from its spec, its ID and its uploads, for a cluster with the given number of slots.
type PlanFunc func(ctx context.Context, job *workpb.JobContext, files *uploads.Files, slots int) (*workpb.Plan, error)

// Config configures a Runner.
type Config struct {
	// WorkerName is the worker's name.
	WorkerName string
	// Slots is how many single-slot attempts can run at once.
	Slots int
	// MemoryBytes is the total memory that all slots share.
	MemoryBytes int64
	// Store holds the outputs that are too large for an outcome.
	Store store.Store
	// ShuffleServer keeps and fetches the outputs that stay on workers. It may be nil.
	ShuffleServer *shuffle.Server
	// TempFolder is the folder for temporary files.
	TempFolder *temp.Folder
	// MaxCopyBytes limits the size of each input file that is copied into Temp; 0 means no limit.
	MaxCopyBytes int64
	// MaxSpillBytes limits the size of the rows that one attempt's shuffle spills into Temp; 0 means no limit.
	MaxSpillBytes int64
	// DataRoots are the folders whose files jobs may read and write. Nil allows all folders.
	DataRoots *roots.Roots
	// JobLogs keeps the programs' messages. It may be nil.
	JobLogs *joblog.Writer
	// OnProgramOutput receives the same messages immediately. It may be nil.
	OnProgramOutput func(*pb.LogEntry)
	// NetworkRules holds the addresses that a job may read from and write to. Nil allows all addresses.
	NetworkRules *network.Rules
	// AcceptsEditedFiles accepts input files that have changed since the job was planned, where possible.
	AcceptsEditedFiles bool
	// Uploads reads the files that clients have uploaded. Nil means that there are no uploads.
	Uploads *uploads.Uploads
	// VerifyLease refuses a lease whose plan does not match its job; nil trusts every plan.
	VerifyLease func(context.Context, *workpb.Lease, *workpb.JobContext) error
	// AwaitRatePermit waits until the rate of a job's step allows one more call; nil ignores rates.
	AwaitRatePermit func(ctx context.Context, job uint64, step uint32) error
	// PlanJob makes plans.
	PlanJob PlanFunc
	// NewStep makes the processor for a step of a job's plan.
	NewStep func(job *workpb.JobContext, step *workpb.Step) (processor.Step, error)
}

// Runner runs attempts. It is safe for use by several goroutines.
type Runner struct {
	Config
	RecordOffsetShift int64 // added to the offsets of records in a replay; see source.Options
	stageCache        stageCache
	recordStarts      source.Starts
	inputSpool        source.Spool
	fileListReader    *filelist.Reader
	overflowReader    *overflow.Reader
	newValuesByJob    sync.Map // *incrementalValueCache, by the job's number
}

// NewRunner makes a runner.
func NewRunner(config Config) *Runner {
	return &Runner{
		Config: config, stageCache: stageCache{openStages: map[stageKey]*cachedStage{}, jobByClosingStage: map[*cachedStage]uint64{}},
		inputSpool:     source.Spool{Temp: config.TempFolder, MaxBytes: config.MaxCopyBytes},
		fileListReader: filelist.NewReader(config.Store), overflowReader: overflow.NewReader(config.Store),
	}
}

// Close closes the steps of all jobs. No attempt may be running.
func (r *Runner) Close() error {
	return r.stageCache.closeMatching(func(stageKey, *cachedStage) bool { return true })
}

// CloseJobSteps closes an ended job's steps, and waits for those that other goroutines are closing. No attempt of the
// job may be running.
func (r *Runner) CloseJobSteps(job uint64) error {
	defer r.stageCache.awaitClosingStages(job)
	return r.stageCache.closeMatching(func(key stageKey, _ *cachedStage) bool { return key.job == job })
}

// CleanUpJob removes an ended job's cached data and uncommitted output files. The caller must call CloseJobSteps first, and
// must pass all contexts of the job, because each retry has its own files.
func (r *Runner) CleanUpJob(job uint64, contexts ...*workpb.JobContext) error {
	r.recordStarts.Forget(job)
	r.inputSpool.Forget(job)
	r.overflowReader.Forget(job)
	r.newValuesByJob.Delete(job)
	if r.ShuffleServer != nil {
		r.ShuffleServer.EndJob(job)
	}
	err := r.Uploads.End(job)
	// A host of `run --ssh` leaves the output files alone. The user's machine decides whether a later run needs
	// them.
	if r.DataRoots.Origin() != nil {
		return err
	}
	contextByRetry := map[uint32]*workpb.JobContext{}
	for _, c := range contexts {
		// Prefer a context that has a stage. Such a context includes the plan, which names the folder of an output
		// table.
		if contextByRetry[c.GetRetryNumber()].GetStage() == nil {
			contextByRetry[c.GetRetryNumber()] = c
		}
	}
	for _, c := range contextByRetry {
		// Ignore the error for a job that never got past planning. Such a job has usually failed with the same
		// error.
		if discardErr := r.connectorEnv().Discard(context.Background(), c); len(contexts) > 1 || c.GetStage() != nil {
			err = errors.Join(err, discardErr)
		}
	}
	return err
}

// Run runs one attempt, and records its progress in the parameter live. A panic becomes a failure.
func (r *Runner) Run(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, progress *ProgressTracker) *workpb.Outcome {
	startedAt := time.Now()
	generation := r.TempFolder.Generation()
	outcome := &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
	}
	ctx = linkwait.With(ctx, &progress.linkWaitMeter)
	var damage atomic.Pointer[store.Damage]
	ctx = store.WatchDamage(remote.WithLease(ctx, r.LeaseProof(lease)), &damage)
	var readFailure atomic.Pointer[processor.Failure]
	ctx = source.WatchReads(ctx, &readFailure)
	lease, job, err := r.loadOffloadedFields(ctx, lease, job)
	progress.jobAllowsBadRecords = !jobspec.MaxBadOf(job.GetSpec()).None()
	// A bookmark must not record a file's old content for an invocation over the new one.
	if err == nil && r.AcceptsEditedFiles && !protocol.LeavesChangedItems(job.GetPlan().GetBookmark()) {
		lease, err = r.adaptLeaseToEditedFiles(ctx, lease, job)
	}
	if isQueryStage(job.GetStage()) {
		ctx = remote.WithoutSpool(ctx)
	}
	ctx = r.withShuffleServers(ctx, lease)
	files := r.Uploads.Of(ctx, job)
	defer files.Close()
	if err == nil {
		err = chain.Caught(func() error { return r.runByLeaseKind(ctx, lease, job, files, progress, outcome) })
	}
	if err == nil {
		err = progress.checkBadRecordLimit(lease.GetDeadLetterBudget())
	}
	if failed := readFailure.Load(); failed != nil && (err != nil || !toleratesReadFailure(outcome, job)) {
		err = forbidUncountedRerun(failed, lease, job)
	}
	// Damaged data in the store fails the job at once. No retry can help, and neither the worker nor a record is
	// at fault.
	if d := damage.Load(); d != nil {
		err = processor.Fatal("%v; %s", d, store.DamageAdvice)
	}
	outcome.LinkWait = progress.linkWaitProto()
	err = recordShuffleStatus(ctx, outcome, damage.Load(), err)
	outcome.Elapsed = durationpb.New(time.Since(startedAt))
	if waited := progress.rateWaitNanos.Load(); waited > 0 {
		outcome.RateWait = durationpb.New(time.Duration(waited))
	}
	if err != nil {
		if job.GetStage() != nil {
			err = sink.ExplainByBookmark(ctx, r.Store, job.GetPlan().GetBookmark(), err)
		}
		exchange.Drop(ctx, r.outputStore(ctx), outcome.GetOutput())
		exchange.Drop(ctx, r.Store, outcome.GetDeadLetters())
		outcome.Output = nil
		outcome.DeadLetters = nil
		outcome.Counters = nil
		outcome.Plan = nil
		outcome.SplitPoints = nil
		outcome.IsLast = false
		outcome.EarlyStop = nil
		class, failure := r.classifyError(ctx, r.recoverTempFolder(ctx, err, generation), lease, job)
		files.Name(failure)
		outcome.Class, outcome.Failure = class, protocol.ClipFailure(addInputNameToFailure(failure, err, lease))
		r.freeDiskAfterFailure(ctx, outcome)
		return outcome
	}
	if stop := outcome.GetEarlyStop(); stop.GetFailure() != nil {
		files.Name(stop.Failure)
		stop.Failure = protocol.ClipFailure(stop.Failure)
	}
	outcome.DiskFull = progress.sawFullDisk.Load()
	outcome.Counters = progress.fillCounters(outcome.GetCounters())
	if bad := progress.skippedRecordsSummary(); bad != nil {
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

// AbortedOutcome returns the outcome of an attempt whose context has ended, without waiting for the attempt.
func (r *Runner) AbortedOutcome(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) *workpb.Outcome {
	class, failure := r.classifyError(ctx, nil, lease, job)
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: class,
		// A nonzero Elapsed shows that the attempt has started.
		Failure: protocol.ClipFailure(addInputNameToFailure(failure, nil, lease)), Elapsed: durationpb.New(time.Nanosecond),
	}
}

// LeaseProof returns the authorization for the store calls of a lease.
func (r *Runner) LeaseProof(lease *workpb.Lease) *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: r.WorkerName, Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange()}
}

func (r *Runner) runByLeaseKind(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx) // the attempt was cancelled before it began
	}
	if err := r.TempFolder.CheckRecent(); err != nil {
		return processor.Ineligible("the folder for temporary files was replaced: %v; restart the worker", err)
	}
	if job == nil {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "the coordinator sent a lease without its job")
	}
	if r.VerifyLease != nil {
		if err := r.VerifyLease(ctx, lease, job); err != nil {
			return err
		}
	}
	switch lease.GetKind() {
	case pb.LeaseKind_LEASE_KIND_PLAN:
		outcome.Plan, err = r.runPlanLease(ctx, lease, job, files)
	case pb.LeaseKind_LEASE_KIND_MERGE:
		err = r.runMergeLease(ctx, lease, job, files, progress, outcome)
	case pb.LeaseKind_LEASE_KIND_PROCESS:
		if err = r.runProcessLease(ctx, lease, job, files, progress, outcome); err == nil && outcome.GetPlan() != nil {
			err = versionAndCheckPlan(outcome.GetPlan())
		}
	case pb.LeaseKind_LEASE_KIND_EXECUTE:
		err = r.runExecutorLease(ctx, lease, job, files, progress)
	case pb.LeaseKind_LEASE_KIND_BISECT:
		err = r.runBisectLease(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_DEAD_LETTER:
		err = r.runDeadLetterLease(ctx, lease, job, files, progress, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	return err
}

func (r *Runner) connectorEnv() connector.Env {
	return connector.Env{Roots: r.DataRoots, Network: r.NetworkRules}
}

func (r *Runner) usableMemoryBytes(job *workpb.JobContext) int64 {
	return needs.UsableMemory(r.MemoryBytes, job.GetSpec().GetLimits())
}

func (r *Runner) newSourceReader(job *workpb.JobContext, files *uploads.Files) *source.Reader {
	src, plan := protocol.Scanned(job)
	return source.NewReader(src, plan, r.connectorEnv().Reading(src, source.Options{
		Roots: r.DataRoots, Uploads: files, Starts: &r.recordStarts, Spool: &r.inputSpool, MaxCopyBytes: r.MaxCopyBytes,
		TempDir: r.TempFolder.Path(), Job: job.GetJob(), Shift: r.RecordOffsetShift,
		TimeZone: job.GetSpec().GetTimeZone(),
	}))
}
