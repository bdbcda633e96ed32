package format

import (
	"context"
	"encoding/csv"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Rows and bad records keep their order, whatever the sizes of the parts and the number of threads.
func TestDecodeText_KeepsOrderWithAnyThreadCount(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	columns := []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "t", Type: "VARCHAR"}}
	in := processor.Input{Format: pb.Format_FORMAT_CSV, Columns: columns, MaxRecordBytes: 1 << 20}
	var want, wantBad []string
	for _, size := range []int{0, 100, 3 * chunkBytes, 1, chunkBytes / 2, chunkBytes / 2, 2 * chunkBytes} {
		var text strings.Builder
		for writer := csv.NewWriter(&text); text.Len() < size; writer.Flush() {
			id, value := fmt.Sprint(len(want)), "x"+strings.Repeat([]string{"a", "\n", `"`, "1,b\n"}[random.IntN(4)], random.IntN(99))
			if random.IntN(100) == 0 {
				id, value = "bad"+id, "x"
				wantBad = append(wantBad, id+",x")
			} else {
				want = append(want, id+value)
			}
			if err := writer.Write([]string{id, value}); err != nil {
				t.Fatal(err)
			}
		}
		in.Parts = append(in.Parts, processor.Part{OpenText: func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(strings.NewReader(text.String())), nil
		}})
	}
	for _, threads := range []int{1, 2, 7} {
		var got, bad []string
		skip := func(b *processor.BadRecord) error {
			bad = append(bad, string(b.Record))
			return nil
		}
		for batch, err := range DecodeText(t.Context(), in, ReadRequest{Columns: columns, Threads: threads, OnBadRecord: skip}) {
			if err != nil {
				t.Fatal(err)
			}
			for row := range int(batch.NumRows()) {
				got = append(got, batch.Column(0).ValueStr(row)+batch.Column(1).ValueStr(row))
			}
		}
		if !slices.Equal(got, want) || !slices.Equal(bad, wantBad) {
			t.Errorf("%d threads: %d rows and %d bad records differ from the %d and %d written", threads, len(got), len(bad), len(want), len(wantBad))
		}
	}
}
