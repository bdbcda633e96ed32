package cli

import (
	"os"
	"os/exec"
	"testing"
)

func TestEnvironment_LocalRunSetsTZOnlyIfSpecified(t *testing.T) {
	for flags, zone := range map[string]string{"": "JST-9", " --time-zone Europe/Vienna": "Europe/Vienna"} {
		w := newSerialWorkspace(t, fileContents{"a.txt": "a\n", "s.sh": "test -f ready && echo $TZ $LANG $PYTHONHASHSEED"})
		w.extraEnv = append(w.extraEnv, "TZ=JST-9", "LANG=C", "PYTHONHASHSEED=")
		run, want := "run --retries 0 --command 'sh s.sh' a.txt"+flags, zone+" C 0\n"
		w.want(w.runLine(run), 1, "")
		w.writeFile("ready", "")
		w.want(w.runLine("replay "+w.listJobIDs()[0]), 0, want)
		w.want(w.runLine("retry"), 0, want)
		w.want(w.runLine(run), 0, want)
	}
}

func TestEnvironment_SandboxedProgramUsesJobTimeZone(t *testing.T) {
	if _, err := os.Stat("/usr/share/zoneinfo/Asia/Kathmandu"); err != nil {
		t.Skip(err)
	}
	c := newWorkspace(t, fileContents{"a.txt": "a\n"}).startCluster()
	c.startWorker("w") // has a sandbox if the system supports one
	c.extraEnv = c.clientCommand().Env
	const submit = "submit --wait --time-zone Asia/Kathmandu --command 'date +%z' a.txt"
	c.want(c.runLine(submit), 0, "+0545\n")
}

func TestEnvironment_PythonGetsJobTimeZoneAndHashSeed(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := startDefaultCluster(t, fileContents{"a.txt": "1800000000\n", "f.py": `import datetime, sys
def f(line): return f"{datetime.datetime.fromtimestamp(int(line)):%H:%M} {sys.flags.hash_randomization}"`})
	const submit = "submit --wait --keep-warm 1m --python f.py:f a.txt --output-format lines --time-zone "
	c.want(c.runLine(submit+"Europe/Vienna"), 0, "09:00 0\n")
	c.want(c.runLine(submit+"Asia/Tokyo"), 0, "17:00 0\n")
	c.want(c.runLine(submit+"Asia/Tokyo --env TZ=UTC --env PYTHONHASHSEED=random"), 0, "08:00 1\n")
}
