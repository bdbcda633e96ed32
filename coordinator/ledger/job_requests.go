package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

func (l *Ledger) jobSubmitted(e JobSubmitted) *Answer {
	added := &facts.JobAdded{
		At:           int64(l.now),
		Key:          e.Key,
		TemporaryKey: e.TemporaryKey,
		Settings:     e.Settings,
		Spec:         e.Spec,
		PlanOnly:     e.PlanOnly,
		Uploads:      e.Uploads,
	}
	if k := l.state.SubmissionKey(e.Settings.User, e.Key); e.Key != "" && k != nil {
		if l.state.Job(k.Job) == nil {
			return &Answer{Code: AnswerForgotten, Job: k.Job, Existed: true}
		}
		return &Answer{Job: k.Job, Existed: true}
	}
	if conflictingJob := l.conflictingJob(e.Settings); conflictingJob != 0 {
		return &Answer{Code: AnswerBusy, Job: conflictingJob}
	}
	if code := l.checkRoom(&e); code != AnswerOK {
		return &Answer{Code: code}
	}
	if e.Continues != nil && l.jobRetried(*e.Continues) == AnswerOK {
		added.Settings = model.ShallowCopy(e.Settings)
		added.Settings.Earlier = uint64(e.Continues.Job)
	}
	l.record(added)
	l.pruneKeys()
	job := l.startJob(l.state.Job(l.state.LastJobID))
	job.firstStepNeeds = e.FirstStepNeeds
	l.memory.add(job.Job, 1)
	l.notifyJob(job.ID)
	return &Answer{Job: job.ID}
}

// checkRoom checks whether a new job would exceed the limit on the number of jobs, or the limit on their memory.
func (l *Ledger) checkRoom(e *JobSubmitted) AnswerCode {
	user := e.Settings.User
	if !l.roomForLive(user) {
		return AnswerFull
	}
	l.countMemory()
	if l.pinned(e.Settings) && !model.FairShareAllows(l.memory.ownPinned[user], l.memory.pinned, 1, int64(l.cfg.MaxJobs)) {
		return AnswerKept
	}
	if !l.roomForBytes(user, submittedBytes(e.Settings, e.Spec, e.Uploads)) {
		return AnswerMemoryFull
	}
	return AnswerOK
}

// roomForBytes reports whether a user's job definitions may grow by the given number of bytes.
func (l *Ledger) roomForBytes(user string, more int64) bool {
	return model.FairShareAllows(l.memory.own[user], l.memory.all+min(l.memory.plans, l.cfg.MaxHeld/2), more, l.cfg.MaxHeld)
}

// roomForRevision reports whether the job's user has enough memory left for the changes that a retry makes.
func (l *Ledger) roomForRevision(job *state.Job, r *facts.Revision) bool {
	more := submittedBytes(r.Settings, r.Spec, r.Uploads) - submittedBytes(job.Settings, job.EncodedSpec, job.EncodedUploads)
	return more <= 0 || l.roomForBytes(job.Settings.User, more)
}

// submittedBytes returns the memory that a user is charged for a submission.
func submittedBytes(s *facts.Settings, spec, uploads []byte) int64 {
	n := int64(len(spec) + len(uploads))
	if s.Overflow != nil {
		n += s.Overflow.StageBytes
	}
	for _, secret := range s.FormerSecrets {
		n += int64(len(secret))
	}
	return n
}

// roomForLive reports whether a user may have one more live job.
func (l *Ledger) roomForLive(user string) bool {
	own := 0
	if u := l.users[user]; u != nil {
		own = u.jobs
	}
	return model.FairShareAllows(int64(own), int64(len(l.jobs)), 1, int64(l.cfg.MaxJobs))
}

// memoryUse estimates the memory that jobs use, per user and in total. All plans together count for at most half
// of MaxHeld, because users can't control the size of a plan.
type memoryUse struct {
	own        map[string]int64
	all, plans int64
	until      model.Time // the time of the next recount

	// These fields count the jobs that set their own keep time, per user and in total.
	ownPinned map[string]int64
	pinned    int64
}

func newMemoryUse(until model.Time) memoryUse {
	return memoryUse{own: map[string]int64{}, ownPinned: map[string]int64{}, until: until}
}

// countEvery is the shortest interval between two scans of all jobs. Such a scan recounts the jobs' memory, or
// expires jobs.
const countEvery = 100 * time.Millisecond

func (l *Ledger) countMemory() {
	if l.now < l.memory.until {
		return
	}
	l.memory = newMemoryUse(l.now.Add(countEvery))
	for _, job := range l.state.Jobs {
		l.memory.add(job, 1)
	}
}

// add adds a job's memory to the totals if n is 1, and subtracts it if n is -1.
func (h *memoryUse) add(job *state.Job, n int64) {
	submitted := n * submittedBytes(job.Settings, job.EncodedSpec, job.EncodedUploads)
	h.own[job.Settings.User] += submitted
	h.all += submitted
	h.plans += n * job.PlanMemoryBytes()
	if job.Settings.KeepFor.AsDuration() > 0 {
		h.ownPinned[job.Settings.User] += n
		h.pinned += n
	}
}

func (l *Ledger) jobCancelled(e JobCancelled) AnswerCode {
	switch sj, job := l.state.Job(e.Job), l.jobs[e.Job]; {
	case sj == nil:
		return AnswerNotFound
	case sj.Phase == state.PhaseCancelled:
	case job == nil:
		return AnswerEnded
	case job.placing():
		return AnswerPlacing
	default:
		l.endJob(job, state.PhaseCancelled, &facts.Fault{Class: model.ClassCancelled, Reason: e.Reason})
	}
	return AnswerOK
}

func (l *Ledger) jobPaused(e JobPaused) AnswerCode {
	job := l.jobs[e.Job]
	switch {
	case l.state.Job(e.Job) == nil:
		return AnswerNotFound
	case job == nil:
		return AnswerEnded
	}
	l.record(&facts.PauseSet{Job: uint64(e.Job), Paused: e.Paused, At: int64(l.now)})
	l.requeue(job)
	l.notifyJob(e.Job)
	return AnswerOK
}

// PauseAll returns one fact for each unfinished job, which pauses the job at the given wall-clock time. It is meant
// for the state of a restored backup, which has no leader yet.
func PauseAll(s *state.State, wall model.Time) (pauses []state.Fact) {
	at := startTime(s, wall)
	for _, job := range s.Jobs {
		if !job.Phase.HasEnded() {
			pauses = append(pauses, &facts.PauseSet{Job: uint64(job.ID), Paused: true, At: int64(at)})
		}
	}
	return pauses
}

func (l *Ledger) jobRemoved(e JobRemoved) AnswerCode {
	switch job := l.state.Job(e.Job); {
	case job == nil:
		return AnswerNotFound
	case !job.Phase.HasEnded():
		return AnswerRunning
	default:
		l.forget(job)
		return AnswerOK
	}
}

func (l *Ledger) jobRetried(e JobRetried) AnswerCode {
	l.countMemory()
	switch job := l.state.Job(e.Job); {
	case job == nil:
		return AnswerNotFound
	case !job.Phase.HasEnded():
		return AnswerRunning
	case !job.CanReopen():
		return AnswerNothing
	case job.SupersededBy != 0:
		return AnswerStale
	case l.conflictingJob(job.Settings) != 0:
		return AnswerBusy
	case e.Revision != nil && !l.roomForRevision(job, e.Revision):
		return AnswerMemoryFull
	case !l.roomForLive(job.Settings.User):
		return AnswerFull
	default:
		l.memory.add(job, -1)
		stages := job.Stages
		l.record(&facts.JobReopened{
			At: int64(l.now), Job: uint64(e.Job), Revision: e.Revision, DiscardFailedRetry: e.DiscardFailedRetry,
			RequestId: e.RequestID, RequestHash: e.RequestHash,
		})
		if job.Phase == state.PhasePlanning {
			l.dropStages(stages)
		}
		l.memory.add(job, 1)
		l.countEnded(job, -1)
		delete(l.findings, job.ID)
		l.startJob(job)
		l.notifyJob(e.Job)
		return AnswerOK
	}
}

func (l *Ledger) forget(job *state.Job) {
	l.memory.add(job, -1)
	l.countEnded(job, -1)
	delete(l.readers, job.ID)
	delete(l.findings, job.ID)
	l.dropHistory(job.ID)
	l.record(&facts.JobForgotten{At: int64(l.now), Job: uint64(job.ID)})
	l.deferOrder(JobForgotten{job.ID})
}

// expireAt schedules a call to expiryDue at the given time, unless an earlier call is already scheduled.
func (l *Ledger) expireAt(when model.Time) {
	if when < l.expiry {
		l.expiry = when
		l.schedule(when, l.expiryDue)
	}
}

// expiryDue forgets expired jobs and keys.
func (l *Ledger) expiryDue() {
	if l.now < l.expiry {
		return
	}
	l.expiry = model.Never
	next := model.Never
	var overdue []*state.Job
	for _, job := range slices.Clone(l.state.Jobs) {
		if !job.Phase.HasEnded() {
			continue
		}
		switch usual, due := l.usualExpiry(job), l.expires(job); {
		case usual > l.now:
			next = min(next, max(usual, l.now.Add(countEvery)))
		case due > l.now:
			overdue = append(overdue, job)
			next = min(next, l.now.Add(keptEvery))
		default:
			l.forget(job)
		}
	}
	l.makeRoom(overdue)
	l.expireAt(min(next, l.expireKeys()))
}

// pinned reports whether a job has set its own keep time, which exempts it from the limit KeepJobs. In a local run
// (InProcessWorker), no job is pinned, because its store needs only the latest job.
func (l *Ledger) pinned(s *facts.Settings) bool {
	return s.KeepFor.AsDuration() > 0 && !l.cfg.InProcessWorker
}

// countEnded counts an ended job toward KeepJobs if n is 1, and subtracts it if n is -1.
func (l *Ledger) countEnded(job *state.Job, n int) {
	if !l.pinned(job.Settings) {
		l.prunable += n
	}
}

// prune forgets ended jobs when there are more than KeepJobs. It starts with the user who has the most ended jobs,
// so that one user can't push out another user's results. Among a user's jobs, it picks the job that was least
// recently run or read.
//
// Jobs that are being read are neither counted nor pruned; the shell limits their number. Failed streams and jobs
// that are kept for bookmarks are counted as if they belonged to a separate user. So their user's later jobs don't
// push them out. The other jobs that can be retried are a third such user.
func (l *Ledger) prune() {
	if l.prunable <= l.cfg.KeepJobs {
		return
	}
	type keeper struct {
		user               string
		awaited, retriable bool
	}
	ended := map[keeper][]*state.Job{}
	users := []keeper{}
	unread := 0
	for _, job := range l.state.Jobs {
		if job.Phase.HasEnded() && !l.pinned(job.Settings) && !job.HasReaders {
			user := keeper{job.Settings.User, job.IsRetainedForBookmark() || job.IsStreamAwaitingRetry(), keptForRetry(job)}
			if len(ended[user]) == 0 {
				users = append(users, user)
			}
			ended[user] = append(ended[user], job)
			unread++
		}
	}
	for _, list := range ended {
		slices.SortStableFunc(list, func(a, b *state.Job) int {
			return cmp.Compare(max(a.EndedAt, a.ReadersChangedAt), max(b.EndedAt, b.ReadersChangedAt))
		})
	}
	for ; unread > l.cfg.KeepJobs-l.cfg.KeepJobs/pruneDivisor; unread-- {
		most := slices.MaxFunc(users, func(a, b keeper) int { return cmp.Compare(len(ended[a]), len(ended[b])) })
		l.forget(ended[most][0])
		ended[most] = ended[most][1:]
	}
}

// pruneDivisor makes prune and pruneKeys remove enough to get a twentieth below their limit, so that they rarely
// have to run.
const pruneDivisor = 20

func (l *Ledger) workersCordoned(e WorkersCordoned) AnswerCode {
	if e.Cordoned && len(l.state.CordonedWorkers)+len(e.Workers) > l.cfg.MaxCordoned {
		return AnswerFull
	}
	set := &facts.CordonSet{Cordoned: e.Cordoned}
	for _, id := range e.Workers {
		set.Workers = append(set.Workers, string(id))
	}
	l.record(set)
	for _, id := range e.Workers {
		if worker := l.fleet.Get(id); worker != nil {
			l.fleet.SetCordoned(worker, e.Cordoned)
			l.notifyWorker(worker)
			l.wake(worker)
		}
	}
	l.checkAllEligibility()
	return AnswerOK
}

func (l *Ledger) workersDrained(e WorkersDrained) {
	for _, id := range e.Workers {
		if worker := l.fleet.Get(id); worker != nil && worker.IsAttached {
			// A later request can only shorten a drain, as on the worker.
			if deadline := l.now.Add(e.Within); worker.DrainDeadline == 0 || deadline < worker.DrainDeadline {
				worker.DrainDeadline = deadline
			}
			l.drain(worker)
		}
	}
}
