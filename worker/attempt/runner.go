package attempt

import (
	"context"
	"errors"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/joblog"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// Runner runs a worker's attempts, and caches what the attempts of a job share until CleanUpJob is called. It is safe
// for use by several goroutines.
type Runner struct {
	Config
	ReplayRecordOffset int64 // added to the offsets of records in a replay; see source.Options

	stageCache           stageCache
	recordBoundaryCache  source.RecordStartCache
	inputSpool           source.BlockDiskCache
	decodedInput         *source.DecodedCache
	fileListReader       *filelist.Reader
	oversizedFieldReader *overflow.Reader
	newInputRecordsByJob sync.Map // *newInputRecordCache, by the job's number
}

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
	// MaxInputCopyBytes limits the size of each input file that is copied into TempFolder; 0 means no limit.
	MaxInputCopyBytes int64
	// MaxSpillBytes limits the size of the rows that one attempt's shuffle spills into TempFolder; 0 means no limit.
	MaxSpillBytes int64

	// DataRoots are the folders whose files jobs may read and write. Nil allows all folders.
	DataRoots *dataroots.Roots
	// JobLogs keeps the programs' messages. It may be nil.
	JobLogs *joblog.Writer
	// OnProgramOutput receives the same messages immediately. It may be nil.
	OnProgramOutput func(*pb.LogEntry)
	// NetworkRules holds the addresses that a job may read from and write to. Nil allows all addresses.
	NetworkRules *netpolicy.Rules
	// AcceptsEditedFiles accepts input files that have changed since the job was planned, where possible.
	AcceptsEditedFiles bool
	// Uploads reads the files that clients have uploaded. Nil means that there are no uploads.
	Uploads *uploads.Cache

	// VerifyLease refuses a lease whose plan does not match its job; nil trusts every plan.
	VerifyLease func(context.Context, *workpb.Lease, *workpb.JobContext) error
	// AwaitRatePermit waits until the rate of a job's step allows one more call; nil ignores rates.
	AwaitRatePermit func(ctx context.Context, job uint64, step uint32) error
	// PlanJob makes plans.
	PlanJob PlanFunc
	// NewStep makes the processor for a step of a job's plan.
	NewStep func(job *workpb.JobContext, step *workpb.Step) (processor.Step, error)
}

// PlanFunc makes a job's plan from its spec, its ID and its uploads, for the cluster that the lease describes.
// If it has to wait for a stream's input, it passes the notes about the wait to onWait.
type PlanFunc func(
	ctx context.Context, job *workpb.JobContext, files *uploads.JobFiles, lease *workpb.Lease, onWait func([]*pb.Note),
) (*workpb.Plan, error)

// NewRunner makes a runner.
func NewRunner(config Config) *Runner {
	return &Runner{
		Config:               config,
		stageCache:           stageCache{stagesByKey: map[stageKey]*cachedStage{}, jobByClosingStage: map[*cachedStage]uint64{}},
		inputSpool:           source.BlockDiskCache{TempFolder: config.TempFolder, MaxBytes: config.MaxInputCopyBytes},
		decodedInput:         source.NewDecodedCache(config.Slots, config.MemoryBytes),
		fileListReader:       filelist.NewReader(config.Store),
		oversizedFieldReader: overflow.NewReader(config.Store),
	}
}

// Close closes the steps of all jobs. No attempt may be running.
func (r *Runner) Close() error {
	r.decodedInput.Clear()
	return r.stageCache.closeStagesIf(func(stageKey, *cachedStage) bool { return true })
}

// CloseJobSteps closes an ended job's steps, and waits for those that other goroutines are closing. No attempt of the
// job may be running.
func (r *Runner) CloseJobSteps(job uint64) error {
	defer r.stageCache.awaitClosingStages(job)
	return r.stageCache.closeStagesIf(func(key stageKey, _ *cachedStage) bool { return key.job == job })
}

// CleanUpJob removes an ended job's cached data and uncommitted output files. The caller must call CloseJobSteps first,
// and must pass all contexts of the job, because each retry has its own files.
func (r *Runner) CleanUpJob(job uint64, contexts ...*workpb.JobContext) error {
	r.recordBoundaryCache.EvictJob(job)
	r.inputSpool.EvictJob(job)
	r.decodedInput.EvictJob(job)
	r.oversizedFieldReader.EvictJob(job)
	r.newInputRecordsByJob.Delete(job)
	if r.ShuffleServer != nil {
		r.ShuffleServer.EndJob(job)
	}
	err := r.Uploads.EndJob(job)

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
		discardErr := r.connectorEnv().DiscardStagedOutput(context.Background(), c)
		// A job that never got past planning has usually failed with this same error, so don't report it again.
		wasPlanned := len(contexts) > 1 || c.GetStage() != nil
		if wasPlanned {
			err = errors.Join(err, discardErr)
		}
	}
	return err
}

func (r *Runner) connectorEnv() connector.Env {
	return connector.Env{Roots: r.DataRoots, Network: r.NetworkRules}
}

func (r *Runner) usableMemoryBytes(job *workpb.JobContext) int64 {
	return resources.UsableMemory(r.MemoryBytes, job.GetSpec().GetLimits())
}

func (r *Runner) newSourceReader(job *workpb.JobContext, files *uploads.JobFiles) *source.Reader {
	src, plan := protocol.ScannedSourceAndPlan(job)
	options := source.Options{
		Roots: r.DataRoots, Uploads: files, RecordStarts: &r.recordBoundaryCache,
		DiskCache: &r.inputSpool, MaxTempCopyBytes: r.MaxInputCopyBytes, TempDir: r.TempFolder.Path(),
		Job: job.GetJob(), ReportedOffsetShift: r.ReplayRecordOffset, TimeZone: job.GetSpec().GetTimeZone(),
	}
	return source.NewReader(src, plan, r.connectorEnv().WithSplitReaders(src, options))
}
