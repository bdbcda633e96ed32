package agent

// With --keep-warm, a process stays in the pool after its step has closed. It still counts against the worker's slots
// and GPUs, and can be ended to make room like any idle process. A step of another job reuses the process if that step
// would otherwise start an identical one. The coordinator takes no part in this, except that it names the banned users.

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/python"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// processReuseKey contains everything that is fixed when a process starts. Equal keys make processes interchangeable.
type processReuseKey struct {
	user        string
	stepDigest  string // the digest of the step's code, options and uploaded files
	timeZone    string // the default of TZ
	gpus        resources.GPUSet
	threads     int
	timeout     time.Duration // Python receives the timeout of its calls together with the module
	memoryBytes int64         // the job's limit, which can't reliably be lowered for a running process
}

// keepWarmDuration returns how long a job's processes may outlive their steps.
func keepWarmDuration(job *workpb.JobContext) time.Duration {
	return job.GetSpec().GetKeepWarm().AsDuration()
}

// processReuseDigest returns the digest of a step whose processes may be kept, and "" for any other step. If the job's
// files are what prevents keeping them, it also returns a note for the user.
func processReuseDigest(job *workpb.JobContext, planned *workpb.Step) (string, *pb.Note) {
	switch {
	case keepWarmDuration(job) <= 0 || !resources.KeepsProcessesWarm(planned):
		return "", nil
	case len(planned.GetTables()) > 0:
		return "", note.NotKeptWarm.New()
	}
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(withoutJobSettings(planned))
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
		original := cmp.Or(int(file.GetSameAs()), i+1) // counted from 1; a duplicate refers to its original
		checksum := files[original-1].GetSha256()
		// Without a checksum, nothing shows that another job has the same file, so the digest is specific to this job.
		fmt.Fprintf(digest, "%q %q", file.GetName(), cmp.Or(string(checksum), fmt.Sprint(job.GetJob())))
	}
	return string(digest.Sum(nil)), nil
}

// withoutJobSettings returns a step without the fields that depend on the rest of the job and don't reach the process.
// All other fields, including any that are added later, must be equal for a process to be reused.
func withoutJobSettings(planned *workpb.Step) *workpb.Step {
	step := proto.CloneOf(planned)
	step.JobStage = 0
	if function := step.GetPython(); function != nil {
		python.ClearJobSettings(function)
	}
	return step
}

// retainedJobUploads keeps the uploaded files of a job on disk for a process.
type retainedJobUploads struct {
	job     uint64
	release func() error
}

// wrapToRetainUploads wraps an attempt's Programs, which is called whenever an operating system process is started, so
// that the job's files last as long as the pooled process. That can also happen in a later job, if the first process
// has exited.
func (s *pooledStep) wrapToRetainUploads(process *pooledProcess, programs func() (string, error)) func() (string, error) {
	if programs == nil || !slices.ContainsFunc(s.job.GetUploads(), (*pb.Upload).GetProgram) {
		return programs
	}
	return func() (string, error) {
		s.pool.mu.Lock()
		hold := retainedJobUploads{job: s.job.GetJob(), release: s.pool.retainUploads(s.job.GetJob())}
		process.retainedUploads = append(process.retainedUploads, hold)
		s.pool.mu.Unlock()
		return programs()
	}
}

// warnOfWritesToUploadFolder warns if a process has written files among the uploads, which the worker will delete. A
// reused process still works in the folders of the job that started it.
func (s *pooledStep) warnOfWritesToUploadFolder(process *pooledProcess, a *processor.Attempt) {
	job := s.job.GetJob()
	s.pool.mu.Lock()
	if n := len(process.retainedUploads); n > 0 {
		job = process.retainedUploads[n-1].job
	}
	s.pool.mu.Unlock()
	command.WarnOfDeletedFile(a, s.pool.uploads.FindModifiedFile(job))
}

// EvictToReleaseUploads ends the processes that have outlived their steps and hold uploaded files, so that a finished
// job never takes disk space from a running one.
func (p *processPool) EvictToReleaseUploads() {
	p.mu.Lock()
	defer p.mu.Unlock()
	holders := p.endIdleProcessesIf(func(process *pooledProcess) bool {
		return process.isKeptWarm() && len(process.retainedUploads) > 0
	})
	for _, process := range holders {
		process.evict()
	}
}

// Close ends the process, and then releases the uploads that it has used.
func (p *pooledProcess) Close() error {
	err := p.Step.Close()
	for _, hold := range p.retainedUploads {
		err = errors.Join(err, hold.release())
	}
	return err
}

// reuseKey returns the key of the process that an attempt needs, or zero if the step's processes aren't kept.
func (s *pooledStep) reuseKey(a *processor.Attempt) processReuseKey {
	if s.processReuseDigest == "" {
		return processReuseKey{}
	}
	return processReuseKey{
		user: s.job.GetUser(), stepDigest: s.processReuseDigest, timeZone: s.job.GetSpec().GetTimeZone(),
		gpus: a.LeasedGPUs, threads: a.Threads,
		timeout:     a.Calls.Policy().CallTimeout,
		memoryBytes: s.job.GetSpec().GetLimits().GetMaxMemoryBytes(),
	}
}

func (p *pooledProcess) isReusable() bool { return p.reuseKey != processReuseKey{} }

func (p *pooledProcess) isKeptWarm() bool { return p.keepWarmTimer != nil }

// mayBeReusedBy reports whether a job might reuse the process. It can't compare steps, because the job's first leases
// may be for planning or for earlier stages.
func (p *pooledProcess) mayBeReusedBy(job *workpb.JobContext) bool {
	return p.isReusable() && keepWarmDuration(job) > 0 && p.reuseKey.user == job.GetUser()
}

// tryReuseIdleProcess takes over an idle process with the given key for one batch, or returns nil. The process's
// previous step may still be open, because a queued job can start before the worker learns that the previous job has
// ended. The caller holds the pool's mutex.
func (s *pooledStep) tryReuseIdleProcess(key processReuseKey, a *processor.Attempt) *pooledProcess {
	for _, process := range slices.Backward(s.pool.processes) {
		isMatch := process.isIdle() && process.isReusable() && process.reuseKey == key
		if !isMatch {
			continue
		}

		process.stopKeepWarmTimer()
		if process.owningStep.job.GetJob() != s.job.GetJob() && a.EmitNote != nil {
			a.EmitNote(note.ReusedProcess.New())
		}
		python.ApplyJobSettings(process.Step, s.plannedStep.GetPython())
		process.owningStep = s
		process.runningBatchCount++
		return process
	}
	return nil
}

// startKeepWarmTimers starts the expiry timers of the step's reusable processes. The caller holds the pool's mutex.
func (s *pooledStep) startKeepWarmTimers() {
	for _, process := range s.pool.processes {
		if process.owningStep == s && process.isIdle() && process.isReusable() {
			process.keepWarmTimer = time.AfterFunc(keepWarmDuration(s.job), s.endOwnIdleProcesses)
		}
	}
}

// endOwnIdleProcesses ends the processes of a closed step that no other step has taken over.
func (s *pooledStep) endOwnIdleProcesses() {
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.pool.endIdleProcessesIf(func(process *pooledProcess) bool { return process.owningStep == s })
}

// evictBlockingWarmProcesses shortens the exit grace of other jobs' kept processes that are ending and in the way of
// the given job. The caller holds the mutex.
func (p *processPool) evictBlockingWarmProcesses(waitingJob *workpb.JobContext, isBlocking func(*pooledProcess) bool) {
	for _, process := range p.processes {
		keptByOther := process.isReusable() && process.owningStep.job.GetJob() != waitingJob.GetJob()
		if keptByOther && process.isExiting && isBlocking(process) {
			process.evict()
		}
	}
}

// SetBannedUsers replaces the list of banned users, and ends their kept processes. A banned user's job may continue, in
// which case its processes end with their steps.
func (p *processPool) SetBannedUsers(names []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.bannedUsers = names
	p.evictBannedProcesses()
}

// evictBannedProcesses evicts the processes of banned users that have outlived their steps. The caller holds the mutex.
func (p *processPool) evictBannedProcesses() {
	banned := p.endIdleProcessesIf(func(process *pooledProcess) bool {
		return process.isKeptWarm() && slices.Contains(p.bannedUsers, process.reuseKey.user)
	})
	for _, process := range banned {
		process.evict()
	}
}

func (p *pooledProcess) stopKeepWarmTimer() {
	if p.keepWarmTimer != nil {
		p.keepWarmTimer.Stop()
		p.keepWarmTimer = nil
	}
}

// forbidReuse makes a process end with its step. After a failed or cancelled batch, the process may be broken, or
// its threads may still be running that batch's calls.
func (p *processPool) forbidReuse(process *pooledProcess) {
	p.mu.Lock()
	defer p.mu.Unlock()
	process.reuseKey = processReuseKey{}
}

// muteLogAfterClose wraps an attempt's Log so that it discards text after the step has closed. An idle process keeps
// reporting to its last attempt, and would otherwise write to the log of a job that has ended.
func (s *pooledStep) muteLogAfterClose(log func([]byte)) func([]byte) {
	return func(text []byte) {
		s.logMu.RLock()
		defer s.logMu.RUnlock()
		if !s.isLogClosed && log != nil {
			log(text)
		}
	}
}

func (s *pooledStep) closeLog() {
	s.logMu.Lock()
	defer s.logMu.Unlock()
	s.isLogClosed = true
}
