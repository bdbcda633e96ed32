package python

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// modulePrologue is the start of each module in these tests. Its function `say` prints a line in a single write, even
// from threads.
const modulePrologue = `
import os, signal, sys, time
def say(*words): os.write(2, (" ".join(map(str, words)) + "\n").encode())
class BadRecord(Exception): pass
say("loaded")
`

// testBatch is one run of a step, with the given processor.CallPolicy.
type testBatch struct {
	*testFunction
	stepAttempt *processor.Attempt
	log         strings.Builder
	onLog       func(text string)
}

// newBatchWithPolicy prepares a batch with the given policy. The batch doesn't pause before retries until some retry
// has succeeded.
func (f *testFunction) newBatchWithPolicy(rules processor.CallPolicy) *testBatch {
	b := &testBatch{testFunction: &testFunction{Step: f.Step, t: f.t, path: f.path, maxBadRecords: f.maxBadRecords}, onLog: func(string) {}}
	rules.InstantFailures = new(processor.InstantFailures)
	for kind := range 20 {
		rules.InstantFailures.Add(fmt.Sprint(kind), time.Now().Add(time.Hour))
	}
	b.stepAttempt = b.newAttempt()
	b.stepAttempt.Calls, b.stepAttempt.MaySkipBadRecords, b.stepAttempt.IsSplittable = processor.NewCallTracker(rules), f.maxBadRecords > 0, true
	var lastLine []byte // onLog gets single lines, however the pipe has joined or cut them
	b.stepAttempt.Log = func(text []byte) {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.log.Write(text)
		for _, c := range text {
			if lastLine = append(lastLine, c); c == '\n' {
				b.onLog(string(lastLine))
				lastLine = nil
			}
		}
	}
	return b
}

// wordsInput returns an input with a line for each word.
func wordsInput(text string) processor.Input { return linesInput(strings.ReplaceAll(text, " ", "\n")) }

// expectWords runs the batch, and checks that its output lines are the space-separated words in want.
func (b *testBatch) expectWords(in processor.Input, want string) *testBatch {
	b.t.Helper()
	err := b.Run(b.t.Context(), b.stepAttempt, in, b)
	got := strings.TrimSpace(strings.NewReplacer(`{"line":"`, "", "\"}\n", " ").Replace(b.out.String()))
	if err != nil || got != want {
		b.t.Errorf("got  %.200q\nwant %.200q\nerror: %v\n%s", got, want, err, failureDetail(err))
	}
	return b
}

func (b *testBatch) expectLogCount(text string, times int) *testBatch {
	b.t.Helper()
	b.mu.Lock()
	defer b.mu.Unlock()
	if n := strings.Count(b.log.String(), text); n != times {
		b.t.Errorf("the log has %q %d times, want %d:\n%.2000s", text, n, times, &b.log)
	}
	return b
}

func (b *testBatch) expectRepeatedCount(want int64) *testBatch {
	b.t.Helper()
	if got := b.stepAttempt.Calls.Report().RepeatedRecords; got != want {
		b.t.Errorf("%d records were repeated, want %d", got, want)
	}
	return b
}

// expectStoppedAt checks the position at which the batch stopped, and that only the records before that position were
// counted as read.
func (b *testBatch) expectStoppedAt(index, offset int64, failure string) *testBatch {
	b.t.Helper()
	r, want := b.stepAttempt.Calls.Report(), processor.RecordPosition{Index: index, File: "a.txt", Offset: offset}
	if r.FirstUnfinished == nil || *r.FirstUnfinished != want || b.recordsRead != index {
		b.t.Errorf("stopped at %v after %d records, want %v", r.FirstUnfinished, b.recordsRead, want)
	}
	if (r.Failure == nil) != (failure == "") || r.Failure != nil && !strings.Contains(r.Failure.Error(), failure) {
		b.t.Errorf("the failure is %v, want %q", r.Failure, failure)
	}
	return b
}

func TestRetry_RepeatsOnlyFailedCall(t *testing.T) {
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
			f := newTestFunction(t, modulePrologue+text, &pb.PythonOptions{Threads: name == "threads"})
			f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 2, MayEndEarly: true}).expectWords(wordsInput("a b once c d never \xff e"), "a b once c d").
				expectStoppedAt(5, 113, "OSError: 429").expectRepeatedCount(2).expectLogCount("call\n", 9).expectLogCount("loaded", 1).expectLogCount("Traceback", 1)

			f.maxBadRecords = 2
			b, permits := f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 1}), 0
			b.stepAttempt.WaitForRateLimit = func(context.Context) error { permits++; return nil }
			b.expectWords(wordsInput("a never \xff b c"), "a b c").expectLogCount("loaded", 0).expectLogCount("Traceback", 0)
			if permits != 5 || b.recordsRead != 5 || len(b.badRecords) != 2 || string(b.badRecords[0].Record) != "never" {
				t.Errorf("%d permits, %d records, bad: %v", permits, b.recordsRead, b.badRecords)
			}
		})
	}
}

func TestRetry_ReceivesUnmodifiedRecord(t *testing.T) {
	f := newTestFunction(t, "calls = []\ndef parse(r):\n    calls.append(r.pop('n'))\n    return str(calls[1])", nil)
	f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 2}).expectWords(tableInput(t, `[{"n": 7}]`, nullableField("n", arrow.PrimitiveTypes.Int64)), "7")
}

func TestSlowCall_IsReportedAndEndsBatch(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	f := newTestFunction(t, modulePrologue+`
def parse(line):
    while line == "slow" and not os.path.exists(__file__): time.sleep(0.01)
    return None if line == "f" else line
`, nil)
	b := f.newBatchWithPolicy(processor.CallPolicy{MayEndEarly: true, BatchTimeBudget: processor.SlowCallThreshold})
	f.Step.(*functionStep).recordsPerRequest.Store(maxBlockRecords)
	shown := make(chan string, 1)
	go func() {
		for tick := time.Tick(10 * time.Millisecond); b.stepAttempt.Calls.Report().SlowRecord == "" && t.Context().Err() == nil; {
			<-tick
		}
		shown <- b.stepAttempt.Calls.Report().SlowRecord
		os.WriteFile(f.path, nil, 0o600)
	}()
	if b.expectWords(wordsInput(strings.Repeat("f ", 3000)+"slow slow \xff"), "slow").expectStoppedAt(3001, 6105, ""); t.Failed() {
		return
	}
	if got, r := <-shown, b.stepAttempt.Calls.Report(); got != "slow in a.txt at offset 6100" || r.SlowRecord != "" || r.StartupTime == 0 {
		t.Errorf("the slow record is %q; %+v", got, r)
	}
}

func TestTimeout_AppliesToEachCall(t *testing.T) {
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
				f := newTestFunction(t, modulePrologue+test.text, &pb.PythonOptions{Threads: name == "threads"})
				if f.maxBadRecords = 1; test.loads > 1 {
					f.Step.(*functionStep).timeoutGracePeriod = 100 * time.Millisecond
				}
				b := f.newBatchWithPolicy(processor.CallPolicy{CallTimeout: time.Second}).expectWords(wordsInput("a b hang c"), "a b c").expectLogCount("loaded", test.loads)
				if len(b.badRecords) != 1 || b.badRecords[0].Offset != 104 || !strings.Contains(b.badRecords[0].Reason, "longer than the 1s allowed") {
					t.Errorf("the bad records are %v", b.badRecords)
				}
			})
		})
	}
}

func TestFailure_BlamesItsOwnRecordIfItCannotBeReported(t *testing.T) {
	f := newTestFunction(t, modulePrologue+`
class Deadly(Exception):
    def __str__(self): os._exit(9)
def parse(line):
    if line == "fail": raise Deadly()
    return line
`, nil)
	f.maxBadRecords = 1
	f.Step.(*functionStep).recordsPerRequest.Store(maxBlockRecords)
	b := f.newBatchWithPolicy(processor.CallPolicy{}).expectWords(wordsInput("a b fail c"), "a b c")
	if len(b.badRecords) != 1 || b.badRecords[0].Offset != 104 {
		t.Errorf("the bad records are %v", b.badRecords)
	}
}

func TestCrash_DoesNotRepeatFinishedSlowCall(t *testing.T) {
	f := newTestFunction(t, modulePrologue+`
def parse(line):
    say("call", line)
    if line == "slow": time.sleep(0.05)
    if line == "crash": os._exit(9)
    return line
`, nil)
	f.Step.(*functionStep).recordsPerRequest.Store(maxBlockRecords)
	f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 1, MayEndEarly: true}).expectWords(wordsInput("a slow b c crash d e f"), "a slow b c").
		expectStoppedAt(4, 111, "exited with status 9").expectLogCount("call a", 1).expectLogCount("call slow", 1).expectLogCount("\ncall crash", 2).expectLogCount("call d", 0)
}

func TestCancellation_SendsSIGTERM(t *testing.T) {
	f := newTestFunction(t, modulePrologue+`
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
	b := f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 3})
	b.onLog = func(text string) {
		if text == "started\n" {
			cancel()
		}
	}
	if err := f.Run(ctx, b.stepAttempt, wordsInput("x"), b); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	b.expectLogCount("cleaned up", 1)
}

// hookedOutput is an output that calls a function before each write.
type hookedOutput struct {
	*testBatch
	beforeWrite func()
}

func (h hookedOutput) Write(p []byte) (int, error) {
	h.beforeWrite()
	return h.testBatch.Write(p)
}

func TestResults_AreWrittenBeforeNextCallEnds(t *testing.T) {
	f := newTestFunction(t, modulePrologue+"def parse(line):\n    while line == 'b' and not os.path.exists(__file__): time.sleep(0.01)\n    return line", nil)
	b := f.newBatchWithPolicy(processor.CallPolicy{CallTimeout: time.Minute})
	if err := f.Run(t.Context(), b.stepAttempt, wordsInput("a b"), hookedOutput{b, func() { os.WriteFile(f.path, nil, 0o600) }}); err != nil {
		t.Error(err)
	}
}

// Calls for the record "meet" return only when 100 of them are running in one process.
func TestSharedProcess_RunsBatchesConcurrently(t *testing.T) {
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
		f := newTestFunction(t, modulePrologue+text, &pb.PythonOptions{Threads: threads, Args: map[string]string{"n": "100"}})
		rules := processor.CallPolicy{CallTimeout: time.Minute}
		var all sync.WaitGroup
		first, hanging, cancelled := f.newBatchWithPolicy(rules), make(chan bool), make(chan error)
		first.onLog = func(text string) {
			if text == "hanging\n" {
				close(hanging)
			}
		}
		ctx, cancel := context.WithCancel(t.Context())
		go func() { cancelled <- f.Run(ctx, first.stepAttempt, wordsInput("hang"), first) }()
		<-hanging
		for range 99 {
			all.Go(func() {
				f.newBatchWithPolicy(rules).expectWords(wordsInput("a meet b"), "a meet b").expectLogCount("loaded", 0)
			})
		}
		// While one batch's output blocks, another is cancelled, and all others finish.
		blocked := f.newBatchWithPolicy(rules)
		err := f.Run(t.Context(), blocked.stepAttempt, wordsInput("big big"), hookedOutput{blocked, sync.OnceFunc(func() {
			if cancel(); !errors.Is(<-cancelled, context.Canceled) {
				t.Error("the first batch was not cancelled")
			}
			f.newBatchWithPolicy(rules).expectWords(wordsInput("meet"), "meet")
			all.Wait()
		})})
		if cancel(); err != nil {
			t.Error(err)
		}
	}
}

func TestSharedProcess_CrashFailsOnlyCausingRecord(t *testing.T) {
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
		f := newTestFunction(t, modulePrologue+text, nil)
		f.maxBadRecords = 1
		rules := processor.CallPolicy{MaxRetries: retries, MayEndEarly: true}
		var other sync.WaitGroup
		other.Go(func() { f.newBatchWithPolicy(rules).expectWords(wordsInput("good"), "good") })
		f.newBatchWithPolicy(rules).expectWords(wordsInput("crash"), "").expectStoppedAt(0, 100, "status 9")
		other.Wait()
	}
}

func TestModule_PassesArgsToFunctionsAndClasses(t *testing.T) {
	for name, text := range map[string]string{
		"f":   "def f(line, n, s): return line * n + s",
		"C":   "class C:\n  def __init__(self, n, s): self.n, self.s = n, s; say('made')\n  def __call__(self, line): return line * self.n + self.s",
		"C.m": "class C:\n  def __init__(self, n, s): self.n, self.s = n, s; say('made')\n  def m(self, line): return line * self.n + self.s",
		"C.s": "class C:\n  @staticmethod\n  def s(line, n, s): return line * n + s",
	} {
		f := newTestFunction(t, modulePrologue+text, &pb.PythonOptions{Args: map[string]string{"n": "2", "s": "x"}})
		f.Step.(*functionStep).functionName = name
		f.newBatchWithPolicy(processor.CallPolicy{}).expectWords(wordsInput("a b"), "aax bbx").expectLogCount("made", strings.Count(text, "made"))
	}
}

func TestModule_ImportsOwnPackage(t *testing.T) {
	f, pkg := newTestFunction(t, "from pkg.util import K\ndef parse(line): return K", nil), filepath.Join(t.TempDir(), "pkg")
	if err := errors.Join(os.Mkdir(pkg, 0o700), os.WriteFile(pkg+"/util.py", []byte("K = 'k'"), 0o600)); err != nil {
		t.Fatal(err)
	}
	f.Step.(*functionStep).modulePath = pkg + "/job.py"
	f.newBatchWithPolicy(processor.CallPolicy{}).expectWords(wordsInput("a"), "k")
}

// joinLinesModule is a module with a batch function that returns one line for each call.
const joinLinesModule = modulePrologue + `
def parse(t):
    import pyarrow as pa
    text = "".join(t["line"].to_pylist())
    say("call", text)
    yield pa.table({"line": [text]})
    if "B" in text: raise BadRecord("bad")
    if "F" in text: raise OSError("failed")
`

func TestBatchFunction_HonorsSizeAndBisectsOnFailure(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	f := newTestFunction(t, joinLinesModule, &pb.PythonOptions{Batches: true, Size: 4})
	f.maxBadRecords = 2
	rules := processor.CallPolicy{MaxRetries: 2, MayEndEarly: true}
	files := wordsInput("a b c")
	files.Parts = append(files.Parts, wordsInput("d e f g h i").Parts...)
	f.newBatchWithPolicy(rules).expectWords(files, "abcd efgh i").expectLogCount("loaded", 1)
	b := f.newBatchWithPolicy(rules).expectWords(wordsInput("a b B d e"), "ab d e").expectLogCount("call B\n", 1).expectLogCount("loaded", 0).expectRepeatedCount(4)
	if len(b.badRecords) != 1 || b.badRecords[0].Offset != 104 || string(b.badRecords[0].Record) != "B" {
		t.Errorf("the bad records are %v", b.badRecords)
	}
	f.newBatchWithPolicy(rules).expectWords(wordsInput("a \xff b F \xff d"), "ab").expectStoppedAt(3, 106, "OSError").expectLogCount("call F\n", 3).expectLogCount("loaded", 0)
	f.newBatchWithPolicy(processor.CallPolicy{MayEndEarly: true, BatchTimeBudget: 1}).expectWords(wordsInput("a b c d e"), "abcd").expectStoppedAt(4, 108, "")

	// With Size 0 and Divisible false, the function gets each batch whole, as when the user fixes the batch
	// boundaries.
	f.Step.(*functionStep).options.Size = 0
	b = f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 2})
	b.stepAttempt.IsSplittable = false
	b.expectWords(wordsInput("a b F d"), "ab d").expectLogCount("call abFd", 3)
	b = f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 2})
	b.stepAttempt.IsSplittable, b.stepAttempt.MaySkipBadRecords = false, false
	if failure, ok := errors.AsType[*processor.Failure](f.Run(t.Context(), b.stepAttempt, wordsInput("a F"), b)); !ok || failure.Class != fatal {
		t.Errorf("got %v", failure)
	}
	b.expectLogCount("call a", 3)
}

func TestBatchFunction_IgnoresFailureOnEmptyBatch(t *testing.T) {
	skipWithoutModule(t, "pyarrow")
	f := newTestFunction(t, modulePrologue+"def parse(t): say('called'); raise ValueError('no samples')", &pb.PythonOptions{Batches: true})
	for position, calls := range []int{1, 0} {
		b := f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 3, MayEndEarly: true, BatchTimeBudget: time.Second})
		b.stepAttempt.StartPosition = int64(position)
		b.expectWords(wordsInput(""), "").expectLogCount("called", calls)
	}
}

func TestOverdueBatch_ContinuesWithoutSplitPoint(t *testing.T) {
	f := newTestFunction(t, "def parse(line): return str(int(line))", nil)
	f.maxBadRecords = 1
	rules := processor.CallPolicy{MayEndEarly: true, BatchTimeBudget: time.Nanosecond, CanSplitBefore: func(processor.RecordPosition) bool { return false }}
	f.newBatchWithPolicy(rules).expectWords(wordsInput("1 2 x 3"), "1 2 3")
}

func TestBatchFunction_ReceivesNumpyAndPandas(t *testing.T) {
	longtest.Skip(t)
	skipWithoutModule(t, "pyarrow")
	skipWithoutModule(t, "pandas")
	in := tableInput(t, `[{"n": 1, "v": [1, 2]}, {"n": null, "v": [3, 4]}, {"n": 3, "v": [5, 6]}]`,
		nullableField("n", arrow.PrimitiveTypes.Int64), nullableField("v", arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Float32)))
	newTestFunction(t, "import pyarrow as pa\nasync def parse(b):\n    b['v'] *= 2\n    return pa.table({'line': [str(b['v'].tolist())]})",
		&pb.PythonOptions{Batches: true, Size: 2, Format: pb.PythonFormat_PYTHON_FORMAT_NUMPY}).
		newBatchWithPolicy(processor.CallPolicy{}).expectWords(in, "[[2.0, 4.0], [6.0, 8.0]] [[10.0, 12.0]]")
	newTestFunction(t, "def parse(frame): return frame[frame.n > 1][['n']]", &pb.PythonOptions{Batches: true, Size: 2, Format: pb.PythonFormat_PYTHON_FORMAT_PANDAS}).
		expectOutput(in, "{\"n\":3}\n")
}
