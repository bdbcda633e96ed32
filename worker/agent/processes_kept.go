package agent

// With --keep-warm, a process stays in the pool after its step has closed. It still counts against the worker's
// slots and GPUs, and gives way like any idle process. A step of another job adopts the process if that step would
// otherwise start an identical one. The coordinator takes no part in this, except that it names the banned users.

import (
	"crypto/sha256"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// reuseKey contains everything that is fixed when a process starts. Processes with equal keys are interchangeable.
type reuseKey struct {
	user        string
	step        string // the digest of the planned step, including its code, arguments and environment variables
	stage       string // the value of MILLRACE_STAGE
	timeZone    string // the default of TZ
	gpus        needs.Devices
	threads     int
	timeout     time.Duration // Python receives the timeout of its calls together with the module
	memoryBytes int64         // the job's limit, which can't reliably be lowered for a running process
}

// keepWarm returns how long a job's processes may outlive their steps.
func keepWarm(job *workpb.JobContext) time.Duration { return job.GetSpec().GetKeepWarm().AsDuration() }

// digestToKeep returns the digest of a step whose processes may be kept, and "" for any other step. If the job's
// files are what prevents keeping them, it also returns a note for the user.
func digestToKeep(job *workpb.JobContext, planned *workpb.Step) (string, *pb.Note) {
	switch {
	case keepWarm(job) <= 0 || !needs.IsWarm(planned):
		return "", nil
	case len(planned.GetTables()) > 0:
		return "", note.NotKeptWarm.New("files", "lookup tables")
	case slices.ContainsFunc(job.GetUploads(), (*pb.Upload).GetProgram):
		return "", note.NotKeptWarm.New("files", "uploaded files or large captured values")
	}
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(planned)
	if err != nil {
		return "", nil // the step can still run in a process of its own
	}
	sum := sha256.Sum256(encoded)
	return string(sum[:]), nil
}

// reuseKey returns the key of the process that an attempt needs, or zero if the step's processes aren't kept.
func (s *pooledStep) reuseKey(a *processor.Attempt) reuseKey {
	if s.digest == "" {
		return reuseKey{}
	}
	return reuseKey{
		user: s.job.GetUser(), step: s.digest, stage: a.Stage, gpus: a.LeasedGPUs, threads: a.Threads,
		timeout: a.Calls.Rules().Timeout, memoryBytes: s.job.GetSpec().GetLimits().GetMaxMemoryBytes(),
		timeZone: s.job.GetSpec().GetTimeZone(),
	}
}

func (x *process) reusable() bool { return x.key != reuseKey{} }

// mayServe reports whether a job might adopt the process. It can't compare steps, because the job's first leases
// may be for planning or for earlier stages.
func (x *process) mayServe(job *workpb.JobContext) bool {
	return x.reusable() && keepWarm(job) > 0 && x.key.user == job.GetUser()
}

// adopt takes over an idle process with the given key for one batch, or returns nil. The process's previous step
// may still be open, because a queued job can start before the worker learns that the previous job has ended. The
// caller holds the pool's mutex.
func (s *pooledStep) adopt(key reuseKey) *process {
	for _, x := range slices.Backward(s.pool.processes) {
		if x.idle() && x.reusable() && x.key == key {
			x.cancelExpiry()
			x.of = s
			x.batches++
			return x
		}
	}
	return nil
}

// keep starts the expiry timers of the step's reusable processes. The caller holds the pool's mutex.
func (s *pooledStep) keep() {
	for _, x := range s.pool.processes {
		if x.of == s && x.idle() && x.reusable() {
			x.expiry = time.AfterFunc(keepWarm(s.job), s.expire)
		}
	}
}

// expire ends the processes of a closed step that no other step has adopted.
func (s *pooledStep) expire() {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.pool.end(func(x *process) bool { return x.of == s })
}

// evictKept shortens the exit grace of other jobs' kept processes that are ending and in the way of the given job.
// The caller holds the mutex.
func (p *processPool) evictKept(waiting *workpb.JobContext, inTheWay func(*process) bool) {
	for _, x := range p.processes {
		keptByOther := x.reusable() && x.of.job.GetJob() != waiting.GetJob()
		if keptByOther && x.ending && inTheWay(x) {
			x.evict()
		}
	}
}

// SetBans replaces the list of banned users, and ends their kept processes. A banned user's job may continue, in
// which case its processes end with their steps.
func (p *processPool) SetBans(names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.banned = names
	p.endBanned()
}

// endBanned evicts the processes of banned users that have outlived their steps. The caller holds the mutex.
func (p *processPool) endBanned() {
	for _, x := range p.end(func(x *process) bool { return x.expiry != nil && slices.Contains(p.banned, x.key.user) }) {
		x.evict()
	}
}

func (x *process) cancelExpiry() {
	if x.expiry != nil {
		x.expiry.Stop()
		x.expiry = nil
	}
}

// forbidReuse makes a process end with its step. After a failed or cancelled batch, the process may be broken, or
// its threads may still be running that batch's calls.
func (p *processPool) forbidReuse(x *process) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x.key = reuseKey{}
}

// whileOpen wraps an attempt's Log so that it discards text after the step has closed. An idle process keeps
// reporting to its last attempt, and would otherwise write to the log of a job that has ended.
func (s *pooledStep) whileOpen(log func([]byte)) func([]byte) {
	return func(text []byte) {
		s.logging.RLock()
		defer s.logging.RUnlock()
		if !s.closed && log != nil {
			log(text)
		}
	}
}

func (s *pooledStep) closeLog() {
	s.logging.Lock()
	defer s.logging.Unlock()
	s.closed = true
}
