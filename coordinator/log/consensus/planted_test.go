package consensus

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// planted lists deliberate bugs, each as an edit to this package's source. All edits are compiled into one binary,
// and MILLRACE_BUG selects one of them by its index. Edits whose name starts with "nothing" are harmless.
var planted = []struct{ name, file, old, new string }{
	{"nothing", "place.go", "", ""},
	{"the entries that begin terms are deleted, too", "keep.go",
		"Keep: m.place.Terms", "Keep: m.place.Terms[:len(m.place.Terms)*unless(1)]"},
	{"a new leader doesn't check for a snapshot past its entry", "lead.go",
		"case newest.Number >= own.number:", "case bug == 2:\nm.reading.term = own.number\nm.read(Fetched{Entries: [][]byte{own.data}})\ncase newest.Number >= own.number:"},
	{"another writer's entry counts as the machine's own", "lead.go",
		"if a.Err == nil {", "if a.Err == nil || bug == 3 {"},
	{"a missing entry counts as created", "lead.go",
		"case a.Err != nil || len(a.Entries) == 0:", "case bug == 4 && a.Err == nil && len(a.Entries) == 0:\nm.made()\ncase a.Err != nil || len(a.Entries) == 0:"},
	{"a deferred order uses the entry that is already being written", "lead.go",
		"return m.draft(0).number", "if bug == 5 && m.writing.sent != nil && len(m.writing.drafts) == 0 {\nreturn m.writing.sent.number\n}\nreturn m.draft(0).number"},
	{"an entry is not checked against the previous one", "place.go",
		"case !begins &&", "case !begins && bug == 6:\ncase !begins &&"},
	{"a deposed leader keeps the facts that it applied", "lead.go",
		"if wasCandidate {", "if wasCandidate || bug == 7 {"},
	{"a snapshot is written before its entry", "lead.go",
		"m.finish(w.sent)\n", "m.finish(w.sent)\nif bug == 8 && w.sent.closed {\nearly := m.place\nearly.pass(w.sent.number, w.sent.digest)\nm.orders = append(m.orders, Save{early, w.sent.state})\n}\n"},
	{"a diverged replica leads", "lead.go",
		"case newest == Ref{} ||", "case newest == Ref{} || bug == 9 ||"},
	{"nothing: the sweep keeps only the entries after the newest snapshot", "keep.go",
		"Sweep{Through: k.last.Number,", "Sweep{Through: [...]Number{k.last.Number, a.Snapshot.Number}[1-unless(10)],"},
}

const plantedSource = `package consensus
import ("os"; "strconv")
var bug, _ = strconv.Atoi(os.Getenv("MILLRACE_BUG"))
func unless(n int) int { if bug == n { return 0 }; return 1 }
`

func TestPlantedBugsAreFound(t *testing.T) {
	if !longtest.Full() {
		t.Skip("compiles the package")
	}
	program := compile(t)
	for i, b := range planted {
		t.Run(b.name, func(t *testing.T) {
			run := exec.Command(program, "-test.run=^(TestStaleTermEntry|TestSeeds)$", "-test.failfast", "-seeds=300")
			run.Env = append(os.Environ(), fmt.Sprint("MILLRACE_BUG=", i))
			out, err := run.CombinedOutput()
			if (err == nil) != strings.HasPrefix(b.name, "nothing") {
				t.Errorf("%v\n%s", err, out)
			}
			t.Logf("%.300s", out)
		})
	}
}

// compile builds this package's tests with all planted bugs.
func compile(t *testing.T) string {
	dir := t.TempDir()
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	sources := map[string]string{"planted.go": plantedSource}
	for _, b := range planted[1:] {
		if sources[b.file] == "" {
			source, err := os.ReadFile(b.file)
			if err != nil {
				t.Fatal(err)
			}
			sources[b.file] = string(source)
		}
		if !strings.Contains(sources[b.file], b.old) {
			t.Fatalf("%s doesn't have %q", b.file, b.old)
		}
		sources[b.file] = strings.Replace(sources[b.file], b.old, b.new, 1)
	}
	replace := map[string]string{}
	for name, source := range sources {
		replace[filepath.Join(here, name)] = filepath.Join(dir, name)
		if err := os.WriteFile(filepath.Join(dir, name), []byte(source), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o600); err != nil {
		t.Fatal(err)
	}
	program := filepath.Join(dir, "planted.test")
	if out, err := exec.Command("go", "test", "-c", "-overlay", filepath.Join(dir, "overlay.json"), "-o", program, ".").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return program
}
