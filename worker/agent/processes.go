package agent

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// processPool manages the processes of programs and Python functions, and keeps them within the worker's slots and
// GPUs. A batch reuses an idle process that runs the same step on the same GPUs. To make room for a new process,
// the pool ends idle ones. The coordinator chooses the GPUs, and package command starts the processes. A
// processPool is safe for concurrent use.
//
// A process normally ends with its step. processes_keep_warm.go describes how it can outlive the step with --keep-warm.
type processPool struct {
	slotCount int
	gpuNames  []string
	// memoryBytes is the memory that the slots divide among them.
	memoryBytes int64
	// warnOfExitError reports that a process did not exit cleanly, or that its files remain.
	warnOfExitError func(*workpb.JobContext, error)
	// uploads is searched for files that the processes have written. It may be nil.
	uploads *uploads.Cache
	// retainUploads keeps a job's uploaded files on disk until release is called.
	retainUploads func(job uint64) (release func() error)

	mu             sync.Mutex
	processChanged sync.Cond         // signalled when a process becomes idle or ends
	processes      []*pooledProcess  // the least recently used first
	closingSteps   []*asyncCloseStep // the steps that are closing in the background
	bannedUsers    []string          // the users whose processes aren't kept
}

// pooledProcess is one instance of a step. It runs one batch at a time, unless the step's batches share a process.
type pooledProcess struct {
	processor.Step
	owningStep *pooledStep
	// leasedGPUs holds all GPUs of the leases that the process serves. Other steps of the same leases may use these
	// GPUs too.
	leasedGPUs        resources.GPUSet
	runningBatchCount int
	lastUsedAt        time.Time
	isExiting         bool

	reuseKey      processReuseKey // zero if no other job may use the process
	keepWarmTimer *time.Timer     // ends a process that has outlived its step; nil while the step is open
	evict         func()          // closes evicted, which shortens the process's time to exit; may be called repeatedly
	evicted       <-chan struct{}

	retainedUploads []retainedJobUploads // see wrapToRetainUploads
}

func (p *pooledProcess) isIdle() bool { return p.runningBatchCount == 0 && !p.isExiting }

// newProcessPool returns the pool for a worker with the given number of slots and the named GPUs.
func newProcessPool(slots int, gpus []string) *processPool {
	p := &processPool{slotCount: slots, gpuNames: gpus}
	p.processChanged.L = &p.mu
	return p
}

// pooledStep is a program or a Python function of a stage.
type pooledStep struct {
	pool           *processPool
	job            *workpb.JobContext
	cpusPerProcess int
	gpuShare       resources.MilliGPUs
	// processMemoryBytes is the memory that the step declares for each process, or 0.
	processMemoryBytes int64
	outOfMemoryAdvice  string // see processor.Attempt
	// slotsPerProcess is how many slots one process occupies. If several steps of a lease keep a process running, they
	// divide the slots for the lease's cores among them, but each occupies at least the slots for its own memory.
	slotsPerProcess     float64
	batchesShareProcess bool // one instance serves concurrent batches
	newProcess          func(gpus []string) processor.Step

	plannedStep        *workpb.Step
	processReuseDigest string   // identifies the planned step; empty unless its processes may be kept
	notKeptWarmNote    *pb.Note // explains why the job's --keep-warm doesn't apply to this step; may be nil

	exitWarningOnce sync.Once // a step warns about only one of its processes, because they usually fail alike

	logMu       sync.RWMutex // guards isLogClosed, and is held while a process writes to the job's log
	isLogClosed bool
}

// NewPooledStep returns the processor for a step of a job's stage. It calls newProcess for each process.
func (p *processPool) NewPooledStep(
	job *workpb.JobContext, planned *workpb.Step, newProcess func(gpus []string) processor.Step,
) processor.Step {
	s := &pooledStep{
		pool:           p,
		job:            job,
		cpusPerProcess: int(planned.GetNeeds().GetCpus()),
		gpuShare:       resources.MilliGPUs(planned.GetNeeds().GetMilliGpus()),
		newProcess:     newProcess,
		plannedStep:    planned,

		processMemoryBytes: planned.GetNeeds().GetMemoryBytes(),
		outOfMemoryAdvice:  advice.ForProcessOutOfMemory(planned),
	}

	if resources.KeepsProcessesWarm(planned) {
		stageNeeds := resources.TotalsForStage(job.GetStage())
		s.slotsPerProcess = float64(stageNeeds.SlotsForCPUs(p.slotCount)) / float64(max(stageNeeds.WarmProcessCount, 1))
	}
	if s.processMemoryBytes > 0 {
		usable := resources.UsableMemory(p.memoryBytes, job.GetSpec().GetLimits())
		slotsForMemory := float64(p.slotCount) * float64(s.processMemoryBytes) / float64(usable)
		s.slotsPerProcess = max(s.slotsPerProcess, slotsForMemory)
	}

	isSharedInStream := s.isStream() && jobspec.CallsShareProcess(planned.GetPython())
	hasNoSlot := s.slotsPerProcess == 0 && s.gpuShare == 0
	s.batchesShareProcess = job.GetStage().GetCalls().GetShared() || isSharedInStream || hasNoSlot
	s.processReuseDigest, s.notKeptWarmNote = processReuseDigest(job, planned)
	return s
}

// Run runs a batch in a process of the step.
func (s *pooledStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	attempt := *a // a copy, adjusted for this step's processes
	// Limit the process's threads. The exception is a stage's only batch, which keeps all its threads unless the
	// step specifies its CPUs.
	if s.cpusPerProcess > 0 || !a.IsOnlyBatch {
		attempt.Threads = min(max(s.cpusPerProcess, 1), s.pool.slotCount)
	}
	// A slot-sharing lease is granted only one slot's memory, which must not lower the shared process's limit below
	// --memory.
	attempt.MemoryBytes = max(a.MemoryBytes, s.processMemoryBytes)
	attempt.OutOfMemoryHint = s.outOfMemoryAdvice
	for i := range a.LeasedGPUs.All() {
		if s.gpuShare > 0 && i < len(s.pool.gpuNames) {
			attempt.GPUs = append(attempt.GPUs, s.pool.gpuNames[i])
		}
	}

	if s.processReuseDigest != "" {
		attempt.MayReuseAcrossJobs = true
		attempt.Log = s.muteLogAfterClose(a.Log)
	}
	if s.notKeptWarmNote != nil && a.EmitNote != nil {
		a.EmitNote(s.notKeptWarmNote)
	}

	process, err := s.acquireProcess(ctx, &attempt)
	if err != nil {
		return err
	}
	defer s.pool.releaseProcess(process)
	attempt.Shutdown.ProcessEvicted = process.evicted
	if attempt.MayReuseAcrossJobs {
		attempt.ProgramWorkDir = s.wrapToRetainUploads(process, a.ProgramWorkDir)
	}

	err = process.Run(ctx, &attempt, in, out)
	s.warnOfWritesToUploadFolder(process, a)
	if err != nil || a.Calls.Report().Failure != nil {
		s.pool.forbidReuse(process)
	}
	return err
}

// isStream reports whether the step belongs to a stream. A stream holds its slot even while no records arrive.
func (s *pooledStep) isStream() bool { return s.job.GetStage().GetCut().GetSerial() }

// Close ends the step's processes, except those that are kept for later jobs.
func (s *pooledStep) Close() error {
	defer s.closeLog()
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()

	s.startKeepWarmTimers()
	p.evictBannedProcesses()
	p.endIdleProcessesIf(func(process *pooledProcess) bool { return process.owningStep == s && !process.isReusable() })

	isOwnAndExiting := func(process *pooledProcess) bool { return process.owningStep == s && process.isExiting }
	for slices.ContainsFunc(p.processes, isOwnAndExiting) {
		p.processChanged.Wait()
	}
	return nil
}

// Close ends the processes that were kept for later jobs, and waits for all processes to exit. Close must have been
// called on all steps.
func (p *processPool) Close() {
	p.EndIdleProcesses()
	p.mu.Lock()
	defer p.mu.Unlock()

	isExiting := func(process *pooledProcess) bool { return process.isExiting }
	for len(p.closingSteps) > 0 || slices.ContainsFunc(p.processes, isExiting) {
		p.processChanged.Wait()
	}
}
