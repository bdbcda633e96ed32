package python

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// deployedPrelude precedes each test's module. Its function act does what an item names.
const deployedPrelude = `
import os, sys, time
HERE = os.path.dirname(__file__)
def act(item):
    print("started", item, flush=True)
    if item == "raise": raise ValueError("no good")
    if item == "exit": sys.exit(3)
    if item == "crash": os._exit(7)
    if item == "hang": time.sleep(1000)
    if item == "slow": time.sleep(0.03)
    while item == "gate" and not os.path.exists(HERE + "/open"): time.sleep(0.002)
    return os.getpid() if item == "pid" else item
`

// testDeployment is a deployed function under test.
type testDeployment struct {
	*DeployedFunction
	t   *testing.T
	dir string

	mu        sync.Mutex
	log       strings.Builder
	cancelled []uint64
}

func tryDeploy(t *testing.T, options, module string) (*testDeployment, error) {
	t.Helper()
	skipWithoutPython(t)
	d := &testDeployment{t: t, dir: t.TempDir()}
	d.writeFile("model.py", module)
	deployment, err := ParseDeployment("f", "model:f?"+options)
	must.OK(t, err)
	host := Host{Interpreter: "python3", CodeDir: d.dir, TempDir: d.dir, Logger: slog.New(slog.NewTextHandler(d, nil))}
	d.DeployedFunction, err = Deploy(t.Context(), deployment, host)
	if err == nil {
		t.Cleanup(d.Close)
	}
	return d, err
}

func deploy(t *testing.T, options, module string) *testDeployment {
	t.Helper()
	t.Parallel()
	d, err := tryDeploy(t, options, deployedPrelude+module)
	must.OK(t, err)
	return d
}

func (d *testDeployment) writeFile(name, text string) {
	harness.WriteFile(d.t, filepath.Join(d.dir, name), text)
}

// Write receives the worker's log.
func (d *testDeployment) Write(p []byte) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.log.Write(p)
}

func (d *testDeployment) logText() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.log.String()
}

func (d *testDeployment) await(what string, condition func() bool) {
	d.t.Helper()
	if !harness.Eventually(time.Minute, condition) {
		d.t.Fatalf("never: %s\n%s", what, d.logText())
	}
}

func (d *testDeployment) awaitLog(text string) {
	d.t.Helper()
	d.await(text, func() bool { return strings.Contains(d.logText(), text) })
}

func (d *testDeployment) awaitWaiting(queue turnQueue, n int) {
	d.t.Helper()
	d.await("requests wait for a turn", func() bool {
		d.turns.mu.Lock()
		defer d.turns.mu.Unlock()
		return len(d.turns.waiting[queue]) == n
	})
}

func (d *testDeployment) expectLoads(want int64) {
	d.t.Helper()
	if got := d.Loads(); got != want {
		d.t.Errorf("%d loads, want %d\n%s", got, want, d.logText())
	}
}

// runBundle returns a description of each item's outcome.
func (d *testDeployment) runBundle(isIsolated bool, encoding pb.ValueEncoding, items ...string) []string {
	bundle := &workpb.CallBundle{IsIsolated: isIsolated}
	for i, item := range items {
		bundle.Items = append(bundle.Items, &workpb.CallItem{Id: uint64(i), Data: []byte(item), Encoding: encoding})
	}
	described := make([]string, len(items))
	d.RunBundle(d.t.Context(), processor.CallBundle{
		CallBundle: bundle,
		IsCancelled: func(id uint64) bool {
			d.mu.Lock()
			defer d.mu.Unlock()
			return slices.Contains(d.cancelled, id)
		},
		Report: func(outcomes ...*workpb.ItemOutcome) {
			for _, o := range outcomes {
				if described[o.Id] != "" {
					d.t.Errorf("the item %d has two outcomes", o.Id)
				}
				described[o.Id] = describeOutcome(o)
			}
		},
	})
	return described
}

func describeOutcome(o *workpb.ItemOutcome) string {
	switch failure := o.GetOutcome().GetFailure(); {
	case o.IsLost:
		return "lost: " + failure.GetMessage() + failure.GetDetail()
	case o.IsUnavailable:
		return "unavailable: " + failure.GetMessage()
	case o.Outcome == nil:
		return "absent"
	case failure != nil:
		return "failed: " + failure.GetMessage() + "\n" + failure.GetDetail()
	}
	return fmt.Sprintf("%s %s", strings.TrimPrefix(o.Outcome.Encoding.String(), "VALUE_ENCODING_"), o.Outcome.Values[0])
}

// expectOutcomes compares outcomes with patterns, in which * stands for any text.
func (d *testDeployment) expectOutcomes(got []string, patterns ...string) {
	d.t.Helper()
	matches := func(text, pattern string) bool {
		parts := strings.Split(pattern, "*")
		text, ok := strings.CutPrefix(text, parts[0])
		for _, part := range parts[1:] {
			if ok {
				_, text, ok = strings.Cut(text, part)
			}
		}
		return ok && (text == "" || strings.HasSuffix(pattern, "*"))
	}
	if !slices.EqualFunc(got, patterns, matches) {
		d.t.Errorf("got  %.2000q\nwant %q", got, patterns)
	}
}

func (d *testDeployment) callWords(words string) []string {
	return d.runBundle(false, callspec.Text, strings.Fields(words)...)
}

func inBackground[T any](f func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- f() }()
	return result
}

// runJob runs one batch of a job, and returns its output and its bad records.
func (d *testDeployment) runJob(ctx context.Context, policy processor.CallPolicy, in processor.Input) (*testFunction, error) {
	f := &testFunction{Step: d.NewStep(&workpb.PythonStep{Json: true}), t: d.t, path: filepath.Join(d.dir, "x"), maxBadRecords: 10}
	a := f.newAttempt()
	a.Calls = processor.NewCallTracker(policy)
	a.MaySkipBadRecords = true
	return f, errors.Join(f.Run(ctx, a, in, f), f.Close())
}

func (d *testDeployment) expectJob(in processor.Input, want string, badReasons ...string) {
	d.t.Helper()
	f, err := d.runJob(d.t.Context(), processor.CallPolicy{}, in)
	if got := strings.Join(strings.Fields(f.out.String()), " "); err != nil || got != want {
		d.t.Errorf("got  %s\nwant %s\nerror: %v", got, want, err)
	}
	var reasons []string
	for _, bad := range f.badRecords {
		reasons = append(reasons, bad.Reason)
	}
	d.expectOutcomes(reasons, badReasons...)
}

func TestParseDeployment_ExplainsMistakes(t *testing.T) {
	got, err := ParseDeployment("embed", "svc.model:Embed.run?python=/v&processes=2&gpus=0.25&python-batches&call-size=8&timeout=3s")
	want := Deployment{
		Name: "embed", Module: "svc.model", Attribute: "Embed.run", Python: "/v", Processes: 2, GPUShare: 250, CallSize: 8, Timeout: 3 * time.Second,
	}
	if err != nil || got != want {
		t.Errorf("got %+v, %v", got, err)
	}

	for text, message := range map[string]string{
		"model":                             "is not MODULE:NAME",
		"svc/model.py:f":                    "is not MODULE:NAME",
		"model.py:f":                        "is not MODULE:NAME",
		"m:f?proceses=2":                    "proceses=2: it is unknown; the options are python, processes",
		"m:f?processes=0":                   "from 1 to 1024",
		"m:f?processes=1&processes=2":       "given twice",
		"m:f?call-size=4":                   "add the option python-batches",
		"m:f?python-batches&call-size=1001": "from 1 to 1000",
		"m:f?python-batches=numpy":          "takes no value",
		"m:f?gpus=1.5":                      "whole number",
		"m:f?timeout=5":                     "positive duration",
		"m:f?python":                        "give an interpreter",
	} {
		if _, err := ParseDeployment("f", text); err == nil || !strings.Contains(err.Error(), message) {
			t.Errorf("%s: got %v, want %q", text, err, message)
		}
	}
	if _, err := ParseDeployment("a:b", "m:f"); err == nil {
		t.Error("a name with a colon was accepted")
	}
}

func TestDeploy_ReportsLoadFailure(t *testing.T) {
	t.Parallel()
	for module, message := range map[string]string{
		"class f:\n  def __init__(self): 1/0\n  def __call__(self, x): pass": "model.py\", line 2, in __init__",
		"def g(x): pass":    "model has no function f: it has g",
		"def f(a, b): pass": "it must accept one argument",
		"import nowhere":    "choose another interpreter with the option python",
	} {
		if _, err := tryDeploy(t, "processes=2", module); err == nil || !strings.Contains(err.Error(), message) {
			t.Errorf("%s: got %v, want %q", module, err, message)
		}
	}
}

func TestDeployed_HintsChooseEncodings(t *testing.T) {
	const text, list = "def f(x%s: return repr(x)", "def f(xs%s: return map(repr, xs)"
	for _, test := range []struct{ options, module, signature, fromBytes, fromText, fromJSON, fromUnspecified string }{
		{"", text, ")", `JSON "b'12'"`, `JSON "'12'"`, `JSON "12"`, `JSON "12"`},
		{"", text, ": bytes) -> str", "TEXT b'12'", "TEXT b'12'", "TEXT b'12'", "TEXT b'12'"},
		{"", text, ": 'str') -> 'str'", "TEXT '12'", "TEXT '12'", "failed: *expected a string*", "TEXT '12'"},
		{"", text, ": int) -> str", "TEXT 12", "TEXT '12'", "TEXT 12", "TEXT 12"},
		{"python-batches", list, ": 'Sequence[bytes]') -> 'list[str]'", "TEXT b'12'", "TEXT b'12'", "TEXT b'12'", "TEXT b'12'"},
		{"python-batches", "import typing\nTexts = typing.List[str]\n" + list, ": 'Texts') -> Texts", "TEXT '12'", "TEXT '12'", "failed: *", "TEXT '12'"},
		{"", text, ": 'Any')", `JSON "b'12'"`, `JSON "'12'"`, `JSON "12"`, `JSON "12"`},
		{"", text, ": 'bytes | None')", `JSON "b'12'"`, `JSON "'12'"`, `JSON "12"`, `JSON "12"`},
		{"python-batches", list, ": 'List[Union[str, bytes]]')", `JSON "b'12'"`, `JSON "'12'"`, `JSON "12"`, `JSON "12"`},
		{"python-batches", list, ": list)", `JSON "b'12'"`, `JSON "'12'"`, `JSON "12"`, `JSON "12"`},
	} {
		t.Run(test.signature, func(t *testing.T) {
			d := deploy(t, test.options, fmt.Sprintf(test.module, test.signature))
			for encoding, want := range []string{test.fromUnspecified, test.fromBytes, test.fromText, test.fromJSON} {
				d.expectOutcomes(d.runBundle(false, pb.ValueEncoding(encoding), "12"), want)
			}
		})
	}
}

func TestDeployed_NeverChangesValueSilently(t *testing.T) {
	d := deploy(t, "", `
import array, collections, dataclasses, datetime
Point = dataclasses.make_dataclass("Point", ["x"])
Pair = collections.namedtuple("Pair", "a b")
def f(x): return eval(x) if isinstance(x, str) else x
`)
	for expression, want := range map[string]string{
		"None":                    "JSON null",
		`b"\xff\n"`:               "BYTES \xff\n",
		"[Point(1), Pair('é',2)]": `JSON [{"x":1},{"a":"é","b":2}]`,
		"array.array('d', [0.1])": "JSON [0.1]",
		"2**70":                   "JSON 1180591620717411303424",
		"float('inf')":            "failed: *JSON can't hold*",
		"[float('nan')]":          "failed: *JSON can't hold*",
		"{'a': {1: 2}}":           "failed: *the key 1 is not a str*",
		`["\ud800"]`:              "failed: *lone surrogate*",
		"[b'x']":                  "failed: *type bytes*",
		"datetime.date.today()":   "failed: *type datetime.date*",
		"bytes(4 << 20)":          "failed: *returned 4194304 bytes*",
	} {
		d.expectOutcomes(d.runBundle(false, callspec.Text, expression), want)
	}
	d.expectOutcomes(d.runBundle(false, callspec.JSON, "NaN", "1e999", "{", "123456789012345678901"),
		"failed: *not valid JSON*", "failed: *not a finite float*", "failed: *not valid JSON*", "JSON 123456789012345678901")
	d.expectOutcomes(d.runBundle(false, callspec.Text, "\xff"), "failed: *not valid UTF-8*")
}

// The general methods of the module json cost several times as much as a call of a small function.
func TestDeployed_NumbersBypassGeneralJSONMethods(t *testing.T) {
	d := deploy(t, "", `
import json
def f(x):
  json.JSONDecoder.decode = json.JSONEncoder.iterencode = None
  return x
`)
	d.expectOutcomes(d.runBundle(false, callspec.JSON, "1", "-12", "0.1", "-0.0", "1e22"),
		"JSON 1", "JSON -12", "JSON 0.1", "JSON -0.0", "JSON 1e+22")
}

func TestDeployed_ItemMustBeOneJSONValue(t *testing.T) {
	d := deploy(t, "", "def f(x): return x")
	d.expectOutcomes(d.runBundle(false, callspec.JSON, " 1", "true\n", "1 2", "1,2", ""),
		"JSON 1", "JSON true", "failed: *not valid JSON*", "failed: *not valid JSON*", "failed: *not valid JSON*")
}

func TestDeployed_ConvertsNumPyValues(t *testing.T) {
	longtest.Skip(t)
	d := deploy(t, "python-batches", "import numpy as np\ndef f(xs): return eval(xs[0])")
	d.expectOutcomes(d.callWords("np.eye(2,dtype='f4') x"), "JSON [1.0,0.0]", "JSON [0.0,1.0]")
	d.expectOutcomes(d.callWords("[np.int8(3),{'a':np.bool_(1)},np.array([np.inf]),np.datetime64(1,'ns')] x x x"),
		"JSON 3", `JSON {"a":true}`, "failed: *JSON can't hold*", "failed: *numpy.datetime64*")
}

// deployedKinds has a module and options for each kind of function. All of them call act for each item.
var deployedKinds = map[string][2]string{
	"function":      {"", "def f(x): return act(x)"},
	"class":         {"", "class f:\n  def __call__(self, x): return act(x)"},
	"async":         {"", "async def f(x): return act(x)"},
	"batches":       {"python-batches&call-size=4", "def f(xs):\n  assert len(xs) <= 4\n  return [act(x) for x in xs]"},
	"async batches": {"python-batches", "class f:\n  async def __call__(self, xs): return [act(x) for x in xs]"},
}

func TestDeployed_ExceptionFailsOnlyItsItem(t *testing.T) {
	for name, kind := range deployedKinds {
		t.Run(name, func(t *testing.T) {
			d := deploy(t, kind[0], kind[1])
			d.expectOutcomes(d.callWords("a raise slow slow exit b"), `JSON "a"`,
				"failed: the function f failed: ValueError: no good\nTraceback*model.py*in act*", `JSON "slow"`, `JSON "slow"`,
				"failed: *SystemExit: 3*", `JSON "b"`)
			d.expectJob(wordsInput("a raise raise raise raise raise slow slow exit b"), `{"line":"a"} {"line":"slow"} {"line":"slow"} {"line":"b"}`,
				"ValueError*", "ValueError*", "ValueError*", "ValueError*", "ValueError*", "SystemExit*")
			d.expectLoads(1)
		})
	}
}

func TestDeployed_BatchNeedsOneValueForEachItem(t *testing.T) {
	d := deploy(t, "python-batches", "def f(xs): return 'ab' if 'str' in xs else [len(xs) for x in xs if x != 'drop']")
	d.expectOutcomes(d.callWords("a b"), "JSON 2", "JSON 2")
	d.expectOutcomes(d.callWords("a b drop str"), "JSON 2", "JSON 2", "failed: *0 values for 1 items*", "failed: *returned one str*")
}

func TestDeployed_CrashLosesOnlyRunningItems(t *testing.T) {
	const lost = "lost: the function f failed: its process exited with status 7" // without the output of other items
	t.Run("single items", func(t *testing.T) {
		d := deploy(t, "", "f = act")
		got := d.callWords("secret crash b")
		d.expectOutcomes(got[1:], lost, "absent")
		if got[0] != "absent" && got[0] != `JSON "secret"` { // on a slow machine, the item has its own request
			t.Errorf("the earlier item: %s", got[0])
		}
		d.expectOutcomes(d.callWords("c"), `JSON "c"`)
		d.expectJob(wordsInput("a crash b"), `{"line":"a"} {"line":"b"}`, "its process exited with status 7")
		d.expectLoads(3)
	})
	t.Run("batches", func(t *testing.T) {
		d := deploy(t, deployedKinds["batches"][0], deployedKinds["batches"][1])
		d.expectOutcomes(d.callWords("secret crash b"), lost, lost, lost)
	})
}

func TestDeployed_EarlierDeathDoesNotCountAgainstItem(t *testing.T) {
	d := deploy(t, "", "f = act")
	var pid int
	_, err := fmt.Sscanf(d.callWords("pid")[0], "JSON %d", &pid)
	must.OK(t, err)

	// The stopped process receives the request, but never starts it.
	must.OK(t, syscall.Kill(pid, syscall.SIGSTOP))
	outcomes := inBackground(func() []string { return d.runBundle(true, callspec.Text, "a") })
	d.await("the bundle has its turn", func() bool {
		d.turns.mu.Lock()
		defer d.turns.mu.Unlock()
		return d.turns.replicas[0].load.openTurns == 1
	})
	must.OK(t, syscall.Kill(pid, syscall.SIGKILL))
	d.expectOutcomes(<-outcomes, "absent")
	d.await("the process is reloaded without a request", func() bool { return d.Loads() == 2 })
}

func TestDeployed_FailingReloadReachesCallers(t *testing.T) {
	d := deploy(t, "", "f = act\nassert not os.path.exists(HERE + '/broken'), 'no model'")
	d.writeFile("broken", "")
	d.expectOutcomes(d.callWords("crash"), "lost: *")
	d.expectOutcomes(d.callWords("a"), "unavailable: *cannot load model:f: AssertionError: no model*")
	if _, err := d.runJob(t.Context(), processor.CallPolicy{}, wordsInput("a")); err == nil || !strings.Contains(err.Error(), "no model") {
		t.Errorf("the job: %v", err)
	}

	must.OK(t, os.Remove(filepath.Join(d.dir, "broken")))
	d.await("the function works again", func() bool { return d.callWords("a")[0] == `JSON "a"` })
}

func TestDeployed_SlowReloadReturnsItems(t *testing.T) {
	d := deploy(t, "", "f = act\nwhile os.path.exists(HERE + '/slow'): time.sleep(0.002)")
	d.host.MaxReloadWait = time.Millisecond
	d.writeFile("slow", "")
	d.expectOutcomes(d.callWords("crash"), "lost: *")
	d.awaitLog("will be loaded again")
	d.expectOutcomes(d.callWords("a b"), "absent", "absent")

	isolated := inBackground(func() []string { return d.runBundle(true, callspec.Text, "a") })
	d.awaitWaiting(callQueue, 1)
	must.OK(t, os.Remove(filepath.Join(d.dir, "slow")))
	d.expectOutcomes(<-isolated, `JSON "a"`)
}

func TestDeployed_TimeoutFailsOnlySlowItem(t *testing.T) {
	longtest.Skip(t)
	const timedOut = "failed: *exceeded its timeout of 1s*"
	const asyncModule = "import asyncio\nasync def f(x):\n  if x == 'wait': act(x); await asyncio.sleep(1000)\n  return act(x)"
	t.Run("single items", func(t *testing.T) {
		d := deploy(t, "timeout=1s", "f = act")
		d.expectOutcomes(d.callWords("hang b"), timedOut, "absent")
		d.expectOutcomes(d.callWords("b"), `JSON "b"`)
	})
	t.Run("batches", func(t *testing.T) {
		d := deploy(t, "timeout=1s&python-batches", deployedKinds["batches"][1])
		d.expectOutcomes(d.callWords("a hang"), "lost: *", "lost: *")
		d.expectOutcomes(d.runBundle(true, callspec.Text, "hang"), timedOut)
	})
	t.Run("async", func(t *testing.T) {
		d := deploy(t, "timeout=1s", asyncModule)
		d.expectOutcomes(d.callWords("wait"), timedOut)
		d.expectLoads(1)
	})
	t.Run("short calls that block the event loop", func(t *testing.T) {
		d := deploy(t, "timeout=1s", "async def f(x):\n  time.sleep(0.1)\n  return x")
		var calls sync.WaitGroup
		for range 40 {
			calls.Go(func() { d.expectOutcomes(d.callWords("a"), `JSON "a"`) })
		}
		calls.Wait()
		d.expectLoads(1)
	})
	t.Run("blocked event loop", func(t *testing.T) {
		d := deploy(t, "timeout=1s", asyncModule)
		bystander := inBackground(func() []string { return d.callWords("wait") })
		d.awaitLog("started wait")
		d.expectOutcomes(d.callWords("hang"), "lost: *")
		d.expectOutcomes(<-bystander, "lost: *")
		d.expectOutcomes(d.runBundle(true, callspec.Text, "hang"), timedOut)
	})
}

func TestDeployed_IsolatedBundleRunsAlone(t *testing.T) {
	d := deploy(t, "", `
import asyncio
running = set()
async def f(x):
    running.add(x)
    print("started", x, flush=True)
    while x == "wait" and not os.path.exists(HERE + "/open"): await asyncio.sleep(0.002)
    await asyncio.sleep(0.01)
    running.remove(x)
    return len(running)
`)
	waiting := inBackground(func() error {
		_, err := d.runJob(t.Context(), processor.CallPolicy{}, wordsInput("wait"))
		return err
	})
	d.awaitLog("started wait")
	d.expectOutcomes(d.callWords("beside"), "JSON 1")

	isolated := inBackground(func() []string { return d.runBundle(true, callspec.Text, "alone") })
	d.awaitWaiting(callQueue, 1)
	later := inBackground(func() []string { return d.callWords("later") })
	d.awaitWaiting(callQueue, 2)
	d.writeFile("open", "")
	d.expectOutcomes(slices.Concat(<-isolated, <-later), "JSON 0", "JSON 0")
	must.OK(t, <-waiting)
}

func TestDeployed_CallsAndJobsAlternate(t *testing.T) {
	d := deploy(t, "", "order = []\ndef f(x):\n  order.append(act(x))\n  return ' '.join(order)")
	var requests sync.WaitGroup
	requests.Go(func() { d.callWords("gate") })
	d.awaitLog("started gate")
	for range 3 {
		requests.Go(func() { d.callWords("call") })
		requests.Go(func() { _, _ = d.runJob(t.Context(), processor.CallPolicy{}, wordsInput("job")) })
	}
	d.awaitWaiting(callQueue, 3)
	d.awaitWaiting(jobQueue, 3)
	d.writeFile("open", "")
	requests.Wait()
	d.expectOutcomes(d.callWords("end"), `JSON "gate job call job call job call end"`)
}

func TestDeployed_CancellationNeverUnloads(t *testing.T) {
	d := deploy(t, deployedKinds["batches"][0], deployedKinds["batches"][1])
	ctx, cancel := context.WithCancel(t.Context())
	job := inBackground(func() error {
		_, err := d.runJob(ctx, processor.CallPolicy{}, wordsInput("gate"))
		return err
	})
	d.awaitLog("started gate")
	outcomes := inBackground(func() []string { return d.callWords("a unwanted raise") })
	d.awaitWaiting(callQueue, 1)

	cancel()
	if err := <-job; !errors.Is(err, context.Canceled) {
		t.Errorf("the job ended with %v", err)
	}
	d.mu.Lock()
	d.cancelled = []uint64{1}
	d.mu.Unlock()
	d.writeFile("open", "")
	d.expectOutcomes(<-outcomes, `JSON "a"`, "absent", "failed: *")
	d.awaitLog("started raise")
	if strings.Contains(d.logText(), "unwanted") {
		t.Error("the cancelled item was started")
	}
	d.expectLoads(1)
}

func TestDeployed_JobTimeoutNeverUnloads(t *testing.T) {
	d := deploy(t, "", "f = act")
	f, err := d.runJob(t.Context(), processor.CallPolicy{CallTimeout: 10 * time.Millisecond}, wordsInput("gate"))
	if err != nil || len(f.badRecords) != 1 || !strings.Contains(f.badRecords[0].Reason, "10ms") {
		t.Errorf("got %v, %v", f.badRecords, err)
	}
	d.writeFile("open", "")
	d.expectOutcomes(d.callWords("a"), `JSON "a"`)
	d.expectLoads(1)
}

func TestDeployed_JobHasOneRecordForEachValue(t *testing.T) {
	for _, test := range []struct {
		options, module, lines, want string
		badReasons                   []string
	}{
		{"", "def f(x): return eval(x)", "[1,2] None {'a':1} 'x' 2", `{"value":[1,2]} {"value":null} {"a":1} {"line":"x"} {"value":2}`, nil},
		{"python-batches", "def f(xs): return map(eval, xs)", "[1,2] None {'a':1} 'x'", `{"value":[1,2]} {"value":null} {"a":1} {"line":"x"}`, nil},
		{"python-batches", "def f(xs: 'list[bytes]'): return [x.hex() for x in xs]", "a \xff", `{"line":"61"} {"line":"ff"}`, nil},
		{"", "def f(n: int): return n + 1", "1 x 2", `{"value":2} {"value":3}`, []string{"the item is not valid JSON*"}},
	} {
		t.Run(test.module, func(t *testing.T) {
			deploy(t, test.options, test.module).expectJob(wordsInput(test.lines), test.want, test.badReasons...)
		})
	}
}
