package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// job is the leader's side of a job that has not ended.
type job struct {
	*state.Job
	work    *work // the current stage
	user    *user
	share   *share
	queue   *queue // nil while the job has nothing to lease
	index   int    // in queue
	leases  int    // that are out
	batches uint32 // numbered so far
	wasted  int64
	filed   plan.Position // up to where its dead letters go into objects
	time    plan.SlotTime // that is not written down yet
	told    plan.Time     // when that last was
	idle    time.Duration // of the fleet's, when that was
	sent    plan.Position // up to where a result that goes as it is read is on its way

	weight int64     // in thousandths
	spent  float64   // virtual time: work granted so far, by weight
	out    int64     // of that, for leases that are out: an estimate, in nanoseconds
	hungry plan.Time // since when it has something to lease, and got no lease; while it is queued

	claimed *workers.Worker // gets nothing more until a batch can have all of it

	arriving plan.Time // when its client was last heard of that uploads files
	hoped    plan.Time // when a worker was last seen to run it, or to be able to
}

// work is what is to be done of the stage that a job is at: positions are done,
// in a task, or nobody's.
type work struct {
	job     *job
	stage   int
	kind    plan.Kind
	pool    *pool
	durable *state.Stage
	plan    *plan.Stage // nil for planning
	free    cut.Set     // nobody's
	tasks   cut.Spans[*task]
	over    []*lease // whose batches others do, too
	shared  cut.Set  // where that is or was so: once is enough
	ready   []*task  // of them, those that wait for a worker, by position

	// withheld is up to where another leader may have granted leases, of which it
	// is not known yet who has them.
	withheld plan.Position
	excluded exclusions             // workers that can run nothing of it
	since    uint64                 // how many facts its leases rest on
	packing  map[plan.Position]bool // piles that are being put into objects, by their start
	inline   int                    // bytes of its inputs that are in no object yet
	pace     pace
	breaker  breaker
	parked   bool       // a task is or was parked
	suspects bool       // some of its tasks may be
	lately   [2]success // of different workers, the last first
}

// success is a batch that a worker has done.
type success struct {
	worker *workers.Worker
	at     plan.Time
}

// task is a batch to be done, with what is known of its failures.
type task struct {
	work      *work
	kind      plan.Kind
	from, to  plan.Position
	number    uint32
	tries     uint32 // leases so far
	lease     *lease // that is out, or nil
	retryAt   plan.Time
	preempted bool       // it has lost its slots to another user, and takes only one from now on
	ran       bool       // it may be started only once, and was
	parked    bool       // it failed for the last time, and may turn out not to be needed
	spent     uint32     // attempts of its kind
	lost      uint32     // how often in a row with its worker
	excluded  exclusions // workers that leave it to others

	// Of a batch that breaks what processes it:
	said      complaint // last
	broken    uint32    // how many attempts it has broken
	partOf    uint32    // the number of the batch that was cut first
	inherited uint32    // of them, those of what it is a part of
	since     plan.Time // when it, or what it is a part of, failed first
	timed     bool      // one of them ran for too long
	single    bool      // it can't be cut
	alone     bool      // it gets all of a worker
	suspect   bool      // it waits for others to succeed
}

// lease is a worker's right to try a task.
type lease struct {
	fence    plan.Fence
	task     *task
	worker   *workers.Worker
	granted  plan.Time
	slots    int
	cost     int64         // what its job was charged for it, in nanoseconds
	limit    time.Duration // of its time; 0 for none
	running  bool          // it has a slot, by the order of the grants
	began    plan.Time     // since when
	started  bool          // its worker has said so
	over     bool          // others do its batch, too
	waited   bool          // for a slot, when its worker was lost
	read     plan.Progress // how far it was
	moved    plan.Time     // when that changed
	recalled bool
	again    bool // it had ended in this term, and its worker still holds it: it was counted
}

// takeUp takes up a job: a new one, or one that a new leader finds.
func (l *Ledger) takeUp(sj *state.Job) *job {
	j := &job{Job: sj, weight: 1000, idle: l.idle}
	if w := sj.Settings.Weight; w > 0 {
		j.weight = max(int64(w*1000), 1)
	}
	j.share = l.shareFor(j)
	j.user = j.share.user
	j.user.jobs++
	l.jobs[j.ID] = j
	for _, g := range sj.Stages {
		j.batches += uint32(g.Batches)
	}
	j.batches = max(j.batches, sj.Numbered)
	l.beginWork(j)
	if k := j.work; len(l.awaited) > 0 {
		k.withheld = k.durable.HandedOut
		if k.stage == 1 {
			k.withheld = j.Layout().Start(k.withheld)
		}
	}
	if d := sj.Settings.Delay; d > 0 {
		l.at(max(sj.Submitted.Add(d), l.now), jobDue{j.ID})
	}
	if d := sj.Settings.Deadline; d > 0 {
		l.at(sj.Began().Add(d), jobDue{j.ID})
	}
	if j.Uploading {
		l.fileArriving(FileArriving{j.ID})
		l.at(j.arriving.Add(l.cfg.UploadGone), uploadDue{j.ID})
	}
	j.hoped = l.now
	l.lookLater(j)
	l.touch(j)
	return j
}

// beginWork finds what is to be done of the stage that a job is at: all but
// what is done, as it was cut before where it failed. Outputs that are too many
// for the stage that collects them are merged first.
func (l *Ledger) beginWork(j *job) {
	stage, g := j.Current()
	k := &work{job: j, stage: stage, kind: plan.KindProcess, durable: g, plan: j.StagePlan(stage), since: l.state.Facts}
	k.pace.guess(float64(g.Done.Size), g.Elapsed)
	l.packInputs(k)
	merges := l.mergeRanges(k)
	switch {
	case stage == 0:
		k.kind = plan.KindPlan
	case len(merges) > 0:
		k.stage, k.kind, k.durable, k.plan = stage-1, plan.KindMerge, j.Stages[stage-1], j.StagePlan(stage-1)
	}
	k.pool = l.acquirePool(k)
	if j.work != nil {
		l.endWork(j)
	}
	j.work = k
	if k.kind == plan.KindMerge {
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
		t.spent, t.since, t.said = x.Value.Spent, l.now, complaint{class: x.Value.Class, failure: x.Value.Detail}
		t.ran = t.runsOnce() && t.spent > 0 && (!j.allowsBad() || t.said.class == plan.ClassExpired) // else it may be a new half
		l.backOff(t)
	}
}

// endWork releases what the job's current stage holds in the ledger.
func (l *Ledger) endWork(j *job) {
	l.releasePool(j.work.pool)
	delete(l.excluding, j.ID)
}

// mergeRanges returns the ranges of a stage's inputs that should be merged first. Inputs are
// merged only if they are many, and large in total.
func (l *Ledger) mergeRanges(k *work) (runs [][2]plan.Position) {
	if k.stage < 2 || k.durable.Done.Size > 0 {
		return nil
	}
	before := k.job.Stages[k.stage-1]
	if !k.job.StagePlan(k.stage-1).Mergeable || len(before.Done.List) <= l.cfg.MergeFanIn || before.Bytes < l.cfg.MergeBytes {
		return nil
	}
	large := before.Bytes / int64(l.cfg.MergeFanIn) // what would only be copied
	list := before.Done.List
	for i := 0; i < len(list); {
		n := i
		for n < len(list) && n-i < l.cfg.MergeFanIn && list[n].Value.Bytes <= large && !before.Aside.Overlaps(list[i].From, list[n].To) {
			n++
		}
		if n-i >= 2 {
			runs = append(runs, [2]plan.Position{list[i].From, list[n-1].To})
		}
		i = max(n, i+1)
	}
	return runs
}

func (l *Ledger) addTask(k *work, from, to plan.Position) *task {
	k.job.batches++
	t := &task{work: k, kind: k.kind, from: from, to: to, number: k.job.batches}
	for _, x := range k.over { // programs tell what they write by the number of their attempt
		if x.task.from < to && from < x.task.to {
			t.tries = max(t.tries, x.task.tries)
		}
	}
	k.free.Cut(from, to)
	k.tasks.Put(from, to, t)
	return t
}

// dropTask takes a task away that is done, or is to be cut otherwise.
func (k *work) dropTask(t *task) {
	k.unready(t)
	if i := k.tasks.After(t.from); i < len(k.tasks.List) && k.tasks.List[i].Value == t {
		k.tasks.Remove(i, i+1)
	}
}

// has reports whether the task still belongs to the stage. An ended stage has no tasks.
func (k *work) has(t *task) bool {
	x := k.tasks.Get(t.from, t.to)
	return x != nil && x.Value == t
}

func (k *work) readyIndex(t *task) (int, bool) {
	return slices.BinarySearchFunc(k.ready, t, func(a, b *task) int { return cmp.Compare(a.from, b.from) })
}

func (l *Ledger) makeReady(t *task) {
	t.retryAt, t.parked, t.suspect = 0, false, false
	if t.usedUp() {
		l.waitFor(t, 1) // not in this step: it may end the job
		return
	}
	if i, found := t.work.readyIndex(t); !found {
		t.work.ready = slices.Insert(t.work.ready, i, t)
	}
	l.look = true
}

func (k *work) unready(t *task) {
	if i, found := k.readyIndex(t); found {
		k.ready = slices.Delete(k.ready, i, i+1)
	}
}

// rangeOf returns where a task is.
func (t *task) rangeOf() plan.Range {
	return plan.Range{Job: t.work.job.ID, Stage: t.work.stage, From: t.from, To: t.to}
}

// touch puts a job into the right queue, or takes it out. Call it after any change to the job.
func (l *Ledger) touch(j *job) {
	ready := l.jobs[j.ID] == j && l.jobHolds(j).Kind == why.Nothing && j.open(l)
	if j.queue != nil && (!ready || j.queue.pool != j.work.pool) {
		l.dequeue(j)
	}
	if ready && j.queue == nil {
		l.enqueue(j)
	}
	if j.claimed != nil && (!ready || j.user.full() || !l.needsAll(j, j.claimed)) {
		l.release(j)
	}
}

// needsAll says whether a batch waits that needs all of a worker, and could have it.
func (l *Ledger) needsAll(j *job, w *workers.Worker) bool {
	could := func(t *task) bool { return t.wantsAll() && l.leasable(t) && l.suits(t, w).Kind == why.Nothing }
	return slices.ContainsFunc(j.work.ready, could)
}

// open says whether a job has anything that could be leased now.
func (j *job) open(l *Ledger) bool {
	_, _, ok := l.uncut(j.work)
	return ok || slices.ContainsFunc(j.work.ready, l.leasable)
}

// placing says whether a worker has begun to put a job's files in their places. That is
// finished whatever comes: what was there before may be half gone.
func (j *job) placing() bool { return j.work.places() && j.work.begun() }

// begun says whether a worker has had any batch of a stage, or may have one from another leader.
func (k *work) begun() bool {
	return k.withheld > 0 || slices.ContainsFunc(k.tasks.List, func(s cut.Span[*task]) bool { return s.Value.tries > 0 })
}

// jobDue looks at a job whose delay is over, or whose time.
func (l *Ledger) jobDue(id plan.JobID) {
	j := l.jobs[id]
	if j == nil {
		return
	}
	if d := j.Settings.Deadline; d > 0 && l.now >= j.Began().Add(d) && !j.placing() {
		l.endJob(j, state.PhaseFailed, state.Fault{Class: plan.ClassKilledTime, Reason: "the job was not done " + d.String() + " after its submission"})
		return
	}
	l.strandStage(j.work)
	l.touch(j)
}

// endJob ends a job otherwise than done.
func (l *Ledger) endJob(j *job, phase state.Phase, why state.Fault) {
	l.fact(&state.JobEnded{At: l.now, Job: j.ID, Phase: phase, Fault: why, Time: l.timeOf(j), Resumable: j.resumable(), Numbered: j.batches})
	l.close(j)
}

// resumable says whether a job could be continued if it failed now. The last step of a commit
// can't: it follows a listing of the output folder, which would be stale by then.
func (j *job) resumable() bool {
	if j.Settings.Once || j.Settings.Stream || j.PlanOnly || j.Uploading || j.Before != nil {
		return false
	}
	return !j.work.isSerial() && !j.work.places()
}

// places says whether the stage moves the job's files into the output folder.
func (k *work) places() bool { return k.commits() && k.stage == len(k.job.Plan.Stages) }

// commits says whether the stage is a step of the commit of the job's files.
func (k *work) commits() bool { return k.plan != nil && k.plan.Commits }

// close lets go of a job that has ended.
func (l *Ledger) close(j *job) {
	l.dissolve(j.work, 0, everything, "the job has ended")
	delete(l.jobs, j.ID)
	l.totals.Ended[j.Phase]++
	l.touch(j)
	l.endWork(j)
	if j.user.jobs--; j.user.jobs == 0 {
		delete(l.users, j.user.name)
	}
	l.change(j.ID)
	result, letters := j.Keeps()
	if letters && !result {
		for i := range j.Stages {
			l.promise(DropStage{j.ID, i})
		}
	}
	l.promise(JobEnded{j.ID, j.Phase, !result && !letters})
	l.packRest(j.Job)
	l.expireAt(l.expires(j.Job))
	l.countEnded(j.Job, 1)
	l.prune()
	l.sweepTimers()
}
