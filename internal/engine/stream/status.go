package stream

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file builds the status line that users see for a running stream, and logs the warnings that depend on the
// stream's status. status_report.go sends the same information in structured form.

// statusInterval is how often a driver updates its status.
const statusInterval = time.Second

// rateAveragingWindow is roughly the time over which the rate is averaged.
const rateAveragingWindow = 5 * time.Second

// rescaleAndReport updates the wanted number of slots, and sends a status report if necessary. It sends a report if
// that number has changed, if there is a new note, or if a periodic report is due.
func (l *leasedDriver) rescaleAndReport(now time.Time) {
	waiting, since, _, _ := l.inputBuffer.PendingInput() //nolint:errcheck // the caller's loop handles it
	waiting += l.pool.queue.UnstartedBytes()
	since = l.oldestUnappliedAt(since)
	l.updateOutageNotice(l.pool.queue.Outage(), l.pool.lastHeldError, now)
	hasNewNotes := l.logLossNotes(now)
	wantsOtherSlots := l.updateWantedSlots(l.isBehind(waiting, since, now), now)
	if !wantsOtherSlots && !hasNewNotes && now.Sub(l.lastStatusAt) < statusInterval {
		return
	}
	l.updateRecordRate(now)
	l.lastStatusAt = now
	l.attempt.SetStatus(l.formatStatus(waiting, since, now))
	l.reportStreamStatus(since, now)
	l.warnStalledWindows()
}

// writesAtWindowClose reports whether results wait for their window to close. A DISTINCT and a stream of changes write
// at once, and have windows only to forget old keys.
func (d *driver) writesAtWindowClose() bool { return d.plan.GetWindow() != nil && !d.plan.GetChanges() }

// hasResultsInOpenWindow reports whether an open window holds back results, so that the status may mention it.
func (d *driver) hasResultsInOpenWindow() bool {
	return d.writesAtWindowClose() && d.state.rowCount > 0
}

// stalledWindowsWarningDelay is how long a fragment with old records is quiet before warnStalledWindows warns.
const stalledWindowsWarningDelay = 5 * time.Second

// warnStalledWindows logs a warning, once, if windows stay open because a quiet fragment has only old records. Old
// records look like a replay of historical data, for which there is no default idle timeout. The user must be told,
// because the records may be live data with timestamps in the wrong time zone.
func (l *leasedDriver) warnStalledWindows() {
	if !l.hasResultsInOpenWindow() || l.warnedStalledWindows || l.attempt.Log == nil {
		return
	}
	fragment, _ := l.watermarks.SlowestFragment()
	if hasOldRecords := l.watermarks.IdleTimeoutFor(fragment) != l.watermarks.IdleTimeout; !hasOldRecords {
		return
	}
	idleSince := l.idleSinceByFragment()[fragment]
	if idleSince.IsZero() || l.inputBuffer.LastSourceContact().Sub(idleSince) < stalledWindowsWarningDelay {
		return
	}
	l.warnedStalledWindows = true
	l.attempt.Log(fmt.Appendf(nil, "windows wait for more of %s, because its old records look like a replay, which has no idle time by default; give --idle 5s to close them. "+
		"If the records are live, check their time zone\n", l.inputBuffer.DisplayName(fragment)))
}

// warnLostVariables warns the user if this driver continues the work of another driver. The user's functions then run
// in new processes, and have lost the values of their variables.
func (l *leasedDriver) warnLostVariables() {
	if l.warnedLostVariables {
		return
	}
	l.warnedLostVariables = true
	if l.Epoch > 0 {
		for _, n := range advice.ForLostFunctionState(l.job.GetSpec()) {
			l.attempt.EmitNote(n)
			l.logNote(n)
		}
	}
}

// updateRecordRate updates the exponential moving average of records per second. The intervals between reports vary, so
// a sample's weight grows with the time that it covers.
func (d *driver) updateRecordRate(now time.Time) {
	took := max(now.Sub(d.lastStatusAt), time.Millisecond).Seconds()
	currentRate := float64(d.recordsSinceStatus) / took
	if d.lastRecordsAt.IsZero() {
		d.recordsPerSecond = currentRate
	}
	if d.recordsSinceStatus > 0 {
		d.lastRecordsAt = now
	}
	weight := 1 - math.Exp(-took/rateAveragingWindow.Seconds())
	d.recordsPerSecond += weight * (currentRate - d.recordsPerSecond)
	d.recordsSinceStatus = 0
}

// recordRate returns the stream's speed. It is 0 for a stream at rest, which the moving average would only approach.
func (d *driver) recordRate(now time.Time) float64 {
	if now.Sub(d.lastRecordsAt) > rateAveragingWindow+max(d.batching.Delay, d.lastEpochLatency) {
		return 0
	}
	return d.recordsPerSecond
}

// formatStatus returns the stream's status line. It describes the latency, how batches are collected, the
// backlog, and the fragment that keeps windows open.
func (d *driver) formatStatus(waitingBytes int64, since time.Time, now time.Time) string {
	switch {
	case d.isWaitingOnOutage():
		return d.outageNotice.statusText
	case d.replayTarget != nil:
		return "it reads records again, to rebuild its groups"
	case d.lastEpochLatency == 0 && d.pool.queue.Len() > 0:
		return "the first records are in the steps"
	case d.lastEpochLatency == 0 && waitingBytes > 0 && d.batching.IsExplicit():
		return "the first records wait for their batch"
	case d.lastEpochLatency == 0 && d.Epoch == 0:
		return "no record has come yet"
	case d.lastEpochLatency == 0:
		return "no new record has come since the stream resumed"
	}

	parts := []string{fmt.Sprintf("results %s old", d.lastEpochLatency.Round(time.Millisecond))}
	if d.batching.IsExplicit() {
		parts = append(parts, d.batching.String())
	} else {
		parts = append(parts, d.formatTunedWait())
	}
	// Mention the backlog only if it is clearly older than the wait that the job has asked for.
	behind := now.Sub(since) - d.minRecordAge
	if waitingBytes > 0 && behind > 2*time.Second+d.batching.MaxBatchWait(&d.bundleSizer) {
		_, backlog := d.inputBuffer.ArrivalMetrics()
		backlog += d.pool.queue.UnstartedBytes()
		parts = append(parts, fmt.Sprintf("%.1f MB wait, %s behind", float64(backlog)/1e6, behind.Round(time.Second)))
	}

	if f := d.statefulFunc; f != nil {
		parts = append(parts, fmt.Sprintf("states of %d keys take %.1f MB", f.states.Len(), float64(f.states.MemoryBytes())/1e6))
	}

	// Say what keeps the windows open.
	if !d.hasResultsInOpenWindow() {
		return strings.Join(parts, "; ")
	}
	if silent := now.Sub(d.inputBuffer.LastSourceContact()); silent > sources.UnreachableTimeout && waitingBytes == 0 {
		parts = append(parts, fmt.Sprintf("windows wait for the input, which has not answered for %s", silent.Round(time.Second)))
	} else if fragment, maxEventTime := d.watermarks.SlowestFragment(); fragment != "" {
		at := "no time yet"
		if maxEventTime != watermark.MinTime {
			at = time.UnixMicro(int64(maxEventTime)).UTC().Format(time.DateTime)
		}
		parts = append(parts, fmt.Sprintf("windows wait for %s, which is at %s", d.inputBuffer.DisplayName(fragment), at))
	}
	return strings.Join(parts, "; ")
}

// formatTunedWait says how long the driver has chosen to collect records for each batch.
func (d *driver) formatTunedWait() string {
	choice := "start each batch at once"
	_, wait := d.nextBundleLimits(false)
	if rounded := wait.Round(time.Millisecond); rounded > 0 {
		choice = fmt.Sprintf("collect each batch for up to %s", rounded)
	}
	return fmt.Sprintf("for its latency target of %s, it has chosen to %s", d.epochTuner.LatencyTarget, choice)
}
