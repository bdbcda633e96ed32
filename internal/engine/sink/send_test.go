package sink

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/must"
)

// flakySink is an UnstagedTarget that fails one of its commits. It fails either before committing, or after committing
// as if the response were lost.
type flakySink struct {
	Console
	RejectHandler
	epochs        []string
	failsAt       int
	losesResponse bool
	columnType    arrow.DataType // of the records that send makes; nil for integers
}

func (*flakySink) MaxEpochRecords() int64 { return 2 }

func (b *flakySink) Commit(_ context.Context, r *EpochResults, offsets []byte) error {
	if b.failsAt--; b.failsAt != 0 || b.losesResponse {
		text := string(r.Text)
		for _, batch := range r.Records {
			text += string(EncodeJSONLines(batch, nil))
		}
		b.epochs, b.committedOffsets = append(b.epochs, strings.NewReplacer(`{"v":`, "", "}", "", "\n", ",").Replace(text)), offsets
	}
	if b.failsAt == 0 {
		return errors.New("broken")
	}
	return nil
}

// send sends a result whose parts are given as strings such as "1,2". If asText is true, each part becomes lines
// of text without a final newline. Otherwise it becomes records.
func (b *flakySink) send(t *testing.T, asText bool, parts ...string) error {
	var in processor.Input
	for _, values := range parts {
		part := processor.Part{Records: func(context.Context) processor.Records {
			column, _, err := array.FromJSON(memory.DefaultAllocator, cmp.Or[arrow.DataType](b.columnType, arrow.PrimitiveTypes.Int64), strings.NewReader("["+values+"]"))
			schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: column.DataType()}}, nil)
			return func(yield func(arrow.RecordBatch, error) bool) {
				yield(array.NewRecordBatch(schema, []arrow.Array{column}, -1), err)
			}
		}}
		if asText {
			part.OpenText = func(context.Context) (io.ReadCloser, error) {
				return io.NopCloser(strings.NewReader(strings.ReplaceAll(values, ",", "\n"))), nil
			}
		}
		in.Parts = append(in.Parts, part)
	}
	return Send(t.Context(), b, &processor.Attempt{ReportRead: func(int64, int64) {}, SetStatus: func(string) {}, UpstreamInputs: []processor.UpstreamInput{{TotalRecords: 5}}}, in)
}

func TestSend_ResumesAtCommittedOffsets(t *testing.T) {
	for i := range 12 {
		b, asText := &flakySink{failsAt: 1 + i%3, losesResponse: i%2 == 0}, i < 6
		stopped, ok := errors.AsType[*processor.Failure](b.send(t, asText, "1,2,3", "", "4,5"))
		if !ok || !note.PartlySent.Caused(stopped.Detail) || !strings.Contains(stopped.Error(), fmt.Sprintf("at least %d of 5", i%3*2)) {
			t.Errorf("case %d: %v", i, stopped)
		}
		err := errors.Join(b.send(t, asText, "1", "2,3,4,5"), b.send(t, asText, "1,2,3,4,5"))
		if got := fmt.Sprint(b.epochs); err != nil || got != "[1,2, 3,4, 5,]" {
			t.Errorf("case %d: %s, %v", i, got, err)
		}
		for _, other := range []string{"2,1,3,4,5,6", "1,2"} {
			if err := b.send(t, asText, other); !strings.Contains(fmt.Sprint(err), "differs") || len(b.epochs) != 3 {
				t.Errorf("the offsets were applied to %s: %v", other, err)
			}
		}
	}
}

// A stored digest covers a timestamp as DuckDB writes it, although the message has another form.
func TestSend_ResumesAtStoredDigest(t *testing.T) {
	digest := sha256.Sum256([]byte(`{"v":"1970-01-01 00:00:00+00"}` + "\n"))
	b := &flakySink{}
	b.committedOffsets = must.Get(json.Marshal(sendOffsets{RecordCount: 1, RecordsDigest: digest[:]}))
	b.columnType = arrow.FixedWidthTypes.Timestamp_s
	if err := b.send(t, false, "0,1"); err != nil || fmt.Sprint(b.epochs) != `["1970-01-01T00:00:01Z",]` {
		t.Errorf("got %s, %v", b.epochs, err)
	}
}

func TestSend_LimitsEpochBytes(t *testing.T) {
	b := &flakySink{}
	if err := b.send(t, true, strings.Repeat("x", maxEpochBytes)+",y"); err != nil || len(b.epochs) != 2 {
		t.Errorf("%d epochs, want 2: %v", len(b.epochs), err)
	}
}
