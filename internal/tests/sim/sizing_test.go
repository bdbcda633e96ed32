package sim

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/coordinator/wire"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// These tests measure how well the ledger sizes batches. Their jobs have billions of records, which the checker of the
// random worlds could not track, so they drive the ledger with workers that only let time pass.

// stepKind is the kind of step in a sizingJob. The ledger sizes each kind differently.
type stepKind string

const (
	queryStep          stepKind = "query"
	recordFunctionStep stepKind = "function of records"
	batchFunctionStep  stepKind = "function of batches"
)

var stepKinds = []stepKind{queryStep, recordFunctionStep, batchFunctionStep}

// batchCost is the time of a batch, in seconds.
type batchCost struct{ fixedSeconds, secondsPerRecord float64 }

// sizingJob is a job of one stage. Its slots are divided between two workers, unless there is only one slot.
type sizingJob struct {
	kind        stepKind
	slots       int
	recordCount int64
	// cost returns the cost of a batch on worker 0 or 1, given the fraction of the input that precedes the batch.
	cost                func(worker int, progress float64) batchCost
	logTimeStdDev       float64 // the standard deviation of the logarithm of a batch's time
	permitWaitSeconds   float64 // how many seconds each batch waits for a permit
	batchSize           int64   // in records; 0 leaves the size to the ledger
	rowGroupSize        int64   // 0 if the input has no row groups
	aggregateGroupCount float64 // if set, a batch pays the fixed cost only for the share of these groups that it contains
	batchTimeout        time.Duration
	seed                uint64
	// drawRecordSeconds, if set, returns the seconds of one record, and replaces cost and logTimeStdDev.
	drawRecordSeconds func(*world) float64
}

func constantCost(fixed, perRecord float64) func(int, float64) batchCost {
	return func(int, float64) batchCost { return batchCost{fixed, perRecord} }
}

// changingCost returns a cost that changes halfway through the input, on the first n workers.
func changingCost(before, after batchCost, n int) func(int, float64) batchCost {
	return func(worker int, progress float64) batchCost {
		if progress >= 0.5 && worker < n {
			return after
		}
		return before
	}
}

func (j sizingJob) plan() *workpb.Plan {
	input := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: j.recordCount}
	for at := j.rowGroupSize; j.rowGroupSize > 0 && at < j.recordCount; at += j.rowGroupSize {
		input.Unit = workpb.Unit_UNIT_ROWS
		input.Cuts = append(input.Cuts, at)
	}

	stage := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: &workpb.CutPolicy{}}
	if j.batchSize > 0 {
		stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: j.batchSize}
	}
	if j.kind != queryStep {
		python := &workpb.PythonStep{Options: &pb.PythonOptions{Batches: j.kind == batchFunctionStep}}
		stage.Steps = []*workpb.Step{{JobStage: 1, Processor: &workpb.Step_Python{Python: python}}}
		stage.Calls = &workpb.CallTraits{MayStop: true, Timed: true, Positions: 1}
		stage.Requires = []string{universalFunction}
	}
	return &workpb.Plan{Fragments: []*workpb.Fragment{input}, Stages: []*workpb.StagePlan{stage}}
}

// sizingRun is the execution of a sizingJob.
type sizingRun struct {
	sizingJob
	world           *world
	ledger          *ledger.Ledger
	runningOutcomes map[model.Fence]*workpb.Outcome
	ledgerWakeAt    model.Time
	isDone          bool
	batchSeconds    []float64 // in the order in which the batches started
}

// run simulates the job until it is done, or until the given number of seconds have passed.
func (j sizingJob) run(maxSeconds float64) *sizingRun {
	config := ledger.DefaultConfig()
	config.Fleet.LeaseDuration = 1000 * time.Hour // the workers send no heartbeats
	config.Fleet.ReconnectTimeout = config.Fleet.LeaseDuration
	config.LeaderFreezeThreshold = 0
	config.BatchSizing.InitialMaxRecords = 80_000 // like InitialMaxBytes of text
	r := &sizingRun{
		sizingJob: j, world: newEmptyWorld(j.seed), ledger: ledger.New(config, state.New(), 1, 1, 1),
		runningOutcomes: map[model.Fence]*workpb.Outcome{},
	}

	for i := range min(j.slots, 2) {
		hello := workers.Hello{ID: model.WorkerID(fmt.Sprint(i)), Session: 1, Incarnation: 1, Slots: max(j.slots/2, 1), Processors: []string{universalFunction}}
		r.stepLedger(ledger.WorkerAttached{Hello: hello})
		r.stepLedger(ledger.CreditGranted{Worker: hello.ID, Session: 1, Leases: hello.Slots})
	}

	limits := &pb.Limits{Concurrency: uint32(j.slots), BatchTimeout: durationpb.New(j.batchTimeout)}
	r.stepLedger(ledger.JobSubmitted{Settings: &facts.JobSettings{Limits: limits}})
	r.world.runUntil(time.Duration(maxSeconds*1e9), func() bool { return r.isDone })
	return r
}

// jobSeconds returns how long the job took, or infinity if it did not finish in time.
func (r *sizingRun) jobSeconds() float64 {
	if !r.isDone {
		return math.Inf(1)
	}
	return r.world.now.Seconds()
}

func (r *sizingRun) stepLedger(event ledger.Event) {
	now := model.Time(r.world.now + 1)
	decision := r.ledger.Step(now, 1, event)
	for _, order := range slices.Concat(decision.Orders, decision.DeferredOrders) {
		switch order := order.(type) {
		case ledger.Grant:
			r.startLease(order)
		case ledger.Revoke:
			r.finishAfter(0, order.Worker, order.Fence, model.ClassCancelled)
		case ledger.AnnounceJobEnded:
			r.isDone = r.ledger.State().Job(1).Phase == state.PhaseDone
		}
	}

	// The ledger wakes up only to look for stragglers, which needs a free slot.
	if wake := decision.WakeAt; wake != r.ledgerWakeAt && len(r.runningOutcomes) < r.slots {
		r.ledgerWakeAt = wake
		r.world.scheduleAfter(wake.Sub(now), func() {
			if r.ledgerWakeAt == wake {
				r.stepLedger(ledger.Ticked{})
			}
		})
	}
}

func (r *sizingRun) startLease(grant ledger.Grant) {
	lease := grant.Lease
	outcome := &workpb.Outcome{Fence: lease.Fence, Kind: lease.Kind, Range: lease.Range}
	switch {
	case lease.Kind == model.KindPlan:
		outcome.Plan = r.plan()
	case r.drawRecordSeconds != nil:
		r.simulateUnevenBatch(lease, outcome)
	default:
		r.simulateBatch(grant, outcome)
	}
	r.runningOutcomes[model.FenceFromProto(lease.Fence)] = outcome
	r.finishAfter(outcome.Elapsed.AsDuration(), grant.Worker, model.FenceFromProto(lease.Fence), model.ClassDone)
}

// simulateBatch fills in how long a batch takes, and where it hands its remaining records back.
func (r *sizingRun) simulateBatch(grant ledger.Grant, outcome *workpb.Outcome) {
	from := outcome.Range.From
	records := outcome.Range.To - from
	cost := r.cost(int(grant.Worker[0]-'0'), float64(from)/float64(r.recordCount))
	noise := math.Exp(r.logTimeStdDev * r.world.NormFloat64())
	if callFor := grant.Lease.TimeLimitForNewCalls; callFor != nil && r.kind == recordFunctionStep {
		if calls := 1 + int64(callFor.AsDuration().Seconds()/cost.secondsPerRecord/noise); calls < records {
			records = calls
			outcome.EarlyStop = &workpb.EarlyStop{Position: from + calls}
		}
	}

	if r.aggregateGroupCount > 0 {
		cost.fixedSeconds *= 1 - math.Exp(-float64(records)/r.aggregateGroupCount)
	}
	seconds := (cost.fixedSeconds + float64(records)*cost.secondsPerRecord) * noise
	r.recordBatchTimes(outcome, records, seconds, float64(records)*cost.secondsPerRecord*noise)
}

// simulateUnevenBatch is like simulateBatch, for records whose times differ.
func (r *sizingRun) simulateUnevenBatch(lease *workpb.Lease, outcome *workpb.Outcome) {
	seconds := 0.0
	at := lease.Range.From
	for ; at < lease.Range.To; at++ {
		if r.kind == recordFunctionStep && seconds > lease.TimeLimitForNewCalls.AsDuration().Seconds() {
			outcome.EarlyStop = &workpb.EarlyStop{Position: at}
			break
		}
		seconds += r.drawRecordSeconds(r.world)
	}
	r.recordBatchTimes(outcome, at-lease.Range.From, seconds, seconds)
}

func (r *sizingRun) recordBatchTimes(outcome *workpb.Outcome, records int64, seconds, callSeconds float64) {
	r.batchSeconds = append(r.batchSeconds, seconds)
	if r.kind == recordFunctionStep {
		outcome.StepTimes = []*durationpb.Duration{durationpb.New(time.Duration(callSeconds * 1e9))}
	}
	outcome.Counters = &pb.Counters{RecordsIn: records}
	outcome.RateWait = durationpb.New(time.Duration(r.permitWaitSeconds * 1e9))
	outcome.Elapsed = durationpb.New(time.Duration((seconds + r.permitWaitSeconds) * 1e9))
}

func (r *sizingRun) finishAfter(delay time.Duration, worker model.WorkerID, fence model.Fence, class model.OutcomeClass) {
	r.world.scheduleAfter(delay, func() {
		outcome := r.runningOutcomes[fence]
		if outcome == nil {
			return
		}
		delete(r.runningOutcomes, fence)
		outcome.Class = class
		r.stepLedger(ledger.OutcomesReported{Worker: worker, Session: 1, Outcomes: []*workpb.Outcome{outcome}})
		r.stepLedger(ledger.CreditGranted{Worker: worker, Session: 1, Leases: 1})
	})
}

// secondsAtBestFixedSize returns the job's time with the best fixed batch size, among those that give each slot at
// least minBatches batches and that the ledger itself could choose.
func (j sizingJob) secondsAtBestFixedSize(minBatches int) float64 {
	best := 1e6
	for batches := minBatches; batches <= 32; batches *= 2 {
		j.batchSize = min((j.recordCount-1)/int64(j.slots*batches)+1, ledger.DefaultConfig().BatchSizing.MaxRecords)
		best = min(best, j.run(best).jobSeconds())
	}
	return best
}

// A job counts as collapsed if it takes this many times as long as with the best fixed batch size.
const severeSlowdownRatio = 10

// slowdownVsBestFixedSize returns the job's time over that with the best fixed batch size, capped at
// severeSlowdownRatio.
func (j sizingJob) slowdownVsBestFixedSize(minBatches int) float64 {
	best := j.secondsAtBestFixedSize(minBatches)
	return min(j.run(severeSlowdownRatio*best).jobSeconds()/best, severeSlowdownRatio)
}

// Halfway through each job, no worker, one worker or both become 20 times slower. For the results, run the long
// version with -v.
func TestSizing_StaysNearBestFixedBatchSize(t *testing.T) {
	workSecondsBySlots := map[int]float64{1: 300, 8: 30, 64: 5}
	for kind, maxMean := range map[stepKind]float64{queryStep: 1.4, recordFunctionStep: 1.6, batchFunctionStep: 1.6} {
		var ratios []float64
		for _, fixed := range longtest.Size([]float64{1.2}, []float64{0, 0.3, 1.2, 5}) {
			for _, perRecord := range []float64{1e-7, 1e-3, 1} {
				for slots, workSeconds := range workSecondsBySlots {
					for slowed := range 3 {
						job := sizingJob{
							kind: kind, slots: slots, recordCount: int64(float64(slots) * workSeconds / perRecord), logTimeStdDev: 0.25,
							cost: changingCost(batchCost{fixed, perRecord}, batchCost{20 * fixed, 20 * perRecord}, slowed),
						}
						// A single batch for each slot would start before the slowdown, and so escape it.
						ratio := job.slowdownVsBestFixedSize(1 + min(slowed, 1))
						if ratio >= severeSlowdownRatio {
							t.Errorf("a %s collapses with %v s per batch, %v s per record, %d slots and %d slowed workers", kind, fixed, perRecord, slots, slowed)
						}
						ratios = append(ratios, ratio)
					}
				}
			}
		}

		mean := geometricMean(ratios)
		t.Logf("%s: over the best fixed size, the mean time is %.2f and the worst is %.2f", kind, mean, slices.Max(ratios))
		if mean > maxMean {
			t.Errorf("%s: want a mean of at most %v", kind, maxMean)
		}
	}
}

func geometricMean(values []float64) float64 {
	sum := 0.0
	for _, value := range values {
		sum += math.Log(value)
	}
	return math.Exp(sum / float64(len(values)))
}

func quantile(values []float64, q float64) float64 {
	return slices.Sorted(slices.Values(values))[int(q*float64(len(values)-1))]
}

// forEachLongJob calls test with noisy jobs of each kind, which have 600,000 records for each slot and no cost yet.
func forEachLongJob(t *testing.T, test func(*testing.T, sizingJob)) {
	for _, kind := range stepKinds {
		for _, slots := range []int{1, 4} {
			for seed := range longtest.Size[uint64](1, 3) {
				t.Run(fmt.Sprintf("%s on %d slots, seed %d", kind, slots, seed), func(t *testing.T) {
					test(t, sizingJob{kind: kind, slots: slots, recordCount: int64(slots) * 600_000, logTimeStdDev: 0.25, seed: seed})
				})
			}
		}
	}
}

func TestSizing_WithoutFixedCostBatchesTakeASecond(t *testing.T) {
	for name, change := range map[string]func(*sizingJob){
		"constant records":          func(j *sizingJob) { j.cost = constantCost(0, 1e-3) },
		"records that slow down":    func(j *sizingJob) { j.cost = changingCost(batchCost{0, 1e-4}, batchCost{0, 2e-3}, 2) },
		"a worker that slows down":  func(j *sizingJob) { j.cost = changingCost(batchCost{0, 1e-3}, batchCost{0, 2e-3}, 1) },
		"a fixed cost that is gone": func(j *sizingJob) { j.cost = changingCost(batchCost{3, 2e-3}, batchCost{0, 2e-3}, 2) },
		"records that keep slowing": func(j *sizingJob) {
			j.cost = func(_ int, progress float64) batchCost { return batchCost{0, 1e-5 * math.Pow(1000, progress)} }
		},
		"records that keep speeding up": func(j *sizingJob) {
			j.cost = func(_ int, progress float64) batchCost { return batchCost{0, 1e-2 / math.Pow(1000, progress)} }
		},
		"records of a second": func(j *sizingJob) {
			j.recordCount /= 1000
			j.cost = constantCost(0, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachLongJob(t, func(t *testing.T, job sizingJob) {
				change(&job)
				seconds := job.run(1e4).batchSeconds
				later := seconds[len(seconds)/2:]
				if median, high := quantile(later, 0.5), quantile(later, 0.8); median < 0.6 || median > 1.5 || high > 3 {
					t.Errorf("the median batch takes %.2f s, and the 80th percentile %.2f s", median, high)
				}
			})
		})
	}
}

func TestSizing_AmortizesFixedCost(t *testing.T) {
	appears := func(fixed float64, workers int) func(*sizingJob) {
		return func(j *sizingJob) { j.cost = changingCost(batchCost{0, 1e-3}, batchCost{fixed, 1e-3}, workers) }
	}
	for name, change := range map[string]func(*sizingJob){
		"that appears below the target": appears(0.8, 2),
		"that appears above the target": appears(1.5, 2),
		"that appears on one worker":    appears(5, 1),
		"that grows gradually": func(j *sizingJob) {
			j.cost = func(_ int, progress float64) batchCost { return batchCost{5 * progress, 1e-3} }
		},
		"that varies widely": func(j *sizingJob) {
			random := newEmptyWorld(j.seed)
			j.cost = func(int, float64) batchCost { return batchCost{2 * random.ExpFloat64(), 1e-3} }
		},
		"of a random half of the batches": func(j *sizingJob) {
			random := newEmptyWorld(j.seed)
			j.cost = func(int, float64) batchCost { return batchCost{3 * float64(random.IntN(2)), 1e-3} }
		},
		"over row groups": func(j *sizingJob) {
			j.rowGroupSize = 1000
			j.cost = changingCost(batchCost{0, 1e-3}, batchCost{5, 1e-3}, 2)
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachLongJob(t, func(t *testing.T, job sizingJob) {
				change(&job)
				const workSeconds = 600
				if r := job.run(2 * workSeconds); !r.isDone {
					t.Errorf("after %d batches, the job has spent more time on the fixed cost than on its records", len(r.batchSeconds))
				}
			})
		})
	}
}

// On a starved machine, each batch of an aggregation pays for the groups that it emits. That cost is fixed only while a
// batch has more rows than there are groups, so small batches don't reveal it.
func TestSizing_RemembersCostOfGroups(t *testing.T) {
	job := sizingJob{kind: queryStep, slots: 2, recordCount: 1_250_000, aggregateGroupCount: 25_000, cost: constantCost(2, 3e-5)}
	if r := job.run(1e4); len(r.batchSeconds) > 35 {
		t.Errorf("the job has %d batches, want at most 35", len(r.batchSeconds))
	}
}

func TestSizing_ExplainNamesFixedCost(t *testing.T) {
	for _, fixed := range []float64{0, 1.2} {
		r := sizingJob{kind: batchFunctionStep, slots: 1, recordCount: 1e6, cost: constantCost(fixed, 1e-3)}.run(100)
		view, _ := r.ledger.JobView(1, 0)
		text := strings.Join(wire.BuildExplainResponse(view, nil).Cutting, " ")
		if strings.Contains(text, fmt.Sprintf("a fixed cost of about %vs", fixed)) != (fixed > 0) {
			t.Errorf("with a fixed cost of %v s: %s", fixed, text)
		}
	}
}

func TestSizing_GrowthStaysWithinTimeout(t *testing.T) {
	for _, kind := range []stepKind{queryStep, batchFunctionStep} {
		job := sizingJob{kind: kind, slots: 2, recordCount: 2e7, cost: constantCost(1.5, 1e-5), batchTimeout: 4 * time.Second}
		r := job.run(400)
		if longest := slices.Max(r.batchSeconds); !r.isDone || longest >= 4 {
			t.Errorf("%s: the job takes %.0f s, and its longest batch %.1f s", kind, r.jobSeconds(), longest)
		}
	}
}

func TestSizing_UnevenRecordsStayWithinTimeout(t *testing.T) {
	job := sizingJob{kind: batchFunctionStep, slots: 2, recordCount: 1000, batchTimeout: 30 * time.Second}
	job.drawRecordSeconds = func(w *world) float64 { return min(w.ExpFloat64(), 5) }
	var lateSeeds []uint64
	for job.seed = range 100 {
		if slices.Max(job.run(1e4).batchSeconds) >= 30 {
			lateSeeds = append(lateSeeds, job.seed)
		}
	}
	// No estimate can foresee a run of slow records, which happens in about one job in a hundred.
	if len(lateSeeds) > 3 {
		t.Errorf("a batch exceeds the timeout with the seeds %v", lateSeeds)
	}
}

func TestSizing_SlowCallsDoNotCountAsFixedCost(t *testing.T) {
	job := sizingJob{kind: recordFunctionStep, slots: 2, recordCount: 5000}
	job.drawRecordSeconds = func(w *world) float64 { return randElement(w, []float64{0.01, 0.01, 0.01, 0.01, 5}) }
	if longest := slices.Max(job.run(1e4).batchSeconds); longest > 7 {
		t.Errorf("a batch takes %.1f s, although it should start no call after 2 s", longest)
	}
}

func TestSizing_IgnoresWaitForPermit(t *testing.T) {
	r := sizingJob{kind: batchFunctionStep, slots: 2, recordCount: 200_000, cost: constantCost(0, 1e-3), permitWaitSeconds: 10}.run(1e4)
	if median := quantile(r.batchSeconds, 0.5); median < 0.9 || median > 1.1 {
		t.Errorf("the median call takes %.3f s, want a second", median)
	}
}
