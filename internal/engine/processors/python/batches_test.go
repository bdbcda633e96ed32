package python

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// skipWithoutModule skips the test if Python lacks the named module.
func skipWithoutModule(t *testing.T, name string) {
	t.Helper()
	if err := exec.Command("python3", "-c", "import importlib.util as u; u.find_spec('"+name+"') or exit(1)").Run(); err != nil {
		t.Skipf("SKIPPED: python3 has no %s", name)
	}
}

const tableResultsModule = `
import pyarrow as pa
def table(t): return t.append_column("m", pa.array([n + 1 for n in t["n"].to_pylist()])).select(["m"])
def batch(t): return table(t).to_batches()[0]
def several(t): return [t.slice(0, 1), t.slice(1)]
def each(t):
    for batch in t.to_batches():
        yield batch
        yield batch
def nothing(t): print(t.num_rows)
def wrong(t): return 1
def late(t):
    yield t
    return t["no such column"]
def pandas(t):
    frame = t.to_pandas()
    return frame[frame.n > 1]
def grouped(t): return t.to_pandas().groupby("n").agg(rows=("n", "count"))
def polars(t):
    import polars
    return polars.from_arrow(t).head(1)
def parse(t): return globals()[t.schema.metadata[b"millrace_stage"].decode()](t)
`

func TestBatchFunction_AcceptsTableResultTypes(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	f := newTestFunction(t, tableResultsModule, &pb.PythonOptions{Batches: true})
	in := tableInput(t, `[{"n": 1}, {"n": 2}]`, nullableField("n", arrow.PrimitiveTypes.Int64))
	for _, test := range []struct{ stage, module, want string }{
		{"table", "pyarrow", `{"m":2} {"m":3}`}, {"batch", "pyarrow", `{"m":2} {"m":3}`},
		{"several", "pyarrow", `{"n":1} {"n":2}`}, {"each", "pyarrow", `{"n":1} {"n":2} {"n":1} {"n":2}`},
		{"nothing", "pyarrow", ""}, {"pandas", "pandas", `{"n":2}`}, {"grouped", "pandas", `{"n":1,"rows":1} {"n":2,"rows":1}`},
		{"polars", "polars", `{"n":1}`},
	} {
		t.Run(test.stage, func(t *testing.T) {
			skipWithoutModule(t, test.module)
			f.stage = test.stage
			if got, err := f.run(in); err != nil || strings.Join(strings.Fields(got), " ") != test.want {
				t.Errorf("got %q, want %q: %v\n%s", got, test.want, err, failureDetail(err))
			}
		})
	}
	f.stage = "wrong"
	f.expectFailure(in, fatal, "it returned a value of type int; return a pyarrow.Table")
	f.stage = "late"
	f.expectFailure(in, retryable, "KeyError", "in late\n    return t[")
}

func TestResults_ConvertNumpyValues(t *testing.T) {
	skipWithoutModule(t, "numpy")
	f := newTestFunction(t, "import numpy as np\ndef parse(line): return {'v': eval(line)}", nil)
	for python, want := range map[string]string{
		`np.int64(5)`: `5`, `np.float32(1.5)`: `1.5`, `np.float64("nan")`: `null`, `np.bool_(True)`: `true`, `np.str_("a")`: `"a"`,
		`np.array([[1, 2], [3, 4]])`: `[[1,2],[3,4]]`, `np.datetime64("2026-01-02T03:04:05")`: `"2026-01-02T03:04:05"`,
		`np.datetime64("NaT")`: `null`, `np.uint64(2**64-1)`: `18446744073709551615`,
	} {
		f.expectOutput(linesInput(python), `{"v":`+want+"}\n")
	}
}

func TestDeclaredColumns_ValidateBatchResults(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	f := newTestFunctionFromStep(t, "import pyarrow as pa\ndef parse(t): return pa.table(eval(t['line'][0].as_py()))", &workpb.PythonStep{
		Options: &pb.PythonOptions{Batches: true}, Columns: []*workpb.Column{{Name: "n", Type: "INTEGER"}, {Name: "s", Type: "VARCHAR"}},
	})
	f.expectOutput(linesInput(`{"other": [1, 2], "S": pa.array(["a", None], pa.large_string()), "n": [2.0, None]}`), `{"n":2,"s":"a"}`+"\n"+`{"n":null,"s":null}`+"\n")
	f.expectOutput(linesInput(`{"s": [5], "n": pa.array([7], pa.int32())}`), `{"n":7,"s":"5"}`+"\n")
	f.expectFailure(linesInput(`{"s": ["a", "b"], "n": [1, 9.99]}`), fatal, `the column "n" has "9.99", which doesn't fit the type INTEGER`)
	f.expectFailure(linesInput(`{"s": ["a"], "m": [1]}`), fatal, `the table has the columns s, m, but the stage declares the column "n"`)
}

func TestDeclaredColumns_PreserveBatchValues(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	declared := func(typ string) *testFunction {
		return newTestFunctionFromStep(t, "import pyarrow as pa\ndef parse(t): return eval(t['line'][0].as_py())", &workpb.PythonStep{
			Options: &pb.PythonOptions{Batches: true}, Columns: []*workpb.Column{{Name: "v", Type: typ}},
		})
	}
	declared("INTERVAL").expectOutput(linesInput(`pa.table({"v": pa.array([90_000, None], pa.duration("s"))})`), `{"v":"1 day 01:00:00"}`+"\n"+`{"v":null}`+"\n")
	declared("JSON").expectOutput(linesInput(`pa.table([["[1]"]], pa.schema([pa.field("v", pa.string(), metadata=`+jsonMetadata()+`)]))`), `{"v":[1]}`+"\n")
	declared("INTEGER").expectOutput(linesInput(`pa.Table.from_pylist([])`), "")
	declared("INTEGER").expectFailure(linesInput(`pa.table({"v": [float("inf")]})`), fatal, "Infinity")
}

// jsonMetadata returns the Python dict that marks a field as JSON.
func jsonMetadata() string {
	return fmt.Sprintf("{%q: %q}", textreader.JSONTypeTag.Keys()[0], textreader.JSONTypeTag.Values()[0])
}
