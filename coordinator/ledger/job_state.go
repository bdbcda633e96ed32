package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/history"
	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/internal/bottleneck"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file declares the scheduling state of a live job. A job has open stages, a stage is cut into batches (batch.go),
// and each attempt at a batch is a lease. None of this state is logged: a new leader rebuilds it from the durable
// state.Job and from the reports of the workers.

// job is the state of a live job that exists only in the leader's memory.
type job struct {
	*state.Job
	openStages []*stage // one per open stage, oldest first; never empty
	user       *user
	fairShare  *fairShare
	queue      *jobQueue // nil while the job has nothing to lease
	queueIndex int       // the job's index in queue
	// virtualTime is the work granted so far, divided by the job's weight. Keep it in the same cache line as fairShare
	// and queueIndex.
	virtualTime            float64
	hasBeenCharged         bool   // it has had a lease other than for planning
	isInterruptedStream    bool   // it is a stream that has run before, and has no driver now; see isServedBefore
	leaseCount             int    // number of active leases
	runningSlots           int    // the slots of the job's leases, not counting queued leases
	lastBatchNumber        uint32 // the number of the newest batch
	refusedOutcomes        int64
	deadLettersSpilledUpTo model.Position // dead letters up to here are being spilled
	unloggedSlotTime       model.SlotTime // the slot time that is not logged yet
	slotTimeLoggedAt       model.Time     // when the slot time was last logged
	idleSlotTimeAtLastLog  time.Duration  // the ledger's total idle time at slotTimeLoggedAt
	resultSentUpTo         model.Position // a read-once result is sent up to here
	resultRetainedUpTo     model.Position // the sent outputs are kept in inline groups up to here

	weightThousandths    int64      // the job's scheduling weight, in thousandths
	activeLeaseCostNanos int64      // the estimated cost of the job's active leases, in nanoseconds
	awaitingLeaseSince   model.Time // when the job was last queued or got a lease
	// waitBeforePlanning is how long the job has waited for its planning lease. It counts toward the wait of its first
	// batch, so that an urgent job doesn't wait for PreemptAfter twice.
	waitBeforePlanning time.Duration

	// firstStepResourceNeeds is JobSubmitted.FirstStepNeeds. It serves only to avoid futile preemptions, so it isn't
	// logged.
	firstStepResourceNeeds resources.Totals

	stepLimits               jobspec.LimitsByStep
	stepRateLimiters         []rateLimiter // the rate limit of each step, parallel to stepLimits
	attemptsLostToWorkerExit placement.LostAttempts
	pendingFailure           *pendingFailure // a failure that will soon end the job, or nil
	badHosts                 []badHost       // the hosts that their pools should try last, the latest last

	dataFolders []dataFolder      // the folders in which the job names a path; see worker_data_roots.go
	listings    listingComparison // see worker_listings.go

	// shape is JobSubmitted.Shape. It is empty once the job has been updated, retried or inherited from another leader.
	shape jobspec.Shape
	// planningBeganAtVersion is the fleet's ReadyWorkersVersion when a worker was first chosen to plan the job, or 0.
	planningBeganAtVersion uint64

	outputMigrations       []*outputMigration // requests to the shuffle servers that a reader could not reach
	unclaimedShuffleCopies []unclaimedShuffleCopy

	lastInputLeaseAt model.Time // when a batch that reads the input was last leased, or 0; see job_delay.go
	lastUploadAt     model.Time // when the job's client last uploaded data
	lastRunnableAt   model.Time // when a worker last ran the job, or was able to run it

	hasSignificantNetworkWait bool // an attempt has waited noticeably for a network link; see recordNetworkWait

	progressAtLastUpdate *placement.ProgressMark // nil unless this leader has updated the job
	speed                placement.SpeedMeter
	speedSampledAt       model.Time
	history              *history.History
	wantedSlotsSampledAt model.Time // when the job's wanted slots were last sampled for its timeline
}

// stage is the scheduling state of an open stage. Each position of the stage is done, belongs to a batch, or is free.
type stage struct {
	job   *job
	index int // the stage number used in the ranges of this stage's leases
	// indexOrMergeConsumerIndex is the number of the open stage. For a merge, this is the stage that will read the
	// merged outputs.
	indexOrMergeConsumerIndex int
	isSchedulable             bool       // the stage had a batch to lease when requeueJob last ran
	schedulableSince          model.Time // when isSchedulable last became true
	leaseCount                int        // number of active leases
	role                      stageRole
	readsJobInput             bool // the job's delay applies to the stage; see model.ReadsJobInput
	group                     *workerGroup
	needs                     resources.Totals // the resources that each lease needs
	durable                   *state.Stage
	plan                      *workpb.StagePlan // nil for planning
	userSteps                 []*workpb.Step    // the stage's programs and functions
	limits                    *pb.StepLimits    // the limits of the stage's batches
	layout                    *batching.Layout  // set if the stage's positions locate records
	upstreamReads             []*workpb.StageRead
	inputSizes                batching.ExchangeInput // the sizes of the outputs that the stage reads
	// inputsByPosition maps positions to inputs, if the stage's positions are the records of earlier stages.
	inputsByPosition batching.Spans[*state.OutputSpan]
	freePositions    batching.PositionSet // positions that are not cut yet
	batches          batching.Spans[*batch]
	speculatedLeases []*lease             // leases whose ranges are also being processed by speculative attempts
	speculatedRanges batching.PositionSet // ranges that have had a speculative attempt; each gets only one
	readyBatches     []*batch             // the batches in batchReady, by position
	waitingClaims    []*claim             // the stage's claims that await room, oldest first

	// heldBackAfterFailoverUpTo is the position up to which the previous leader may have granted leases. It is 0
	// once that leader's workers have reported.
	heldBackAfterFailoverUpTo model.Position
	ineligibilities           ineligibilityList        // workers that can't run the stage
	factsRequiredByLeases     uint64                   // the number of facts that the stage's leases depend on
	driverGrantedUpTo         model.Position           // in a stream: the end of the latest driver lease that this leader has granted
	leaseHighWaterIncreases   []leaseHighWaterIncrease // this leader's LeaseHighWaterSet facts, ascending; about 16
	outputSpillsInProgress    map[model.Range]bool     // the start positions of the inline groups that are being spilled into objects
	awaitsInputSpill          bool                     // the inputs are too large for a lease until they are spilled
	hasTooManyInputs          bool                     // the stage reads more than MaxOutputsReadPerStage outputs
	wasRebalanced             bool                     // the stage was cut again for idle slots; see stage_rebalance.go

	costs             stageCosts
	bottleneckMetrics bottleneck.StageMetrics
	callBatchSizer    batching.CallBatchSizer
	recordsReturnedAt model.Time // when a lease last gave back some of its positions
	// positionsSeenByUserCode holds the positions that the user's code has seen in attempts whose results were
	// discarded.
	positionsSeenByUserCode batching.PositionSet
	// firstFatalBadRecordBatch is the first bad record that will fail the job, unless a LIMIT is reached before that
	// record. It may be nil.
	firstFatalBadRecordBatch *batch
	firstFailedInvocation    *facts.JobFailure // describes the first failed invocation that this leader has seen; may be nil
	// slotOwnerLeases are the leases that share their slots with slot sharers. The first slot owner gets the next slot
	// sharer.
	slotOwnerLeases []*lease

	leaseThrottle leaseThrottle
	breaker       circuitBreaker
	pause         stagePause
	hostBlame     *blame.HostFailureTracker
	// lastEligibleWorker is the worker that hasEligibleWorker has found last, or nil.
	lastEligibleWorker          *workers.Worker
	mayHaveOutageSuspectBatches bool       // some batch may be in the phase batchOutageSuspect
	streamStatusText            string     // a stream's status, as last reported by any of its leases
	planningNotes               []*pb.Note // what a stream's planner is waiting for

	streamStatus  *pb.StreamStatus      // a stream's latest status report; see recordStreamStatus
	streamBatches *workpb.StreamBatches // a stream's latest batches, as last reported by any of its leases
	executors     streamExecutorSet
	pipeline      pipelineState

	idleProcessCount int           // the stage's entries in the workers' idleProcesses
	maxLoadingTime   time.Duration // the longest time that one of its processes took to start

	knownMinBatchDuration time.Duration // the highest lower bound on a batch's duration
	totalWorkTime         time.Duration // the total duration of the batches finished under this leader
	// totalSharedNetworkWait is the part of that duration that was spent on a shared network link. More workers can't
	// shorten it.
	totalSharedNetworkWait time.Duration
	permittedCallsByStep   map[uint32]int // how many calls this leader has permitted, for each step

	// discoveredProcessors are requirements that workers have reported since the stage opened; see requireProcessor.
	discoveredProcessors []string
}

// lease is a worker's right to attempt a batch.
type lease struct {
	fence model.Fence
	batch *batch
	// kind is the batch's kind at the time of the grant. If the lease has speculative attempts, the batch's kind may
	// have changed since.
	kind           model.LeaseKind
	worker         *workers.Worker
	grantedAt      model.Time
	slots          int
	gpus           resources.GPUSet
	shufflePartner *workpb.ShuffleServer // nil if the output goes to the store, or if the lease was adopted
	// timeSliceEndsAt is when the time slice of the lease's reused process ends. It is 0 if the lease starts a new
	// process.
	timeSliceEndsAt      model.Time
	estimatedCostNanos   int64         // the estimated work charged to the job, in nanoseconds
	timeout              time.Duration // the attempt's time limit; 0 for none
	timeLimitForNewCalls time.Duration // how long the batch may start new calls; see Lease.time_limit_for_new_calls
	hasSlot              bool          // the lease has a slot, judging by the grant order
	startedAt            model.Time    // when the lease got its slot
	retriesOnOtherHost   bool          // as in Lease.retries_on_other_host
	isStartConfirmed     bool          // the worker has reported that the lease has started
	// hasWorkerToItself is true if the batch is isolated, and the worker has had no other lease since this lease
	// started.

	hasWorkerToItself      bool
	hasSpeculativeAttempts bool // speculative attempts also process the lease's range

	lastProgress         *workpb.Progress     // the last reported progress, or nil
	slowRecord           string               // the slow record named in the last progress report
	runningPrograms      []*pb.RunningProgram // the running programs in the last progress report
	reportedFractionDone float32              // the fraction done, according to the last progress report
	lastProgressAt       model.Time           // when the reported progress last changed
	ageAtLastProgress    time.Duration        // the lease's ageExcludingNetworkWait at lastProgressAt
	networkWait          networkWaitReport
	nextRecallAt         model.Time // the earliest time of the lease's next recall

	// wasAdoptedAfterEnding is true if the lease ended earlier in this term and was adopted again. Its failure has
	// already been counted.
	wasAdoptedAfterEnding bool
	// unsentGrantSession is the session to which the lease's grant has yet to be sent, or 0; see
	// lease_unsent_grants.go.
	unsentGrantSession model.SessionID

	historyAttempt history.Attempt
	// awaitsProgressSinceAdoption is true if the lease was adopted while it was running, and has not reported progress
	// since.
	awaitsProgressSinceAdoption bool
	// outcome is the outcome that ends the lease. It is nil if that outcome is refused.
	outcome *workpb.Outcome
}

func compareJobIDs(a, b *job) int { return cmp.Compare(a.ID, b.ID) }

// jobLeases returns a job's active leases, in no order.
func (l *Ledger) jobLeases(job *job) (leases []*lease) {
	if job == nil || job.leaseCount == 0 {
		return nil
	}
	for _, stage := range job.openStages {
		leases = append(leases, stage.activeLeases()...)
	}
	return leases
}

// activeLeases returns a stage's leases, in no order.
func (s *stage) activeLeases() []*lease {
	leases := slices.Concat(s.speculatedLeases, s.executors.leases)
	for _, span := range s.batches.List {
		if batch := span.Value; batch.phase == batchLeased {
			leases = append(leases, batch.lease)
		}
	}
	return leases
}
