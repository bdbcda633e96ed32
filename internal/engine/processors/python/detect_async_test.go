package python

import (
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const asyncLibraryModule = `import functools
async def waits(x): raise SystemExit("called")
def plain(x): raise SystemExit("called")
def logged(f): return functools.wraps(f)(lambda x: f(x))
def threaded(f):
    async def call(x): pass
    return call
class Client:
    def __init__(self): raise SystemExit("made")
    PROMPT = """
Answer briefly.
"""
    async def __call__(self, x): pass
`

func TestDetectAsync_ImportsModuleOnlyIfNeeded(t *testing.T) {
	longtest.Skip(t)
	skipWithoutPython(t)
	t.Chdir(t.TempDir())
	if err := os.WriteFile("lib.py", []byte(asyncLibraryModule), 0o644); err != nil {
		t.Fatal(err)
	}
	probe := func(text string) (bool, error) {
		step := &workpb.PythonStep{Function: "job.py:f", Options: &pb.PythonOptions{Module: "import functools, lib\nopen('imported', 'w')\n" + text}}
		return DetectAsync(t.Context(), &processor.Attempt{TempDir: func() (string, error) { return ".", nil }}, step, nil, true)
	}
	type outcome struct{ async, imported bool }
	for text, want := range map[string]outcome{
		"import absent\nfrom lib import waits as f": {async: true},
		"from lib import plain as f":                {},
		"def f(x): '''\nasync def f(x)'''":          {},
		"@lib.logged\nasync def f(x): pass":         {async: true},
		"@functools.lru_cache(9)\ndef f(x): pass":   {},
		"f = functools.partial(lib.waits)":          {async: true},
		"class f(lib.Client): pass":                 {async: true},
		"@lib.threaded\ndef f(x): pass":             {true, true},
		"f = lib.logged(lib.waits)":                 {true, true},
		"f = lib.waits\nif lib: f = lib.plain":      {imported: true},
		"from absent import f":                      {imported: true},
	} {
		async, err := probe(text)
		if got := (outcome{async, os.Remove("imported") == nil}); got != want || err != nil {
			t.Errorf("%s\ngot %+v, %v", text, got, err)
		}
	}
	if _, err := probe("def g(f): pass"); err == nil || !strings.Contains(err.Error(), "job.py has no function f: it has g") {
		t.Errorf("a missing function: %v", err)
	}
}

// A retry may come with different code, and a function that is not async may be unsafe to call from threads.
func TestModule_RejectsSyncFunctionPlannedAsAsync(t *testing.T) {
	newTestFunctionFromStep(t, "def parse(line): pass", &workpb.PythonStep{Options: &pb.PythonOptions{}, Async: true}).expectFailure(linesInput("a\n"), fatal, "planned for an async def")
}
