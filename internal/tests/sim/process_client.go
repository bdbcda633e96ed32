package sim

import (
	"cmp"
	"encoding/binary"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// client submits one job, and repeats every request that gets no answer.
type client struct {
	w           *world
	def         *jobDef
	id          model.JobID // 0 until the job is accepted
	over        bool
	resubmitted bool
	retries     int
	pending     bool // a request to retry, remove or resubmit the job awaits its answer
	readTo      model.Position
	result      []piece
}

// defOf returns the job for an encoded spec.
func (w *world) defOf(spec []byte) *jobDef { return w.clients[binary.BigEndian.Uint32(spec)].def }

func (c *client) spec() []byte { return binary.BigEndian.AppendUint32(nil, uint32(c.def.number)) }

// request sends a request to the leader until it is answered.
func (c *client) request(e ledger.Event, done func(ledger.Response)) {
	w := c.w
	answered := false
	if leader := w.leader(); leader != nil && !w.fails(0.1) {
		leader.later(w.between(0, w.params.latency), func() {
			leader.ask(e, func(a ledger.Response) {
				if w.fails(0.1) {
					return // the answer is lost
				}
				w.after(w.between(0, w.params.latency), func() {
					if !answered {
						answered = true
						done(a)
					}
				})
			})
		})
	}
	w.after(w.between(3*time.Second, 10*time.Second), func() {
		if !answered {
			answered = true
			c.request(e, done)
		}
	})
}

func (c *client) submit() {
	e := ledger.JobSubmitted{Key: c.def.key, Settings: model.ShallowCopy(c.def.settings), Spec: c.spec(), PlanOnly: c.def.planOnly}
	if c.uploads() {
		e.Uploads = c.spec()
	}
	if old := c.w.checker.durable.Job(c.replaces()); old != nil {
		e.Settings.ReplacedJob = uint64(old.ID)
		e.Settings.WriterJob = cmp.Or(old.Settings.WriterJob, uint64(old.ID))
	}
	c.request(e, c.submitted)
}

// replaces returns the job that this client's job replaces, or 0. Only a serial job (a stream) replaces another:
// it takes over from the newest serial job of another client.
func (c *client) replaces() (old model.JobID) {
	for _, o := range c.w.clients {
		if o != c && o.def.plan.Stages[0].Cut.GetSerial() && c.def.plan.Stages[0].Cut.GetSerial() {
			old = max(old, o.id)
		}
	}
	return old
}

// uploads reports whether the job waits for uploads.
func (c *client) uploads() bool { return c.def.number%4 == 3 }

// uploaded reports that the job's uploads are complete, which starts the job. If the spec has an overflow, it
// first writes the spec to the store, as the coordinator does.
func (c *client) uploaded() {
	if c.def.settings.SpecOverflow != nil {
		c.w.store.outputs[specName(c.id, c.def)] = c.spec()
	}
	c.request(ledger.FilesUploaded{Job: c.id}, c.checkFound)
}

func (c *client) submitted(a ledger.Response) {
	switch a.Code {
	case ledger.ResponseOK:
	case ledger.ResponseTooManyPinnedJobs:
		c.def.settings.Retention = nil
		fallthrough
	case ledger.ResponseLimitReached, ledger.ResponseBookmarkInUse:
		c.w.after(c.w.between(time.Second, 5*time.Second), c.submit)
		return
	case ledger.ResponseJobForgotten:
		if j := c.w.checker.jobs[a.Job]; j == nil || j.def != c.def || !j.over {
			c.w.checker.fail("%s is forgotten before its end", c.def.key)
		}
		c.over = true
		return
	default:
		c.w.checker.fail("the submission of %s is answered with code %d", c.def.key, a.Code)
	}
	if c.id != 0 && c.id != a.Job {
		c.w.checker.fail("key %s: got job %d, want job %d", c.def.key, a.Job, c.id)
	}
	c.id = a.Job
	if c.resubmitted {
		c.over = true
		return
	}
	c.w.trace("client %d has job %d", c.def.number, c.id)
	if c.uploads() || c.def.settings.SpecOverflow != nil {
		c.w.after(c.w.between(0, 10*time.Second), c.uploaded)
	}
	if at := c.def.cancelAt; at > 0 {
		c.w.after(at, func() {
			c.request(ledger.JobCancelled{Job: c.id, Reason: "enough"}, c.checkFound)
		})
	}
	if at := c.def.pauseAt; at > 0 {
		c.w.after(at, func() { c.pause(true) })
	}
	c.poll()
}

func (c *client) checkFound(a ledger.Response) {
	if a.Code == ledger.ResponseJobNotFound && !c.w.checker.jobs[c.id].over {
		c.w.checker.fail("live job %d is not found", c.id)
	}
}

func (c *client) pause(on bool) {
	c.request(ledger.JobPaused{Job: c.id, Paused: on}, func(a ledger.Response) {
		c.checkFound(a)
		if on {
			c.w.after(c.w.between(0, 10*time.Second), func() { c.pause(false) })
		}
	})
}

// poll polls the job until it ends, and reads its result. The client acts only on state that is durable in the
// log.
func (c *client) poll() {
	if leader := c.w.leader(); leader != nil && !c.pending {
		if j := leader.leader.ledger.State().Job(c.id); j == nil {
			leader.whenDurable(func() { c.w.checker.checkForgotten(c) })
		} else {
			if j.Settings.ReadOnce && j.ResultReadPosition < c.readTo {
				// Repeat the report of how far the client has read, because an earlier leader may have lost it.
				leader.step(ledger.ResultConsumed{Job: c.id, To: c.readTo})
			}
			c.read(leader, j)
		}
	}
	if !c.over {
		c.w.after(c.w.between(100*time.Millisecond, 3*time.Second), c.poll)
	}
}

// read reads the new part of a result.
func (c *client) read(leader *coordinator, j *state.Job) {
	over := j.Phase.HasEnded()
	from := c.readTo
	to := c.readTo
	var list []piece
	if g := j.ResultStage(); g != nil && (j.Phase == state.PhaseDone || j.Settings.ReadOnce) && !j.MayRestartOnShuffleLoss() {
		for _, x := range g.DoneRanges.List {
			if x.From > to {
				break
			}
			if x.To <= from {
				continue
			}
			if x.From < from && x.Value != nil {
				c.w.checker.fail("job %d joined the outputs [%d,%d) after some of them were read", c.id, x.From, x.To)
			}
			pieces, exists := c.w.store.read(x.Value)
			if !exists {
				return // try again later: the leader may be deposed
			}
			list = append(list, pieces...)
			to = x.To
		}
	}
	if to == from && !over {
		return
	}
	retries := c.retries
	leader.whenDurable(func() {
		if c.readTo != from || c.over || c.pending || c.retries != retries {
			return // another poll has already read it
		}
		if model := c.w.checker.jobs[c.id]; !over && model != nil && model.needsHeld() {
			c.w.checker.fail("a client gets rows of job %d, which still needs its shuffle servers", c.id)
		}
		c.readTo = to
		c.result = append(c.result, list...)
		if over {
			c.w.checker.checkResult(c)
			c.finish()
		}
	})
}

// finish sometimes retries the job, removes it, or submits it again. A repeated submission must change nothing.
// The client doesn't poll until the answer arrives, so it makes only one of these requests at a time.
func (c *client) finish() {
	c.pending = true
	switch j := c.w.checker.durable.Job(c.id); {
	case j != nil && j.CanBeRetried() &&
		(c.retries == 0 || j.IsSendingResult() || j.FailedRetryProgress != nil && c.retries == 1) && c.w.chance(0.7):
		c.retries++
		c.readTo = 0
		c.result = nil
		if c.w.chance(0.7) {
			c.def.flaws = nil
			c.def.fixed = true
		}
		c.retry(j)
	case c.w.chance(0.2):
		c.w.checker.jobs[c.id].removed = true
		c.request(ledger.JobRemoved{Job: c.id}, func(ledger.Response) { c.over = true })
	case c.w.chance(0.3):
		c.resubmitted = true
		c.submit()
	case c.def.number%2 == 0:
		// The client counts as finished, so the simulation may end during the slow read.
		c.over = true
		c.readSlowly(c.w.now+slowRead, nil)
	default:
		c.over = true
	}
}

// retry retries the job, often with other limits or new uploads. It sometimes cancels a first retry.
func (c *client) retry(j *state.Job) {
	w := c.w
	e := ledger.JobRetried{Job: c.id, DiscardFailedRetry: c.w.chance(0.2)}
	if w.chance(0.5) {
		s := proto.CloneOf(j.Settings)
		s.Priority = int32(w.pick(-1, 1))
		s.Limits.Concurrency = uint32(w.pick(0, 4))
		s.Limits.Deadline = nil
		s.Limits.RetryBudget = 0
		if w.chance(0.5) && c.def.items != unstoppableBatch {
			s.MaxBad = &facts.BadRecordLimit{MaxRecords: uint64(c.def.records)}
		}
		e.Revision = &facts.JobRevision{
			Settings:      s,
			Spec:          j.EncodedSpec,
			Uploads:       j.EncodedUploads,
			AwaitsUploads: j.AwaitsUploads || w.chance(0.3),
			Retries:       new(cmp.Or(s.MaxAttempts, 4) - 1),
		}
		// A program's default is no retries, so keep the number in the plan.
		if c.def.items != 0 {
			e.Revision.Retries = new(c.def.plan.Stages[0].Calls.GetRetries())
		}
	}
	cancels := c.retries == 1 && j.Phase == state.PhaseDone && w.chance(0.4)
	c.request(e, func(ledger.Response) {
		c.pending = false
		w.after(w.between(0, time.Second), c.uploaded)
		if cancels {
			c.def.cancelAt = w.between(1, 3*time.Second)
			w.after(c.def.cancelAt, func() { c.request(ledger.JobCancelled{Job: c.id}, c.checkFound) })
		}
	})
}

// slowRead is how long a slow client takes to read a result. It exceeds the short keep times that some jobs have.
const slowRead = 70 * time.Second

// readSlowly keeps a reader of the job's result open until the given time. It reopens the reader at each new
// leader. The parameter open is the leader at which the reader is open now, or nil.
func (c *client) readSlowly(until moment, open *leader) {
	model := c.w.checker.jobs[c.id]
	at := c.w.leader()
	if c.w.now >= until {
		model.reading = false
		if at != nil && at.leader == open {
			at.step(ledger.ReaderClosed{Job: c.id})
		}
		return
	}
	if at != nil && at.leader != open {
		open = at.leader
		open.dispatcher.HandleEvent(ledger.ReaderOpened{Job: c.id})
		at.whenDurable(func() { model.reading = c.w.now < until })
	}
	c.w.after(5*time.Second, func() { c.readSlowly(until, open) })
}
