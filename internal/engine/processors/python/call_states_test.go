package python

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// newKeyColumnBatch returns a record batch whose column k has the values of a JSON array.
func newKeyColumnBatch(t *testing.T, of arrow.DataType, values string) arrow.RecordBatch {
	t.Helper()
	column, _, err := array.FromJSON(memory.DefaultAllocator, of, strings.NewReader(values))
	if err != nil {
		t.Fatal(err)
	}
	schema := arrow.NewSchema([]arrow.Field{{Name: "k", Type: of, Nullable: true}}, nil)
	return array.NewRecordBatch(schema, []arrow.Array{column}, int64(column.Len()))
}

func arrowInput(batches ...arrow.RecordBatch) processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{{Records: func(context.Context) processor.Records {
		return iterateBatches(batches...)
	}}}}
}

func stateByKOptions() *pb.PythonOptions { return &pb.PythonOptions{StateBy: []string{"k"}} }

func TestKeyState_EqualValuesShareKey(t *testing.T) {
	f := newTestFunction(t, `
def parse(record, state):
    state["n"] = state.get("n", 0) + 1
    return str(state["n"])
`, stateByKOptions())
	got, err := f.run(arrowInput(
		newKeyColumnBatch(t, arrow.PrimitiveTypes.Int8, `[10, 0, null]`),
		newKeyColumnBatch(t, arrow.PrimitiveTypes.Float64, `[10.0, -0.0, 1, 10.5, "NaN", "+Inf"]`),
		newKeyColumnBatch(t, &arrow.Decimal128Type{Precision: 9, Scale: 2}, `["10.00", "10.50"]`),
		newKeyColumnBatch(t, arrow.BinaryTypes.String, `["10", "", "null", null]`),
	))
	if counts := strings.NewReplacer(`{"line":"`, "", "\"}\n", "").Replace(got); err != nil || counts != "111"+"221111"+"32"+"4112" {
		t.Errorf("the counts are %s: %v", counts, err)
	}
}

// A function's results of several types are stored in one column.
// Checkpoints store the keys, so a stream would lose its states in an upgrade if their text changed.
func TestKeyState_TimestampKeyKeepsStoredForm(t *testing.T) {
	keys, err := computeStateKeys(newKeyColumnBatch(t, arrow.FixedWidthTypes.Timestamp_us, "[0]"), []string{"k"})
	if want := []string{`"1970-01-01 00:00:00+00"`}; err != nil || !slices.Equal(keys, want) {
		t.Errorf("the keys are %q, want %q: %v", keys, want, err)
	}
}

func TestKeyState_KeyIsIndependentOfColumnType(t *testing.T) {
	results := newTestFunctionFromStep(t, `
def parse(line):
    return eval(line)
`, &workpb.PythonStep{Options: &pb.PythonOptions{}})
	keys := func(text string) ([]string, error) {
		var batches batchCollector
		if err := results.Run(t.Context(), results.newAttempt(), linesInput(text), &batches); err != nil {
			t.Fatal(err)
		}
		var all []string
		for _, batch := range batches.batches {
			own, err := computeStateKeys(batch, []string{"k", "j"})
			if err != nil {
				return nil, err
			}
			all = append(all, own...)
		}
		return all, nil
	}
	got, err := keys(strings.Repeat("dict(k=7, j=1)\ndict(k=0.5, j=1)\ndict(k='a', j=None)\ndict(j=1)\ndict(k=None, j=True)\n", 20))
	if want := slices.Repeat([]string{`"7","1"`, `"0.5","1"`, `"a",null`, "", `null,"true"`}, 20); err != nil || !slices.Equal(got, want) {
		t.Errorf("the keys are %q: %v", got, err)
	}
	if _, err := keys("dict(k=1, j=1)\ndict(k=(1, 2), j=1)\n"); !errors.Is(err, errNestedKey) {
		t.Errorf("a tuple gives %v", err)
	}
}

// Each call fails once in its own way, after it has changed the state.
func TestKeyState_UnchangedByFailedCall(t *testing.T) {
	options := stateByKOptions()
	options.StateTtl = durationpb.New(time.Hour)
	f := newTestFunction(t, `
import os
class BadRecord(Exception):
    pass
def parse(record, state):
    if record is None:
        yield state
        return
    state.setdefault("seen", []).append(record["k"])
    name = os.path.join(os.path.dirname(__file__), record["k"] + str(len(state["seen"])))
    if record["k"] == "bad":
        raise BadRecord("no")
    if len(state["seen"]) == 2 and not os.path.exists(name):
        open(name, "w").close()
        yield {"lost": True}
        os._exit(1) if record["k"] == "exit" else 1 / 0
`, options)
	f.maxBadRecords = 1
	a := f.newAttempt()
	a.Calls = processor.NewCallTracker(processor.CallPolicy{MaxRetries: 1})
	in := arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["raise", "exit", "bad", "raise", "raise", "exit"]`))
	err := f.Run(t.Context(), a, in, f)
	if want := `{"seen":["raise","raise","raise"]}` + "\n" + `{"seen":["exit","exit"]}` + "\n"; err != nil || f.out.String() != want || f.recordsRead != 6 {
		t.Errorf("%d records give %s: %v", f.recordsRead, &f.out, err)
	}
}

func TestKeyState_AllowsOnlyPlainDataWithinLimit(t *testing.T) {
	f := newTestFunction(t, `
import collections, datetime, decimal, uuid, zoneinfo
values = [
    {1}, frozenset("a"), (1.5, None, b"x"), bytearray(2), 10**30, range(3), 1j, decimal.Decimal("1.10"), uuid.uuid1(),
    datetime.datetime.now(zoneinfo.ZoneInfo("Europe/Vienna")), datetime.datetime.now(datetime.timezone.utc), datetime.date.today(),
    datetime.time(1), datetime.timedelta(1), collections.deque([1], 3), collections.Counter("aab"),
    collections.OrderedDict(a=1), collections.defaultdict(list, a=[1]),
]
class Own:
    pass
def parse(record, state):
    if record["k"] == "own":
        state["x"] = [Own()]
    elif state:
        same = repr(state.pop("values")) == repr(values)
        return {"same": same}
    else:
        state |= {"values": values}
`, stateByKOptions())
	f.expectOutput(arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["a", "a", "a", "a"]`)), strings.Repeat(`{"same":true}`+"\n", 2))
	f.expectFailure(arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["own"]`)), fatal, "a value of type Own")

	a := f.newAttempt()
	a.KeyStates = keystate.New(func(int64) bool { return true })
	a.KeyStates.Set(`"a"`, []byte("cos\ngetcwd\n)R."))
	err := f.Run(t.Context(), a, arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["a"]`)), f)
	if err == nil || !strings.Contains(err.Error(), "os.getcwd, which is not plain data") {
		t.Errorf("a forged state gives %v", err)
	}

	a.KeyStates = keystate.New(func(bytes int64) bool { return bytes < 1500 })
	err = f.Run(t.Context(), a, arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["a", "b", "c", "d"]`)), f)
	if err == nil || !strings.Contains(err.Error(), "don't fit into memory") {
		t.Errorf("too many states give %v", err)
	}
}

func TestKeyState_RejectsMisusedStateParameter(t *testing.T) {
	for text, want := range map[string]string{
		"def parse(state, record): pass":                   "its first parameter is named state",
		"def parse(record, seen): seen = seen or {'n': 0}": "it assigns to seen",
		"def parse(total, event): pass":                    "its second parameter is named event",
		"def parse(record): pass":                          "write it as def parse(record, state)",
		"def parse(record, state): return state, record":   "change the dict state in place",
	} {
		newTestFunction(t, text, stateByKOptions()).expectFailure(arrowInput(newKeyColumnBatch(t, arrow.BinaryTypes.String, `["a"]`)), fatal, want)
	}
}
