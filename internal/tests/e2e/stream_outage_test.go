//go:build unix

package e2e

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var outageDuration = flag.Duration("outage", 0, "how long a called service stays down after each stream has said that it waits")

// These programs simulate a service. The service is down while the file `down` exists, and it always refuses
// record 13.
const (
	serviceModule = `import os
def plain(line):
    if os.path.exists(%q) or line == "13":
        raise OSError("connection refused")
    return line
async def awaited(line):
    return plain(line)
def batch(lines):
    for line in lines["line"].to_pylist():
        plain(line)
    return lines
def row(r):
    return plain(r["line"])
`
	serviceScript = `call() { [ ! -e %q ] && [ "$1" != 13 ] && echo "$1" || { echo connection refused >&2; exit 7; }; }
[ $# = 0 ] || { call "$1"; exit; }
while read -r line; do call "$line"; done
`
)

// After an outage, each record arrives once and in order, and only the poison record is dead-lettered.
func TestStream_OutlastsServiceOutage(t *testing.T) {
	needSQL(t)
	if !longtest.UsesLargeSizes() || pythonFolders() == "" {
		t.Skip("SKIPPED: it needs Python, and runs in make long")
	}
	w := newParallelEnv(t, nil).newCluster(0)
	w.startWorker("w1", "--slots", "2", "--sandbox", "off")
	w.write("service.py", fmt.Sprintf(serviceModule, w.path("down")))
	w.write("service.sh", fmt.Sprintf(serviceScript, w.path("down")))
	w.write("in.txt", "1\n")
	python := func(name string, more ...string) []string {
		return append([]string{"--python", "service.py:" + name, "--columns", "line VARCHAR"}, more...)
	}
	steps := map[string][]string{
		"plain":          python("plain"),
		"async":          python("awaited"),
		"threads":        python("plain", "--threads"),
		"batches":        python("batch", "--python-batches"),
		"each-line":      {"--each-line", "--command", "/bin/sh service.sh"},
		"stdin":          {"--command", "/bin/sh service.sh"},
		"after-a-query":  append([]string{"--sql", "SELECT line FROM input"}, python("row")...),
		"distinct-stdin": {"--sql", "SELECT DISTINCT line FROM input", "--command", "/bin/sh service.sh", "--command-format", "lines"},
		"after-distinct": append([]string{"--sql", "SELECT DISTINCT line FROM input"}, python("row")...),
	}
	for name, step := range steps {
		cmd := w.command(append([]string{"run", "--follow", "--format=lines", "--output-format=lines", "in.txt"}, step...)...)
		cmd.Stdout, cmd.Stderr = w.openForAppend(name+".out"), w.openForAppend(name+".err")
		// Remove the usual timeout for a process, because the outage may last longer.
		cmd.Cancel = nil
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if cmd.Process.Signal(os.Interrupt); cmd.Wait() == nil || !strings.Contains(w.read(name+".err"), "millrace dead list") || t.Failed() {
				t.Errorf("%s wrote %q, and said:\n%s", name, w.read(name+".out"), w.read(name+".err"))
			}
		})
	}
	job := w.submitAsync(append([]string{"--follow", "--format=lines", "--unordered", "in.txt", "-o", "out/"}, python("awaited")...)...)
	await := func(extension, text string) {
		for name := range steps {
			w.eventually(name+extension+" has "+text, func() bool { return strings.Contains(w.read(name+extension), text) })
		}
	}
	input, want, sent := w.openForAppend("in.txt"), "1\n", 1
	send := func() {
		sent++
		if fmt.Fprintln(input, sent); sent != 13 {
			want += fmt.Sprintln(sent)
		}
	}
	await(".out", want)
	w.write("down", "")
	for sent < 30 {
		send()
	}
	await(".err", "the stream waits")
	w.eventually("get says that it waits", func() bool { return strings.Contains(w.run("get", job).stdout, "keeps trying") })
	for began := time.Now(); time.Since(began) < *outageDuration; time.Sleep(100 * time.Millisecond) {
		send()
	}
	os.Remove(w.path("down"))
	began := time.Now()
	await(".out", "12\n14\n")
	t.Logf("all streams were past the poison record %.1f s after the outage", time.Since(began).Seconds())
	await(".out", want)
	await(".err", "the stream continues")
	for name := range steps {
		if got := w.read(name + ".out"); got != want {
			t.Errorf("%s wrote %d bytes, want %d", name, len(got), len(want))
		}
	}
	w.eventually("the log says that it continues", func() bool { return strings.Contains(w.run("logs", job).stdout, "the stream continues") })
	all := fmt.Sprintf("n,once\n%d,%[1]d\n", sent-1)
	w.eventually("the folder has each record once", func() bool {
		return w.run("run", "SELECT count(*) n, count(DISTINCT line) once FROM input", "out").stdout == all
	})
}

func (w *testEnv) openForAppend(name string) *os.File {
	file, err := os.OpenFile(w.path(name), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { file.Close() })
	return file
}
