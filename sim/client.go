package sim

import (
	"cmp"
	"encoding/binary"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// client wants one job, and insists: whatever is not answered is asked again.
type client struct {
	w      *world
	def    *def
	id     plan.JobID // 0 before it is accepted
	over   bool
	again  bool // it was submitted once more
	retry  bool // it was retried
	asks   bool // for that
	got    plan.Position
	result []piece
}

// defOf returns the job that a specification names.
func (w *world) defOf(spec []byte) *def { return w.clients[binary.BigEndian.Uint32(spec)].def }

func (c *client) spec() []byte { return binary.BigEndian.AppendUint32(nil, uint32(c.def.number)) }

// insist asks the leader until there is an answer.
func (c *client) request(e func(plan.RequestID) ledger.Event, done func(ledger.Answer)) {
	w, answered := c.w, false
	if leader := w.leader(); leader != nil && !w.fails(0.1) {
		leader.later(w.between(0, w.params.latency), func() {
			leader.ask(e, func(a ledger.Answer) {
				if w.fails(0.1) {
					return // it is lost on its way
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
	e := ledger.JobSubmitted{Key: c.def.key, Settings: c.def.settings, Spec: c.spec(), PlanOnly: c.def.planOnly}
	if c.uploads() {
		e.Uploads = c.spec()
	}
	if old := c.w.checker.truth.Job(c.replaces()); old != nil {
		e.Settings.Replaces, e.Settings.Writer = old.ID, cmp.Or(old.Settings.Writer, old.ID)
	}
	c.request(func(q plan.RequestID) ledger.Event { e.Request = q; return e }, c.submitted)
}

// replaces is the last job that another client has whose batches come one by one, as this
// one's do; 0 for none.
func (c *client) replaces() (old plan.JobID) {
	for _, o := range c.w.clients {
		if o != c && o.def.plan.Stages[0].Cut.Serial && c.def.plan.Stages[0].Cut.Serial {
			old = max(old, o.id)
		}
	}
	return old
}

// uploads says whether the job waits for files of its client.
func (c *client) uploads() bool { return c.def.number%4 == 3 }

func (c *client) uploaded() {
	c.request(func(q plan.RequestID) ledger.Event { return ledger.FilesUploaded{Request: q, Job: c.id} }, c.obeyed)
}

func (c *client) submitted(a ledger.Answer) {
	switch a.Code {
	case ledger.AnswerOK:
	case ledger.AnswerKept:
		c.def.settings.KeepFor = 0
		fallthrough
	case ledger.AnswerFull:
		c.w.after(c.w.between(time.Second, 5*time.Second), c.submit)
		return
	case ledger.AnswerForgotten:
		if j := c.w.checker.jobs[a.Job]; j == nil || j.def != c.def || !j.over {
			c.w.checker.fail("%s is forgotten, and was not over", c.def.key)
		}
		c.over = true
		return
	default:
		c.w.checker.fail("the submission of %s is answered with code %d", c.def.key, a.Code)
	}
	if c.id != 0 && c.id != a.Job {
		c.w.checker.fail("%s is job %d, and was job %d", c.def.key, a.Job, c.id)
	}
	if c.id = a.Job; c.again {
		c.over = true
		return
	}
	c.w.trace("client %d has job %d", c.def.number, c.id)
	if c.uploads() {
		c.w.after(c.w.between(0, 10*time.Second), c.uploaded)
	}
	if at := c.def.cancelAt; at > 0 {
		c.w.after(at, func() {
			c.request(func(q plan.RequestID) ledger.Event {
				return ledger.JobCancelled{Request: q, Job: c.id, Reason: "enough"}
			}, c.obeyed)
		})
	}
	if at := c.def.pauseAt; at > 0 {
		c.w.after(at, func() { c.pause(true) })
	}
	c.look()
}

func (c *client) obeyed(a ledger.Answer) {
	if a.Code == ledger.AnswerNotFound && !c.w.checker.jobs[c.id].over {
		c.w.checker.fail("job %d is not known", c.id)
	}
}

func (c *client) pause(on bool) {
	c.request(func(q plan.RequestID) ledger.Event { return ledger.JobPaused{Request: q, Job: c.id, Paused: on} }, func(a ledger.Answer) {
		c.obeyed(a)
		if on {
			c.w.after(c.w.between(0, 10*time.Second), func() { c.pause(false) })
		}
	})
}

// look looks at the job now and then until it is over, and reads its result. What
// it sees is a promise.
func (c *client) look() {
	if leader := c.w.leader(); leader != nil && !c.asks {
		if j := leader.leader.ledger.State().Job(c.id); j == nil {
			leader.promise(func() { c.w.checker.gone(c) })
		} else {
			if j.Settings.Once && j.Read < c.got {
				leader.step(ledger.ResultConsumed{Job: c.id, To: c.got}) // the one before did not hear it, or is dead
			}
			c.read(leader, j)
		}
	}
	if !c.over {
		c.w.after(c.w.between(100*time.Millisecond, 3*time.Second), c.look)
	}
}

// read reads what there is of a result, from where it was read to.
func (c *client) read(leader *coordinator, j *state.Job) {
	over, from, to := j.Phase.Over(), c.got, c.got
	var list []piece
	if g := j.Result(); g != nil && (j.Phase == state.PhaseDone || j.Settings.Once) {
		for _, x := range g.Done.List {
			if x.From > to {
				break
			}
			if x.To <= from {
				continue
			}
			if x.From < from && !x.Value.None() {
				c.w.checker.fail("job %d has the result of %d to %d, of which some was read", c.id, x.From, x.To)
			}
			pieces, there := c.w.store.read(&x.Value)
			if !there {
				return // it is looked for again: the leader may be none any more
			}
			list, to = append(list, pieces...), x.To
		}
	}
	if to == from && !over {
		return
	}
	retry := c.retry
	leader.promise(func() {
		if c.got != from || c.over || c.retry != retry {
			return // read by another look
		}
		c.got, c.result = to, append(c.result, list...)
		if over {
			c.w.checker.ended(c)
			c.finish()
		}
	})
}

// finish retries the job at times; it removes the job at others, or
// submits it once more: that must change nothing.
func (c *client) finish() {
	switch j := c.w.checker.truth.Job(c.id); {
	case j != nil && j.CanReopen() && !c.retry && c.w.chance(0.7):
		c.retry, c.asks, c.got, c.result = true, true, 0, nil
		if c.w.chance(0.7) {
			c.def.flaws, c.def.mended = nil, true
		}
		e := ledger.JobRetried{Job: c.id}
		if j.Phase == state.PhaseDone && j.ResultStage() == 0 {
			e.Spec = c.spec()
		}
		c.request(func(q plan.RequestID) ledger.Event { e.Request = q; return e }, func(ledger.Answer) { c.asks = false })
	case c.w.chance(0.2):
		c.request(func(q plan.RequestID) ledger.Event { return ledger.JobRemoved{Request: q, Job: c.id} }, func(ledger.Answer) { c.over = true })
	case c.w.chance(0.3):
		c.again = true
		c.submit()
	default:
		c.over = true
	}
}
