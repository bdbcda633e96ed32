package ledger

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/chronicle"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/internal/slow"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/needs"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// job is the leader's volatile state of a live job.
type job struct {
	*state.Job
	works         []*work // one per open stage, oldest first; never empty
	user          *user
	share         *share
	queue         *queue  // nil while the job has nothing to lease
	index         int     // the job's index in queue
	virtualTime   float64 // work granted so far, divided by weight; in one cache line with share and index
	leases        int     // number of active leases
	running       int     // slots of the leases that are not queued at their worker
	batches       uint32  // the last batch number
	wasted        int64
	lettersPacked plan.Position // dead letters up to here are being packed
	time          plan.SlotTime // not logged yet
	timeLogged    plan.Time     // when time was last logged
	idle          time.Duration // the ledger's idle time at that moment
	sent          plan.Position // a read-once result is sent up to here
	retained      plan.Position // its outputs are retained in piles up to here

	weight       int64     // in thousandths
	pendingCost  int64     // the estimated cost of its active leases, in nanoseconds
	waitingSince plan.Time // when it was last queued or got a lease

	reserved *workers.Worker // being emptied for a batch that needs a whole worker
	limits   jobspec.StepLimits
	rates    []rate // one for each entry of limits
	cutOff   why.CutOff
	failing  *failing // may be nil
	hosts    map[stageOnHost]*hostRecord
	doubt    *doubt // about the host on which the job failed before its retry; may be nil
	watched  bool   // see watchDoubts

	handOvers []*handOver // requests to the holders that a reader could not reach

	arriving   plan.Time // when its client last uploaded
	runnableAt plan.Time // when a worker last ran it, or could have

	linksMatter bool // see noteLink

	chronicle *chronicle.Chronicle
	wantedAt  plan.Time // when the chronicle last got the wanted slots
}

// work is the unfinished part of an open stage. Each position is done, in a task, or free.
type work struct {
	job        *job
	stage      int  // the stage number in its ranges
	opens      int  // the open stage; for a merge, the stage that will read the merged outputs
	offered    bool // it had a batch to lease at the last requeue
	leases     int  // number of active leases
	role       role
	group      *group
	needs      needs.Sum // the resources that each lease needs
	durable    *state.Stage
	plan       *workpb.StagePlan // nil for planning
	steps      []*workpb.Step    // its programs and functions
	limits     *pb.StepLimits    // the limits of its batches
	layout     *cut.Layout       // set if the stage's positions locate records
	reads      []*workpb.Read
	input      cut.Exchange           // the sizes of the reads
	numbered   cut.Spans[*state.Span] // the inputs of a stage over records, by position
	free       cut.Set                // positions that are not cut yet
	tasks      cut.Spans[*task]
	duplicates []*lease // leases whose ranges other tasks also process
	raced      cut.Set  // ranges that were already raced; a range is raced only once
	ready      []*task  // the tasks in taskReady, by position

	// withheld is the position up to which the previous leader may have granted leases. It is 0
	// once that leader's workers have reported.
	withheld      plan.Position
	excluded      exclusions          // workers that can't run the stage
	basis         uint64              // the number of facts that its leases depend on
	handOuts      []handOut           // ascending; a stage has about 16
	packing       map[plan.Range]bool // the starts of piles that are being packed
	unpacked      bool                // its inputs are too large for a lease until they are packed
	tooManyInputs bool                // it reads more than MaxOutputs
	wasRecut      bool                // see recut
	pace          pace
	meter         slow.Stage
	callPace      cut.CallPace
	releasedAt    plan.Time    // when a lease last released positions
	called        cut.Set      // positions that the user's code has seen in attempts that don't count
	firstBad      *task        // the first bad record that fails the job unless a LIMIT is reached first; or nil
	failedRun     *facts.Fault // describes the first failed run that this leader has seen; may be nil
	anchors       []*lease     // the first anchor gets the next guest
	breaker       breaker
	fullDisk      fullDisk
	doubt         *doubt     // about a host that fails all its batches; may be nil
	hasGoodHost   bool       // a batch has succeeded under this leader, and not only by skipping its runs
	suspects      bool       // a task may be a suspect
	recent        [2]success // the latest successes of two different workers, newest first
	status        string     // of a stream, as last reported by any of its leases

	stream    *pb.StreamStatus // see noteStream
	executors executors
	flow      flow

	takesAtLeast time.Duration  // the highest takesAtLeast of its tasks
	worked       time.Duration  // the time of the batches that finished under this leader
	onSharedLink time.Duration  // the part of worked that more workers can't shorten
	permits      map[uint32]int // the calls that this leader has permitted, by step
}

// success is the time at which a worker finished a batch.
type success struct {
	worker *workers.Worker
	at     plan.Time
}

// lease is a worker's right to attempt a task.
type lease struct {
	fence         plan.Fence
	task          *task
	kind          plan.Kind // as granted; the task of a duplicate may have another kind by now
	worker        *workers.Worker
	granted       plan.Time
	slots         int
	gpus          needs.Devices
	sliceEnd      plan.Time            // when its warm process's time slice ends; 0 for a new process
	cost          int64                // the estimate charged to its job, in nanoseconds
	limit         time.Duration        // its time limit; 0 for none
	callFor       time.Duration        // see Lease.call_for
	running       bool                 // it has a slot, judging by the grant order
	began         plan.Time            // when it got the slot
	started       bool                 // the worker has reported its start
	alone         bool                 // its batch is isolated, and the worker has had no other lease since its start
	duplicate     bool                 // other tasks also process its range
	read          *workpb.Progress     // the last reported progress, or nil
	slowRecord    string               // from the last report
	programs      []*pb.RunningProgram // from the latest report
	share         float32              // Progress.share_done of the last report
	progressAt    plan.Time            // when read last changed
	ownAtProgress time.Duration        // its ownTime at that report
	link          linkReport
	recallAt      plan.Time // when it may next be recalled
	readopted     bool      // it had already ended in this term, so its failure is counted

	attempt   chronicle.Attempt
	ranUnseen bool            // it was adopted while running, and has not reported since
	report    *workpb.Outcome // the outcome that ends it, unless that is refused
}

// startJob makes a job live: a new one, a retried one, or one that a new leader finds.
func (l *Ledger) startJob(sj *state.Job) *job {
	j := &job{Job: sj, weight: 1000, idle: l.idle, hosts: map[stageOnHost]*hostRecord{}}
	j.doubt = l.doubtOfRetry(j)
	if w := sj.Settings.Weight; w > 0 {
		j.weight = max(int64(w*1000), 1)
	}
	j.limits = sj.StepLimits()
	j.startRates()
	j.share = l.shareFor(j)
	j.user = j.share.user
	j.user.jobs++
	l.jobs[j.ID] = j
	l.openChronicle(j)
	for _, g := range sj.Stages {
		j.batches += uint32(g.Total().Batches)
	}
	j.batches = max(j.batches, sj.Numbered)
	l.openStages(j)
	if d := sj.Settings.Delay.AsDuration(); d > 0 {
		l.scheduleJob(j, max(sj.Submitted.Add(d), l.now), l.jobDue)
	}
	if d := sj.Settings.Limits.GetDeadline().AsDuration(); d > 0 {
		l.scheduleJob(j, sj.Began().Add(d), l.jobDue)
	}
	if j.Uploading {
		l.fileArriving(FileArriving{j.ID})
		l.scheduleJob(j, j.arriving.Add(l.cfg.UploadGone), l.uploadDue)
	}
	j.runnableAt = l.now
	l.checkRunnableLater(j)
	l.requeue(j)
	return j
}

// beginWork sets up an open stage. Failed ranges keep their bounds. If the stage reads
// too many outputs, merges of those come first.
func (l *Ledger) beginWork(j *job, stage int) {
	g := j.Stages[stage]
	k := &work{job: j, stage: stage, opens: stage, role: roleOf(j.Job, stage), durable: g, plan: j.StagePlan(stage), basis: l.state.Facts, permits: map[uint32]int{}}
	k.pace.guess(float64(g.Done.Size), g.Elapsed)
	from, merges := l.merges(k)
	switch {
	case stage == 0: // planning has no inputs
	case len(merges) > 0:
		k.stage, k.role, k.durable, k.plan = from, roleMerge, j.Stages[from], j.StagePlan(from)
		k.reads = plan.Reads(j.Plan, stage) // needed only for packing the inputs
	default:
		l.measureInputs(k)
		k.needs = needs.Of(k.plan)
	}
	if k.scans() {
		k.layout = cut.New(j.Plan, k.plan)
	} else if k.overRecords() && !k.isFed() {
		k.numberInputs()
	}
	if j.InPipeline(stage) {
		l.beginFlow(k)
	}
	k.steps, k.limits = jobspec.UsersSteps(k.plan.GetSteps()), l.limitsOf(k)
	k.startMeter()
	k.callPace.Calls, k.callPace.Haste, k.callPace.SparesRuns = k.calls(), k.haste(), k.sparesRuns()
	l.packInputs(k)
	k.group = l.acquireGroup(k)
	j.works = append(j.works, k)
	if k.role == roleMerge {
		for _, r := range merges {
			l.makeReady(l.addTask(k, r[0], r[1]))
		}
		return
	}
	k.free.Add(0, g.Width)
	for i := range g.Done.List {
		x := &g.Done.List[i]
		k.free.Cut(x.From, x.To)
		l.packOne(k, stage, x, state.FullPile)
	}
	for _, x := range g.Failed.List {
		t := l.addTask(k, x.From, x.To)
		t.spent, t.firstFailure, t.lastErr = x.Value.Spent, l.now, attemptError{class: x.Value.Class, failure: x.Value.Detail}
		t.isolated = x.Value.Isolated
		mayBeNewHalf := j.allowsBad() && t.lastErr.class != plan.ClassExpired // a half inherits a failure without having run
		t.ran = t.runsOnce() && t.spent > 0 && !mayBeNewHalf
		for range x.Value.Calls {
			t.noteFailedCall(t.lastErr)
		}
		if p := x.Value.Postponed; t.hasRetry(p) {
			l.awaitRetry(t, p)
		} else {
			l.backOff(t)
		}
	}
}

// endWork releases what a stage holds in the ledger.
func (l *Ledger) endWork(k *work) {
	l.endProcesses(k)
	l.releaseGroup(k.group)
	if k.flow.anyGroup != nil {
		l.releaseGroup(k.flow.anyGroup)
	}
}

// requeue puts a job into the right queue, or takes it out. Call it after any change to the job.
func (l *Ledger) requeue(j *job) {
	live := l.jobs[j.ID] == j
	l.sizeQueues(j)
	if live {
		l.checkFailing(j)
	}
	for _, k := range j.works {
		offered := live && l.stageBlocked(k).Kind == why.Nothing && l.hasLeasable(k)
		l.newWork = l.newWork || offered && !k.offered
		if offered && !k.offered && l.keepsHosts(k) {
			l.awaitHosts(k)
		}
		k.offered = offered
	}
	first := j.firstOffered()
	ready := first != nil
	if j.queue != nil && (!ready || j.queue.group != j.offeredGroup(first)) {
		l.dequeue(j)
	}
	if ready && j.queue == nil {
		l.enqueue(j, j.offeredGroup(first))
	}
	l.meterWait(j)
	mayLease := ready && !j.user.full()
	if j.reserved != nil && (!mayLease || !l.needsAll(j, j.reserved)) { // don't empty the worker for nothing
		l.unreserve(j)
	}
}

// needsAll reports whether a ready batch needs a whole worker and can run on w.
func (l *Ledger) needsAll(j *job, w *workers.Worker) bool {
	could := func(t *task) bool {
		leasable := t.work.offered && l.leasable(t)
		return t.wantsAll() && leasable && l.canFinish(t, w).Kind == why.Nothing
	}
	return j.findReady(could) != nil
}

// hasLeasable reports whether a stage has a batch that could be leased now.
func (l *Ledger) hasLeasable(k *work) bool {
	_, _, ok := l.uncut(k)
	return ok || slices.ContainsFunc(k.ready, l.leasable) || l.lacksExecutor(k)
}

// placing reports whether a worker has begun to move the job's files into place. That step can't be
// cancelled, because the old output may be partly gone.
func (j *job) placing() bool { return j.oldest().role == rolePlace && j.oldest().begun() }

// begun reports whether a batch of the stage was leased, or may have been by a previous leader.
func (k *work) begun() bool {
	return k.withheld > 0 || slices.ContainsFunc(k.tasks.List, func(s cut.Span[*task]) bool { return s.Value.tries > 0 })
}

// jobDue fails a job at its deadline, and otherwise checks whether it can run again.
func (l *Ledger) jobDue(j *job) {
	if d := j.Settings.Limits.GetDeadline().AsDuration(); d > 0 && l.now >= j.Began().Add(d) && !j.placing() {
		cause := note.MissedDeadline.New("deadline", d.String())
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassKilledTime, Reason: cause.Text, Causes: []*pb.Note{cause}})
		return
	}
	if k := j.findWork(func(k *work) bool { return k.tooManyInputs }); k != nil {
		reason := fmt.Sprintf("stage %s reads more than %d outputs: make fewer with a larger --batch", plan.Label(k.job.Plan, k.stage), l.cfg.MaxOutputs)
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassFatal, Reason: reason})
		return
	}
	for _, k := range j.works {
		l.checkStageExcluded(k)
	}
	l.requeue(j)
}

// endJob ends a job as failed or cancelled.
func (l *Ledger) endJob(j *job, phase state.Phase, why *facts.Fault) {
	ended := l.endOf(j, phase, why)
	ended.Time = l.takeSlotTime(j)
	l.record(ended)
	l.closeJob(j)
}

// endOf returns the fact that would end a job now.
func (l *Ledger) endOf(j *job, phase state.Phase, why *facts.Fault) *facts.JobEnded {
	return &facts.JobEnded{
		At: int64(l.now), Job: uint64(j.ID), Phase: pb.JobState(phase), Fault: why,
		Resumable: l.resumable(j), Suspends: j.suspends(why), Numbered: j.batches,
	}
}

// resumable reports whether a job could be continued if it failed now.
func (l *Ledger) resumable(j *job) bool {
	switch {
	case j.Consumed():
		return false
	case j.PlanOnly: // a plan-only job has no batches
		return false
	case j.oldest().endless(): // a stream needs its plan, which has its start and its types
		return j.Plan != nil
	case j.Settings.Earlier != 0 && j.Plan == nil: // a retry would drop the earlier job's progress
		return false
	case j.Uploading && j.Reopened == 0: // only repeating the submission can supply the files
		key := l.state.Key(j.Settings.User, j.Key)
		return key != nil && !key.Temporary && !j.Settings.Stream
	case j.Sending(): // sent messages can't be undone, even in a retry of dead letters
		return true
	case j.Before != nil: // a failed retry of dead letters reverts to the earlier result
		return false
	}
	return j.oldest().role != rolePlace // placing relies on a listing of the output folder, which would be stale
}

// suspends reports whether a retry of dead letters keeps its progress if it fails now.
func (j *job) suspends(why *facts.Fault) bool {
	switch {
	case j.Before == nil, j.Consumed(), j.Sending(), j.oldest().role == rolePlace: // see resumable
		return false
	case why.Interrupted: // no worker is left to remove its staged files
		return true
	case why.Class == plan.ClassInputGone, why.Class == plan.ClassUnable: // its staged files may be lost
		return false
	}
	return j.Stages[0].Complete() && slices.ContainsFunc(j.Plan.Stages, plan.RunsUsersCode)
}

// endInterrupted ends a job that an earlier process of a lone worker left running. A retry then continues the job,
// and can change it before any batch runs.
func (l *Ledger) endInterrupted(j *job) {
	hasStarted := func(k *work) bool { return k.runsOnce() && len(k.durable.Started.List)+len(k.durable.Failed.List) > 0 }
	switch {
	case j.Settings.Stream, j.oldest().endless(), j.oldest().role == rolePlace, j.Uploading, j.PlanOnly: // no retry could continue it
	case j.findWork(hasStarted) != nil:
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassExpired, Reason: noSecondAttempt, Interrupted: true})
	default:
		l.endJob(j, state.PhaseCancelled, &facts.Fault{Class: plan.ClassCancelled, Reason: "interrupted", Interrupted: true})
	}
}

// closeJob releases the leases and outputs of an ended job, and schedules its expiry.
func (l *Ledger) closeJob(j *job) {
	for _, k := range j.works {
		l.keepFindings(k)
	}
	l.listLoneHost(j)
	l.cancelAll(j, "the job has ended")
	delete(l.jobs, j.ID)
	l.keepChronicle(j)
	l.totals.countEnd(j.PublicState())
	l.requeue(j)
	for _, k := range j.works {
		l.endWork(k)
	}
	delete(l.excluding, j.ID)
	if j.user.jobs--; j.user.jobs == 0 {
		delete(l.users, j.user.name)
	}
	l.promiseEnd(j.Job)
	l.packRest(j.Job)
	l.expireAt(l.expires(j.Job))
	l.countEnded(j.Job, 1)
	l.prune()
	l.sweepTimers()
	l.passOnEnd(j)
}

// promiseEnd announces a job's end, and deletes the outputs that it doesn't keep.
func (l *Ledger) promiseEnd(j *state.Job) {
	l.notifyJob(j.ID)
	result, letters := j.Keeps()
	if letters && !result {
		for i := range j.Stages {
			l.promise(DropStage{j.ID, i})
		}
	}
	l.promise(JobEnded{j.ID, j.Phase, !result && !letters})
}
