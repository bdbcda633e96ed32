package python

import (
	"bytes"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestALaterProcessRunsTheCachedRunner(t *testing.T) {
	env := map[string]string{"UNIQUE": t.TempDir()}
	run := func(want string) runnerKey {
		t.Helper()
		c := module(t, "import _runner\ndef parse(_): return {'doc': _runner.brief.__doc__[:8]}", &pb.PythonOptions{Env: env})
		c.gives(lines("a\n"), `{"doc":"`+want+`"}`+"\n")
		return (&talk{function: c.Step.(*function), attempt: c.attempt()}).runnerKey()
	}
	key := run("An error")
	marked := bytes.ReplaceAll(compiledRunners.get(key), []byte("An error"), []byte("Bytecode"))
	compiledRunners.put(key, marked)
	run("Bytecode")
	compiledRunners.put(key, append([]byte("another version"), marked...))
	run("An error")
}

func TestAFunctionCannotReplaceTheCachedRunner(t *testing.T) {
	c := module(t, `import _runner, gc, os
wire = next(o for o in gc.get_objects() if type(o) is _runner.Wire)
os.write(wire.sink.fileno(), _runner.HEADER.pack(b"K", 0, 6) + b"forged")
os._exit(1)`, nil)
	c.fails(lines("a\n"), retryable)
	if key := (&talk{function: c.Step.(*function), attempt: c.attempt()}).runnerKey(); string(compiledRunners.get(key)) == "forged" {
		t.Error("the cache contains the function's bytecode")
	}
}

func TestProcessesThatStartDifferentlyShareNoBytecode(t *testing.T) {
	keyOf := func(user, uploads string, options *pb.PythonOptions) runnerKey {
		f := newFunction(&workpb.PythonStep{Options: options}, "", new(box.Box).For(user, nil))
		return (&talk{function: f, attempt: &processor.Attempt{Programs: func() (string, error) { return uploads, nil }}}).runnerKey()
	}
	for name, key := range map[string]runnerKey{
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

func TestTheRunnerCacheIsBounded(t *testing.T) {
	c := runnerCache{code: map[runnerKey][]byte{}}
	for i := range maxCompiled + 1 {
		c.put(runnerKey{user: string(rune(i))}, []byte("code"))
	}
	c.put(runnerKey{}, make([]byte, maxCompiledBytes+1))
	if len(c.code) > maxCompiled || c.get(runnerKey{}) != nil {
		t.Errorf("the cache has %d entries, and %d bytes of an oversized one", len(c.code), len(c.get(runnerKey{})))
	}
}
