package stream

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// batchMeter measures the size, the duration and the delay of a stream's batches. What users call a batch is a bundle,
// because that is what their steps receive and what --batch sizes. If a job specifies only the size of a function's
// calls, each call counts as a batch (see autotune.BatchPolicy.CountBatches).
type batchMeter struct {
	sinceReport   batchTotals
	lastStartedAt time.Time
	latestMeans   *workpb.StreamBatches // nil before the first batch
}

// batchTotals holds totals over consecutive batches.
type batchTotals struct {
	batchCount, recordCount int64
	processingTime          time.Duration
	delayCount              int64 // less than batchCount only at first, because the first bundle has no predecessor
	delaySum                time.Duration
}

// addBundle counts a finished bundle that consists of the given number of batches. Bundles must be added in the order
// in which they started.
func (m *batchMeter) addBundle(records, batches int64, startedAt time.Time, stepTime time.Duration) {
	if records == 0 { // for example, the bundle has only a header line
		return
	}

	totals := &m.sinceReport
	totals.batchCount += batches
	totals.recordCount += records
	totals.processingTime += stepTime
	if !m.lastStartedAt.IsZero() {
		totals.delayCount += batches
		totals.delaySum += startedAt.Sub(m.lastStartedAt)
	}
	m.lastStartedAt = startedAt
}

// addDriverTime adds the time that the driver has spent on applying and committing the bundles of an epoch. This is
// where a query's aggregation and a function with state run.
func (m *batchMeter) addDriverTime(took time.Duration) { m.sinceReport.processingTime += took }

// takeMeans returns the means over the batches since the last call. If there were none, it returns the previous means,
// because batches may be much further apart than reports.
func (m *batchMeter) takeMeans() *workpb.StreamBatches {
	totals := m.sinceReport
	m.sinceReport = batchTotals{}
	if totals.batchCount == 0 {
		return m.latestMeans
	}

	m.latestMeans = &workpb.StreamBatches{
		Records: float32(totals.recordCount) / float32(totals.batchCount),
		Time:    durationpb.New(totals.processingTime / time.Duration(totals.batchCount)),
	}
	if totals.delayCount > 0 {
		m.latestMeans.Delay = durationpb.New(totals.delaySum / time.Duration(totals.delayCount))
	}
	return m.latestMeans
}
