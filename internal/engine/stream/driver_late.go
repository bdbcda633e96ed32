package stream

import (
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// A record is late either because it is out of order, which --late tolerates, or because its fragment was silent for so
// long that windows closed without it, which --idle prevents. This file tells the two apart, so that the note names the
// flag that helps.

// windowRange is the windows that start in [from, before).
type windowRange struct{ from, before watermark.UnixMicros }

// recordIdleClose notes that the open windows before a bound are closing, for each fragment that doesn't hold them back
// because it is idle. Consecutive closes extend a fragment's range.
func (d *driver) recordIdleClose(bound watermark.UnixMicros) {
	ranges := map[string]windowRange{}
	for fragment := range d.Positions {
		closed, isKnown := d.closedWhileIdle[fragment]
		if _, isActive := d.watermarks.MaxEventTimes[fragment]; !isActive && d.watermarks.HasIdleFragment() {
			if !isKnown || closed.before < d.WindowsClosedBefore {
				closed.from = d.WindowsClosedBefore
			}
			closed.before = bound
			isKnown = true
		}
		if isKnown {
			ranges[fragment] = closed
		}
	}
	d.closedWhileIdle = ranges
}

// reportLateRecords counts a bundle's late records, and dead-letters them if the stream keeps them.
func (l *leasedDriver) reportLateRecords(result *bundleResult) error {
	if result.lateCount == 0 {
		return nil
	}
	for _, record := range result.lateRecords {
		if err := l.attempt.SkipBadRecord(record); err != nil {
			return err
		}
	}

	wasIdle := false
	for fragment, start := range result.newestLateWindows {
		closed, isKnown := l.closedWhileIdle[fragment]
		wasIdle = wasIdle || isKnown && closed.from <= start && start < closed.before
	}
	now := time.Now()
	reported := l.lossReporter.recordLateRecords(result.lateCount, wasIdle, now)
	if l.keepsLateRecords() {
		l.shortenLeaseForDeadLetter(reported != nil, now)
	}

	// Save the first note of each kind with the job, because no status report may follow if the input is about to end.
	if reported != nil && l.attempt.EmitNote != nil && !slices.Contains(l.savedLateNoteKinds, reported.GetKind()) {
		l.savedLateNoteKinds = append(l.savedLateNoteKinds, reported.GetKind())
		l.attempt.EmitNote(reported)
	}
	return nil
}
