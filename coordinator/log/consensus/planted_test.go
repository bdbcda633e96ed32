package consensus

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/scripts/longtest"
)

// planted are edits of this package that break it. They are compiled together,
// and the environment says which one is alive; "bug" is its number.
var planted = []struct{ what, file, old, new string }{
	{"nothing", "place.go", "", ""},
	{"the entries that begin terms are deleted, too", "keep.go",
		"Keep: m.place.Terms", "Keep: m.place.Terms[:len(m.place.Terms)*unless(1)]"},
	{"a new leader doesn't look whether it had slept", "lead.go",
		"case newest.Number >= own.number:", "case bug == 2:\nm.reading.term = own.number\nm.read(Fetched{Entries: [][]byte{own.data}})\ncase newest.Number >= own.number:"},
	{"an entry that exists is taken for one's own", "lead.go",
		"if a.Err == nil {", "if a.Err == nil || bug == 3 {"},
	{"an entry that is not there is taken for made", "lead.go",
		"case a.Err != nil || len(a.Entries) == 0:", "case bug == 4 && a.Err == nil && len(a.Entries) == 0:\nm.made()\ncase a.Err != nil || len(a.Entries) == 0:"},
	{"a promise rides on the entry that is under way", "lead.go",
		"return m.draft(0).number", "if bug == 5 && m.writing.sent != nil && len(m.writing.drafts) == 0 {\nreturn m.writing.sent.number\n}\nreturn m.draft(0).number"},
	{"nobody looks whether an entry follows the one before", "place.go",
		"case !begins &&", "case !begins && bug == 6:\ncase !begins &&"},
	{"who is deposed keeps what it had applied", "lead.go",
		"if stood {", "if stood || bug == 7 {"},
	{"a snapshot is written before its entry", "lead.go",
		"m.finish(w.sent)\n", "m.finish(w.sent)\nif bug == 8 && w.sent.sealed {\nearly := m.place\nearly.pass(w.sent.number, w.sent.digest)\nm.orders = append(m.orders, Save{early, w.sent.state})\n}\n"},
	{"a state that has strayed is led from", "lead.go",
		"case newest == Ref{} ||", "case newest == Ref{} || bug == 9 ||"},
	{"nothing: it is enough to keep what is behind the newest snapshot", "keep.go",
		"Sweep{Through: k.last.Number,", "Sweep{Through: [...]Number{k.last.Number, a.Snapshot.Number}[1-unless(10)],"},
}

const plantedSource = `package consensus
import ("os"; "strconv")
var bug, _ = strconv.Atoi(os.Getenv("MILLRACE_BUG"))
func unless(n int) int { if bug == n { return 0 }; return 1 }
`

// TestPlanted: what is broken on purpose is found.
func TestPlanted(t *testing.T) {
	if !longtest.Full() {
		t.Skip("compiles the package")
	}
	program := compile(t)
	for i, b := range planted {
		t.Run(b.what, func(t *testing.T) {
			run := exec.Command(program, "-test.run=^(TestStrayed|TestSeeds)$", "-test.failfast", "-seeds=300")
			run.Env = append(os.Environ(), fmt.Sprint("MILLRACE_BUG=", i))
			out, err := run.CombinedOutput()
			if (err == nil) != strings.HasPrefix(b.what, "nothing") {
				t.Errorf("%v\n%s", err, out)
			}
			t.Logf("%.300s", out)
		})
	}
}

// compile builds this package's tests with all bugs in.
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
