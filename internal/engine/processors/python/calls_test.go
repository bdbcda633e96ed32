package python

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// prologue is the start of each module in these tests. Its function `say` prints a line in a single write, even
// from threads.
const prologue = `
import os, signal, sys, time
def say(*words): os.write(2, (" ".join(map(str, words)) + "\n").encode())
class BadRecord(Exception): pass
say("loaded")
`

// batch is one run of a step, with the given processor.CallRules.
type batch struct {
	*call
	a     *processor.Attempt
	log   strings.Builder
	onLog func(text string)
}

// under prepares a batch with the given rules. The batch doesn't pause before retries until some retry has
// succeeded.
func (c *call) under(rules processor.CallRules) *batch {
	b := &batch{call: &call{Step: c.Step, t: c.t, path: c.path, most: c.most}, onLog: func(string) {}}
	rules.Futile = new(atomic.Int64)
	rules.Futile.Store(20)
	b.a = b.attempt()
	b.a.Calls, b.a.MaySkip, b.a.Divisible = processor.NewCalls(rules), c.most > 0, true
	b.a.Log = func(text []byte) {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.log.Write(text)
		b.onLog(string(text))
	}
	return b
}

// words returns an input with a line for each word.
func words(text string) processor.Input { return lines(strings.ReplaceAll(text, " ", "\n")) }

// yields runs the batch, and checks that its output lines are the space-separated words in want.
func (b *batch) yields(in processor.Input, want string) *batch {
	b.t.Helper()
	err := b.Run(b.t.Context(), b.a, in, b)
	got := strings.TrimSpace(strings.NewReplacer(`{"line":"`, "", "\"}\n", " ").Replace(b.out.String()))
	if err != nil || got != want {
		b.t.Errorf("got  %.200q\nwant %.200q\nerror: %v\n%s", got, want, err, detail(err))
	}
	return b
}

func (b *batch) logged(text string, times int) *batch {
	b.t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	if n := strings.Count(b.log.String(), text); n != times {
		b.t.Errorf("the log has %q %d times, want %d:\n%.2000s", text, n, times, &b.log)
	}
	return b
}

func (b *batch) repeated(want int64) *batch {
	b.t.Helper()
	if got := b.a.Calls.Report().Repeated; got != want {
		b.t.Errorf("%d records were repeated, want %d", got, want)
	}
	return b
}

// stopped checks the position at which the batch stopped, and that only the records before that position were
// counted as read.
func (b *batch) stopped(index, offset int64, failure string) *batch {
	b.t.Helper()
	r, want := b.a.Calls.Report(), processor.Mark{Index: index, File: "a.txt", Offset: offset}
	if r.Stop == nil || *r.Stop != want || b.read != index {
		b.t.Errorf("stopped at %v after %d records, want %v", r.Stop, b.read, want)
	}
	if (r.Failure == nil) != (failure == "") || r.Failure != nil && !strings.Contains(r.Failure.Error(), failure) {
		b.t.Errorf("the failure is %v, want %q", r.Failure, failure)
	}
	return b
}

func TestOnlyTheFailedCallIsRepeated(t *testing.T) {
	longtest.Skip(t)
	const body = `(line):
    say("call")
    yield line
    if line == "never" or line.startswith("once") and line not in seen:
        seen.add(line)
        raise OSError("429")
seen = set()
`
	for name, text := range map[string]string{
		"plain": "def parse" + body, "threads": "def parse" + body, "async": "async def parse" + body,
		"undetected async": "async def other" + body + "parse = other",
	} {
		t.Run(name, func(t *testing.T) {
			f := module(t, prologue+text, &pb.PythonOptions{Threads: name == "threads"})
			f.under(processor.CallRules{Retries: 2, MayStop: true}).yields(words("a b once c d never \xff e"), "a b once c d").
				stopped(5, 113, "OSError: 429").repeated(2).logged("call\n", 9).logged("loaded", 1).logged("Traceback", 1)

			f.most = 2
			b, permits := f.under(processor.CallRules{Retries: 1}), 0
			b.a.Permit = func(context.Context) error { permits++; return nil }
			b.yields(words("a never \xff b c"), "a b c").logged("loaded", 0).logged("Traceback", 0)
			if permits != 5 || b.read != 5 || len(b.bad) != 2 || string(b.bad[0].Record) != "never" {
				t.Errorf("%d permits, %d records, bad: %v", permits, b.read, b.bad)
			}
		})
	}
}

func TestARetryGetsTheOriginalRecord(t *testing.T) {
	f := module(t, "calls = []\ndef parse(r):\n    calls.append(r.pop('n'))\n    return str(calls[1])", nil)
	f.under(processor.CallRules{Retries: 2}).yields(table(t, `[{"n": 7}]`, field("n", arrow.PrimitiveTypes.Int64)), "7")
}

func TestASlowRecordIsShownAndEndsItsBatch(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	f := module(t, prologue+`
def parse(line):
    while line == "slow" and not os.path.exists(__file__): time.sleep(0.01)
    return None if line == "f" else line
`, nil)
	b := f.under(processor.CallRules{MayStop: true, For: processor.SlowCall})
	f.Step.(*function).pace.Store(blockRecords)
	shown := make(chan string, 1)
	go func() {
		for tick := time.Tick(10 * time.Millisecond); b.a.Calls.Report().SlowRecord == "" && t.Context().Err() == nil; {
			<-tick
		}
		shown <- b.a.Calls.Report().SlowRecord
		os.WriteFile(f.path, nil, 0o600)
	}()
	if b.yields(words(strings.Repeat("f ", 3000)+"slow slow \xff"), "slow").stopped(3001, 6105, ""); t.Failed() {
		return
	}
	if got, r := <-shown, b.a.Calls.Report(); got != "slow in a.txt at offset 6100" || r.SlowRecord != "" || r.Loading == 0 {
		t.Errorf("the slow record is %q; %+v", got, r)
	}
}

func TestTimeoutsLimitEachCall(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	const plain = "def parse(line):\n    if line == 'hang': time.sleep(999)\n    return line\n"
	const async = "(line):\n    if line == 'hang': await asyncio.sleep(999)\n    return line\nimport asyncio\n"
	var all sync.WaitGroup
	defer all.Wait()
	for name, test := range map[string]struct {
		text  string
		loads int
	}{
		"plain": {plain, 1}, "async": {"async def parse" + async, 1}, "undetected async": {"async def f" + async + "parse = f", 1},
		"threads": {plain, 2}, "blocked loop": {"async " + plain, 2},
		"ignored": {plain + "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])", 2},
	} {
		all.Go(func() {
			t.Run(name, func(t *testing.T) {
				f := module(t, prologue+test.text, &pb.PythonOptions{Threads: name == "threads"})
				if f.most = 1; test.loads > 1 {
					f.Step.(*function).grace = 100 * time.Millisecond
				}
				b := f.under(processor.CallRules{Timeout: time.Second}).yields(words("a b hang c"), "a b c").logged("loaded", test.loads)
				if len(b.bad) != 1 || b.bad[0].Offset != 104 || !strings.Contains(b.bad[0].Reason, "longer than the 1s allowed") {
					t.Errorf("the bad records are %v", b.bad)
				}
			})
		})
	}
}

func TestACrashRepeatsNoSlowCall(t *testing.T) {
	f := module(t, prologue+`
def parse(line):
    say("call", line)
    if line == "slow": time.sleep(0.05)
    if line == "crash": os._exit(9)
    return line
`, nil)
	f.Step.(*function).pace.Store(blockRecords)
	f.under(processor.CallRules{Retries: 1, MayStop: true}).yields(words("a slow b c crash d e f"), "a slow b c").
		stopped(4, 111, "exited with status 9").logged("call a", 1).logged("call slow", 1).logged("\ncall crash", 2).logged("call d", 0)
}

func TestCancellationSendsSIGTERM(t *testing.T) {
	f := module(t, prologue+`
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
def parse(line):
    try:
        print("started")
        while True: time.sleep(0.01)
    finally:
        print("cleaned up")
`, nil)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	b := f.under(processor.CallRules{Retries: 3})
	b.onLog = func(text string) {
		if text == "started\n" {
			cancel()
		}
	}
	if err := f.Run(ctx, b.a, words("x"), b); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	b.logged("cleaned up", 1)
}

// hooked is an output that calls a function before each write.
type hooked struct {
	*batch
	before func()
}

func (h hooked) Write(p []byte) (int, error) {
	h.before()
	return h.batch.Write(p)
}

func TestResultsMoveOnBeforeTheNextCallEnds(t *testing.T) {
	f := module(t, prologue+"def parse(line):\n    while line == 'b' and not os.path.exists(__file__): time.sleep(0.01)\n    return line", nil)
	b := f.under(processor.CallRules{Timeout: time.Minute})
	if err := f.Run(t.Context(), b.a, words("a b"), hooked{b, func() { os.WriteFile(f.path, nil, 0o600) }}); err != nil {
		t.Error(err)
	}
}

// Calls for the record "meet" return only when 100 of them are running in one process.
func TestBatchesShareAProcess(t *testing.T) {
	longtest.Skip(t)
	const text = `
import asyncio
class parse:
    def __init__(self, n): self.n, self.met = n, []
    %s __call__(self, line):
        if line == "meet": self.met.append(1)
        if line == "hang": say("hanging")
        while line == "hang" or line == "meet" and len(self.met) < self.n: %s.sleep(0.02)
        return line * 1000000 if line == "big" else line
`
	for threads, text := range map[bool]string{false: fmt.Sprintf(text, "async def", "await asyncio"), true: fmt.Sprintf(text, "def", "time")} {
		f := module(t, prologue+text, &pb.PythonOptions{Threads: threads, Args: map[string]string{"n": "100"}})
		rules := processor.CallRules{Timeout: time.Minute}
		var all sync.WaitGroup
		first, hanging, cancelled := f.under(rules), make(chan bool), make(chan error)
		first.onLog = func(text string) {
			if text == "hanging\n" {
				close(hanging)
			}
		}
		ctx, cancel := context.WithCancel(t.Context())
		go func() { cancelled <- f.Run(ctx, first.a, words("hang"), first) }()
		<-hanging
		for range 99 {
			all.Go(func() { f.under(rules).yields(words("a meet b"), "a meet b").logged("loaded", 0) })
		}
		// While one batch's output blocks, another is cancelled, and all others finish.
		blocked := f.under(rules)
		err := f.Run(t.Context(), blocked.a, words("big big"), hooked{blocked, sync.OnceFunc(func() {
			if cancel(); !errors.Is(<-cancelled, context.Canceled) {
				t.Error("the first batch was not cancelled")
			}
			f.under(rules).yields(words("meet"), "meet")
			all.Wait()
		})})
		if cancel(); err != nil {
			t.Error(err)
		}
	}
}

func TestACrashOfASharedProcessBlamesItsRecord(t *testing.T) {
	longtest.Skip(t)
	const text = `
import asyncio
calls, again = [], os.path.exists(__file__)
open(__file__, "w")
async def parse(line):
    calls.append(line)
    while len(calls) < 2 and not again: await asyncio.sleep(0.01)
    await asyncio.sleep(0.05)
    if "crash" in calls: os._exit(9)
    return line
`
	for retries := range 2 {
		f := module(t, prologue+text, nil)
		f.most = 1
		rules := processor.CallRules{Retries: retries, MayStop: true}
		var other sync.WaitGroup
		other.Go(func() { f.under(rules).yields(words("good"), "good") })
		f.under(rules).yields(words("crash"), "").stopped(0, 100, "status 9")
		other.Wait()
	}
}

func TestClassesAndArguments(t *testing.T) {
	for name, text := range map[string]string{
		"f":   "def f(line, n, s): return line * n + s",
		"C":   "class C:\n  def __init__(self, n, s): self.n, self.s = n, s; say('made')\n  def __call__(self, line): return line * self.n + self.s",
		"C.m": "class C:\n  def __init__(self, n, s): self.n, self.s = n, s; say('made')\n  def m(self, line): return line * self.n + self.s",
		"C.s": "class C:\n  @staticmethod\n  def s(line, n, s): return line * n + s",
	} {
		f := module(t, prologue+text, &pb.PythonOptions{Args: map[string]string{"n": "2", "s": "x"}})
		f.Step.(*function).name = name
		f.under(processor.CallRules{}).yields(words("a b"), "aax bbx").logged("made", strings.Count(text, "made"))
	}
}

func TestAModuleImportsItsPackage(t *testing.T) {
	f, pkg := module(t, "from pkg.util import K\ndef parse(line): return K", nil), filepath.Join(t.TempDir(), "pkg")
	if err := errors.Join(os.Mkdir(pkg, 0o700), os.WriteFile(pkg+"/util.py", []byte("K = 'k'"), 0o600)); err != nil {
		t.Fatal(err)
	}
	f.Step.(*function).path = pkg + "/job.py"
	f.under(processor.CallRules{}).yields(words("a"), "k")
}

// joining is a module with a batch function that returns one line for each call.
const joining = prologue + `
def parse(t):
    import pyarrow as pa
    text = "".join(t["line"].to_pylist())
    say("call", text)
    yield pa.table({"line": [text]})
    if "B" in text: raise BadRecord("bad")
    if "F" in text: raise OSError("failed")
`

func TestBatchesHaveTheirSizeAndAreHalved(t *testing.T) {
	longtest.Skip(t)
	needs(t, "pyarrow")
	f := module(t, joining, &pb.PythonOptions{Batches: true, Size: 4})
	f.most = 2
	rules := processor.CallRules{Retries: 2, MayStop: true}
	files := words("a b c")
	files.Parts = append(files.Parts, words("d e f g h i").Parts...)
	f.under(rules).yields(files, "abcd efgh i").logged("loaded", 1)
	b := f.under(rules).yields(words("a b B d e"), "ab d e").logged("call B\n", 1).logged("loaded", 0).repeated(4)
	if len(b.bad) != 1 || b.bad[0].Offset != 104 || string(b.bad[0].Record) != "B" {
		t.Errorf("the bad records are %v", b.bad)
	}
	f.under(rules).yields(words("a \xff b F \xff d"), "ab").stopped(3, 106, "OSError").logged("call F\n", 3).logged("loaded", 0)
	f.under(processor.CallRules{MayStop: true, For: 1}).yields(words("a b c d e"), "abcd").stopped(4, 108, "")

	// With Size 0 and Divisible false, the function gets each batch whole, as when the user fixes the batch
	// boundaries.
	f.Step.(*function).options.Size = 0
	b = f.under(processor.CallRules{Retries: 2})
	b.a.Divisible = false
	b.yields(words("a b F d"), "ab d").logged("call abFd", 3)
	b = f.under(processor.CallRules{Retries: 2})
	b.a.Divisible, b.a.MaySkip = false, false
	if failure, ok := errors.AsType[*processor.Failure](f.Run(t.Context(), b.a, words("a F"), b)); !ok || failure.Class != fatal {
		t.Errorf("got %v", failure)
	}
	b.logged("call a", 3)
}

func TestABatchThatIsEmptyByChanceFailsNothing(t *testing.T) {
	needs(t, "pyarrow")
	f := module(t, prologue+"def parse(t): say('called'); raise ValueError('no samples')", &pb.PythonOptions{Batches: true})
	for position, calls := range []int{1, 0} {
		b := f.under(processor.CallRules{Retries: 3, MayStop: true, For: time.Second})
		b.a.Position = int64(position)
		b.yields(words(""), "").logged("called", calls)
	}
}

func TestABatchContinuesWhereItCantStop(t *testing.T) {
	f := module(t, "def parse(line): return str(int(line))", nil)
	f.most = 1
	rules := processor.CallRules{MayStop: true, For: time.Nanosecond, Locate: func(processor.Mark) bool { return false }}
	f.under(rules).yields(words("1 2 x 3"), "1 2 3")
}

func TestFormatsOfBatches(t *testing.T) {
	longtest.Skip(t)
	needs(t, "pyarrow")
	needs(t, "pandas")
	in := table(t, `[{"n": 1, "v": [1, 2]}, {"n": null, "v": [3, 4]}, {"n": 3, "v": [5, 6]}]`,
		field("n", arrow.PrimitiveTypes.Int64), field("v", arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Float32)))
	module(t, "import pyarrow as pa\nasync def parse(b):\n    b['v'] *= 2\n    return pa.table({'line': [str(b['v'].tolist())]})",
		&pb.PythonOptions{Batches: true, Size: 2, Format: pb.PythonFormat_PYTHON_FORMAT_NUMPY}).
		under(processor.CallRules{}).yields(in, "[[2.0, 4.0], [6.0, 8.0]] [[10.0, 12.0]]")
	module(t, "def parse(frame): return frame[frame.n > 1][['n']]", &pb.PythonOptions{Batches: true, Size: 2, Format: pb.PythonFormat_PYTHON_FORMAT_PANDAS}).
		gives(in, "{\"n\":3}\n")
}
