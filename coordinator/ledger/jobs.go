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

// job is the state of a live job that exists only in the leader's memory.
type job struct {
	*state.Job
	openStages []*stage // one per open stage, oldest first; never empty
	user       *user
	share      *share
	queue      *queue // nil while the job has nothing to lease
	index      int    // the job's index in queue
	// virtualTime is the work granted so far, divided by the job's weight. Keep it in the same cache line as share
	// and index.
	virtualTime   float64
	leases        int    // number of active leases
	running       int    // the slots of the job's leases, not counting queued leases
	lastBatch     uint32 // the last batch number
	wasted        int64
	lettersPacked plan.Position // dead letters up to here are being packed
	time          plan.SlotTime // the slot time that is not logged yet
	timeLogged    plan.Time     // when the slot time was last logged
	idle          time.Duration // the ledger's total idle time at timeLogged
	sent          plan.Position // a read-once result is sent up to here
	retained      plan.Position // the sent outputs are kept in piles up to here

	weight       int64     // the job's scheduling weight, in thousandths
	pendingCost  int64     // the estimated cost of the job's active leases, in nanoseconds
	waitingSince plan.Time // when the job was last queued or got a lease

	// reserved is a worker that is being emptied for a batch that needs a whole worker, or nil.
	reserved *workers.Worker
	limits   jobspec.StepLimits
	rates    []rate // the rate limit of each step, parallel to the field limits
	cutOff   why.CutOff
	failing  *failing // a failure that will soon end the job, or nil
	hosts    map[stageOnHost]*hostRecord
	// doubt keeps a retried job off the host on which it failed before. It may be nil.
	doubt   *doubt
	watched bool // watchDoubts has set a timer

	handOvers []*handOver // requests to the holders that a reader could not reach

	arriving   plan.Time // when the job's client last uploaded data
	runnableAt plan.Time // when a worker last ran the job, or was able to run it

	linksMatter bool // an attempt has waited noticeably for a network link; see noteLink

	chronicle *chronicle.Chronicle
	wantedAt  plan.Time // when the job's wanted slots were last sampled for its timeline
}

// stage is the scheduling state of an open stage. Each position of the stage is done, belongs to a batch, or is
// free.
type stage struct {
	job   *job
	index int // the stage number used in the ranges of this stage's leases
	// opens is the number of the open stage. For a merge, this is the stage that will read the merged outputs.
	opens   int
	offered bool // the stage had a batch to lease when requeue last ran
	leases  int  // number of active leases
	role    role
	group   *group
	needs   needs.Sum // the resources that each lease needs
	durable *state.Stage
	plan    *workpb.StagePlan // nil for planning
	steps   []*workpb.Step    // the stage's programs and functions
	limits  *pb.StepLimits    // the limits of the stage's batches
	layout  *cut.Layout       // set if the stage's positions locate records
	reads   []*workpb.Read
	input   cut.Exchange // the sizes of the outputs that the stage reads
	// numbered maps positions to inputs, if the stage's positions are the records of earlier stages.
	numbered   cut.Spans[*state.Span]
	free       cut.Set // positions that are not cut yet
	batches    cut.Spans[*batch]
	duplicates []*lease // leases whose ranges are also being processed by speculative attempts
	raced      cut.Set  // ranges that have had a speculative attempt; each gets only one
	ready      []*batch // the batches in batchReady, by position

	// withheld is the position up to which the previous leader may have granted leases. It is 0
	// once that leader's workers have reported.
	withheld      plan.Position
	excluded      exclusions          // workers that can't run the stage
	basis         uint64              // the number of facts that the stage's leases depend on
	handOuts      []handOut           // this leader's HandedOut facts, ascending; about 16 per stage
	packing       map[plan.Range]bool // the start positions of the piles that are being packed into objects
	unpacked      bool                // the inputs are too large for a lease until they are packed
	tooManyInputs bool                // the stage reads more than MaxOutputs outputs
	wasRecut      bool                // the stage was cut again for idle slots; see recut
	pace          pace
	meter         slow.Stage
	callPace      cut.CallPace
	releasedAt    plan.Time // when a lease last gave back some of its positions
	// called holds the positions that the user's code has seen in attempts whose results were discarded.
	called cut.Set
	// firstBad is the first bad record that will fail the job, unless a LIMIT is reached before that record. It
	// may be nil.
	firstBad  *batch
	failedRun *facts.Fault // describes the first failed run that this leader has seen; may be nil
	// anchors are the leases that share their slots with guest leases. The first anchor gets the next guest.
	anchors  []*lease
	breaker  breaker
	fullDisk fullDisk
	// doubt keeps the stage off a host on which all its batches have failed. It may be nil.
	doubt *doubt
	// hasGoodHost is true if a batch has succeeded under this leader. A batch that has skipped all its runs
	// doesn't count.
	hasGoodHost bool
	suspects    bool       // some batch may be in the phase batchSuspect
	recent      [2]success // the latest successes of two different workers, newest first
	status      string     // a stream's status, as last reported by any of its leases

	stream    *pb.StreamStatus // a stream's latest status report; see noteStream
	executors executors
	flow      flow

	takesAtLeast time.Duration // the highest lower bound on a batch's duration (batch.takesAtLeast)
	worked       time.Duration // the total duration of the batches finished under this leader
	// onSharedLink is the part of that duration that was spent on a shared link. More workers can't shorten it.
	onSharedLink time.Duration
	permits      map[uint32]int // how many calls this leader has permitted, for each step
}

// success is the time at which a worker finished a batch.
type success struct {
	worker *workers.Worker
	at     plan.Time
}

// lease is a worker's right to attempt a batch.
type lease struct {
	fence plan.Fence
	batch *batch
	// kind is the batch's kind at the time of the grant. If the lease is a duplicate, the batch's kind may have
	// changed since.
	kind    plan.Kind
	worker  *workers.Worker
	granted plan.Time
	slots   int
	gpus    needs.Devices
	// sliceEnd is when the time slice of the lease's reused process ends. It is 0 if the lease starts a new
	// process.
	sliceEnd plan.Time
	cost     int64         // the estimated work charged to the job, in nanoseconds
	limit    time.Duration // the attempt's time limit; 0 for none
	callFor  time.Duration // how long the batch may start new calls; see Lease.call_for
	running  bool          // the lease has a slot, judging by the grant order
	began    plan.Time     // when the lease got its slot
	started  bool          // the worker has reported that the lease has started
	// alone is true if the batch is isolated, and the worker has had no other lease since this lease started.
	alone         bool
	duplicate     bool                 // speculative attempts also process the lease's range
	read          *workpb.Progress     // the last reported progress, or nil
	slowRecord    string               // the slow record named in the last progress report
	programs      []*pb.RunningProgram // the running programs in the last progress report
	share         float32              // the fraction done, according to the last progress report
	progressAt    plan.Time            // when the reported progress last changed
	ownAtProgress time.Duration        // the lease's ownTime at progressAt
	link          linkReport
	recallAt      plan.Time // the earliest time of the lease's next recall
	// readopted is true if the lease ended earlier in this term and was adopted again. Its failure has already
	// been counted.
	readopted bool

	attempt chronicle.Attempt
	// ranUnseen is true if the lease was adopted while it was running, and has not reported progress since.
	ranUnseen bool
	// report is the outcome that ends the lease. It is nil if that outcome is refused.
	report *workpb.Outcome
}

// startJob makes a job live. The job may be new, retried, or inherited from the previous leader.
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
		j.lastBatch += uint32(g.Total().Batches)
	}
	j.lastBatch = max(j.lastBatch, sj.Numbered)
	l.updateOpenStages(j)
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

// beginStage sets up the scheduling state of an open stage. Ranges that have failed before become batches with the
// same bounds. If the stage reads too many outputs, beginStage first sets up merges of those outputs.
func (l *Ledger) beginStage(j *job, index int) {
	g := j.Stages[index]
	k := &stage{job: j, index: index, opens: index, role: roleOf(j.Job, index), durable: g, plan: j.StagePlan(index), basis: l.state.Facts, permits: map[uint32]int{}}
	k.pace.guess(float64(g.Done.Size), g.Elapsed)
	from, merges := l.merges(k)
	switch {
	case index == 0: // planning has no inputs
	case len(merges) > 0:
		k.index, k.role, k.durable, k.plan = from, roleMerge, j.Stages[from], j.StagePlan(from)
		// A merge needs the stage's reads only to pack the inputs.
		k.reads = plan.Reads(j.Plan, index)
	default:
		l.measureInputs(k)
		k.needs = needs.Of(k.plan)
	}
	if k.scans() {
		k.layout = cut.New(j.Plan, k.plan)
	} else if k.overRecords() && !k.isFed() {
		k.numberInputs()
	}
	if j.InPipeline(index) {
		l.beginFlow(k)
	}
	k.steps, k.limits = jobspec.UsersSteps(k.plan.GetSteps()), l.limitsOf(k)
	k.startMeter()
	k.callPace.Calls, k.callPace.Haste, k.callPace.SparesRuns = k.calls(), k.haste(), k.sparesRuns()
	l.packInputs(k)
	k.group = l.acquireGroup(k)
	j.openStages = append(j.openStages, k)
	if k.role == roleMerge {
		for _, r := range merges {
			l.makeReady(l.addBatch(k, r[0], r[1]))
		}
		return
	}
	k.free.Add(0, g.Width)
	for i := range g.Done.List {
		x := &g.Done.List[i]
		k.free.Cut(x.From, x.To)
		l.packOne(k, index, x, state.FullPile)
	}
	for _, x := range g.Failed.List {
		t := l.addBatch(k, x.From, x.To)
		t.spent, t.firstFailure, t.lastErr = x.Value.Spent, l.now, attemptError{class: x.Value.Class, failure: x.Value.Detail}
		t.isolated = x.Value.Isolated
		// The range may be half of a split batch, which inherits the batch's failure without having run itself.
		mayBeNewHalf := j.allowsBad() && t.lastErr.class != plan.ClassExpired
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

// endStage releases the ledger's resources for a stage that has ended.
func (l *Ledger) endStage(k *stage) {
	l.endProcesses(k)
	l.releaseGroup(k.group)
	if k.flow.anyGroup != nil {
		l.releaseGroup(k.flow.anyGroup)
	}
}

// requeue puts a job into the right queue, or removes the job from its queue if it has nothing to lease. Call it
// after any change to the job.
func (l *Ledger) requeue(j *job) {
	live := l.jobs[j.ID] == j
	l.sizeQueues(j)
	if live {
		l.checkFailing(j)
	}
	for _, k := range j.openStages {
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
	// Cancel the reservation if the job no longer needs the whole worker.
	if j.reserved != nil && (!mayLease || !l.needsAll(j, j.reserved)) {
		l.unreserve(j)
	}
}

// needsAll reports whether a ready batch needs a whole worker and can run on w.
func (l *Ledger) needsAll(j *job, w *workers.Worker) bool {
	could := func(t *batch) bool {
		leasable := t.stage.offered && l.leasable(t)
		return t.wantsAll() && leasable && l.canFinish(t, w).Kind == why.Nothing
	}
	return j.findReady(could) != nil
}

// hasLeasable reports whether a stage has a batch that could be leased now.
func (l *Ledger) hasLeasable(k *stage) bool {
	_, _, ok := l.uncut(k)
	return ok || slices.ContainsFunc(k.ready, l.leasable) || l.lacksExecutor(k)
}

// placing reports whether a worker has begun to move the job's files into place. That step can't be
// cancelled, because the old output may be partly gone.
func (j *job) placing() bool { return j.oldest().role == rolePlace && j.oldest().begun() }

// begun reports whether a batch of the stage was leased, or may have been by a previous leader.
func (k *stage) begun() bool {
	return k.withheld > 0 || slices.ContainsFunc(k.batches.List, func(s cut.Span[*batch]) bool { return s.Value.tries > 0 })
}

// jobDue fails a job if its deadline has passed. Otherwise it checks whether the job can run again.
func (l *Ledger) jobDue(j *job) {
	if d := j.Settings.Limits.GetDeadline().AsDuration(); d > 0 && l.now >= j.Began().Add(d) && !j.placing() {
		cause := note.MissedDeadline.New("deadline", d.String())
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassKilledTime, Reason: cause.Text, Causes: []*pb.Note{cause}})
		return
	}
	if k := j.findStage(func(k *stage) bool { return k.tooManyInputs }); k != nil {
		reason := fmt.Sprintf("stage %s reads more than %d outputs: make fewer with a larger --batch", plan.Label(k.job.Plan, k.index), l.cfg.MaxOutputs)
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassFatal, Reason: reason})
		return
	}
	for _, k := range j.openStages {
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
		Resumable: l.resumable(j), Suspends: j.suspends(why), Numbered: j.lastBatch,
	}
}

// resumable reports whether a job could be continued if it failed now.
func (l *Ledger) resumable(j *job) bool {
	switch {
	case j.Consumed():
		return false
	case j.PlanOnly: // a plan-only job has no batches
		return false
	// A stream can be continued only if it has a plan, which holds its start position and its column types.
	case j.oldest().endless():
		return j.Plan != nil
	// The job continues an earlier job and has no plan yet. Retrying it would drop the earlier job's progress.
	case j.Settings.Earlier != 0 && j.Plan == nil:
		return false
	// A retry can't supply the missing uploads. Only a repeated submission can.
	case j.Uploading && j.Reopened == 0:
		key := l.state.Key(j.Settings.User, j.Key)
		return key != nil && !key.Temporary && !j.Settings.Stream
	// Sent messages can't be taken back, so keep the job's progress, even in a retry of dead letters.
	case j.Sending():
		return true
	case j.Before != nil: // a failed retry of dead letters reverts to the earlier result
		return false
	}
	// A job can't resume while it moves files into place, because its listing of the output folder would be stale.
	return j.oldest().role != rolePlace
}

// suspends reports whether a running retry of dead letters would keep its progress if it failed now with the given
// fault.
func (j *job) suspends(why *facts.Fault) bool {
	switch {
	// Either this is no retry of dead letters, or resumable decides these cases.
	case j.Before == nil, j.Consumed(), j.Sending(), j.oldest().role == rolePlace:
		return false
	// Keep the progress, because no worker is left to remove the retry's staged files.
	case why.Interrupted:
		return true
	// Discard the progress, because the retry's staged files may be lost.
	case why.Class == plan.ClassInputGone, why.Class == plan.ClassUnable:
		return false
	}
	return j.Stages[0].Complete() && slices.ContainsFunc(j.Plan.Stages, plan.RunsUsersCode)
}

// endInterrupted ends a job that was still running when the previous process of a local run stopped. The caller
// then continues the job with a retry, which allows changing the job before any batch runs.
func (l *Ledger) endInterrupted(j *job) {
	hasStarted := func(k *stage) bool { return k.runsOnce() && len(k.durable.Started.List)+len(k.durable.Failed.List) > 0 }
	switch {
	// Leave the job running, because a retry could not continue it.
	case j.Settings.Stream, j.oldest().endless(), j.oldest().role == rolePlace, j.Uploading, j.PlanOnly:
	case j.findStage(hasStarted) != nil:
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassExpired, Reason: noSecondAttempt, Interrupted: true})
	default:
		l.endJob(j, state.PhaseCancelled, &facts.Fault{Class: plan.ClassCancelled, Reason: "interrupted", Interrupted: true})
	}
}

// closeJob releases the leases and outputs of an ended job, and schedules its expiry.
func (l *Ledger) closeJob(j *job) {
	for _, k := range j.openStages {
		l.keepFindings(k)
	}
	l.listLoneHost(j)
	l.cancelAll(j, "the job has ended")
	delete(l.jobs, j.ID)
	l.keepChronicle(j)
	l.totals.countEnd(j.PublicState())
	l.requeue(j)
	for _, k := range j.openStages {
		l.endStage(k)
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

// promiseEnd announces a job's end, and deletes the outputs that the job no longer needs. Both happen once the end
// is durable.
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
