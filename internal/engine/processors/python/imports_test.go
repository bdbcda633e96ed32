package python

import (
	"os"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestModule_IgnoresShadowingFilesInWorkDir(t *testing.T) {
	skipWithoutPython(t)
	dir := t.TempDir()
	t.Chdir(dir)
	for _, name := range []string{"pickle", "linecache", "json", "beside"} {
		if err := os.WriteFile(name+".py", []byte("raise SystemExit('planted')"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	options := &pb.PythonOptions{Module: "import json, importlib.util\ndef parse(_): return {'found': bool(importlib.util.find_spec('beside'))}"}
	for path, found := range map[string]string{"job.py": "false", dir + "/job.py": "true"} {
		c := &testFunction{t: t, Step: New(&workpb.PythonStep{Function: path + ":parse", Options: options, Json: true}, &sandbox.Isolator{})}
		c.expectOutput(linesInput("a\n"), `{"found":`+found+"}\n")
		c.Close()
	}
}
