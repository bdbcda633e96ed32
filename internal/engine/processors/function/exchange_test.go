package function

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// runThroughExchange runs a keyed function through a real exchange, and returns the rows of each of three ranges.
func runThroughExchange(t testing.TB, f Function, batches ...processor.Input) (ranges [][]string) {
	t.Helper()
	objects := store.NewMemory()
	var outputs []*workpb.Output
	for i, in := range batches {
		w := exchange.NewWriter(t.Context(), objects, fmt.Sprint("output-", i), workpb.OutputKind_OUTPUT_KIND_KEYED)
		if err := newPhaseStep(t, f, workpb.FunctionPhase_FUNCTION_PHASE_SCATTER).Run(t.Context(), &newAttempt(t).Attempt, in, w); err != nil {
			t.Fatal(err)
		}
		if o, err := w.Finish(); err != nil {
			t.Fatal(err)
		} else if o != nil {
			outputs = append(outputs, o)
		}
	}
	for p := range int64(3) {
		share := exchange.Share{From: p, To: p + 1, Partitions: 3}
		reads, err := new(exchange.Reader).Open(t.Context(), objects, share, exchange.Input{Read: &workpb.StageRead{Mode: workpb.ReadMode_READ_MODE_RANGE}, Outputs: outputs})
		if err != nil {
			t.Fatal(err)
		}
		out, _, err := runPhase(t, f, workpb.FunctionPhase_FUNCTION_PHASE_GATHER, processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: reads[0].Parts})
		if err != nil {
			t.Fatal(err)
		}
		ranges = append(ranges, out.rows())
	}
	return ranges
}

func TestExchange_PartitionsKeysIntoRanges(t *testing.T) {
	const keys = 3 * maxExchangeBatchRows
	var text strings.Builder
	var want []string
	for i := range keys {
		fmt.Fprintf(&text, "%05d\n", keys-1-i)
		want = append(want, fmt.Sprintf("%05d,2", i))
	}
	ranges := runThroughExchange(t, Keyed("words", emitWords, add), linesInput(text.String()), linesInput(text.String()))
	if !slices.Equal(slices.Concat(ranges...), want) {
		t.Error("the ranges don't have each key once, in order")
	}
	for i, rows := range ranges {
		if len(rows) > keys/2 {
			t.Errorf("range %d has %d of %d keys", i, len(rows), keys)
		}
	}
}

func TestExchange_HandlesEmptyKey(t *testing.T) {
	f := Keyed("all", func(_ context.Context, _ string, emit func(string, int64)) error { emit("", 1); return nil }, add)
	if got := runAllKeyedPhases(t, f, linesInput("a\n"), linesInput("b\n")); !slices.Equal(got, []string{",2"}) {
		t.Errorf("got %q", got)
	}
}
