package agent

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// staleAfter is how long a process must be idle before the pool ends it to free memory for another job's batch.
const staleAfter = 30 * time.Second

// processPool manages the processes of programs and Python functions, and keeps them within the worker's slots and
// GPUs. A batch reuses an idle process that runs the same step on the same GPUs. To make room for a new process,
// the pool ends idle ones. The coordinator chooses the GPUs, and package command starts the processes. A
// processPool is safe for concurrent use.
//
// A process normally ends with its step. processes_kept.go describes how it can outlive the step with --keep-warm.
type processPool struct {
	slots int
	gpus  []string
	// memoryBytes is the memory that the slots divide among them.
	memoryBytes int64
	// warn reports that a process did not exit cleanly, or that its files remain.
	warn func(*workpb.JobContext, error)
	// uploads is searched for files that the processes have written. It may be nil.
	uploads *uploads.Uploads
	// retainUploads is uploads.Uploads.Retain.
	retainUploads func(job uint64) (release func() error)

	mu        sync.Mutex
	changed   sync.Cond         // signalled when a process becomes idle or ends
	processes []*process        // the least recently used first
	closing   []*backgroundStep // the steps that are closing in the background
	banned    []string          // the users whose processes aren't kept
}

// process is one instance of a step. It runs one batch at a time, unless the step's batches share a process.
type process struct {
	processor.Step
	of *pooledStep
	// lease holds all GPUs of the leases that the process serves. Other steps of the same leases may use these
	// GPUs too.
	lease   needs.Devices
	batches int // the number of running batches
	used    time.Time
	ending  bool

	key     reuseKey    // zero if no other job may use the process
	expiry  *time.Timer // ends a process that has outlived its step; nil while the step is open
	evict   func()      // closes evicted, which shortens the process's time to exit; may be called repeatedly
	evicted <-chan struct{}

	retained []retainedUploads // see retainingUploads
}

func (x *process) idle() bool { return x.batches == 0 && !x.ending }

// newProcessPool returns the pool for a worker with the given number of slots and the named GPUs.
func newProcessPool(slots int, gpus []string) *processPool {
	p := &processPool{slots: slots, gpus: gpus}
	p.changed.L = &p.mu
	return p
}

// pooledStep is a program or a Python function of a stage.
type pooledStep struct {
	pool  *processPool
	job   *workpb.JobContext
	cpus  int
	share needs.Share
	// memoryBytes is the memory that the step declares for each process, or 0.
	memoryBytes  int64
	memoryRemedy string // see processor.Attempt
	// slots is how many slots one process occupies. If several steps of a lease keep a process running, they
	// divide the slots for the lease's cores among them, but each occupies at least the slots for its own memory.
	slots  float64
	shared bool // one instance serves concurrent batches
	make   func(gpus []string) processor.Step

	planned *workpb.Step
	digest  string   // identifies the planned step; empty unless its processes may be kept
	notKept *pb.Note // explains why the job's --keep-warm doesn't apply to this step; may be nil

	warned sync.Once // a step warns about only one of its processes, because they usually fail alike

	logging sync.RWMutex // guards closed, and is held while a process writes to the job's log
	closed  bool
}

// Step returns the processor for a step of a job's stage. It calls makeStep for each process.
func (p *processPool) Step(job *workpb.JobContext, planned *workpb.Step, makeStep func(gpus []string) processor.Step) processor.Step {
	s := &pooledStep{
		pool:  p,
		job:   job,
		cpus:  int(planned.GetNeeds().GetCpus()),
		share: needs.Share(planned.GetNeeds().GetMilliGpus()),
		make:  makeStep,

		memoryBytes:  planned.GetNeeds().GetMemoryBytes(),
		memoryRemedy: advice.ForProcessMemory(planned),
	}
	if sum := needs.Of(job.GetStage()); needs.IsWarm(planned) {
		s.slots = float64(sum.Slots(p.slots)) / float64(max(sum.Warm, 1))
	}
	if s.memoryBytes > 0 {
		usable := needs.UsableMemory(p.memoryBytes, job.GetSpec().GetLimits())
		s.slots = max(s.slots, float64(p.slots)*float64(s.memoryBytes)/float64(usable))
	}
	inLanes := s.streams() && jobspec.SharesProcess(planned.GetPython())
	hasNoSlot := s.slots == 0 && s.share == 0
	s.shared = job.GetStage().GetCalls().GetShared() || inLanes || hasNoSlot
	s.planned = planned
	s.digest, s.notKept = digestToKeep(job, planned)
	return s
}

// Run runs a batch in a process of the step.
func (s *pooledStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	// Limit the process's threads. The exception is a stage's only batch, which keeps all its threads unless the
	// step specifies its CPUs.
	if s.cpus > 0 || !a.OnlyBatch {
		own.Threads = min(max(s.cpus, 1), s.pool.slots)
	}
	// A slot sharer is granted only one slot's memory, which must not lower the shared process's limit below --memory.
	own.MemoryBytes = max(a.MemoryBytes, s.memoryBytes)
	own.MemoryRemedy = s.memoryRemedy
	for i := range a.LeasedGPUs.All() {
		if s.share > 0 && i < len(s.pool.gpus) {
			own.GPUs = append(own.GPUs, s.pool.gpus[i])
		}
	}
	if s.digest != "" {
		own.KeepWarm = true
		own.Log = s.whileOpen(a.Log)
	}
	if s.notKept != nil && a.Note != nil {
		a.Note(s.notKept)
	}
	x, err := s.acquire(ctx, &own)
	if err != nil {
		return err
	}
	defer s.pool.release(x)
	own.Shutdown.Evicted = x.evicted
	if own.KeepWarm {
		own.Programs = s.retainingUploads(x, a.Programs)
	}
	err = x.Run(ctx, &own, in, out)
	s.warnOfWrittenFiles(x, a)
	if err != nil || a.Calls.Report().Failure != nil {
		s.pool.forbidReuse(x)
	}
	return err
}

// acquire finds a process for an attempt, or makes room for a new process. If a GPU is full, acquire waits. A GPU
// can be full because the coordinator leases it again as soon as it has revoked a lease, while the revoked lease's
// process is still ending. Waiting for other processes doesn't count against the attempt's timeouts.
func (s *pooledStep) acquire(ctx context.Context, a *processor.Attempt) (*process, error) {
	p := s.pool
	key := s.reuseKey(a)
	p.mu.Lock()
	defer p.mu.Unlock()
	var victims []*process
	for ctx.Err() == nil {
		for _, x := range slices.Backward(p.processes) {
			if x.of == s && x.lease == a.LeasedGPUs && (x.idle() || s.shared && !x.ending) {
				x.batches++
				return x, nil
			}
		}
		if x := s.adopt(key, a); x != nil {
			return x, nil
		}
		switch victim, gpuFull := s.inTheWay(a.LeasedGPUs); {
		case victim != nil:
			victims = append(victims, p.end(func(x *process) bool { return x == victim })...)
		case gpuFull || p.hasAny(victims):
			p.evictKept(s.job, func(x *process) bool { return slices.Contains(victims, x) || gpuFull && x.lease&a.LeasedGPUs != 0 })
			release := awake.Hold(ctx)
			p.wait(ctx)
			release()
		default:
			evicted := make(chan struct{})
			x := &process{
				Step: s.make(a.GPUs), of: s, lease: a.LeasedGPUs, batches: 1, key: key,
				evicted: evicted, evict: sync.OnceFunc(func() { close(evicted) }),
			}
			p.processes = append(p.processes, x)
			return x, nil
		}
	}
	return nil, context.Cause(ctx)
}

// inTheWay returns an idle process that must end before the step can start a new process. It returns nil if there
// is none. It also reports whether one of the lease's GPUs lacks room.
func (s *pooledStep) inTheWay(lease needs.Devices) (victim *process, gpuFull bool) {
	var used, staying needs.Usage
	slots := s.slots
	for _, x := range s.pool.processes {
		used.Add(x.lease, x.of.share)
		if !x.ending {
			slots += x.of.slots
			staying.Add(x.lease, x.of.share)
		}
	}
	const inexact = 1e-6
	full := staying.Lacking(lease, s.share)
	crowded := s.slots > 0 && slots > float64(s.pool.slots)+inexact
	for _, x := range s.pool.processes {
		holdsSlot := x.of.slots > 0 && !x.of.streams()
		helps := crowded && holdsSlot && (x.expiry != nil || !s.worksWith(x, lease))
		if full != 0 {
			helps = x.of.share > 0 && x.lease&full != 0
		}
		if x.idle() && helps && (victim == nil || s.spares(victim) && !s.spares(x)) {
			victim = x
		}
	}
	return victim, used.Lacking(lease, s.share) != 0
}

// worksWith reports whether process x runs together with step s. This is true if x serves the same leases as s, or
// if x belongs to another stage of the same pipeline.
func (s *pooledStep) worksWith(x *process, lease needs.Devices) bool {
	if x.of.job == s.job {
		return x.lease == lease
	}
	inPipeline := x.of.job.GetStage().GetFeeds() || s.job.GetStage().GetFeeds()
	return inPipeline && x.of.job.GetJob() == s.job.GetJob()
}

// spares reports whether the pool should prefer to keep the idle process x, because x probably belongs to a
// running lease.
func (s *pooledStep) spares(x *process) bool { return x.of.job == s.job || x.of.streams() }

// streams reports whether the step belongs to a stream. A stream holds its slot even while no records arrive.
func (s *pooledStep) streams() bool { return s.job.GetStage().GetCut().GetSerial() }

// wait waits for a change, or for the end of ctx. The caller holds the mutex.
func (p *processPool) wait(ctx context.Context) {
	defer context.AfterFunc(ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.changed.Broadcast()
	})()
	p.changed.Wait()
}

func (p *processPool) release(x *process) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x.batches--
	x.used = time.Now()
	p.processes = append(slices.DeleteFunc(p.processes, func(y *process) bool { return y == x }), x)
	p.changed.Broadcast()
}

// EndStale is called before a batch of the given job starts. It ends the processes of other jobs that have been
// idle for staleAfter, such as the processes of a paused job. It spares those that the job might reuse.
func (p *processPool) EndStale(ctx context.Context, job *workpb.JobContext, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	ended := p.end(func(x *process) bool {
		stale := !x.of.streams() && now.Sub(x.used) > staleAfter
		return x.of.job.GetJob() != job.GetJob() && stale && !x.mayServe(job)
	})
	p.evictKept(job, func(x *process) bool { return slices.Contains(ended, x) })
	for p.hasAny(ended) && ctx.Err() == nil {
		p.wait(ctx)
	}
}

// Close ends the step's processes, except those that are kept for later jobs.
func (s *pooledStep) Close() error {
	defer s.closeLog()
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	s.keep()
	p.endBanned()
	p.end(func(x *process) bool { return x.of == s && !x.reusable() })
	for slices.ContainsFunc(p.processes, func(x *process) bool { return x.of == s && x.ending }) {
		p.changed.Wait()
	}
	return nil
}

// Close ends the processes that were kept for later jobs, and waits for all processes to exit. Close must have been
// called on all steps.
func (p *processPool) Close() {
	p.EndIdle()
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(p.closing) > 0 || slices.ContainsFunc(p.processes, func(x *process) bool { return x.ending }) {
		p.changed.Wait()
	}
}
