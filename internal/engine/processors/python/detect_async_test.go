package python

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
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

func TestAsyncDetector_ImportsModuleOnlyIfNeeded(t *testing.T) {
	longtest.Skip(t)
	skipWithoutPython(t)
	t.Chdir(t.TempDir())
	if err := os.WriteFile("lib.py", []byte(asyncLibraryModule), 0o644); err != nil {
		t.Fatal(err)
	}
	probe := func(text string) (bool, error) {
		step := &workpb.PythonStep{Function: "job.py:f", Options: &pb.PythonOptions{Module: "import functools, lib\nopen('imported', 'w')\n" + text}}
		return new(AsyncDetector).Detect(t.Context(), &processor.Attempt{TempDir: func() (string, error) { return ".", nil }}, "ann", step, nil, true)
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

func TestAsyncDetector_CachesOnlyAnswersFromOwnText(t *testing.T) {
	longtest.Skip(t)
	skipWithoutPython(t)
	t.Chdir(t.TempDir())
	must.OK(t, os.WriteFile("lib.py", []byte(asyncLibraryModule), 0o644))
	must.OK(t, os.WriteFile("python", []byte("#!/bin/sh\n: >started\nexec python3 \"$@\"\n"), 0o755))
	var detector AsyncDetector
	probe := func(user, function, text string) (isAsync, hasStarted bool) {
		options := &pb.PythonOptions{Module: text, Interpreter: must.Get(filepath.Abs("python"))}
		attempt := &processor.Attempt{TempDir: func() (string, error) { return ".", nil }}
		isAsync = must.Get(detector.Detect(t.Context(), attempt, user, &workpb.PythonStep{Function: "job.py:" + function, Options: options}, nil, true))
		return isAsync, os.Remove("started") == nil
	}

	const own = "def f(x): pass\nasync def g(x): pass\nclass Model:\n  def predict(self, x): pass"
	for _, c := range []struct {
		user, function, text string
		isAsync, isCached    bool
	}{
		{"ann", "f", own, false, true},
		{"bob", "f", own, false, true},
		{"ann", "g", own, true, true},
		{"ann", "Model.predict", own, false, true},
		{"ann", "f", "async def f(x): pass", true, true},
		{"ann", "f", "from lib import waits as f", true, false},
		{"ann", "f", "import lib\n@lib.logged\ndef f(x): pass", false, false},
		{"ann", "f", "if 1:\n  async def f(x): pass", true, false},
		{"ann", "f", "def f(:", false, false},
		{"ann", "f", "f = " + strings.Repeat("(", 100_000), false, false},
	} {
		for _, wantsStart := range []bool{true, !c.isCached} {
			if isAsync, hasStarted := probe(c.user, c.function, c.text); isAsync != c.isAsync || hasStarted != wantsStart {
				t.Errorf("%s of %s in %.60q: async is %t, and started is %t", c.function, c.user, c.text, isAsync, hasStarted)
			}
		}
	}
}

func TestAsyncDetector_BoundsCache(t *testing.T) {
	var detector AsyncDetector
	for i := range maxCachedAnswers + 1 {
		detector.cacheAnswer([32]byte{byte(i), byte(i >> 8)}, answerFromOwnText)
	}
	if n := len(detector.answersByKey); n == 0 || n > maxCachedAnswers {
		t.Errorf("the cache has %d answers", n)
	}
}

// A retry may come with different code, and a function that is not async may be unsafe to call from threads.
func TestModule_RejectsSyncFunctionPlannedAsAsync(t *testing.T) {
	newTestFunctionFromStep(t, "def parse(line): pass", &workpb.PythonStep{Options: &pb.PythonOptions{}, Async: true}).expectFailure(linesInput("a\n"), fatal, "planned for an async def")
}
