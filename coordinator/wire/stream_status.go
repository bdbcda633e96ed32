package wire

import (
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Upper limits for the measurements that a worker reports.
const (
	maxStreamPartitions = 20
	maxStreamWindows    = 10
	maxStreamNotes      = 20
	maxMetricValue      = 1e12
	maxStepTime         = 365 * 24 * time.Hour
)

// sanitizeStreamStatus returns a copy of a stream's status in which all lists, strings and numbers are clamped to their
// limits. It returns nil for nil.
func sanitizeStreamStatus(s *pb.StreamStatus) *pb.StreamStatus {
	if s == nil {
		return nil
	}

	sanitized := &pb.StreamStatus{
		Lag:           clampDuration(s.Lag, math.MaxInt64),
		Target:        clampDuration(s.Target, math.MaxInt64),
		Watermark:     validTimestampOrNil(s.Watermark),
		HeldBackBy:    protocol.Truncate(s.HeldBackBy, protocol.MaxProgressTextBytes),
		LateRecords:   clampMetric(s.LateRecords),
		StateKeys:     clampMetric(s.StateKeys),
		StateBytes:    clampMetric(s.StateBytes),
		Checkpoint:    validTimestampOrNil(s.Checkpoint),
		Visible:       validTimestampOrNil(s.Visible),
		WantedSlots:   s.WantedSlots,
		Executors:     s.Executors,
		Limit:         knownEnumOrZero(s.Limit),
		WantedRecords: s.WantedRecords,
		WantedDelay:   clampDuration(s.WantedDelay, math.MaxInt64),
		BadRecords:    clampMetric(s.BadRecords),
		Notes:         protocol.TruncateNotes(s.Notes, maxStreamNotes),

		RecordsPerSecond: clampFloat(s.RecordsPerSecond, maxMetricValue),
	}

	if c := s.SlotChange; c != nil {
		sanitized.SlotChange = &pb.SlotChange{
			Time: validTimestampOrNil(c.Time), FromSlots: c.FromSlots, ToSlots: c.ToSlots, Reason: knownEnumOrZero(c.Reason),
		}
	}
	for _, p := range s.Partitions[:min(len(s.Partitions), maxStreamPartitions)] {
		sanitized.Partitions = append(sanitized.Partitions, &pb.StreamPartition{
			Name:      protocol.Truncate(p.Name, protocol.MaxProgressTextBytes),
			Backlog:   max(p.Backlog, 0),
			EventTime: validTimestampOrNil(p.EventTime),
			Idle:      p.Idle,
		})
	}
	for _, w := range s.Windows[:min(len(s.Windows), maxStreamWindows)] {
		sanitized.Windows = append(sanitized.Windows, &pb.ClosedWindow{
			Start:  validTimestampOrNil(w.Start),
			Closed: validTimestampOrNil(w.Closed),
			Rows:   max(w.Rows, 0),
		})
	}
	return sanitized
}

// sanitizeStreamBatches returns a copy in which all values are clamped to their limits. It returns nil for nil.
func sanitizeStreamBatches(b *workpb.StreamBatches) *workpb.StreamBatches {
	if b == nil {
		return nil
	}
	return &workpb.StreamBatches{
		Records: clampFloat(b.Records, maxMetricValue),
		Time:    clampDuration(b.Time, maxStepTime),
		Delay:   clampDuration(b.Delay, maxStepTime),
	}
}

// validTimestampOrNil returns a copy of a timestamp, or nil if JSON can't express it. The check is needed because event
// times come from the user's data.
func validTimestampOrNil(t *timestamppb.Timestamp) *timestamppb.Timestamp {
	if !t.IsValid() {
		return nil
	}
	return timestamppb.New(t.AsTime())
}

func clampMetric(n int64) int64 { return min(max(n, 0), maxMetricValue) }

// clampFloat keeps a number between 0 and a limit. NaN becomes 0.
func clampFloat[F float32 | float64](x, limit F) F {
	if x > 0 {
		return min(x, limit)
	}
	return 0
}
