package sim

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/worker/session"
)

// This file models what the attempts of a workloadWorld cost. An attempt may first wait for the coordinator's link, and
// for a new process to load its function. It then processes its positions, each of which takes the stage's time, give or
// take a fifth. A query runs faster with more slots, whereas a program or a function doesn't.

const (
	planningTime        = 10 * time.Millisecond
	flakyBackoff        = 2 * time.Second
	mergeBytesPerSecond = 200e6
)

// workloadAttempt is a running lease, whose outcome is known from its start.
type workloadAttempt struct {
	*workpb.Lease
	job       *workloadJob
	stage     *workloadStage // nil for planning
	outcome   *workpb.Outcome
	startedAt simTime
	duration  time.Duration
	// hasReturnedRecords is set once the attempt has announced its outcome's ReturnedFrom.
	hasReturnedRecords bool
}

// loadedProcess is a process that a worker keeps running between two batches of a stage.
type loadedProcess struct {
	job     *workloadJob
	stage   *workloadStage
	gpuMask uint64
}

func (a *workloadAttempt) slotTime(now simTime) time.Duration {
	return (now - a.startedAt) * time.Duration(a.Slots)
}

// progressAt returns what a heartbeat reports about the attempt.
func (a *workloadAttempt) progressAt(now simTime) *workpb.Progress {
	p := &workpb.Progress{Fence: a.Fence}
	age, networkWait := now-a.startedAt, a.outcome.NetworkWait.GetTime().AsDuration()
	if networkWait > 0 {
		p.NetworkWait = &workpb.NetworkWait{Time: durationpb.New(min(age, networkWait)), Link: workpb.Link_LINK_COORDINATOR}
	}
	if a.Range.Stage == 1 && a.job.input.SizeBytes > 0 && age > networkWait {
		p.Bytes = int64(float64(a.Range.To-a.Range.From) * float64(age-networkWait) / float64(a.duration-networkWait+1))
	}
	if a.hasReturnedRecords {
		p.ReturnedFrom = a.outcome.ReturnedFrom
	}
	return p
}

func (k *workloadWorker) startAttempt(lease *workpb.Lease) {
	w := k.w
	w.recordEvent("run", lease.Fence.LeaseNumber)
	a := &workloadAttempt{Lease: lease, job: w.jobs[lease.Range.Job-1], outcome: &workpb.Outcome{Class: model.ClassDone}, startedAt: w.now}
	k.attempts = append(k.attempts, a)

	switch lease.Kind {
	case model.KindPlan:
		a.outcome.Plan = a.job.plan()
		a.duration = w.randDuration(planningTime/2, 2*planningTime)
	case model.KindMerge:
		a.stage = a.job.stages[lease.Range.Stage-1]
		a.simulateMerge()
	default:
		a.stage = a.job.stages[lease.Range.Stage-1]
		a.job.firstBatchAt = cmp.Or(a.job.firstBatchAt, w.now)
		k.simulateBatch(a)
	}
	w.scheduleAfter(a.duration, func() { k.finishAttempt(a) })
}

// killAttempt ends an attempt at once, unless it has already ended.
func (k *workloadWorker) killAttempt(fence session.Fence) {
	for _, a := range k.attempts {
		if a.Fence.LeaseNumber == fence.LeaseNumber {
			a.outcome = &workpb.Outcome{Class: model.ClassCancelled}
			k.w.scheduleAfter(0, func() { k.finishAttempt(a) })
		}
	}
}

func (k *workloadWorker) finishAttempt(a *workloadAttempt) {
	i := slices.Index(k.attempts, a)
	if i < 0 {
		return
	}
	now := k.w.now
	k.attempts = slices.Delete(k.attempts, i, i+1)
	k.idleSince = now
	a.job.endedSlotTime += a.slotTime(now)

	o := a.outcome
	if o.LoadTime != nil {
		k.idleProcesses = append(k.idleProcesses, loadedProcess{a.job, a.stage, a.GpuMask})
	}
	o.Fence = a.Fence
	o.Kind = a.Kind
	o.Range = a.Range
	o.Elapsed = durationpb.New(now - a.startedAt)
	k.stepSession(session.LeaseFinished{Fence: toSessionFence(model.FenceFromProto(a.Fence)), Result: o})
}

// simulateMerge lets a merge open and copy its inputs. A combiner reduces them to the size of one.
func (a *workloadAttempt) simulateMerge() {
	var bytes int64
	for _, input := range a.Inputs {
		bytes += input.Bytes
	}
	reader := a.job.stages[a.Range.Stage]
	a.duration = time.Duration(len(a.Inputs))*reader.timePerInput + secondsToDuration(float64(bytes)/mergeBytesPerSecond)
	if a.stage.Combine != nil {
		bytes /= int64(len(a.Inputs))
	}
	a.setOutput(0, bytes)
}

func secondsToDuration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

func (a *workloadAttempt) setOutput(records, bytes int64) {
	a.outcome.Counters = &pb.Counters{RecordsIn: records, RecordsOut: records}
	a.outcome.Output = &workpb.Output{
		Kind: a.stage.Output, Records: records, Bytes: max(bytes, 1), BatchCount: 1, Object: jobdata.OutputName(a.Range, a.Fence),
	}
}

// simulateBatch decides how long a batch takes, and how it ends.
func (k *workloadWorker) simulateBatch(a *workloadAttempt) {
	w := k.w
	s, o := a.stage, a.outcome
	from, to := a.Range.From, a.Range.To
	if s.linkBytesPerSecond > 0 {
		w.linkFreeAt = max(w.linkFreeAt, w.now) + secondsToDuration(float64(to-from)/s.linkBytesPerSecond)
		a.duration = w.linkFreeAt - w.now
		o.NetworkWait = &workpb.NetworkWait{Time: durationpb.New(a.duration), Link: workpb.Link_LINK_COORDINATOR}
	}
	if s.needs().WarmProcessCount > 0 {
		o.LoadTime = durationpb.New(k.acquireProcess(a))
		a.duration += o.LoadTime.AsDuration()
	}

	slowdown := (0.8 + 0.4*w.Float64()) / k.speedFactor
	switch {
	case s.Calls != nil && s.Steps[0].GetPython().GetOptions().GetBatches(): // a single call can't stop early
		a.duration += secondsToDuration(float64(to-from) * s.secondsPerPosition * slowdown)
	case s.Calls != nil:
		to = k.simulateCalls(a, slowdown)
	case len(s.Steps) > 0:
		a.duration += secondsToDuration(s.callTime(from).Seconds() * slowdown)
	default:
		a.duration += secondsToDuration(float64(to-from) * s.secondsPerPosition * slowdown / float64(a.Slots))
	}
	a.duration += time.Duration(len(a.Inputs)) * s.timePerInput
	a.duration += time.Duration((to-1)/rowsPerGroup-from/rowsPerGroup+1) * s.timePerRowGroup
	if s.fixedCost != nil {
		a.duration += s.fixedCost(from)
	}

	switch {
	case s.needsWholeWorker && int(a.Slots) < k.Slots:
		a.duration = time.Second
		a.outcome = failedOutcome(model.ClassKilledMemory, "it is too large")
	case len(s.Steps) > 0 && w.serviceOutage.contains(w.now):
		a.outcome = failedOutcome(model.ClassRetryable, "the service is down")
	case w.fullStorePeriod.contains(w.now + a.duration):
		a.outcome = failedOutcome(model.ClassDiskFull, "the store is full")
		a.outcome.Failure.Notes = []*pb.Note{note.StoreFull.New()}
	case to > from:
		a.setOutput(to-from, int64(float64(to-from)*s.outputBytesPerPosition))
	}
}

func (s *workloadStage) callTime(position int64) time.Duration {
	return cmp.Or(s.slowPositions[position], secondsToDuration(s.secondsPerPosition))
}

// acquireProcess takes an idle process for an attempt, or else starts one, and returns the loading time. A new process
// ends those of other jobs that use its GPUs, and also the oldest of them if the worker has a process for each slot.
func (k *workloadWorker) acquireProcess(a *workloadAttempt) time.Duration {
	if i := slices.Index(k.idleProcesses, loadedProcess{a.job, a.stage, a.GpuMask}); i >= 0 {
		k.idleProcesses = slices.Delete(k.idleProcesses, i, i+1)
		return 0
	}

	k.idleProcesses = slices.DeleteFunc(k.idleProcesses, func(p loadedProcess) bool { return p.gpuMask&a.GpuMask != 0 })
	oldest := slices.IndexFunc(k.idleProcesses, func(p loadedProcess) bool { return p.job != a.job })
	if oldest >= 0 && len(k.idleProcesses)+len(k.attempts) > k.Slots {
		k.idleProcesses = slices.Delete(k.idleProcesses, oldest, oldest+1)
	}
	return a.stage.loadingTime
}

// simulateCalls makes an attempt's calls as a real worker does: it may stop when its time is up or a call has failed, and
// may return the records behind a slow call. It returns the position up to which there are results.
func (k *workloadWorker) simulateCalls(a *workloadAttempt, slowdown float64) (end int64) {
	s, o := a.stage, a.outcome
	limit := a.TimeLimitForNewCalls.AsDuration()
	var took time.Duration
	for end = a.Range.From; end < a.Range.To && o.ReturnedFrom == 0; end++ {
		if limit > 0 && took > limit {
			o.EarlyStop = &workpb.EarlyStop{Position: end}
			break
		}
		took += secondsToDuration(s.callTime(end).Seconds() * slowdown)

		if fails := s.flakyInterval > 0 && end%s.flakyInterval == 0 && a.FirstRetryNumber == 0; fails && a.MayPostponeRetry {
			retry := &workpb.PostponedRetry{Number: 1, Backoff: durationpb.New(flakyBackoff)}
			o.EarlyStop = &workpb.EarlyStop{Position: end, FailedTo: end + 1, PostponedRetry: retry, Failure: &pb.Failure{Message: "try later"}}
			break
		} else if fails {
			retryTime := flakyBackoff + s.callTime(end)
			took += retryTime
			o.RetryTime = durationpb.New(o.RetryTime.AsDuration() + retryTime)
		}

		if overdueAt := limit + slowCallGracePeriod; a.MayReturnRecords && took > overdueAt && end+1 < a.Range.To {
			o.ReturnedFrom = end + 1
			k.w.scheduleAfter(a.duration+overdueAt, func() {
				a.hasReturnedRecords = true
				k.stepSession(session.UrgentProgressMade{})
			})
		}
	}
	o.StepTimes = []*durationpb.Duration{durationpb.New(took * time.Duration(a.Slots))}
	a.duration += took
	return end
}
