package cli

import (
	"os/exec"
	"strings"
	"testing"
)

func TestMemoryErrors_NameRelevantFlag(t *testing.T) {
	skipWithoutSQL(t)
	files := fileContents{"a.txt": "a\n", "f.py": "import os\ndef f(x): return {'b': x}\ndef dies(x): os.kill(os.getpid(), 9)\n"}
	const (
		tiny  = "--max-memory 1MiB "
		huge  = "len(list(repeat('x', 1000) || range ORDER BY range)) FROM range(100000)"
		exits = "--shell --command '[ {} = 1 ] || exit 137' "
	)
	for args, want := range map[string]string{
		tiny + `"SELECT DISTINCT ON (range) line FROM 'a.txt', range(1000000)"`: "--partitions",
		tiny + `a.txt --python f.py:f --sql "SELECT ` + huge + `, input"`:       "--columns",
		tiny + `"SELECT ` + huge + `"`:                                          "(raise --max-memory)",

		"--python f.py:dies ::: 1":                           "with --memory",
		"--python f.py:dies --memory 1MiB ::: 1":             "raise --memory",
		exits + "::: 1 2":                                    "with --memory",
		exits + "--sql 'SELECT count(*) FROM input' ::: 1 2": "with --memory",

		"--max-memory 1GiB --memory 2GiB --command cat a.txt":                "each process needs 2GiB",
		"--max-memory 1GiB --memory 600MiB --command cat --command wc a.txt": "together need 1200MiB",
	} {
		t.Run(want, func(t *testing.T) {
			if _, err := exec.LookPath("python3"); err != nil && strings.Contains(args, "--python") {
				t.Skip(err)
			}
			got := newWorkspace(t, files).runLine("run --retries 0 " + args)
			blamesRecord := strings.Contains(got.stderr, "--max-bad") || strings.Contains(got.stderr, "bad record")
			if got.exitStatus == 0 || !strings.Contains(got.stderr, want) || blamesRecord {
				t.Errorf("%s: %+v", args, got)
			}
		})
	}
}
