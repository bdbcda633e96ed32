package python

import (
	"bytes"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestBytecodeCache_IsUsedByLaterProcess(t *testing.T) {
	env := map[string]string{"UNIQUE": t.TempDir()}
	run := func(want string) bytecodeKey {
		t.Helper()
		c := newTestFunction(t, "import _runner\ndef parse(_): return {'doc': _runner.brief.__doc__[:8]}", &pb.PythonOptions{Env: env})
		c.expectOutput(linesInput("a\n"), `{"doc":"`+want+`"}`+"\n")
		return (&callSession{functionStep: c.Step.(*functionStep), attempt: c.newAttempt()}).bytecodeCacheKey()
	}
	key := run("An error")
	marked := bytes.ReplaceAll(runnerBytecodeCache.get(key), []byte("An error"), []byte("Bytecode"))
	runnerBytecodeCache.put(key, marked)
	run("Bytecode")
	runnerBytecodeCache.put(key, append([]byte("another version"), marked...))
	run("An error")
}

func TestBytecodeCache_RejectsForgedBytecode(t *testing.T) {
	c := newTestFunction(t, `import _runner, gc, os
wire = next(o for o in gc.get_objects() if type(o) is _runner.Wire)
os.write(wire.sink.fileno(), _runner.HEADER.pack(b"K", 0, 6) + b"forged")
os._exit(1)`, nil)
	c.expectFailure(linesInput("a\n"), retryable)
	if key := (&callSession{functionStep: c.Step.(*functionStep), attempt: c.newAttempt()}).bytecodeCacheKey(); string(runnerBytecodeCache.get(key)) == "forged" {
		t.Error("the cache contains the function's bytecode")
	}
}

func TestBytecodeCache_KeyCoversStartupSettings(t *testing.T) {
	keyOf := func(user, uploads string, options *pb.PythonOptions) bytecodeKey {
		f := newFunctionStep(&workpb.PythonStep{Options: options}, "", new(sandbox.Isolator).ForUser(user, nil))
		return (&callSession{functionStep: f, attempt: &processor.Attempt{ProgramWorkDir: func() (string, error) { return uploads, nil }}}).bytecodeCacheKey()
	}
	for name, key := range map[string]bytecodeKey{
		"user":        keyOf("bob", "", nil),
		"uploads":     keyOf("ann", "job", nil),
		"interpreter": keyOf("ann", "", &pb.PythonOptions{Interpreter: "other"}),
		"environment": keyOf("ann", "", &pb.PythonOptions{Env: map[string]string{"PYTHONPATH": "."}}),
	} {
		if key == keyOf("ann", "", nil) {
			t.Errorf("the key ignores the %s", name)
		}
	}
}

func TestBytecodeCache_IsBounded(t *testing.T) {
	c := bytecodeCache{bytecodeByKey: map[bytecodeKey][]byte{}}
	for i := range maxBytecodeCacheEntries + 1 {
		c.put(bytecodeKey{user: string(rune(i))}, []byte("code"))
	}
	c.put(bytecodeKey{}, make([]byte, maxCachedBytecodeBytes+1))
	if len(c.bytecodeByKey) > maxBytecodeCacheEntries || c.get(bytecodeKey{}) != nil {
		t.Errorf("the cache has %d entries, and %d bytes of an oversized one", len(c.bytecodeByKey), len(c.get(bytecodeKey{})))
	}
}
