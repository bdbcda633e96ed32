package stream

import (
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// statusEvery is how often a driver updates its status.
const statusEvery = time.Second

// rateWindow is roughly the time over which the rate is averaged.
const rateWindow = 5 * time.Second

// ceilings are sample latency targets. The status shows how many cores each would need, next to the figure for the
// job's own target.
var ceilings = []time.Duration{100 * time.Millisecond, time.Second, 10 * time.Second}

// observe updates the wanted number of slots, and sends a status report if necessary. It sends a report if that
// number has changed, if there is a new note, or if a periodic report is due.
func (l *lease) observe(now time.Time) {
	waiting, since, _, _ := l.buffer.Waiting() //nolint:errcheck // the caller's loop handles it
	waiting += l.crew.queue.Unstarted()
	since = l.oldest(since)
	l.tellWait(l.crew.queue.Outage(), l.crew.reason, now)
	told := l.tell(now)
	if changed := l.rescale(l.behind(waiting, since, now), now); !changed && !told && now.Sub(l.statusAt) < statusEvery {
		return
	}
	l.measure(now)
	l.statusAt = now
	l.a.Status(l.status(waiting, since, now))
	l.report(since, now)
	l.noteStall()
}

// writesAtClose reports whether results wait for their window to close. A DISTINCT and a stream of changes write
// at once, and have windows only to forget old keys.
func (d *driver) writesAtClose() bool { return d.plan.GetWindow() != nil && !d.plan.GetChanges() }

// resultsWait reports whether an open window holds back results now. Only then may a status say that windows wait.
func (d *driver) resultsWait() bool { return d.writesAtClose() && d.kept.rows > 0 }

// noteStall logs a warning, once, if windows stay open because a quiet fragment has only old records. Old records
// look like a replay of historical data, for which there is no default idle timeout. The user must be told,
// because the records may be live data with timestamps in the wrong time zone.
func (l *lease) noteStall() {
	if !l.resultsWait() {
		return
	}
	fragment, _ := l.clock.Holds()
	if l.stallNoted || l.a.Log == nil || l.clock.IdleAfter(fragment) == l.clock.Idle {
		return
	}
	quiet := l.quiet()[fragment]
	l.stallNoted = !quiet.IsZero() && l.buffer.Heard().Sub(quiet) >= l.clock.Idle
	if l.stallNoted {
		l.a.Log(fmt.Appendf(nil, "windows wait for more of %s, because its old records look like a replay, which has no idle time by default; give --idle 5s to close them. "+
			"If the records are live, check their time zone\n", l.buffer.Name(fragment)))
	}
}

// noteLostState warns the user if this driver continues the work of another driver. The user's functions then run
// in new processes, and have lost the values of their variables.
func (l *lease) noteLostState() {
	if l.stateNoted {
		return
	}
	l.stateNoted = true
	if l.Epoch > 0 {
		for _, n := range advice.ForContinued(l.job.GetSpec()) {
			l.a.Note(n)
			l.show(n)
		}
	}
}

// measure updates the rate of records per second.
func (d *driver) measure(now time.Time) {
	took := max(now.Sub(d.statusAt), time.Millisecond).Seconds()
	came := float64(d.appliedSinceStatus) / took
	if d.rate == 0 {
		d.rate = came
	}
	d.rate += (1 - math.Exp(-took/rateWindow.Seconds())) * (came - d.rate)
	d.appliedSinceStatus = 0
}

// status returns the stream's status line. It describes the latency, the cores that this latency costs, the
// backlog, and the fragment that keeps windows open.
func (d *driver) status(waiting int64, since time.Time, now time.Time) string {
	switch {
	case d.notice.status != "":
		return d.notice.status
	case d.catchUpTo != nil:
		return "it reads records again, to rebuild its groups"
	case d.age == 0 && d.crew.queue.Len() > 0:
		return "the first records are in the steps"
	case d.age == 0 && waiting > 0 && d.batches.Named():
		return "the first records wait for their batch"
	case d.age == 0 && d.Epoch == 0:
		return "no record has come yet"
	case d.age == 0:
		return "no new record has come since the stream resumed"
	}
	parts := []string{fmt.Sprintf("%.0f records/s, results %s old", d.rate, d.age.Round(time.Millisecond))}
	if d.batches.Named() {
		parts = append(parts, d.batches.String())
	}
	if behind := now.Sub(since) - d.delay; waiting > 0 && behind > 2*time.Second+d.batches.Wait(&d.bundles) {
		_, backlog := d.buffer.Flow()
		backlog += d.crew.queue.Unstarted()
		parts = append(parts, fmt.Sprintf("%.1f MB wait, %s behind", float64(backlog)/1e6, behind.Round(time.Second)))
	}
	if p := d.perKey; p != nil {
		parts = append(parts, fmt.Sprintf("states of %d keys take %.1f MB", p.states.Len(), float64(p.states.Bytes())/1e6))
	} else if d.scaler.Futile() {
		parts = append(parts, "more slots gained nothing")
	} else if !spreads(d.plan) && !d.batches.Named() {
		parts = append(parts, d.prices())
	}
	if !d.resultsWait() {
		return strings.Join(parts, "; ")
	}
	if silent := now.Sub(d.buffer.Heard()); silent > sources.Outage && waiting == 0 {
		parts = append(parts, fmt.Sprintf("windows wait for the input, which has not answered for %s", silent.Round(time.Second)))
	} else if fragment, high := d.clock.Holds(); fragment != "" {
		at := "no time yet"
		if high != clock.Never {
			at = time.UnixMicro(int64(high)).UTC().Format(time.DateTime)
		}
		parts = append(parts, fmt.Sprintf("windows wait for %s, which is at %s", d.buffer.Name(fragment), at))
	}
	return strings.Join(parts, "; ")
}

// prices says how many cores each of several latency targets would take, for a stream on one slot.
func (d *driver) prices() string {
	var prices []string
	for i, ceiling := range append([]time.Duration{d.pace.Ceiling}, ceilings...) {
		cores, held := d.pace.Cost(ceiling, d.rate)
		switch {
		case i > 0 && ceiling == d.pace.Ceiling:
		case !held:
			prices = append(prices, fmt.Sprintf("%s can't be kept here", ceiling))
		case i == 0:
			prices = append(prices, fmt.Sprintf("%s takes %.2f cores", ceiling, cores))
		default:
			prices = append(prices, fmt.Sprintf("%s %.2f", ceiling, cores))
		}
	}
	return strings.Join(prices, ", ")
}
