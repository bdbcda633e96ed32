package coordinator

import (
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/storage/store"
)

// metricsScrapeTimeout is how long a scrape waits for the owner.
const metricsScrapeTimeout = 5 * time.Second

// Metric is one value for Prometheus.
type Metric struct {
	// Name ends in _total if the metric is a counter. A stream's counters count from the start of its job. All other
	// counters count from the time when this coordinator became the leader.
	Name, Help string
	Value      float64
	// LabelPair is either empty, or a label's name followed by its value.
	LabelPair []string
}

// Metrics gets the current values from the owner goroutine. If that fails, it also returns the few values that are
// known without the owner.
func (c *Coordinator) Metrics() ([]Metric, error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), metricsScrapeTimeout, errTooBusyForMetrics)
	defer cancel()
	all, err := callInAnyTerm(ctx, c, (*eventLoop).collectMetrics)
	// Measure the free space here, so that the owner goroutine never waits for a disk.
	if free := store.Spare(c.config.Store); free < math.MaxInt64 {
		all.add("store_free_bytes", "Bytes that jobs can still write to the store. A bucket has no such limit.", float64(max(free, 0)))
	}
	return all, err
}

var errTooBusyForMetrics = errors.New("the coordinator is too busy to report its metrics")

// metricList holds the metrics of one scrape.
type metricList []Metric

func (s *metricList) add(name, help string, value float64, label ...string) {
	*s = append(*s, Metric{name, help, value, label})
}

func (loop *eventLoop) collectMetrics() (s metricList) {
	s.add("is_leader", "Whether this coordinator leads: 0 for one that stands by.", boolToFloat(loop.leader != nil))
	s.add("store_failing", "Whether the store fails, so that nothing new is leased or acknowledged.", boolToFloat(loop.stallErr != nil))
	s.add("inbox_calls", "Calls that wait for the coordinator's one goroutine.", float64(len(loop.c.inbox)))
	if l := loop.leader; l != nil {
		s.add("standbys", "Other coordinators that gossip reports as alive.", float64(len(loop.livePeerAddresses())))
		s.add("term", "The leader's term, which increases with each failover or restart.", float64(l.termFence.Term))
		s.add("handed_over", "Whether the previous leader left in an orderly way, and no coordinator has come or gone since.", boolToFloat(loop.handover.isLatestChange))
		s.addFleet(l)
		s.addJobs(l.ledger.Metrics(l.now))
		for _, stream := range l.ledger.StreamMetrics(l.now) {
			s.addStream(l.jobIDs.format(stream.Job), stream)
		}
	}
	return s
}

func (s *metricList) addFleet(l *leader) {
	states := map[pb.WorkerState]int{}
	workers := l.ledger.WorkerViewsIncludingDead(l.now)
	slots := 0
	used := 0
	for _, w := range workers {
		states[w.State]++
		if w.IsAttached {
			slots += w.Slots
			used += min(w.LeasedSlots, w.Slots)
		}
	}
	for _, state := range enumValues[pb.WorkerState](pb.WorkerState_name) {
		// Leave the dead out, so that the sum over all states is the size of the fleet.
		if state != pb.WorkerState_WORKER_STATE_DEAD {
			s.add("workers", "Workers that are known, by state.", float64(states[state]), "state", formatEnum(state))
		}
	}
	s.add("workers_dead", "Workers that died in the last hour and have not returned.", float64(states[pb.WorkerState_WORKER_STATE_DEAD]))
	_, wanted := l.ledger.WantedSlotsAndWorkers(nil, l.now)
	s.add("slots", "Slots of all attached workers.", float64(slots))
	s.add("slots_used", "Slots in use.", float64(used))
	s.add("workers_wanted", "Workers that the jobs could use now.", float64(wanted))
	s.add("worker_crashes_total", "Crashes of the workers' processes.", float64(l.workerCrashCount))
	for _, p := range l.ledger.Pools() {
		s.add("pool_failing", "Whether a pool lacks workers, and fails to start them.", boolToFloat(p.Failing && p.Attached < p.Wanted), "pool", p.Name)
	}
}

// addStream adds a stream's metrics. They are labelled only with the job ID, because monitors must not see the
// stream's name or owner.
func (s *metricList) addStream(id string, f ledger.StreamMetrics) {
	s.add("stream_failed", "Whether a stream has failed, and no job has continued it.", boolToFloat(f.HasFailed), "id", id)
	s.add("stream_lag_seconds", "How far a stream's results are behind its input.", f.Lag.Seconds(), "id", id)
	s.add("stream_late_records_total", "Records that came after their window had closed.", float64(f.LateRecords), "id", id)
	s.add("stream_dead_letters_total", "Records that a stream has sent to the dead letters.", float64(f.DeadLetters), "id", id)
}

func (s *metricList) addJobs(f ledger.Metrics) {
	for _, state := range enumValues[pb.JobState](pb.JobState_name) {
		s.add("jobs", "Jobs that are known, by state.", float64(f.JobsByState[state]), "state", formatEnum(state))
	}
	for _, state := range enumValues[pb.JobState](pb.JobState_name) {
		if api.Ended(state) {
			s.add("jobs_ended_total", "Jobs that have ended, by state.", float64(f.EndedJobsByState[state]), "state", formatEnum(state))
		}
	}
	for state, n := range map[string]float64{"ready": float64(f.ReadyBatches), "leased": float64(f.LeasedBatches)} {
		s.add("batches", "Batches that are ready for a worker, or leased to one.", n, "state", state)
	}
	s.add("longest_wait_seconds", "The longest time that a job with waiting batches has had no new lease.", f.LongestQueueWait.Seconds())
	s.add("batches_done_total", "Batches that are done.", float64(f.FinishedBatches))
	s.add("read_records_total", "Records read from the sources of jobs.", float64(f.InputRecords))
	s.add("read_bytes_total", "Bytes read from the sources of jobs.", float64(f.InputBytes))
	for number := range pb.OutcomeClass_name {
		if class := model.OutcomeClass(number); protocol.Unsuccessful(class) && class != model.ClassReturned && class != model.ClassCancelled {
			s.add("batch_failures_total", "Failed attempts, by outcome.", float64(f.FailedAttemptsByClass[class]), "outcome", formatEnum(class))
		}
	}
	for use, spent := range map[string]time.Duration{
		"useful": f.SlotTime.Useful, "retried": f.SlotTime.Retried, "bisected": f.SlotTime.Bisected,
		"speculated": f.SlotTime.Speculated, "refused": f.SlotTime.Discarded, "idle": f.SlotTime.Idle, "link": f.SlotTime.LinkWait,
	} {
		s.add("slot_seconds_total", "Slot time, by use.", spent.Seconds(), "use", use)
	}
}

func boolToFloat(is bool) float64 {
	if is {
		return 1
	}
	return 0
}

// enumValues returns the values of an enum, without the unspecified one.
func enumValues[E ~int32](names map[int32]string) (values []E) {
	for _, number := range slices.Sorted(maps.Keys(names)) {
		if number != 0 {
			values = append(values, E(number))
		}
	}
	return values
}
