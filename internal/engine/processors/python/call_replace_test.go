package python

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// fragileModelModule is broken by the record "X", and rejects the record "bad". Like a model that fills a GPU, it can't
// be loaded twice at once.
const fragileModelModule = modulePrologue + `
import atexit, fcntl
device = open(__file__ + ".lock", "w")
fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
atexit.register(say, "exited")
broken = False
def predict(line):
    global broken
    say("called")
    if line == "X": broken = True
    if broken: raise RuntimeError("the device is in an error state")
    if line == "bad": raise RuntimeError(time.time())
    return line
`

func fragileFunction(t *testing.T, kind string) *testFunction {
	t.Helper()
	options := &pb.PythonOptions{Threads: kind == "threads"}
	text := "parse = predict"
	switch kind {
	case "async":
		text = "import asyncio\nasync def parse(line): return predict(await asyncio.sleep(0, line))"
	case "batches":
		longtest.Skip(t)
		skipWithoutModule(t, "pyarrow")
		options = &pb.PythonOptions{Batches: true, Size: 32}
		text = "def parse(t): return {'line': [predict(line) for line in t['line'].to_pylist()]}"
	}
	f := newTestFunction(t, fragileModelModule+text, options)
	f.maxBadRecords = 1000
	return f
}

func TestBrokenProcess_FailsOnlyItsRecord(t *testing.T) {
	for _, kind := range []string{"plain", "batches"} {
		t.Run(kind, func(t *testing.T) {
			fragileFunction(t, kind).newBatchWithPolicy(processor.CallPolicy{MaxRetries: 1}).expectWords(wordsInput("a b X c d e f"), "a b c d e f")
		})
	}
}

func TestBrokenProcess_FailsFourRecordsWithoutRetries(t *testing.T) {
	fragileFunction(t, "plain").newBatchWithPolicy(processor.CallPolicy{}).expectWords(wordsInput("a X b c d e f"), "a e f").
		expectLogCount("called\n", 7).expectLogCount("loaded", 2).expectLogCount("exited", 1)
}

func TestBrokenProcess_IsReplacedForALaterBatch(t *testing.T) {
	f := fragileFunction(t, "plain")
	for _, rules := range []processor.CallPolicy{{MaxRetries: 3, ResumeAtRetry: 3}, {IsRetryOnOtherHost: true}, {ExpectsFailures: true}} {
		f.newBatchWithPolicy(processor.CallPolicy{}).expectWords(wordsInput("X"), "")
		f.newBatchWithPolicy(rules).expectWords(wordsInput("a"), "a").expectLogCount("called\n", 1)
	}
}

func TestBrokenProcess_SparesConcurrentCalls(t *testing.T) {
	longtest.Skip(t)
	for _, kind := range []string{"async", "threads"} {
		f := fragileFunction(t, kind)
		var batches sync.WaitGroup
		for _, record := range strings.Fields("a b c X d e f g h i j k l m") {
			batches.Go(func() {
				f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 2}).expectWords(wordsInput(record), strings.Trim(record, "X"))
			})
		}
		batches.Wait()
	}
}

func TestBrokenProcess_FailedReloadIsRetryable(t *testing.T) {
	f := newTestFunction(t, modulePrologue+"assert not os.path.exists(__file__)\ndef parse(line): open(__file__, 'w').read()", nil)
	b := f.newBatchWithPolicy(processor.CallPolicy{MaxRetries: 1})
	err := f.Run(t.Context(), b.stepAttempt, wordsInput("a"), b)
	if failure, ok := errors.AsType[*processor.Failure](err); !ok || failure.Class != retryable {
		t.Errorf("got %v, want a retryable failure", err)
	}
}

func TestHealthyProcess_SurvivesScatteredBadRecords(t *testing.T) {
	input := strings.Repeat("bad a a a a a bad bad a a "+strings.Repeat("a ", 29)+"bad ", 25)
	want := strings.TrimSpace(strings.Repeat("a ", 900))
	for _, kind := range []string{"plain", "async", "batches"} {
		t.Run(kind, func(t *testing.T) {
			b := fragileFunction(t, kind).newBatchWithPolicy(processor.CallPolicy{MaxRetries: 3}).expectWords(wordsInput(input), want)
			b.mu.Lock()
			defer b.mu.Unlock()
			if loads := strings.Count(b.log.String(), "loaded"); loads > 3 {
				t.Errorf("the model was loaded %d times", loads)
			}
		})
	}
}

// Whatever the first call leaves running holds a lock that the second call needs.
func TestTimeout_LeavesNothingRunning(t *testing.T) {
	longtest.Skip(t)
	const text = modulePrologue + `
import asyncio, concurrent.futures, fcntl, subprocess, threading
executor = concurrent.futures.ThreadPoolExecutor(1)
executor.submit(int).result()
def hold(fd): time.sleep(99)
%s parse(line):
    fd = os.open(__file__, os.O_CREAT)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    if line == "hang": %s
    return line
`
	for name, parts := range map[string][]any{
		"grandchild":  {"def", "subprocess.run('sleep 99; true', shell=True, stdin=fd)"},
		"new session": {"def", "subprocess.Popen(['sleep', '99'], stdin=fd, start_new_session=True).wait()"},
		"thread":      {"def", "threading.Thread(target=hold, args=[fd]).start(); hold(fd)"},
		"async child": {"async def", "subprocess.Popen(['sleep', '99'], stdin=fd); await asyncio.sleep(99)"},
		"executor":    {"async def", "await asyncio.wrap_future(executor.submit(hold, fd))"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newTestFunction(t, fmt.Sprintf(text, parts...), nil)
			f.maxBadRecords = 1
			f.newBatchWithPolicy(processor.CallPolicy{CallTimeout: time.Second}).expectWords(wordsInput("hang a"), "a")
		})
	}
}

func TestTimeout_SparesOtherCallsInItsProcess(t *testing.T) {
	longtest.Skip(t)
	f := newTestFunction(t, modulePrologue+`
import asyncio, subprocess
async def parse(line):
    if line == "hang":
        subprocess.Popen(["sleep", "99"])
        await asyncio.sleep(99)
    say("waiting")
    while not os.path.exists(__file__):
        try: await asyncio.sleep(0.01)
        except asyncio.CancelledError: pass  # outlast the other call, which has the same timeout
    return line
`, nil)
	f.maxBadRecords = 1
	f.Step.(*functionStep).timeoutGracePeriod = time.Minute
	rules := processor.CallPolicy{CallTimeout: time.Second}
	other := f.newBatchWithPolicy(rules)
	waiting := make(chan struct{})
	other.onLog = func(text string) {
		if strings.Contains(text, "waiting") {
			close(waiting)
		}
	}
	var running sync.WaitGroup
	running.Go(func() { other.expectWords(wordsInput("a"), "a") })
	<-waiting

	f.newBatchWithPolicy(rules).expectWords(wordsInput("hang"), "")
	if err := os.WriteFile(f.path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	running.Wait()
}
