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
	"github.com/millrace/millrace/coordinator/internal/calls"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// metricsScrapeTimeout is how long a scrape waits for the event loop.
	metricsScrapeTimeout = 5 * time.Second
	// maxFunctionsInMetrics limits the values of the label "function", which workers choose.
	maxFunctionsInMetrics = 1_000
)

// Metric is one value for Prometheus.
type Metric struct {
	// Name ends in _total if the metric is a counter. A stream's counters count from the start of its job. All other
	// counters count from the time when this coordinator became the leader.
	Name, Help string
	Value      float64
	// LabelPair is either empty, or a label's name followed by its value.
	LabelPair []string
	// Buckets is set only for a histogram, whose Value is the sum of its observations. It maps each upper bound, including
	// infinity, to the number of observations up to that bound.
	Buckets map[float64]uint64
}

// Metrics gets the current values from the event loop. If that fails, it also returns the few values that are
// known without the event loop.
func (c *Coordinator) Metrics() ([]Metric, error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), metricsScrapeTimeout, errTooBusyForMetrics)
	defer cancel()
	all, err := runOnEventLoopInAnyRole(ctx, c, (*eventLoop).collectMetrics)

	if l := c.callRouting.Load().leader; l != nil {
		all.addFunctions(l)
	}

	// Measure the free space here, so that the event loop never waits for a disk.
	if free := store.BytesAboveLogReserve(c.config.Store); free < math.MaxInt64 {
		all.add("store_free_bytes", "Bytes that jobs can still write to the store. A bucket has no such limit.", float64(max(free, 0)))
	}
	return all, err
}

var errTooBusyForMetrics = errors.New("the coordinator is too busy to report its metrics")

// metricList holds the metrics of one scrape.
type metricList []Metric

func (list *metricList) add(name, help string, value float64, label ...string) {
	*list = append(*list, Metric{Name: name, Help: help, Value: value, LabelPair: label})
}

func (loop *eventLoop) collectMetrics() (list metricList) {
	list.add("is_leader", "Whether this coordinator leads: 0 for one that stands by.", boolToFloat(loop.leader != nil))
	list.add("store_failing", "Whether the store fails, so that nothing new is leased or acknowledged.", boolToFloat(loop.storeOutageErr != nil))
	list.add("inbox_calls", "Calls that wait for the coordinator's one goroutine.", float64(len(loop.c.inbox)))
	l := loop.leader
	if l == nil {
		return list
	}

	list.add("standbys", "Other coordinators that gossip reports as alive.", float64(len(loop.livePeerAddresses())))
	list.add("term", "The leader's term, which increases with each failover or restart.", float64(l.leaderTermFence.Term))
	list.add("handed_over", "Whether the previous leader left in an orderly way, and no coordinator has come or gone since.",
		boolToFloat(loop.handover.wasLastChangeHandover))
	list.addFleet(l)
	list.addJobs(l.ledger.Metrics(l.now))
	for _, stream := range l.ledger.StreamMetrics(l.now) {
		list.addStream(l.idCodec.format(stream.Job), stream)
	}
	return list
}

func (list *metricList) addFleet(l *leader) {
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
			list.add("workers", "Workers that are known, by state.", float64(states[state]), "state", formatEnum(state))
		}
	}
	list.add("workers_dead", "Workers that died in the last hour and have not returned.", float64(states[pb.WorkerState_WORKER_STATE_DEAD]))

	_, wanted := l.ledger.WantedSlotsAndWorkers(nil, l.now)
	list.add("slots", "Slots of all attached workers.", float64(slots))
	list.add("slots_used", "Slots in use.", float64(used))
	list.add("workers_wanted", "Workers that the jobs could use now.", float64(wanted))
	list.add("worker_crashes_total", "Crashes of the workers' processes.", float64(l.workerCrashCount))

	for _, p := range l.ledger.Pools() {
		list.add("pool_failing", "Whether a pool lacks workers, and fails to start them.", boolToFloat(p.Failing && p.Attached < p.Wanted), "pool", p.Name)
	}
}

// addStream adds a stream's metrics. They are labelled only with the job ID, because monitors must not see the
// stream's name or owner.
func (list *metricList) addStream(id string, m ledger.StreamMetrics) {
	list.add("stream_failed", "Whether a stream has failed, and no job has continued it.", boolToFloat(m.HasFailed), "id", id)
	list.add("stream_lag_seconds", "How far a stream's results are behind its input.", m.Lag.Seconds(), "id", id)
	list.add("stream_late_records_total", "Records that came after their window had closed.", float64(m.LateRecords), "id", id)
	list.add("stream_dead_letters_total", "Records that a stream has sent to the dead letters.", float64(m.DeadLetters), "id", id)
}

// addFunctions adds the metrics of the functions that workers serve.
func (list *metricList) addFunctions(l *leader) {
	var statsByName map[string]calls.Stats
	l.callRouter.step(func(router *calls.Router, _ model.Time) { statsByName = router.Stats() })

	names := slices.Sorted(maps.Keys(statsByName))
	for _, name := range names[:min(len(names), maxFunctionsInMetrics)] {
		s := statsByName[name]
		label := []string{"function", name}
		list.add("function_calls_total", "Calls to a function that have ended in any way.", float64(s.Calls), label...)
		list.add("function_refused_calls_total", "Calls that have failed as a whole, because of overload or for lack of a worker.", float64(s.RefusedCalls), label...)
		list.add("function_failed_items_total", "Items of calls that have failed.", float64(s.FailedItems), label...)
		list.add("function_loads_total", "How often workers have loaded a function.", float64(s.Loads), label...)
		list.addHistogram("function_call_seconds", "How long calls take at the leader, including their wait for a worker.", calls.SecondsBounds[:], s.CallSeconds, label)
		list.addHistogram("function_batch_items", "Items in each batch of calls that is sent to a worker.", calls.ItemsBounds[:], s.BundleItems, label)
	}
}

func (list *metricList) addHistogram(name, help string, bounds []float64, h calls.Histogram, label []string) {
	buckets := map[float64]uint64{}
	var total uint64
	for i, bound := range slices.Concat(bounds, []float64{math.Inf(1)}) {
		total += h.Counts[i]
		buckets[bound] = total
	}
	*list = append(*list, Metric{Name: name, Help: help, Value: h.Sum, LabelPair: label, Buckets: buckets})
}

func (list *metricList) addJobs(m ledger.Metrics) {
	for _, state := range enumValues[pb.JobState](pb.JobState_name) {
		list.add("jobs", "Jobs that are known, by state.", float64(m.JobsByState[state]), "state", formatEnum(state))
	}
	for _, state := range enumValues[pb.JobState](pb.JobState_name) {
		if api.Ended(state) {
			list.add("jobs_ended_total", "Jobs that have ended, by state.", float64(m.EndedJobsByState[state]), "state", formatEnum(state))
		}
	}

	for state, n := range map[string]float64{"ready": float64(m.ReadyBatches), "leased": float64(m.LeasedBatches)} {
		list.add("batches", "Batches that are ready for a worker, or leased to one.", n, "state", state)
	}
	list.add("longest_wait_seconds", "The longest time that a job with waiting batches has had no new lease.", m.LongestQueueWait.Seconds())
	list.add("batches_done_total", "Batches that are done.", float64(m.FinishedBatches))
	list.add("read_records_total", "Records read from the sources of jobs.", float64(m.InputRecords))
	list.add("read_bytes_total", "Bytes read from the sources of jobs.", float64(m.InputBytes))

	for number := range pb.OutcomeClass_name {
		// A lease that was returned or cancelled didn't succeed, but it didn't fail either.
		class := model.OutcomeClass(number)
		if protocol.IsUnsuccessfulOutcome(class) && class != model.ClassReturned && class != model.ClassCancelled {
			list.add("batch_failures_total", "Failed attempts, by outcome.", float64(m.FailedAttemptsByClass[class]), "outcome", formatEnum(class))
		}
	}

	slotTimeByUse := map[string]time.Duration{
		"useful":     m.SlotTime.Useful,
		"retried":    m.SlotTime.Retried,
		"bisected":   m.SlotTime.Bisected,
		"speculated": m.SlotTime.Speculated,
		"refused":    m.SlotTime.Discarded,
		"idle":       m.SlotTime.Idle,
		"link":       m.SlotTime.NetworkWait,
		"loading":    m.SlotTime.Loading,
	}
	for use, spent := range slotTimeByUse {
		list.add("slot_seconds_total", "Slot time, by use.", spent.Seconds(), "use", use)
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
