package coordinator

import (
	"context"
	"errors"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// metricsWithin is how long a scrape waits for the owner.
const metricsWithin = 5 * time.Second

// The metrics. Totals start when this coordinator becomes the leader.
var (
	metricLeads    = metric("leads", "Whether this coordinator leads: 0 for one that stands by.")
	metricStalled  = metric("store_failing", "Whether the store fails, so that nothing new is leased or promised.")
	metricInbox    = metric("inbox_calls", "Calls that wait for the coordinator's one goroutine.")
	metricJobs     = metric("jobs", "Jobs that are known, by state.", "state")
	metricEnded    = metric("jobs_ended_total", "Jobs that have ended, by state.", "state")
	metricBatches  = metric("batches", "Batches that are ready for a worker, or leased to one.", "state")
	metricDone     = metric("batches_done_total", "Batches that are done.")
	metricFailed   = metric("batch_failures_total", "Failed attempts, by outcome.", "outcome")
	metricHungry   = metric("longest_wait_seconds", "The longest time that a job with waiting batches has had no new lease.")
	metricWorkers  = metric("workers", "Workers that are known, by state.", "state")
	metricSlots    = metric("slots", "Slots of all attached workers.")
	metricUsed     = metric("slots_used", "Slots in use.")
	metricWanted   = metric("workers_wanted", "Workers needed to finish all jobs in time.")
	metricSlotTime = metric("slot_seconds_total", "Slot time, by use.", "use")
	metricRecords  = metric("read_records_total", "Records read from the sources of jobs.")
	metricBytes    = metric("read_bytes_total", "Bytes read from the sources of jobs.")
)

func metric(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("millrace_"+name, help, labels, nil)
}

// Metrics is a Prometheus collector. It asks the owner at each scrape.
type Metrics struct{ Coordinator *Coordinator }

// Describe sends nothing, because the set of metrics depends on who leads.
func (f Metrics) Describe(chan<- *prometheus.Desc) {}

// readings are the values for one scrape.
type readings struct {
	leads, stalled bool
	ledger         ledger.Figures
	workers        [pb.WorkerState_WORKER_STATE_UNATTACHED + 1]int
	slots, used    int
	wanted         int // workers
}

// Collect sends the current metrics.
func (f Metrics) Collect(to chan<- prometheus.Metric) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), metricsWithin, errBusy)
	defer cancel()
	now, err := inspect(ctx, f.Coordinator, (*owner).readings)
	if err != nil {
		to <- prometheus.NewInvalidMetric(metricLeads, err)
		return
	}
	t := metricWriter{to}
	t.gauge(metricLeads, oneIf(now.leads))
	t.gauge(metricStalled, oneIf(now.stalled))
	t.gauge(metricInbox, float64(len(f.Coordinator.inbox)))
	if now.leads {
		t.fleet(&now)
		t.jobs(&now.ledger)
	}
}

var errBusy = errors.New("the coordinator is too busy to report its metrics")

func (o *owner) readings() readings {
	l := o.leader
	f := readings{leads: l != nil, stalled: o.stalled != nil}
	if l == nil {
		return f
	}
	f.ledger = l.ledger.Figures(l.now)
	workers := l.ledger.Workers(l.now)
	for _, w := range workers {
		f.workers[w.State]++
		if w.Attached {
			f.slots += w.Slots
			f.used += min(w.Taken, w.Slots)
		}
	}
	_, f.wanted = l.wanted(workers)
	return f
}

// metricWriter sends values to Prometheus.
type metricWriter struct{ to chan<- prometheus.Metric }

func (t metricWriter) gauge(what *prometheus.Desc, value float64, labels ...string) {
	t.to <- prometheus.MustNewConstMetric(what, prometheus.GaugeValue, value, labels...)
}

func (t metricWriter) total(what *prometheus.Desc, value float64, labels ...string) {
	t.to <- prometheus.MustNewConstMetric(what, prometheus.CounterValue, value, labels...)
}

func (t metricWriter) fleet(f *readings) {
	for state, n := range f.workers[1:] {
		t.gauge(metricWorkers, float64(n), shown(pb.WorkerState(state+1)))
	}
	t.gauge(metricSlots, float64(f.slots))
	t.gauge(metricUsed, float64(f.used))
	t.gauge(metricWanted, float64(f.wanted))
}

func (t metricWriter) jobs(f *ledger.Figures) {
	for phase, n := range f.Jobs[1:] {
		t.gauge(metricJobs, float64(n), shown(pb.JobState(phase+1)))
	}
	for _, over := range []pb.JobState{pb.JobState_JOB_STATE_DONE, pb.JobState_JOB_STATE_FAILED, pb.JobState_JOB_STATE_CANCELLED} {
		t.total(metricEnded, float64(f.Ended[over]), shown(over))
	}
	t.gauge(metricBatches, float64(f.Ready), "ready")
	t.gauge(metricBatches, float64(f.Leased), "leased")
	t.gauge(metricHungry, f.Hungry.Seconds())
	t.total(metricDone, float64(f.Done))
	t.total(metricRecords, float64(f.Records))
	t.total(metricBytes, float64(f.Bytes))
	for class, n := range f.Failed {
		if class := plan.Class(class); class > plan.ClassDoneWithSkips && class != plan.ClassReturned && class != plan.ClassCancelled {
			t.total(metricFailed, float64(n), shown(class))
		}
	}
	for _, spent := range []struct {
		use string
		on  time.Duration
	}{
		{"useful", f.Time.Useful}, {"retried", f.Time.Retried}, {"bisected", f.Time.Bisected},
		{"raced", f.Time.Raced}, {"refused", f.Time.Refused}, {"idle", f.Time.Idle},
	} {
		t.total(metricSlotTime, spent.on.Seconds(), spent.use)
	}
}

func oneIf(is bool) float64 {
	if is {
		return 1
	}
	return 0
}
