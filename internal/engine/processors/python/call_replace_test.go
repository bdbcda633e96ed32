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

// fragileModel is broken by the record "X", and rejects the record "bad". Like a model that fills a GPU, it can't be
// loaded twice at once.
const fragileModel = prologue + `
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

func fragileFunction(t *testing.T, kind string) *call {
	t.Helper()
	options := &pb.PythonOptions{Threads: kind == "threads"}
	text := "parse = predict"
	switch kind {
	case "async":
		text = "import asyncio\nasync def parse(line): return predict(await asyncio.sleep(0, line))"
	case "batches":
		longtest.Skip(t)
		needs(t, "pyarrow")
		options = &pb.PythonOptions{Batches: true, Size: 32}
		text = "def parse(t): return {'line': [predict(line) for line in t['line'].to_pylist()]}"
	}
	f := module(t, fragileModel+text, options)
	f.most = 1000
	return f
}

func TestBrokenProcess_FailsOnlyItsRecord(t *testing.T) {
	for _, kind := range []string{"plain", "batches"} {
		t.Run(kind, func(t *testing.T) {
			fragileFunction(t, kind).under(processor.CallRules{Retries: 1}).yields(words("a b X c d e f"), "a b c d e f")
		})
	}
}

func TestBrokenProcess_FailsFourRecordsWithoutRetries(t *testing.T) {
	fragileFunction(t, "plain").under(processor.CallRules{}).yields(words("a X b c d e f"), "a e f").
		logged("called\n", 7).logged("loaded", 2).logged("exited", 1)
}

func TestBrokenProcess_IsReplacedForALaterBatch(t *testing.T) {
	f := fragileFunction(t, "plain")
	for _, rules := range []processor.CallRules{{Retries: 3, FirstRetry: 3}, {IsExtraAttempt: true}, {Probes: true}} {
		f.under(processor.CallRules{}).yields(words("X"), "")
		f.under(rules).yields(words("a"), "a").logged("called\n", 1)
	}
}

func TestBrokenProcess_SparesConcurrentCalls(t *testing.T) {
	longtest.Skip(t)
	for _, kind := range []string{"async", "threads"} {
		f := fragileFunction(t, kind)
		var batches sync.WaitGroup
		for _, record := range strings.Fields("a b c X d e f g h i j k l m") {
			batches.Go(func() { f.under(processor.CallRules{Retries: 2}).yields(words(record), strings.Trim(record, "X")) })
		}
		batches.Wait()
	}
}

func TestBrokenProcess_FailedReloadIsRetryable(t *testing.T) {
	f := module(t, prologue+"assert not os.path.exists(__file__)\ndef parse(line): open(__file__, 'w').read()", nil)
	b := f.under(processor.CallRules{Retries: 1})
	err := f.Run(t.Context(), b.a, words("a"), b)
	if failure, ok := errors.AsType[*processor.Failure](err); !ok || failure.Class != retryable {
		t.Errorf("got %v, want a retryable failure", err)
	}
}

func TestHealthyProcess_SurvivesScatteredBadRecords(t *testing.T) {
	input := strings.Repeat("bad a a a a a bad bad a a "+strings.Repeat("a ", 29)+"bad ", 25)
	want := strings.TrimSpace(strings.Repeat("a ", 900))
	for _, kind := range []string{"plain", "async", "batches"} {
		t.Run(kind, func(t *testing.T) {
			b := fragileFunction(t, kind).under(processor.CallRules{Retries: 3}).yields(words(input), want)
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
	const text = prologue + `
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
			f := module(t, fmt.Sprintf(text, parts...), nil)
			f.most = 1
			f.under(processor.CallRules{Timeout: time.Second}).yields(words("hang a"), "a")
		})
	}
}

func TestTimeout_SparesOtherCallsInItsProcess(t *testing.T) {
	longtest.Skip(t)
	f := module(t, prologue+`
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
	f.most = 1
	f.Step.(*function).grace = time.Minute
	rules := processor.CallRules{Timeout: time.Second}
	other := f.under(rules)
	waiting := make(chan struct{})
	other.onLog = func(text string) {
		if strings.Contains(text, "waiting") {
			close(waiting)
		}
	}
	var running sync.WaitGroup
	running.Go(func() { other.yields(words("a"), "a") })
	<-waiting

	f.under(rules).yields(words("hang"), "")
	if err := os.WriteFile(f.path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	running.Wait()
}
