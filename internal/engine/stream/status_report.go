package stream

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file builds the StreamStatus, the structured report that a driver regularly sends to the coordinator. It shows
// users the stream's lag, partitions and windows, and carries the number of slots that the stream wants.

// These constants limit the size of a StreamStatus.
const (
	maxReportedPartitions = 20
	maxReportedWindows    = 10
	maxReportedNotes      = 20
)

// recentActivity holds the driver's latest activity, for its status reports.
type recentActivity struct {
	epochTotals   epochTotals // totals for the epochs since the last report
	batchMeter    batchMeter
	closedWindows []*pb.ClosedWindow // oldest first
	notes         []*pb.Note         // oldest first
	// lastOutputAt is when the sink last committed results; nil before that. The goroutine of a checkpoint sets it too.
	lastOutputAt atomic.Pointer[timestamppb.Timestamp]
}

// epochTotals holds totals over consecutive epochs.
type epochTotals struct {
	epochCount int64
	latencySum time.Duration // the sum, over the epochs, of the oldest record's age at commit time
}

func (r *recentActivity) addEpoch(latency time.Duration) {
	r.epochTotals.epochCount++
	r.epochTotals.latencySum += latency
}

func (r *recentActivity) addClosedWindow(start watermark.UnixMicros, rows int64) {
	r.closedWindows = append(r.closedWindows, &pb.ClosedWindow{Start: toProtoTimestamp(start), Closed: timestamppb.Now(), Rows: rows})
	r.closedWindows = r.closedWindows[max(len(r.closedWindows)-maxReportedWindows, 0):]
}

// logLossNotes logs any notes about lost records or fields that are due, and reports whether there were any. A dry run
// shows them only in its summary.
func (l *leasedDriver) logLossNotes(now time.Time) bool {
	notes := l.lossReporter.takeNotes(now)
	if l.isDryRun {
		return false
	}
	for _, n := range notes {
		l.logNote(n)
	}
	return len(notes) > 0
}

// logNote adds a note to the job's log, and to the next reports.
func (l *leasedDriver) logNote(n *pb.Note) {
	if l.attempt.LogNote != nil {
		l.attempt.LogNote(n)
	}
	notes := append(l.recentActivity.notes, n)
	l.recentActivity.notes = notes[max(len(notes)-maxReportedNotes, 0):]
}

// reportStreamStatus sends a StreamStatus, and resets the epoch totals for the next one. The argument oldest is the
// arrival time of the oldest waiting record, or zero.
func (l *leasedDriver) reportStreamStatus(oldest, now time.Time) {
	if l.attempt.ReportStreamStatus == nil {
		return
	}

	s := &pb.StreamStatus{
		WantedSlots:   uint32(l.slotScaler.WantedSlots()),
		Executors:     uint32(l.pool.queue.SlotCount()),
		SlotChange:    l.slotScaler.lastChange,
		Limit:         l.bottleneck(),
		Target:        durationpb.New(l.epochTuner.LatencyTarget),
		LateRecords:   l.lateRecordCount,
		BadRecords:    l.deadLetterCount.Load(),
		Partitions:    l.partitionStatuses(),
		Windows:       slices.Clone(l.recentActivity.closedWindows),
		Notes:         slices.Clone(l.recentActivity.notes),
		Visible:       l.recentActivity.lastOutputAt.Load(),
		WantedRecords: uint64(l.batching.BatchRecords()),

		RecordsPerSecond: l.recordRate(now),
	}
	if l.batching.Delay > 0 {
		s.WantedDelay = durationpb.New(l.batching.Delay)
	}
	if l.statefulFunc != nil {
		s.StateKeys = int64(l.statefulFunc.states.Len())
		s.StateBytes = l.statefulFunc.states.MemoryBytes()
	}

	// The lag is the age of the oldest waiting record beyond the job's --start-after, or the recent epochs' mean
	// latency if that is higher.
	lag := max(now.Sub(cmp.Or(oldest, now))-l.minRecordAge, 0)
	// The source is unreachable and may have records waiting, so report the time of its silence as the lag.
	if silent := now.Sub(l.inputBuffer.LastSourceContact()); oldest.IsZero() && silent > sources.UnreachableTimeout {
		lag = silent
	}
	if e := l.recentActivity.epochTotals; e.epochCount > 0 {
		lag = max(lag, e.latencySum/time.Duration(e.epochCount))
	}
	s.Lag = durationpb.New(lag)
	l.recentActivity.epochTotals = epochTotals{}

	// The first attempt of a lease directly follows a checkpoint, so its start is the checkpoint's time.
	if l.attempt.StartPosition > 0 && l.attempt.AttemptNumber == 1 {
		s.Checkpoint = timestamppb.New(l.leaseStartedAt)
	}
	if l.plan.GetWindow() != nil {
		s.Watermark = toProtoTimestamp(max(l.watermarks.LastWatermark, l.WindowsClosedBefore))
	}
	if l.writesAtWindowClose() {
		fragment, _ := l.watermarks.SlowestFragment()
		s.HeldBackBy = l.fragmentDisplayName(fragment)
	}
	l.attempt.ReportStreamStatus(s, l.recentActivity.batchMeter.takeMeans())
}

// partitionStatuses returns the status of the fragments to report. The fragment that holds the watermark back comes
// first, followed by the fragments with the largest backlog.
func (d *driver) partitionStatuses() (list []*pb.StreamPartition) {
	slowest, _ := d.watermarks.SlowestFragment()
	contactedAt := d.inputBuffer.LastSourceContact()
	all := d.inputBuffer.LargestBacklogs(slowest, maxReportedPartitions)
	for _, b := range all {
		p := &pb.StreamPartition{
			Name:    d.fragmentDisplayName(b.Fragment),
			Backlog: b.Size,
			Idle:    !b.IdleSince.IsZero() && contactedAt.Sub(b.IdleSince) >= d.watermarks.IdleTimeoutFor(b.Fragment),
		}
		if maxEventTime, known := d.watermarks.MaxEventTimes[b.Fragment]; known {
			p.EventTime = toProtoTimestamp(maxEventTime)
		}
		list = append(list, p)
	}
	return list
}

func (d *driver) fragmentDisplayName(fragment string) string {
	return protocol.Truncate(d.inputBuffer.DisplayName(fragment), protocol.MaxProgressTextBytes)
}

// toProtoTimestamp converts a time to a Protobuf timestamp. It returns nil for watermark.MinTime.
func toProtoTimestamp(at watermark.UnixMicros) *timestamppb.Timestamp {
	if at == watermark.MinTime {
		return nil
	}
	return timestamppb.New(time.UnixMicro(int64(at)))
}
