package python

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestException_ReportsRecordAndTraceback(t *testing.T) {
	f := newTestFunction(t, `
def clean(record):
    return {"n": int(record)}

def parse(record):
    print("working on", record)
    return clean(record)
`, nil)
	three := f.expectFailure(linesInput("1\n22\nthree\n"), retryable, "parse of clean.py failed in a.txt at offset 105: ValueError: invalid literal",
		"working on three", "clean.py\", line 7, in parse\n    return clean(record)\n", "clean.py\", line 3, in clean")
	if bad := three.GetBadRecords(); len(bad) != 1 || bad[0].GetOffset() != 105 || bad[0].GetRecord() != "three" || !strings.HasPrefix(bad[0].GetReason(), "ValueError: ") {
		t.Errorf("the record is told as %v", bad)
	}
	f.expectOutput(linesInput("4"), "{\"n\":4}\n")
	failure := f.expectFailure(linesInput("x"), retryable)
	if strings.Contains(failure.GetDetail(), "<string>") || strings.Contains(failure.GetDetail(), "working on 4") {
		t.Errorf("the trace shows what is not the user's, or of this batch:\n%s", failure.GetDetail())
	}
}

func TestException_KeepsProcessRunning(t *testing.T) {
	f := newTestFunction(t, `
calls = 0
def parse(record):
    global calls
    calls += 1
    return {"calls": calls, "twice": 2 * int(record)}
`, nil)
	f.expectOutput(linesInput("1\n2\n"), "{\"calls\":1,\"twice\":2}\n{\"calls\":2,\"twice\":4}\n")
	f.expectFailure(linesInput("3\nfour\n"+strings.Repeat("5\n", 100_000)), retryable, "ValueError")
	f.expectOutput(linesInput("6\n"), "{\"calls\":5,\"twice\":12}\n")
}

func TestBadRecord_IsSkippedUpToLimit(t *testing.T) {
	f := newTestFunction(t, `
class BadRecord(Exception):
    pass
class Odd(BadRecord):
    pass
def parse(record):
    if record == "bad":
        raise BadRecord("no good")
    if int(record) % 2:
        raise Odd()
    return record
`, nil)
	f.maxBadRecords = 3
	f.expectOutput(linesInput("2\nbad\n3\n4\n\xff\n6"), "{\"line\":\"2\"}\n{\"line\":\"4\"}\n{\"line\":\"6\"}\n")
	for i, want := range []*processor.BadRecord{
		{Offset: 102, Record: []byte("bad"), Reason: "no good"}, {Offset: 106, Record: []byte("3")}, {Offset: 110, Record: []byte("\xff"), Reason: "the line isn't UTF-8"},
	} {
		found := false
		for _, bad := range f.badRecords {
			found = found || bad.File == "a.txt" && bad.Offset == want.Offset && bytes.Equal(bad.Record, want.Record) && bad.Reason == want.Reason
		}
		if !found {
			t.Errorf("%d: %v is not in %v", i, want, f.badRecords)
		}
	}
	f.expectFailure(linesInput("2\nbad\n"), fatal, "a.txt:102: no good")
}

func TestBadRecord_DiscardsYieldedResults(t *testing.T) {
	f := newTestFunction(t, `
class BadRecord(Exception):
    pass
def parse(line):
    for i in range(int(line)):
        yield {"i": i}
    if line != "1":
        raise BadRecord("not one")
`, nil)
	f.maxBadRecords = 2
	f.expectOutput(linesInput("1\n2\n1\n"), "{\"i\":0}\n{\"i\":0}\n")
	f.expectOutput(linesInput("1\n100000\n1\n"), "{\"i\":0}\n{\"i\":0}\n")
}

func TestResults_UnsupportedValuesFailBatch(t *testing.T) {
	f := newTestFunction(t, `
def parse(line):
    result = eval(line)
    return result
`, nil)
	for python, parts := range map[string][]string{
		`{5}`:                                {"it returned a value of type set", "return a dict, a str, a number or None"},
		`(1, 2)`:                             {"a value of type tuple"},
		`{"a": {"b": object()}}`:             {"a value of type object can't be written", "{'a': {'b': <object"},
		`{"a": int}`:                         {"a value of type type can't be written"},
		`[{"a": 1}, {7}]`:                    {"a value of type set; a record is a dict, a str or a number: {7}"},
		`{"a": "\ud800"}`:                    {"half of a surrogate pair"},
		`(lambda d: d.update(d=d) or d)({})`: {"cyclic"},
		`exit(3)`:                            {"SystemExit: 3"},
	} {
		class := fatal
		if python == "exit(3)" {
			class = retryable
		}
		f.expectFailure(linesInput("{}\n{}\n"+python), class, parts...)
	}
	f.expectFailure(linesInput("{}\n{'a': object()}\n{}\n"), fatal, "a.txt at offset 103: ")
}

func TestResults_UnpairedSurrogateIsBadRecord(t *testing.T) {
	f := newTestFunction(t, "def parse(line): return eval(line)", nil)
	f.maxBadRecords = 3
	f.expectOutput(linesInput(`"a"`+"\n"+`"\ud800"`+"\n"+`{"\udc80": 1}`+"\n"+`{"line": ["\udfff"]}`+"\n"+`"b"`), "{\"line\":\"a\"}\n{\"line\":\"b\"}\n")
	if len(f.badRecords) != 3 || !strings.Contains(f.badRecords[0].Reason, "half of a surrogate pair") {
		t.Errorf("the bad records are %v", f.badRecords)
	}
}

func TestModule_LoadFailuresAreClassified(t *testing.T) {
	longtest.Skip(t)
	for text, want := range map[string]struct {
		class pb.OutcomeClass
		part  string
	}{
		"def parse(line:\n":                   {fatal, "clean.py\", line 1\n    def parse(line:\n"},
		"def pars(line): pass\nclass X: pass": {fatal, "clean.py has no function parse: it has pars, X"},
		"parse = 5":                           {fatal, "is not a function, but a value of type int"},
		"class parse: pass":                   {fatal, "has no method __call__"},
		"import no_such_module\n":             {ineligible, "ModuleNotFoundError: No module named 'no_such_module'"},
		"1 / 0\n":                             {fatal, "ZeroDivisionError"},
		"open('/no/such/model')\n":            {retryable, "FileNotFoundError"},
	} {
		newTestFunction(t, text, nil).expectFailure(linesInput("x\n"), want.class, want.part)
	}
	f := newTestFunction(t, "", &pb.PythonOptions{Interpreter: "no-such-python"})
	f.expectFailure(linesInput("x\n"), ineligible, `the program "no-such-python" is not on the PATH`)
}

func TestCrash_ReportsExitStatusOrSignal(t *testing.T) {
	longtest.Skip(t)
	f := newTestFunction(t, `
import os, signal, sys
def parse(line):
    print("about to", line)
    eval(line)
    return line
`, nil)
	f.expectFailure(linesInput("0\nos._exit(3)"), retryable, "the Python function parse of clean.py failed in a.txt at offset 102: its process exited with status 3", "about to os._exit(3)")
	f.expectFailure(linesInput("0\nos._exit(0)"), retryable, "its process ended without an answer")
	killed := f.expectFailure(linesInput("os.kill(os.getpid(), signal.SIGKILL)"), pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL, "killed by SIGKILL")
	if killed.GetSignal() != "SIGKILL" {
		t.Errorf("%v", killed)
	}
	f.expectFailure(linesInput("os.kill(os.getpid(), signal.SIGSEGV)"), pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL, "Segmentation fault", "in parse")
	f.expectOutput(linesInput("input() if 0 else 1\nos.write(1, b'x')\nos.system('echo y')\nsys.stdin.read()\n"),
		"{\"line\":\"input() if 0 else 1\"}\n{\"line\":\"os.write(1, b'x')\"}\n{\"line\":\"os.system('echo y')\"}\n{\"line\":\"sys.stdin.read()\"}\n")
}

func TestArguments_AllowHugeRecordsUpToLimit(t *testing.T) {
	longtest.Skip(t)
	f := newTestFunction(t, "def parse(line): return {'n': len(line), 'line': line}", nil)
	huge := strings.Repeat("x", 20<<20)
	got, err := f.run(linesInput("a\n" + huge + "\nb\n"))
	if err != nil || len(got) < len(huge) || !strings.HasSuffix(got, "\"}\n{\"n\":1,\"line\":\"b\"}\n") {
		t.Errorf("%d bytes, %v", len(got), err)
	}
	in := linesInput(huge)
	in.MaxRecordBytes = 1 << 20
	f.expectFailure(in, fatal, "max_record_bytes")
}

func TestModule_ImportsSiblingFiles(t *testing.T) {
	f := newTestFunction(t, "import os, beside\ndef parse(line): return {'n': beside.n, 'file': os.path.basename(__file__), 'name': __name__}", nil)
	if err := os.WriteFile(filepath.Join(filepath.Dir(f.path), "beside.py"), []byte("n = 7"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.expectOutput(linesInput("x"), `{"n":7,"file":"clean.py","name":"clean"}`+"\n")
}

// newEmptyVenv makes a virtual environment in which nothing is installed.
func newEmptyVenv(t *testing.T) string {
	t.Helper()
	folder := t.TempDir()
	if out, err := exec.Command("python3", "-m", "venv", "--without-pip", folder).CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: no virtual environment can be made: %v\n%s", err, out)
	}
	return folder
}

func TestInterpreter_UsesActiveVirtualEnvironment(t *testing.T) {
	folder := newEmptyVenv(t)
	t.Setenv("VIRTUAL_ENV", folder)
	newTestFunction(t, "import sys\ndef parse(line): return sys.prefix", nil).expectOutput(linesInput("x"), `{"line":"`+folder+"\"}\n")
	f := newTestFunction(t, "def parse(table): return table", &pb.PythonOptions{Batches: true})
	f.expectFailure(linesInput("x"), ineligible, "needs pyarrow, which "+folder+"/bin/python3 lacks")
}

func TestModule_ImportErrorMentionsSandbox(t *testing.T) {
	for _, sandboxed := range []bool{false, true} {
		calls := &callSession{functionStep: &functionStep{isSandboxed: sandboxed}}
		message := calls.toStepFailure(newCallFailure(failureIneligibleWorker, "No module named 'pandas'", ""), nil).Detail.GetMessage()
		if strings.Contains(message, "--allow-read") != sandboxed {
			t.Errorf("in a sandbox: %t, message: %s", sandboxed, message)
		}
	}
}
