package cli

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// newPythonWorkspace is like newWorkspace, for a test that needs SQL and the given Python modules.
func newPythonWorkspace(t *testing.T, files map[string]string, modules ...string) *workspace {
	skipWithoutSQL(t)
	const find = "import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, sys.argv[1:])))"
	if exec.Command("python3", append([]string{"-c", find}, modules...)...).Run() != nil {
		t.Skipf("SKIPPED: no python3 with the modules %v", modules)
	}
	return newWorkspace(t, files)
}

func TestFilesFormat_ReadsContentOnlyIfNeeded(t *testing.T) {
	w := newPythonWorkspace(t, map[string]string{
		"in/a.gz": "\x1f\x8b\xff", "in/b.parquet": "PAR1 and more", "in/empty": "",
		"bytes.py": `def f(file): return {"path": file["path"], "first": file["content"][0]}`,
		"names.py": `def f(file): return {"path": file["path"], "size": file["size"]}`,
	})
	run := func(args ...string) commandResult {
		return w.run("", append(append([]string{"run", "--slots", "1", "--format", "files"}, args...), "in")...)
	}
	const sizes = "path,size\nin/a.gz,3\nin/b.parquet,13\nin/empty,0\n"
	// With --max-record 5, reading the content of b.parquet fails.
	w.want(run("--max-record", "5", "--sql", "SELECT md5(content) AS m FROM input ORDER BY m"), 1, "", "b.parquet has 13 bytes", "--max-record")
	w.want(run("--max-record", "5", "--sql", "SELECT path, size FROM input"), 0, sizes)
	w.want(run("--max-record", "5", "--sql", "SELECT hex(content) AS h FROM input WHERE size = 3"), 0, "h\n1F8BFF\n")
	w.want(run("--max-record", "5", "--python", "names.py:f"), 0, sizes)
	w.want(run("--max-bad", "1", "--retries", "0", "--python", "bytes.py:f"), 0, "path,first\nin/a.gz,31\nin/b.parquet,80\n", "in/empty", "IndexError")
	w.want(run("--encoding", "latin-1", "--sql", "FROM input"), 2, "", "--encoding can only be used with lines, CSV and JSON")
}

func TestFilesFormat_WorksOnCluster(t *testing.T) {
	skipWithoutSQL(t)
	c := newManyFilesWorkspace(t).startCluster()
	c.startWorker("w1")
	const query = "SELECT count(DISTINCT content) AS n, min(path) AS first FROM input"
	c.want(c.runClient("result", c.submit("--format", "files", "--sql", query, "in")), 0, fmt.Sprintf("n,first\n%d,in/0000.txt\n", fileCountAboveInlineLimit))
	c.want(c.runClient("result", c.submit("--upload", "--format", "files", "--sql", query, "in/001*")), 0, "n,first\n10,in/0010.txt\n")
}

func TestPythonBatches_ArraysKeepTheirTypes(t *testing.T) {
	longtest.SkipCostly(t)
	w := newPythonWorkspace(t, map[string]string{
		"n.txt": "1\n2\n3\n",
		"f.py": `
import numpy as np, pyarrow as pa
def f(t):
    ones = np.ones((len(t), 2, 3), "f4")
    tensor = pa.FixedShapeTensorArray.from_numpy_ndarray(ones)
    first = t["line"][0].as_py() == "1"
    return {"v": ones[:, 0], "m": ones, "t": tensor, "some": [None if first else ones[0, 0]], "gap": tensor.take(pa.array([None if first else 0], "int8"))}
`}, "numpy", "pyarrow")
	w.want(w.run("", "run", "-q", "--slots", "1", "--python", "f.py:f", "--python-batches", "--call-size", "1", "n.txt", "-o", "a.parquet"), 0, "")
	w.want(w.run("", "run", "-q", "--sql", "FROM input ORDER BY v[1]", "a.parquet", "-o", "b.arrow"), 0, "")
	w.want(w.run("", "run", "-q", "--sql", "FROM input", "b.arrow", "-o", "c.parquet"), 0, "")
	w.want(w.run("", "run", "-q", "--sql", "SELECT DISTINCT typeof(COLUMNS(*)) FROM input", "c.parquet"), 0,
		"v,m,t,some,gap\nFLOAT[3],FLOAT[3][2],FLOAT[6],FLOAT[3],FLOAT[6]\n")
	check := exec.Command("python3", "-c", `
import pyarrow as pa, pyarrow.parquet as pq
v = pa.list_(pa.float32(), 3)
for t in pq.ParquetFile("a.parquet").read(), pa.ipc.open_file("b.arrow").read_all(), pq.ParquetFile("c.parquet").read():
    print(t.schema.types[:3] == [v, pa.list_(v, 2), pa.fixed_shape_tensor(pa.float32(), [2, 3])] or t.schema, t["some"].null_count)`)
	check.Dir = w.dir
	w.want(w.runToExit(check), 0, strings.Repeat("True 1\n", 3))
}

// A query gets large tensors as lists, because these images would take over 1 GiB in DuckDB as fixed-size arrays.
func TestPythonBatches_LargeArraysAreListsInSQL(t *testing.T) {
	w := newPythonWorkspace(t, map[string]string{
		"n.txt": "1\n",
		"f.py": `
import numpy as np
def image(line): return {"v": np.ones((3, 224, 224), "f4")}
def shape(t): return {"shape": [t["v"].shape]}`,
	}, "numpy", "pyarrow")
	for _, file := range []string{"a.arrow", "a.parquet"} {
		w.want(w.run("", "run", "-q", "--python", "f.py:image", "n.txt", "-o", file), 0, "")
		w.want(w.run("", "run", "--sql", "SELECT typeof(v) AS t, v[3][224][224] AS last FROM input", file), 0, "t,last\nFLOAT[224][][],1.0\n")
	}
	w.want(w.run("", "run", "--python", "f.py:shape", "--python-batches=numpy", "a.parquet"), 0, "shape\n\"[1, 3, 224, 224]\"\n")
}

func TestPythonBatches_MayFeedRecordFunction(t *testing.T) {
	w := newPythonWorkspace(t, map[string]string{"n.csv": "n\n1\n", "f.py": "def double(x): return {'n': 2 * x['n']}"}, "numpy", "pyarrow")
	w.want(w.runLine("run n.csv --python f.py:double --python-batches=numpy --python f.py:double --python-batches=false"), 0, "n\n4\n")
}

// Each call of the second function gets records that come from several calls of the first function.
func TestPythonBatches_DifferingTypesPassThroughStages(t *testing.T) {
	w := newPythonWorkspace(t, map[string]string{
		"f.py": `
def first(t): return {"x": [[None, None, None, 1, 2, 0.5][int(t["line"][0].as_py())]]}
def second(t): return t`,
		"job.yaml": `
source: {range: {to: 6}}
batch: {records: 2}
stages:
  - {python: "f.py:first", python_options: {batches: true, size: 1}}
  - {python: "f.py:second", python_options: {batches: true, size: 2}}
  - sql: SELECT sum(x) AS s, count(*) AS n FROM input`,
	}, "pyarrow")
	w.want(w.run("", "run", "-q", "--slots", "1", "job.yaml"), 0, "s,n\n3.5,6\n")
}
