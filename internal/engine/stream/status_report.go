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
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// These constants limit the size of a StreamStatus.
const (
	reportedPartitions = 20
	reportedWindows    = 10
	reportedNotes      = 20
)

// recent holds the driver's latest activity, for its status reports.
type recent struct {
	epochs    epochSums          // totals for the epochs since the last report
	lastStart time.Time          // when the last epoch began
	windows   []*pb.ClosedWindow // oldest first
	notes     []*pb.Note         // oldest first
	// visible is when the sink last committed results; nil before that. The goroutine of a checkpoint sets it too.
	visible atomic.Pointer[timestamppb.Timestamp]
}

// epochSums holds totals over consecutive epochs.
type epochSums struct {
	count, records int64
	batches        int64 // see pace.Wanted.Batches
	took, apart    time.Duration
	age            time.Duration // the sum, over the epochs, of the oldest record's age at commit time
}

func (r *recent) addEpoch(records, batches int64, began, done time.Time, age time.Duration) {
	e := &r.epochs
	e.count++
	e.records += records
	e.batches += batches
	e.took += done.Sub(began)
	e.apart += began.Sub(cmp.Or(r.lastStart, began))
	e.age += age
	r.lastStart = began
}

func (r *recent) addClose(start clock.Micros, rows int64) {
	r.windows = append(r.windows, &pb.ClosedWindow{Start: timestampOf(start), Closed: timestamppb.Now(), Rows: rows})
	r.windows = r.windows[max(len(r.windows)-reportedWindows, 0):]
}

// tell shows any notes about lost records or fields that are due, and reports whether there were any. A dry run
// shows them only in its summary.
func (l *lease) tell(now time.Time) bool {
	notes := l.losses.take(now)
	if l.dryRun {
		return false
	}
	for _, n := range notes {
		l.show(n)
	}
	return len(notes) > 0
}

// show adds a note to the job's log, and to the next reports.
func (l *lease) show(n *pb.Note) {
	if l.a.LogNote != nil {
		l.a.LogNote(n)
	}
	notes := append(l.recent.notes, n)
	l.recent.notes = notes[max(len(notes)-reportedNotes, 0):]
}

// report sends the stream's state to the attempt. The argument oldest is the arrival time of the oldest waiting
// record, or zero. The job's own --start-after doesn't count as lag.
func (l *lease) report(oldest, now time.Time) {
	if l.a.Stream == nil {
		return
	}
	s := &pb.StreamStatus{
		WantedSlots: uint32(l.scaler.Wanted()), Executors: uint32(l.crew.queue.Slots()), Limit: l.limit(),
		Target: durationpb.New(l.pace.Ceiling), LateRecords: l.dropped, BadRecords: l.deadLettered.Load(),
		Partitions: l.partitions(), Windows: slices.Clone(l.recent.windows), Notes: slices.Clone(l.recent.notes),
		Visible: l.recent.visible.Load(), WantedRecords: uint64(l.batches.Size()),
	}
	if l.batches.Interval > 0 {
		s.WantedInterval = durationpb.New(l.batches.Interval)
	}
	if l.perKey != nil {
		s.StateKeys = int64(l.perKey.states.Len())
		s.StateBytes = l.perKey.states.Bytes()
	}
	lag := max(now.Sub(cmp.Or(oldest, now))-l.delay, 0)
	// The source is unreachable and may have records waiting, so report the time of its silence as the lag.
	if silent := now.Sub(l.buffer.Heard()); oldest.IsZero() && silent > sources.Outage {
		lag = silent
	}
	if e := l.recent.epochs; e.count > 0 {
		n := time.Duration(e.count)
		batches := e.count
		if l.batches.Named() { // report the job's batches, of which an epoch may have several
			batches = e.batches
		}
		s.EpochRecords = float32(e.records) / float32(batches)
		s.EpochTime = durationpb.New(e.took / n)
		s.EpochDelay = durationpb.New(e.apart / time.Duration(batches))
		lag = max(lag, e.age/n)
	}
	s.Lag = durationpb.New(lag)
	l.recent.epochs = epochSums{}
	// The first attempt of a lease directly follows a checkpoint, so its start is the checkpoint's time.
	if l.a.Position > 0 && l.a.Number == 1 {
		s.Checkpoint = timestamppb.New(l.started)
	}
	if l.plan.GetWindow() != nil {
		s.Watermark = timestampOf(max(l.clock.Mark, l.Ended))
	}
	if l.writesAtClose() {
		fragment, _ := l.clock.Holds()
		s.HeldBackBy = l.nameOf(fragment)
	}
	l.a.Stream(s)
}

// partitions returns the status of the fragments to report. The fragment that holds the watermark back comes
// first, followed by the fragments with the largest backlog.
func (d *driver) partitions() (list []*pb.StreamPartition) {
	holder, _ := d.clock.Holds()
	heard := d.buffer.Heard()
	all := d.buffer.Backlogs(holder, reportedPartitions)
	for _, b := range all {
		p := &pb.StreamPartition{
			Name:    d.nameOf(b.Fragment),
			Backlog: b.Size,
			Idle:    !b.Quiet.IsZero() && heard.Sub(b.Quiet) >= d.clock.IdleAfter(b.Fragment),
		}
		if high, known := d.clock.Highs[b.Fragment]; known {
			p.EventTime = timestampOf(high)
		}
		list = append(list, p)
	}
	return list
}

func (d *driver) nameOf(fragment string) string {
	return protocol.Clip(d.buffer.Name(fragment), protocol.MaxProgressBytes)
}

// timestampOf converts a time to a Protobuf timestamp. It returns nil for clock.Never.
func timestampOf(at clock.Micros) *timestamppb.Timestamp {
	if at == clock.Never {
		return nil
	}
	return timestamppb.New(time.UnixMicro(int64(at)))
}
