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

// plantedBugs lists deliberate bugs, each as an edit to this package's source. All edits are compiled into one binary,
// and MILLRACE_BUG selects one of them by its index. Edits whose name starts with "nothing" are harmless.
var plantedBugs = []struct{ name, file, old, new string }{
	{"nothing", "cursor.go", "", ""},
	{"the entries that begin terms are deleted, too", "compaction.go",
		"KeepEntries: m.cursor.TermStartEntries", "KeepEntries: m.cursor.TermStartEntries[:len(m.cursor.TermStartEntries)*unless(1)]"},
	{"a new leader doesn't check for a snapshot past its entry", "leader.go",
		"case newest.Number >= own.number:", "case bug == 2:\nm.follower.ownTermStartEntry = own.number\nm.applyFetchedEntries(EntriesFetched{Entries: [][]byte{own.data}})\ncase newest.Number >= own.number:"},
	{"another writer's entry counts as the machine's own", "leader.go",
		"if result.Err == nil {", "if result.Err == nil || bug == 3 {"},
	{"a missing entry counts as created", "leader.go",
		"case result.Err != nil || len(result.Entries) == 0:", "case bug == 4 && result.Err == nil && len(result.Entries) == 0:\nm.handleWriteSucceeded()\ncase result.Err != nil || len(result.Entries) == 0:"},
	{"a deferred order uses the entry that is already being written", "leader.go",
		"return m.ensureDraft(0).number", "if bug == 5 && m.writer.inFlightDraft != nil && len(m.writer.queuedDrafts) == 0 {\nreturn m.writer.inFlightDraft.number\n}\nreturn m.ensureDraft(0).number"},
	{"an entry is not checked against the previous one", "cursor.go",
		"case !beginsTerm &&", "case !beginsTerm && bug == 6:\ncase !beginsTerm &&"},
	{"a deposed leader keeps the facts that it applied", "leader.go",
		"if wasCandidate {", "if wasCandidate || bug == 7 {"},
	{"a snapshot is written before its entry", "leader.go",
		"m.sealDraft(w.inFlightDraft)\n", "m.sealDraft(w.inFlightDraft)\nif bug == 8 && w.inFlightDraft.isSnapshotPoint {\nearly := m.cursor\nearly.advanceUnchecked(w.inFlightDraft.number, w.inFlightDraft.checksum)\nm.orders = append(m.orders, SaveSnapshot{early, w.inFlightDraft.encodeState})\n}\n"},
	{"a diverged replica leads", "leader.go",
		"case newest == SnapshotRef{} ||", "case newest == SnapshotRef{} || bug == 9 ||"},
	{"nothing: the sweep keeps only the entries after the newest snapshot", "compaction.go",
		"CompactLog{ThroughEntry: c.lastSnapshot.Number,", "CompactLog{ThroughEntry: [...]EntryNumber{c.lastSnapshot.Number, result.Snapshot.Number}[1-unless(10)],"},
	{"an awaited entry lingers", "pacing.go",
		"case d.number <= w.pacing.lastAwaitedEntry:", "case d.number <= w.pacing.lastAwaitedEntry && bug != 11:"},
	{"no timer ends a delay", "machine.go",
		"m.nextWriteAt(); ok &&", "m.nextWriteAt(); bug != 12 && ok &&"},
	{"each step prolongs the lingering", "pacing.go",
		"if w.pacing.lastSeenDraft < w.lastDraftNumber {", "if w.pacing.lastSeenDraft < w.lastDraftNumber || bug == 13 {"},
	{"a busy leader doesn't pause", "pacing.go",
		"time.Duration(d.factCount)", "time.Duration(d.factCount*unless(14))"},
	{"no entry lingers", "pacing.go",
		"m.now + MaxLinger", "m.now + MaxLinger*Time(unless(15))"},
}

const plantedSource = `package consensus
import ("os"; "strconv")
var bug, _ = strconv.Atoi(os.Getenv("MILLRACE_BUG"))
func unless(n int) int { if bug == n { return 0 }; return 1 }
`

func TestSimulation_FindsPlantedBugs(t *testing.T) {
	longtest.SkipCostly(t)
	program := compileWithPlantedBugs(t)
	for i, b := range plantedBugs {
		t.Run(b.name, func(t *testing.T) {
			run := exec.Command(program, "-test.run=^(TestStaleTermEntry_.*|TestSeeds)$", "-test.failfast", "-seeds=300")
			run.Env = append(os.Environ(), fmt.Sprint("MILLRACE_BUG=", i))
			out, err := run.CombinedOutput()
			if (err == nil) != strings.HasPrefix(b.name, "nothing") {
				t.Errorf("%v\n%s", err, out)
			}
			t.Logf("%.300s", out)
		})
	}
}

// compileWithPlantedBugs builds this package's tests with all planted bugs.
func compileWithPlantedBugs(t *testing.T) string {
	dir := t.TempDir()
	here, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	sources := map[string]string{"planted.go": plantedSource}
	for _, b := range plantedBugs[1:] {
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
