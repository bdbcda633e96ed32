package stream

import (
	"bytes"
	"reflect"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/peer"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sampleMessages returns a request and a reply. It uses unkeyed struct literals, so that a new field breaks this
// test.
func sampleMessages(t testing.TB) (*bundleRequest, *bundleResponse) {
	schema := arrow.NewSchema([]arrow.Field{{Name: "a", Type: arrow.BinaryTypes.String, Nullable: true}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"a":"x"},{"a":null},{"a":"z"}]`))
	if err != nil {
		t.Fatal(err)
	}
	pieces := []sources.Chunk{
		{Fragment: "\xff", DisplayName: "n", From: 1, To: 2, Columns: []string{"a"}, Text: []byte("a\n"), MessageEnds: []sources.MessageEnd{{Bytes: 2, Position: 2, Envelope: "\x00", Fault: "f"}}},
		{MessageEnds: []sources.MessageEnd{}}, {},
	}
	tables := map[string]*tableSnapshot{"t": {Rows: 1, TooLarge: true, content: []byte("c")}}
	grown := []*workpb.Column{{Name: "n", Type: "BIGINT", OfSchema: true}}
	made := sink.EpochResults{Records: []arrow.RecordBatch{batch.NewSlice(1, 3)}, Text: []byte("t")}
	bad := []*processor.BadRecord{{File: "f", Offset: -1, Record: []byte("r"), Reason: "\xfe", Trace: "t"}}
	got := bundleResult{made, map[string]watermark.UnixMicros{"\xff": watermark.MinTime}, bad, map[string]int64{"c": -1}, nil, true, 1, []*processor.BadRecord{{Record: []byte("late"), IsLate: true}}, map[string]watermark.UnixMicros{"a": 7}, 1 << 63, &failedRecord{1, 2, 3, "down"}, 2, 3, 4, 5}
	return &bundleRequest{queue.EntryID{Sequence: 7}, pieces, 5, watermark.MinTime, tables, grown, true, true, true, true, callFailurePolicy{true, true, true}}, &bundleResponse{true, 7, got, processor.Fatal("no")}
}

func TestWireMessages_RoundTripAllFields(t *testing.T) {
	asked, replied := sampleMessages(t)
	gotRequest, got := new(bundleRequest), new(bundleResponse)
	onTime := *replied
	onTime.lateRecords, onTime.newestLateWindows = nil, nil
	requiredParts, _ := peer.Encode(onTime.codeFields) // the loop checks the error
	exact := *asked
	exact.isLenient = false
	requiredRequestParts, _ := peer.Encode(exact.codeFields)
	for from, to := range map[wireMessage]wireMessage{asked: gotRequest, replied: got} {
		parts, err := peer.Encode(from.codeFields)
		if err != nil {
			t.Fatal(err)
		}
		for n := range len(parts) + 1 {
			isWhole := n == len(parts) || from == replied && n == len(requiredParts) || from == asked && n == len(requiredRequestParts)
			if err := peer.Decode(parts[:n], to.codeFields); (err == nil) != isWhole {
				t.Fatalf("%d of %d parts: %v", n, len(parts), err)
			}
		}
	}
	if !array.RecordEqual(got.output.Records[0], replied.output.Records[0]) || got.failure.Error() != "no" {
		t.Errorf("got %v and %v", got.output.Records, got.failure)
	}
	// Use proto.Equal, because reflect.DeepEqual would also compare the messages' internal caches.
	if proto.Equal(gotRequest.newInputColumns[0], asked.newInputColumns[0]) {
		gotRequest.newInputColumns = asked.newInputColumns
	}
	got.output.Records, got.failure = replied.output.Records, replied.failure
	if !reflect.DeepEqual(asked, gotRequest) || !reflect.DeepEqual(replied, got) {
		t.Errorf("got %+v and %+v", gotRequest, got)
	}
}

func FuzzMessages(f *testing.F) {
	separator := []byte("|#")
	asked, replied := sampleMessages(f)
	for _, m := range []wireMessage{asked, replied} {
		parts, _ := peer.Encode(m.codeFields)
		f.Add(bytes.Join(parts, separator))
	}
	f.Fuzz(func(_ *testing.T, data []byte) {
		for _, m := range []wireMessage{new(executorHello), new(bundleRequest), new(bundleResponse)} {
			_ = peer.Decode(bytes.Split(data, separator), m.codeFields)
		}
	})
}
