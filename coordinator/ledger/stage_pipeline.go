package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file schedules the stages of a pipeline. The queues between the stages are in state/pipeline.go. A free
// slot goes to the last stage that can use it. A producer waits while its consumer has enough records
// (backpressure).

const (
	// queuedBatches is how many batches' worth of records should be queued for each slot of a consumer.
	queuedBatches = 2
	// queuedBytes limits the size of a consumer's queue, in bytes per slot. A queue may always hold the records
	// for queuedBatches calls, even if they exceed this limit.
	queuedBytes = 16 << 20
	// heldQueues limits the finished outputs that can't enter a queue yet because an earlier batch is slow. They
	// may total heldQueues times the queue's size, or Config.UnreadBytes if that is more.
	heldQueues = 4
	// startUp is the warm-up period that follows a producer's first finished batch. During this period, new
	// batches may not get far ahead of the producer's unfinished batches, which are often slow only because their
	// processes are still starting.
	startUp = 5 * time.Second
	// queriedRecords is the minimum batch size, in records, of a stage that only runs a query.
	queriedRecords = 1024
)

// flow is the in-memory state of a stage in a pipeline.
type flow struct {
	startUpEnd  model.Time     // when the startUp period ends; 0 until a batch has finished
	width       model.Position // the stage's number of positions when grow last ran
	recordBytes float64        // the size of the latest records in the stage's queue; 0 if unknown
	queueSize   float64        // the target number of records in the stage's queue
	anyGroup    *group         // the group of the workers that can run any stage of the job
	warmWorkers
}

func (s *stage) inPipeline() bool { return s.flow.anyGroup != nil }
func (s *stage) isFed() bool      { return s.runsSteps() && s.job.IsPipelineConsumer(s.index) }

// consumer returns the stage that reads this stage's records through a queue, or nil.
func (s *stage) consumer() *stage {
	if !s.plan.GetFeeds() {
		return nil
	}
	return s.job.stageAt(s.index + 1)
}

// beginFlow sets up a stage of a pipeline.
func (l *Ledger) beginFlow(begun *stage) {
	anyStage := &stage{job: begun.job, plan: &workpb.StagePlan{}}
	begun.flow = flow{
		width:       begun.durable.PositionCount,
		anyGroup:    l.acquireGroup(anyStage),
		warmWorkers: warmWorkers{most: map[model.WorkerID]int{}},
	}
	if begun.isFed() {
		l.grow(begun)
	}
}

// passOn updates a producer's consumer after the producer has finished a range.
func (l *Ledger) passOn(stage, consumer *stage) {
	if stage.durable.BatchCount == 1 {
		stage.flow.startUpEnd = l.now.Add(startUp)
		l.scheduleJob(stage.job, stage.flow.startUpEnd, l.requeue)
	}
	l.grow(consumer)
}

// grow extends a consumer's free range after its producer has added records to the queue.
func (l *Ledger) grow(stage *stage) {
	durable := stage.durable
	if n := len(durable.InputQueue.List); n > 0 {
		last := durable.InputQueue.List[n-1]
		stage.flow.recordBytes = float64(batching.CappedOutputBytes(last.Value)) / float64(last.To-last.From)
	}
	stage.layout = batching.NewRecordLayout(stage.plan.Cut, durable.PositionCount, int64(min(stage.flow.recordBytes*float64(durable.PositionCount), 1<<60)))
	if durable.PositionCount > stage.flow.width {
		stage.free.Add(stage.flow.width, durable.PositionCount)
		// New leases must depend on all facts so far. If a failover lost one of these facts, the same positions
		// could refer to different records.
		stage.flow.width = durable.PositionCount
		stage.requiredFacts = l.state.FactCount
	}
}

// endingWith takes a stage that has just ended. It returns that stage, and the other stages of the same pipeline
// that are now complete too.
func (j *job) endingWith(ended *stage) []*stage {
	if !ended.inPipeline() {
		return []*stage{ended}
	}
	return slices.DeleteFunc(slices.Clone(j.openStages), func(other *stage) bool { return !other.durable.IsComplete() })
}

// callPositions returns the number of positions that one call of the user's code processes.
func (s *stage) callPositions() model.Position {
	return model.Position(max(s.calls().GetPositions(), 1))
}

// wholeCalls rounds down the end of a free range so that the range holds only complete calls. It applies to the
// last range of a stage whose input is still growing, so that a call waits until all its records have arrived.
func (s *stage) wholeCalls(from, to model.Position) model.Position {
	if !s.durable.InputStillGrowing || to < s.durable.PositionCount || s.job.failing != nil {
		return to
	}
	// Hold back one record, so that the stage has a final batch whose outcome triggers the check of the bad-record
	// percentage.
	if s.job.BadRecordLimit().Share > 0 {
		to--
	}
	return to - (to-from)%s.callPositions()
}

// yield returns how many output records the stage produces per input position, or 0 if that is unknown.
func (s *stage) yield() float64 {
	return float64(s.durable.Counters.GetRecordsOut()) / float64(max(s.durable.DoneRanges.PositionCount, 1))
}

// sizeQueues updates the target size of each queue of a job. Each size depends on the size of the next queue.
func (l *Ledger) sizeQueues(job *job) {
	for _, stage := range slices.Backward(job.openStages) {
		if consumer := stage.consumer(); consumer != nil {
			consumer.flow.queueSize = l.queueSize(stage, consumer)
		}
	}
}

// queueSize returns how many records should wait between two stages, so that neither runs out of work.
func (l *Ledger) queueSize(producer, consumer *stage) float64 {
	writers := float64(l.slotsFor(producer))
	readers := float64(l.slotsFor(consumer))
	calls := max(readers*float64(consumer.callPositions()), writers*float64(producer.callPositions())*producer.yield())
	// Keep the queue minimal until the consumer has finished a batch, because it may still be loading its model.
	if consumer.durable.BatchCount == 0 {
		return calls + 1
	}
	records := queuedBatches * readers * l.usualBatch(consumer)
	if size := consumer.flow.recordBytes; size > 0 {
		records = min(records, max(writers, readers)*queuedBytes/size)
	}
	return max(records, queuedBatches*calls)
}

// usualBatch returns how many records a consumer's batch has when the queue holds plenty of records.
func (l *Ledger) usualBatch(stage *stage) float64 {
	most := l.mostFor(stage)
	if stage.sizedByCalls() {
		return float64(stage.callPace.SteadyStateSize(&l.cfg.Sizes, most, stage.costs.latest))
	}
	seconds := max(l.cfg.Sizes.TargetDuration.Seconds(), stage.costs.latest.AmortizedSeconds())
	return min(max(stage.pace.mean*seconds, queriedRecords), float64(cmp.Or(most, endOfInput)))
}

// mostFor returns the maximum size of a stage's batch in positions, or 0 for no maximum. A batch should produce no
// more than a LIMIT needs, and no more than its share of the consumer's queue.
func (l *Ledger) mostFor(stage *stage) model.Position {
	switch consumer := stage.consumer(); {
	case stage.limited():
		return stage.callsForLimit(l.slotsFor(stage))
	case consumer == nil || stage.yield() <= 0:
		return 0
	default:
		return model.Position(min(math.Ceil(consumer.flow.queueSize/queuedBatches/float64(l.slotsFor(stage))/stage.yield()), 1<<60))
	}
}

// feedable applies backpressure to a producer. It returns the last position at which the producer may start a
// batch, or -1 if it may start none. A producer never has to wait while its consumer is out of work.
func (l *Ledger) feedable(stage, consumer *stage) model.Position {
	durable := stage.durable
	next := consumer.durable
	size := consumer.flow.queueSize
	tooMuch := func(bytes float64, outputs int) bool {
		return bytes >= max(float64(l.cfg.UnreadBytes), heldQueues*size*consumer.flow.recordBytes) ||
			outputs >= unorderedLead*l.cfg.UnreadOutputs
	}
	queueIsHeld := tooMuch(float64(next.QueuedRecords())*consumer.flow.recordBytes, len(next.InputQueue.List)-next.InputQueue.FirstEndingAfter(next.DonePrefixEnd))
	isStarting := l.now < stage.flow.startUpEnd && stage.job.Stages[stage.job.LastPipelineStage(stage.index)].BatchCount == 0
	ahead := float64(durable.Counters.GetRecordsOut() - int64(next.PositionCount))
	switch {
	case float64(consumer.free.PositionCount) >= size, queueIsHeld && len(consumer.batches.List) > 0:
		return -1
	case tooMuch(float64(durable.OutputBytes), len(durable.DoneRanges.List)-durable.DoneRanges.FirstEndingAfter(durable.DonePrefixEnd)), isStarting && ahead >= size:
		return durable.DonePrefixEnd
	}
	return durable.PositionCount
}

// offeredGroup returns the group of workers to which a job is offered. The argument is the job's first open stage
// that has a batch to lease.
func (j *job) offeredGroup(first *stage) *group {
	if j.findStage(func(stage *stage) bool { return stage.offered && stage.group != first.group }) == nil {
		return first.group
	}
	return cmp.Or(first.flow.anyGroup, first.group)
}

// badShare returns how many records a stage may dead-letter under a percentage limit. The stages of a pipeline share
// one limit.
func (s *stage) badShare() uint64 {
	job := s.job
	good := 1.0
	for n := s.index - 1; job.IsPipelineProducer(n); n-- {
		sum := job.Stages[n].Counters
		good *= 1 - float64(sum.GetRecordsSkipped())/float64(max(sum.GetRecordsIn(), 1))
	}
	width := float64(s.durable.PositionCount)
	// Estimate how many records this stage would get if the earlier stages had no bad records.
	all := math.Round(width / max(good, 1e-9))
	return uint64(max(float64(job.BadRecordLimit().Of(all))-(all-width), 0))
}
