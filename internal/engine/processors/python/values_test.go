package python

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const numpyImports = "import numpy as np\nfrom numpy import array as A, inf, nan\n"

// lastColumnRecorder is an output that records the type and the values of the last column.
type lastColumnRecorder struct {
	batchRetainer
	typ    string
	values []string
}

func (r *lastColumnRecorder) WriteRecords(batch arrow.RecordBatch) error {
	last := int(batch.NumCols()) - 1
	r.typ = format.FieldSQLType(batch.Schema().Field(last))
	for row := range int(batch.NumRows()) {
		text, _ := format.NewCellFormatter(batch)(nil, row, last)
		r.values = append(r.values, string(text))
	}
	return nil
}

// result returns the recorded type and values as text, or the error's message if err is not nil.
func (r *lastColumnRecorder) result(err error) string {
	if err != nil {
		return err.Error()
	}
	return r.typ + ": " + strings.Join(r.values, "; ")
}

func TestUnifySchemas_HandlesNumpyArraysAndNaN(t *testing.T) {
	skipWithoutModule(t, "numpy")
	f := newTestFunctionFromStep(t, numpyImports+evaluatorModule, &workpb.PythonStep{Options: &pb.PythonOptions{}})
	for python, want := range map[string]string{
		`A([.1, nan], "f4"); None; A([1, -inf], ">f4")`: "FLOAT[2]: [0.1, nan]; ; [1.0, -inf]",
		`A([[1, 2, -3]], "i1").T; None`:                 "TINYINT[1][3]: [[1], [2], [-3]]; ",
		`A([1], "f4"); A([1, 2], "f4"); A([], "f4")`:    "FLOAT[]: [1.0]; [1.0, 2.0]; []",
		`A([1], "f4"); A([2])`:                          "DOUBLE[1]: [1.0]; [2.0]",
		`A([1], "u1"); [300]`:                           "BIGINT[]: [1]; [300]",
		`A([2**64-1], "u8")`:                            "UBIGINT[1]: [18446744073709551615]",
		`A([True, False])`:                              "BOOLEAN[2]: [true, false]",
		`np.ma.array([1, 2], mask=[0, 1])`:              "BIGINT[2]: [1, NULL]",
		`np.float32(.1); nan`:                           "FLOAT: 0.1; nan",
		`1.5; inf; -inf; nan; None`:                     "DOUBLE: 1.5; inf; -inf; nan; ",
		`1; nan`:                                        "DOUBLE: 1.0; nan",
		`"a"; nan`:                                      "VARCHAR: a; ",
		`["NaN", nan, -inf]; 1`:                         `JSON: ["NaN",null,null]; 1`,
	} {
		out := &lastColumnRecorder{}
		if got := out.result(f.runChainedWithUnify(linesInput(strings.ReplaceAll(python, "; ", "\n")), out)); got != want {
			t.Errorf("%s:\ngot  %s\nwant %s", python, got, want)
		}
	}
}

// yieldTablesModule yields one table for each value of the column v.
const yieldTablesModule = numpyImports + `
import pandas as pd
from decimal import Decimal as D
def parse(t):
    for v in map(eval, t["line"][0].as_py().split("; ")):
        yield v if isinstance(v, (dict, pd.DataFrame)) else {"v": v}
`

func TestUnifySchemas_CombinesTableResults(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	skipWithoutModule(t, "pandas")
	f := newTestFunction(t, yieldTablesModule, &pb.PythonOptions{Batches: true})
	spilled := fmt.Sprintf(`{"pad": [bytes(%d)], "v": [1]}; [2]; [.5]`, spillThresholdBytes)
	for python, want := range map[string]string{
		`[None]; [1]; []; [.5]`:                                 "DOUBLE: ; 1.0; 0.5",
		`A([]); pd.Series([nan]); ["a"]; pd.Series(["b"])`:      "VARCHAR: ; a; b",
		`{}; A([], "i1")`:                                       "TINYINT: ",
		`{"a": [1]}; {"v": [2], "a": [3]}`:                      "BIGINT: ; 2",
		`[D("1.5")]; [D("10.25")]; [3]`:                         "DECIMAL(38,2): 1.50; 10.25; 3.00",
		`[[]]; [[None]]; [[1]]; [[.5]]`:                         "DOUBLE[]: []; [NULL]; [1.0]; [0.5]",
		`[{"a": None}]; [None, {"b": "x", "a": 1}]`:             `STRUCT("a" BIGINT, "b" VARCHAR): {'a': NULL, 'b': NULL}; ; {'a': 1, 'b': x}`,
		`[None]; A([[1, nan]], "f4"); [None, A([3, 4], "f4")]`:  "FLOAT[2]: ; [1.0, nan]; ; [3.0, 4.0]",
		`pd.DataFrame({"v": list(np.ones((1, 2), "f4"))})`:      "FLOAT[2]: [1.0, 1.0]",
		`A([[[1]]], "u1"); [A([[2]], "u1"), A([[3, 4]], "u1")]`: "UTINYINT[][1]: [[1]]; [[2]]; [[3, 4]]",
		`pd.DataFrame({"v": ["a"]}, dtype="category"); ["b"]`:   "VARCHAR: a; b",
		`pd.DataFrame({"v": pd.cut([1, 9], [0, 5])})`:           "VARCHAR: (0, 5]; ",
		spilled:                   "DOUBLE: 1.0; 2.0; 0.5",
		`[1]; ["a"]`:              `JSON: 1; "a"`,
		`[2**53+1]; [.5]`:         "JSON: 9007199254740993; 0.5",
		`{"a": [1], "v": [1, 2]}`: "columns of different lengths: 'a' has 1, 'v' has 2",
		`"text"`:                  "one str as the column 'v'",
		`[1, "a"]`:                `JSON: 1; "a"`,
	} {
		out := &lastColumnRecorder{}
		err := f.runChainedWithUnify(linesInput(python), out)
		if got := out.result(err); got != want && (err == nil || !strings.Contains(got, want)) {
			t.Errorf("%s:\ngot  %s\nwant %s", python, got, want)
		}
	}
}

func TestDeclaredColumns_ValidateFixedSizeArrays(t *testing.T) {
	skipWithoutModule(t, "pyarrow")
	f := newTestFunctionFromStep(t, "def parse(t): return {'v': eval(t['line'][0].as_py())}", &workpb.PythonStep{
		Options: &pb.PythonOptions{Batches: true}, Columns: []*workpb.Column{{Name: "v", Type: "FLOAT[2]"}},
	})
	for python, want := range map[string]string{
		`[[.1, float("nan")], None]`: "FLOAT[2]: [0.1, nan]; ", `[None, [1, 2]]`: "FLOAT[2]: ; [1.0, 2.0]",
		`[[1.0]]`: "doesn't fit the type FLOAT[2]", `[[1e300, 1]]`: "doesn't fit the type FLOAT",
	} {
		out := &lastColumnRecorder{}
		if got := out.result(f.Run(t.Context(), f.newAttempt(), linesInput(python), out)); !strings.Contains(got, want) {
			t.Errorf("%s:\ngot  %s\nwant %s", python, got, want)
		}
	}
}
