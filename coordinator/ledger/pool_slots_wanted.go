package ledger

import (
	"cmp"
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// This file computes how many leases a job wants at once, which pool_capacity_plan.go converts into a number of
// workers. Starting a worker is costly, so a stage wants the smallest of these numbers:
//
//   - the leases that its remaining work justifies (leasesWantedForRemainingWork),
//   - the leases that its rate limits and its delay can keep busy (leasesUsableUnderRateLimit, leasesUsableUnderDelay),
//   - its concurrency limit, and
//   - the batches that exist or could be cut now (countLeasableNewBatches).
//
// However, it always keeps the leases of its long-running batches.

const (
	// minWorkPerSlot is the minimum amount of work that justifies asking for another slot.
	minWorkPerSlot = 5 * time.Second
	// deadlineReserveDivisor keeps a tenth of the time until a job's FinishBy deadline in reserve, for failures and for
	// the last batches.
	deadlineReserveDivisor = 10
)

// stageActivity summarizes a stage's unfinished batches. A batch counts once, even if it also has a speculative
// attempt.
type stageActivity struct {
	runningLeases               []*lease       // the leases that have a slot
	longRunningBatches          int            // running batches that are older than minWorkPerSlot
	longRunningExcludingNetwork int            // running batches older than minWorkPerSlot, not counting shared-link time
	waitingBatches              int            // batches that wait at the coordinator, or at a busy worker
	totalRunningTime            time.Duration  // total age of the running batches, without the time on a shared link
	runningPositions            model.Position // total positions of the running batches
}

// summarizeActivity counts a stage's running and waiting batches.
func (l *Ledger) summarizeActivity(stage *stage, at model.Time) (activity stageActivity) {
	lastStartable := l.lastAllowedBatchStart(stage)
	for _, span := range stage.batches.List {
		switch batch, lease := span.Value, span.Value.lease; {
		case batch.awaitsOtherBatchOutcomes(), lease != nil && lease.sharesSlot(): // needs no slot
		case lease == nil && batch.from > lastStartable: // may not be leased yet
		case lease == nil || lease.isQueued():
			activity.waitingBatches++
		default:
			activity.runningLeases = append(activity.runningLeases, lease)
			age := max(lease.runningTime(at)-sharedNetworkWaitTime(lease.networkWait.total), 0)
			activity.totalRunningTime += age
			activity.runningPositions += batch.to - batch.from
			if lease.runningTime(at) > minWorkPerSlot {
				activity.longRunningBatches++
			}
			if age > minWorkPerSlot {
				activity.longRunningExcludingNetwork++
			}
		}
	}

	activity.runningLeases = append(activity.runningLeases, stage.executors.leases...)
	return activity
}

// runningTime returns how long a lease has been running.
func (ls *lease) runningTime(at model.Time) time.Duration {
	return at.Sub(cmp.Or(ls.startedAt, ls.grantedAt))
}

// leaseDemand is how many leases a stage should have at once.
type leaseDemand struct {
	stage         *stage
	wantedLeases  int
	runningLeases []*lease
}

// leaseDemands returns how many leases each of a job's open stages wants. The total is limited by maxLeases, except
// that long-running batches always count, and older stages are served first. A stage wants no leases if it waits behind
// short batches, because it will soon get their slots.
func (l *Ledger) leaseDemands(job *job, maxLeases int, at model.Time) (demands []leaseDemand) {
	earlierLongBatches := 0
	assigned := 0
	for i, stage := range job.openStages {
		activity := l.summarizeActivity(stage, at)
		if i > 0 && earlierLongBatches+len(activity.runningLeases) == 0 && !stage.readsPipelineQueue() {
			continue
		}

		wanted := activity.longRunningBatches
		limit := cmp.Or(stage.concurrencyLimit(), maxLeases)
		// Stages without a program or function share the job's concurrency limit, so subtract what earlier stages
		// got.
		if len(stage.userSteps) == 0 {
			limit -= assigned
		}
		if capacity := min(maxLeases-assigned, limit); capacity > 0 {
			wanted = l.stageLeasesWanted(stage, activity, capacity, at)
		}

		demands = append(demands, leaseDemand{stage: stage, wantedLeases: wanted, runningLeases: activity.runningLeases})
		assigned += wanted
		earlierLongBatches += activity.longRunningBatches
	}
	return demands
}

// stageLeasesWanted returns how many batches of a stage should run at once. The result is limited by maxLeases,
// but is never less than the number of long batches that are already running.
func (l *Ledger) stageLeasesWanted(stage *stage, activity stageActivity, maxLeases int, at model.Time) int {
	switch {
	case l.isOnHold(stage.job, at):
		return len(activity.runningLeases)
	case stage.role == roleStream:
		return min(1+l.executorsWanted(stage), maxLeases)
	// The stage is planning, or is trying whether it can continue, and one lease is enough for either.
	case stage.plan == nil, !stage.breaker.isClosed(), l.checkPause(stage).Kind != placement.OK:
		return max(activity.longRunningBatches, 1)
	}

	usable := min(stage.leasesUsableUnderRateLimit(activity), stage.leasesUsableUnderDelay(activity, at), float64(maxLeases))
	justified := min(l.leasesWantedForRemainingWork(stage, activity, at), usable)
	limit := min(max(int(math.Ceil(justified)), 1), cmp.Or(stage.maxUsableSlots(), maxLeases))
	existing := len(activity.runningLeases) + activity.waitingBatches
	available := existing + l.countLeasableNewBatches(stage, limit-existing)
	return max(min(available, limit), activity.longRunningBatches)
}

// isOnHold reports whether no batch of a job may start, however many workers there are.
func (l *Ledger) isOnHold(job *job, at model.Time) bool {
	return job.AwaitsUploads || job.IsPaused || l.livePreviousIncrementalRun(job) != nil || at < job.StartsAt()
}

// countLeasableNewBatches returns how many new batches could be cut and leased now. It stops counting at the given
// maximum.
func (l *Ledger) countLeasableNewBatches(stage *stage, maxCount int) (n int) {
	request := l.sizingRequestAtCost(stage, stage.costs.typical)
	last := l.lastAllowedBatchStart(stage)
	followsLayout := !stage.readsShufflePartitions() && stage.hasRecordBasedPositions() && !stage.isSizedByCallTime()
	for _, free := range stage.freePositions.List {
		for from := free.From; from < free.To; from = l.nextBatchEnd(stage, from, free.To, request) {
			if n >= maxCount || from > last {
				return n
			}
			if followsLayout {
				skipped, next := stage.layout.SkipEqualBatches(from, min(free.To-1, last)+1)
				n += int(min(skipped, int64(maxCount-n-1)))
				from = next
			}
			n++
		}
	}
	return n
}

// leasesWantedForRemainingWork returns how many slots a job's remaining work justifies: that work divided by the time
// that each slot should work. There is no estimate of the work until a batch of the stage has finished. Until then, one
// long-running batch is taken as evidence that every batch is worth a slot.
func (l *Ledger) leasesWantedForRemainingWork(stage *stage, activity stageActivity, at model.Time) float64 {
	switch {
	case stage.runsPlanSteps() && stage.durable.DoneRanges.PositionCount > 0:
		return stage.remainingSlotSeconds(activity) / l.targetTimePerSlot(stage, at).Seconds()
	case activity.longRunningExcludingNetwork == 0 && stage.knownMinBatchDuration <= minWorkPerSlot:
		return float64(len(activity.runningLeases))
	case stage.hasRowLimit():
		return float64(stage.plan.GetPrefixLimit())
	}
	return math.Inf(1)
}

// remainingSlotSeconds estimates the slot time needed for the rest of a stage and for the later stages. At least one
// batch of the stage must have finished. The estimate uses processing rates that exclude idle time, so the number of
// slots converges in a few steps (V. Kalavri et al., Three steps is all you need, OSDI 2018).
func (s *stage) remainingSlotSeconds(activity stageActivity) float64 {
	durable := s.durable
	donePositions := float64(durable.DoneRanges.PositionCount)
	secondsPerPosition := durable.TotalBatchTime.Seconds() / donePositions
	secondsPerPosition *= 1 - float64(s.totalSharedNetworkWait)/float64(max(s.totalWorkTime, 1)) // more slots won't speed up a link
	// Also consider the running batches, because the finished batches may have been the quick ones.
	if activity.longRunningExcludingNetwork > 0 {
		secondsPerPosition = max(secondsPerPosition, activity.totalRunningTime.Seconds()/float64(activity.runningPositions))
	}

	positionsLeft := s.job.ExpectedPositionCount(s.index) - donePositions
	if recordsOut := durable.Counters.GetRecordsOut(); s.hasRowLimit() && recordsOut > 0 {
		positionsToLimit := donePositions * float64(s.plan.GetPrefixLimit()-recordsOut) / float64(recordsOut)
		return secondsPerPosition * min(positionsLeft, positionsToLimit)
	}

	for _, later := range s.job.Stages[s.index+1:] {
		// Add the later stages only to the oldest stage's estimate, so that each stage is counted once.
		if s == s.job.oldestOpenStage() && later.DoneRanges.PositionCount == 0 {
			positionsLeft += float64(durable.PositionCount) * float64(later.ProgressWeight) / float64(max(durable.ProgressWeight, 1))
		}
	}
	return secondsPerPosition * positionsLeft
}

// targetTimePerSlot returns how long each slot should work on a job. If the job has a FinishBy deadline, this is the
// duration of as many whole batches as can finish before that deadline.
func (l *Ledger) targetTimePerSlot(stage *stage, at model.Time) time.Duration {
	finishBy := model.Time(stage.job.Settings.FinishBy)
	began := stage.job.RunStartedAt()
	if finishBy == 0 {
		return minWorkPerSlot
	}

	available := finishBy.Sub(began.Add(l.state.ClockSkew))
	left := began.Add(available - available/deadlineReserveDivisor).Sub(at)
	return max(left.Truncate(stage.meanBatchDuration()), minWorkPerSlot)
}

// meanBatchDuration returns the mean duration of the stage's finished batches, or 0 if no batch has finished.
func (s *stage) meanBatchDuration() time.Duration {
	return s.durable.TotalBatchTime / time.Duration(max(s.durable.BatchCount, 1))
}

// leasesUsableUnderRateLimit returns how many leases a stage's rate limits can keep busy: the duration of a call,
// divided by the interval between two calls. The measured duration includes waiting for permits, so it is ignored while
// a call is waiting.
func (s *stage) leasesUsableUnderRateLimit(activity stageActivity) float64 {
	maxLeases := math.Inf(1)
	for step, limiter := range s.job.stepRateLimiters {
		switch permits := s.permittedCallsByStep[uint32(step)]; {
		case limiter.interval == 0, !s.hasStep(uint32(step)), s.userCallTraits() == nil && permits == 0: // doesn't apply
		case len(limiter.pendingRequests) > 0:
			maxLeases = min(maxLeases, float64(len(activity.runningLeases)))
		default:
			timePerCall := float64(s.totalWorkTime+activity.totalRunningTime) / float64(max(permits, 1))
			maxLeases = min(maxLeases, timePerCall/float64(limiter.interval))
		}
	}
	return maxLeases
}
