package cli

import (
	"os"
	"os/exec"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestALocalRunSetsOnlyAnExplicitTimeZone(t *testing.T) {
	for flags, zone := range map[string]string{"": "JST-9", " --time-zone Europe/Vienna": "Europe/Vienna"} {
		w := newSerialWorld(t, texts{"a.txt": "a\n", "s.sh": "test -f ready && echo $TZ $LANG $PYTHONHASHSEED"})
		w.env = append(w.env, "TZ=JST-9", "LANG=C", "PYTHONHASHSEED=")
		run, want := "run --retries 0 --command 'sh s.sh' a.txt"+flags, zone+" C 0\n"
		w.want(w.line(run), 1, "")
		w.write("ready", "")
		w.want(w.line("replay "+w.listed()[0]), 0, want)
		w.want(w.line("retry"), 0, want)
		w.want(w.line(run), 0, want)
	}
}

func TestASandboxedProgramReadsTheJobsTimeZone(t *testing.T) {
	if _, err := os.Stat("/usr/share/zoneinfo/Asia/Kathmandu"); err != nil {
		t.Skip(err)
	}
	c := newWorld(t, texts{"a.txt": "a\n"}).cluster()
	c.worker("w") // has a sandbox if the system supports one
	c.env = c.client().Env
	const submit = "submit --wait --time-zone Asia/Kathmandu --command 'date +%z' a.txt"
	c.want(c.line(submit), 0, "+0545\n")
	c.lacksNote(submit, note.MissingTimeZone)
}

func TestPythonHasTheSameEnvironmentOnEveryWorker(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := retryCluster(t, texts{"a.txt": "1800000000\n", "f.py": `import datetime, sys
def f(line): return f"{datetime.datetime.fromtimestamp(int(line)):%H:%M} {sys.flags.hash_randomization}"`})
	const submit = "submit --wait --keep-warm 1m --python f.py:f a.txt --output-format lines --time-zone "
	c.want(c.line(submit+"Europe/Vienna"), 0, "09:00 0\n")
	c.want(c.line(submit+"Asia/Tokyo"), 0, "17:00 0\n")
	c.want(c.line(submit+"Asia/Tokyo --env TZ=UTC --env PYTHONHASHSEED=random"), 0, "08:00 1\n")
}
