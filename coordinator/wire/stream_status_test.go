package wire

import (
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestSessionRequest_TruncatesStreamStatus(t *testing.T) {
	long, far := strings.Repeat("x", 100_000), &timestamppb.Timestamp{Seconds: 1 << 60}
	beat := &workpb.Heartbeat{Progress: []*workpb.Progress{{FractionDone: float32(math.NaN()), Stream: &pb.StreamStatus{
		HeldBackBy: long, Watermark: far,
		Partitions: slices.Repeat([]*pb.StreamPartition{{Name: long, EventTime: far}}, 1000),
		Windows:    slices.Repeat([]*pb.ClosedWindow{{Start: far, Rows: 1}}, 10_000),
	}}}}
	EventsFromSessionRequest("w", 1, &workpb.SessionRequest{Heartbeat: beat})
	if text, err := protojson.Marshal(beat); err != nil || len(text) > 12_000 || beat.Progress[0].FractionDone != 0 {
		t.Errorf("%d bytes, share %v, error %v", len(text), beat.Progress[0].FractionDone, err)
	}
}
