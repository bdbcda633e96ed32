package sim

import (
	"math/bits"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file gives jobs rate limits and needs for cores and GPUs. It checks that the leader respects these limits
// and needs.

// mostGPUs is the number of GPUs of the first worker.
const mostGPUs = 2

// rates maps each rate limit that a job may have to the time between two calls.
var rates = map[string]time.Duration{"200/s": 5 * time.Millisecond, "5/s": 200 * time.Millisecond, "20/m": 3 * time.Second}

// addNeeds gives some jobs a rate limit. It also gives some jobs a first stage whose process stays running between
// batches and needs cores or GPUs. That stage may have its own limits.
func (w *world) addNeeds(d *jobDef) {
	// All of these rates are valid, so the error is ignored.
	d.settings.Limits.Rate, _ = jobspec.ParseValue[*pb.Rate](one(w, []string{"", "", "", "200/s", "5/s", "20/m"}))
	if !w.chance(0.4) {
		return
	}
	d.milliGPUs = one(w, []uint32{0, 300, 500, 1000, 1000 * mostGPUs})
	if !d.plan.Stages[0].Cut.GetSerial() && w.chance(0.5) {
		own := &pb.StepLimits{Concurrency: uint32(w.maybeNumber(0.5, 1, 4))}
		own.Rate, _ = jobspec.ParseValue[*pb.Rate](one(w, []string{"", "200/s", "5/s"}))
		d.settings.StepLimits = []*pb.StepLimits{jobspec.LimitsOf(&pb.JobSpec{Limits: d.settings.Limits}, &pb.Stage{Limits: own})}
	}
	d.plan.Stages[0].Steps = append(d.plan.Stages[0].Steps, &workpb.Step{
		JobStage:  uint32(len(d.settings.StepLimits)),
		Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}},
		Needs:     &workpb.Needs{Cpus: uint32(w.maybeNumber(0.3, 2, 3)), MilliGpus: d.milliGPUs},
	})
}

// jobStep identifies a job's step that has a rate limit.
type jobStep struct {
	job  model.JobID
	step uint32
}

// stepOf returns 1 for a stage that has its own limits, and otherwise 0.
func stepOf(s *facts.JobSettings, stage int) uint32 {
	if stage != 1 {
		return 0
	}
	return uint32(len(s.StepLimits))
}

func rateOf(s *facts.JobSettings, step uint32) *pb.Rate {
	if step > 0 {
		return s.StepLimits[0].Rate
	}
	return s.Limits.GetRate()
}

// askPermits requests permits for some calls of an attempt.
func (k *worker) askPermits(a *attempt) {
	step := stepOf(a.def.settings, a.Range.Stage)
	if l := k.link; l != nil && k.machine.IsAttached() && rateOf(a.def.settings, step) != nil {
		e := ledger.PermitsRequested{
			Worker: k.id, Session: model.SessionID(l.session), Job: a.Range.Job, Step: step, Calls: k.w.pick(1, 20),
		}
		l.send(func() { l.leader.step(e) })
	}
}

// checkPermit checks that a leader grants permits no faster than the rate limit allows, apart from a small slack.
// A job inherited from an earlier leader is treated as if it had received a permit when the term began.
func (b *checker) checkPermit(l *leader, p ledger.PermitCalls) {
	j := l.ledger.State().Job(p.Job)
	now := l.ledger.Now()
	// Skip a job that is gone or was retried. A retry resets the rate limiter.
	if j == nil || j.LastRetriedAt > 0 {
		return
	}
	interval := rates[jobspec.FormatValue(rateOf(j.Settings, p.Step))]
	step := jobStep{p.Job, p.Step}
	paidUntil, known := l.paidUntil[step]
	if !known && p.Job <= l.lastInherited {
		paidUntil = l.began.Add(interval)
	}
	l.paidUntil[step] = max(paidUntil, now).Add(time.Duration(p.Calls) * interval)
	if ahead := l.paidUntil[step].Sub(now); p.Calls < 1 || ahead > interval+ledger.RateBurstWindow {
		b.fail("job %d gets %d permits, and is %v ahead of its rate", p.Job, p.Calls, ahead)
	}
}

// checkGPUs checks that a grant includes the GPUs that its batch needs, and that these GPUs have enough free
// capacity. To find how much the other leases use, it looks at their grants, which may come from an earlier
// leader.
func (b *checker) checkGPUs(l *leader, g ledger.Grant) {
	need := func(kind model.LeaseKind, r model.Range) uint32 {
		if r.Stage != 1 || kind == model.KindMerge {
			return 0
		}
		return b.w.defOf(l.ledger.State().Job(r.Job).EncodedSpec).milliGPUs
	}
	b.gpus[model.FenceFromProto(g.Lease.Fence)] = g.Lease.GpuMask
	w, _ := l.ledger.WorkerView(g.Worker, 0)
	own := need(g.Lease.Kind, model.RangeFromProto(g.Lease.Range))
	if bits.OnesCount64(g.Lease.GpuMask) != int(own+999)/1000 || g.Lease.GpuMask>>w.GPUs != 0 {
		b.fail("%v needs %d thousandths of a GPU, and gets the set %b of %d", g.Lease.Range, own, g.Lease.GpuMask, w.GPUs)
	}
	for gpu := range mostGPUs {
		if g.Lease.GpuMask>>gpu&1 == 0 || g.Lease.SharesSlot {
			continue
		}
		used := uint32(0)
		for _, j := range l.ledger.State().Jobs {
			for _, x := range l.ledger.JobLeaseViews(j.ID, 1<<20, 0) {
				if x.Worker != g.Worker || b.gpus[x.Fence]>>gpu&1 == 0 {
					continue
				}
				used += min(need(x.Kind, x.Range), 1000)
				if j.StagePlan(1).GetCalls().GetShared() {
					break
				}
			}
		}
		if used > 1000 {
			b.fail("GPU %d of %s is overbooked: %d thousandths", gpu, g.Worker, used)
		}
	}
}
