package agent

// With --keep-warm, a process stays in the pool after its step has closed. It still counts against the worker's
// slots and GPUs, and gives way like any idle process. A step of another job adopts the process if that step would
// otherwise start an identical one. The coordinator takes no part in this, except that it names the banned users.

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/python"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// reuseKey contains everything that is fixed when a process starts. Processes with equal keys are interchangeable.
type reuseKey struct {
	user        string
	step        string // the digest of the step's code, options and uploaded files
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
		return "", note.NotKeptWarm.New()
	}
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(processSettings(planned))
	if err != nil {
		return "", nil // the step can still run in a process of its own
	}

	digest := sha256.New()
	digest.Write(encoded)
	files := job.GetUploads()
	for i, file := range files {
		if !file.GetProgram() {
			continue
		}
		content := files[cmp.Or(int(file.GetSameAs()), i+1)-1].GetSha256()
		// Without a checksum, nothing shows that another job has the same file.
		fmt.Fprintf(digest, "%q %q", file.GetName(), cmp.Or(string(content), fmt.Sprint(job.GetJob())))
	}
	return string(digest.Sum(nil)), nil
}

// processSettings returns a step without the fields that depend on the rest of the job and don't reach the process.
// All other fields, including any that are added later, must be equal for a process to be reused.
func processSettings(planned *workpb.Step) *workpb.Step {
	step := proto.CloneOf(planned)
	step.JobStage = 0
	if function := step.GetPython(); function != nil {
		python.ClearJobSettings(function)
	}
	return step
}

// retainedUploads is a process's hold on the uploaded files of a job.
type retainedUploads struct {
	job     uint64
	release func() error
}

// retainingUploads wraps an attempt's Programs, which is called whenever x starts an operating system process, so that
// the job's files last as long as x. That can also happen in a later job, if the first process has exited.
func (s *pooledStep) retainingUploads(x *process, programs func() (string, error)) func() (string, error) {
	if programs == nil || !slices.ContainsFunc(s.job.GetUploads(), (*pb.Upload).GetProgram) {
		return programs
	}
	return func() (string, error) {
		s.pool.mu.Lock()
		x.retained = append(x.retained, retainedUploads{job: s.job.GetJob(), release: s.pool.retainUploads(s.job.GetJob())})
		s.pool.mu.Unlock()
		return programs()
	}
}

// warnOfWrittenFiles warns if x has written files among the uploads, which the worker will delete. A reused process
// still works in the folders of the job that started it.
func (s *pooledStep) warnOfWrittenFiles(x *process, a *processor.Attempt) {
	job := s.job.GetJob()
	s.pool.mu.Lock()
	if n := len(x.retained); n > 0 {
		job = x.retained[n-1].job
	}
	s.pool.mu.Unlock()
	command.WarnOfDeletion(a, s.pool.uploads.FindWritten(job))
}

// EvictUploadHolders ends the processes that have outlived their steps and hold uploaded files, so that a finished job
// never takes disk space from a running one.
func (p *processPool) EvictUploadHolders() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range p.end(func(x *process) bool { return x.expiry != nil && len(x.retained) > 0 }) {
		x.evict()
	}
}

// Close ends the process, and then releases the uploads that it has used.
func (x *process) Close() error {
	err := x.Step.Close()
	for _, r := range x.retained {
		err = errors.Join(err, r.release())
	}
	return err
}

// reuseKey returns the key of the process that an attempt needs, or zero if the step's processes aren't kept.
func (s *pooledStep) reuseKey(a *processor.Attempt) reuseKey {
	if s.digest == "" {
		return reuseKey{}
	}
	return reuseKey{
		user: s.job.GetUser(), step: s.digest, gpus: a.LeasedGPUs, threads: a.Threads,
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
func (s *pooledStep) adopt(key reuseKey, a *processor.Attempt) *process {
	for _, x := range slices.Backward(s.pool.processes) {
		if x.idle() && x.reusable() && x.key == key {
			x.cancelExpiry()
			if x.of.job.GetJob() != s.job.GetJob() && a.Note != nil {
				a.Note(note.ReusedProcess.New())
			}
			python.ApplyJobSettings(x.Step, s.planned.GetPython())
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
