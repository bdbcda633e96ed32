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

// maxGPUsPerWorker is the number of GPUs of the first worker.
const maxGPUsPerWorker = 2

// callIntervalByRateLimit maps each rate limit that a job may have to the time between two calls.
var callIntervalByRateLimit = map[string]time.Duration{"200/s": 5 * time.Millisecond, "5/s": 200 * time.Millisecond, "20/m": 3 * time.Second}

// addRateAndResourceNeeds gives some jobs a rate limit. It also gives some jobs a first stage whose process stays
// running between batches and needs cores or GPUs. That stage may have its own limits.
func (w *world) addRateAndResourceNeeds(d *jobDef) {
	// All of these rates are valid, so the error is ignored.
	d.settings.Limits.Rate, _ = jobspec.ParseScalarMessage[*pb.Rate](randElement(w, []string{"", "", "", "200/s", "5/s", "20/m"}))
	if !w.chance(0.4) {
		return
	}

	d.milliGPUs = randElement(w, []uint32{0, 300, 500, 1000, 1000 * maxGPUsPerWorker})
	if !d.plan.Stages[0].Cut.GetSerial() && w.chance(0.5) {
		own := &pb.StepLimits{Concurrency: uint32(w.randIntOrZero(0.5, 1, 4))}
		own.Rate, _ = jobspec.ParseScalarMessage[*pb.Rate](randElement(w, []string{"", "200/s", "5/s"}))
		d.settings.StepLimits = []*pb.StepLimits{jobspec.EffectiveLimits(&pb.JobSpec{Limits: d.settings.Limits}, &pb.Stage{Limits: own})}
	}

	d.plan.Stages[0].Steps = append(d.plan.Stages[0].Steps, &workpb.Step{
		JobStage:  uint32(len(d.settings.StepLimits)),
		Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}},
		Needs:     &workpb.Needs{Cpus: uint32(w.randIntOrZero(0.3, 2, 3)), MilliGpus: d.milliGPUs},
	})
}

// rateLimitedStep identifies a job's step that has a rate limit.
type rateLimitedStep struct {
	job  model.JobID
	step uint32
}

// limitsStepForStage returns the number of the step whose limits apply to a stage, or 0 if the job's limits apply. In
// the simulation, only the first stage can have limits of its own, as step 1.
func limitsStepForStage(s *facts.JobSettings, stage int) uint32 {
	if stage != 1 {
		return 0
	}
	return uint32(len(s.StepLimits))
}

func rateLimitForStep(s *facts.JobSettings, step uint32) *pb.Rate {
	if step > 0 {
		return s.StepLimits[0].Rate
	}
	return s.Limits.GetRate()
}

// requestPermits requests permits for some calls of an attempt.
func (k *worker) requestPermits(a *attempt) {
	step := limitsStepForStage(a.def.settings, a.Range.Stage)
	if conn := k.conn; conn != nil && k.sessionMachine.IsAttached() && rateLimitForStep(a.def.settings, step) != nil {
		e := ledger.PermitsRequested{
			Worker: k.id, Session: model.SessionID(conn.session), Job: a.Range.Job, Step: step, Calls: k.w.randInt(1, 20),
		}
		conn.runAtLeader(func() { conn.leader.stepIfLeader(e) })
	}
}

// checkRateLimitPermit checks that a leader grants permits no faster than the rate limit allows, apart from a small
// slack. A job inherited from an earlier leader is treated as if it had received a permit when the term began.
func (ck *checker) checkRateLimitPermit(l *leader, p ledger.PermitCalls) {
	j := l.ledger.State().Job(p.Job)
	now := l.ledger.Now()
	// Skip a job that is gone or was retried. A retry resets the rate limiter.
	if j == nil || j.LastRetriedAt > 0 {
		return
	}

	// Each permitted call uses one interval of the rate. The permits may run ahead of the clock by one interval plus
	// the burst window.
	interval := callIntervalByRateLimit[jobspec.FormatScalarMessage(rateLimitForStep(j.Settings, p.Step))]
	step := rateLimitedStep{p.Job, p.Step}
	usedUpAt, known := l.permitsUsedUpAt[step]
	if !known && p.Job <= l.lastInheritedJobID {
		usedUpAt = l.termStartedAt.Add(interval)
	}

	l.permitsUsedUpAt[step] = max(usedUpAt, now).Add(time.Duration(p.Calls) * interval)
	if ahead := l.permitsUsedUpAt[step].Sub(now); p.Calls < 1 || ahead > interval+ledger.RateBurstWindow {
		ck.reportViolation("job %d gets %d permits, and is %v ahead of its rate", p.Job, p.Calls, ahead)
	}
}

// checkGPUAssignment checks that a grant includes the GPUs that its batch needs, and that these GPUs have enough free
// capacity. To find how much the other leases use, it looks at their grants, which may come from an earlier
// leader.
func (ck *checker) checkGPUAssignment(l *leader, g ledger.Grant) {
	need := func(kind model.LeaseKind, r model.Range) uint32 {
		if r.Stage != 1 || kind == model.KindMerge {
			return 0
		}
		return ck.w.jobDefForSpec(l.ledger.State().Job(r.Job).EncodedSpec).milliGPUs
	}

	// The lease must name as many GPUs as it needs, rounded up, and only GPUs that the worker has.
	ck.gpuMaskByFence[model.FenceFromProto(g.Lease.Fence)] = g.Lease.GpuMask
	w, _ := l.ledger.WorkerView(g.Worker, 0)
	own := need(g.Lease.Kind, model.RangeFromProto(g.Lease.Range))
	if bits.OnesCount64(g.Lease.GpuMask) != int(own+999)/1000 || g.Lease.GpuMask>>w.GPUs != 0 {
		ck.reportViolation("%v needs %d thousandths of a GPU, and gets the set %b of %d", g.Lease.Range, own, g.Lease.GpuMask, w.GPUs)
	}

	// Add up the thousandths that the worker's leases use on each of these GPUs. Calls that share a process count once
	// for their job.
	for gpu := range maxGPUsPerWorker {
		if g.Lease.GpuMask>>gpu&1 == 0 || g.Lease.SharesSlot {
			continue
		}
		used := uint32(0)
		for _, j := range l.ledger.State().Jobs {
			for _, x := range l.ledger.JobLeaseViews(j.ID, 1<<20, 0) {
				if x.Worker != g.Worker || ck.gpuMaskByFence[x.Fence]>>gpu&1 == 0 {
					continue
				}
				used += min(need(x.Kind, x.Range), 1000)
				if j.StagePlan(1).GetCalls().GetShared() {
					break
				}
			}
		}
		if used > 1000 {
			ck.reportViolation("GPU %d of %s is overbooked: %d thousandths", gpu, g.Worker, used)
		}
	}
}
