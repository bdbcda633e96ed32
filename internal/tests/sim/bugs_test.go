package sim

import (
	"encoding/json"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var plantedBugFilter = flag.String("planted", "", "plant the bugs whose names contain this text, or \"all\", and check that the simulation finds them")

// sourceEdit is a change to one source file, which plants a bug or switches a rule off.
type sourceEdit struct{ name, file, originalText, editedText string }

// matchesFilter reports whether the value of -planted or -rules selects a name.
func matchesFilter(name, filter string) bool {
	return filter == "all" || filter != "" && strings.Contains(name, filter)
}

// loadSourceEdits reads testdata/bugs.txt or testdata/rules.txt.
func loadSourceEdits(t *testing.T, path string) (list []sourceEdit) {
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	for _, block := range strings.Split(strings.TrimSpace(string(text)), "\n\n")[1:] {
		lines := strings.Split(block, "\n")
		b := sourceEdit{name: lines[0], file: filepath.Join("../../..", lines[1])}
		for _, line := range lines[2:] {
			if line[0] == '-' {
				b.originalText += line[1:] + "\n"
			} else {
				b.editedText += line[1:] + "\n"
			}
		}
		list = append(list, b)
	}
	return list
}

// trailingComment matches a comment after code. The edits leave such comments out, so rewording one breaks no edit.
var trailingComment = regexp.MustCompile(`(\S) +// .*`)

// writeOverlay writes a copy of the source file with the edit. It returns an overlay for the go command, which replaces
// the original with that copy.
func (b *sourceEdit) writeOverlay(t *testing.T) string {
	source, err := os.ReadFile(b.file)
	if err != nil {
		t.Fatal(err)
	}

	source = trailingComment.ReplaceAll(source, []byte("$1"))
	if n := strings.Count(string(source), b.originalText); n != 1 {
		t.Fatalf("%s has the lines to replace %d times, want once: update the edit in testdata", b.file, n)
	}

	from, err := filepath.Abs(b.file)
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	to, overlay := filepath.Join(dir, filepath.Base(b.file)), filepath.Join(dir, "overlay.json")
	list, err := json.Marshal(map[string]map[string]string{"Replace": {from: to}})
	if err == nil {
		err = os.WriteFile(to, []byte(strings.Replace(string(source), b.originalText, b.editedText, 1)), 0o600)
	}
	if err == nil {
		err = os.WriteFile(overlay, list, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return overlay
}

// TestPlantedBugs_AreFoundByChecker tests the checker. With -planted, the checker must find each deliberate bug within
// 300 seeds. Without the flag, the test checks only that each bug's edit still applies to the source.
func TestPlantedBugs_AreFoundByChecker(t *testing.T) {
	if *plantedBugFilter != "" {
		if out, err := runSeeds(); err != nil {
			t.Fatalf("the seeds fail without a planted bug, so they would seem to find every bug: %v\n%s", err, out)
		}
	}

	tried := 0
	for _, b := range loadSourceEdits(t, "testdata/bugs.txt") {
		t.Run(b.name, func(t *testing.T) {
			overlay := b.writeOverlay(t)
			if !matchesFilter(b.name, *plantedBugFilter) {
				return
			}
			tried++
			out, err := runSeeds("-overlay", overlay)
			if !strings.Contains(string(out), "replay:") {
				t.Fatalf("no seed finds the bug: %v\n%s", err, out)
			}
			t.Logf("%s", strings.Split(string(out), "\n")[1])
		})
	}

	if *plantedBugFilter != "" && tried == 0 {
		t.Errorf("no bug in testdata/bugs.txt has %q in its name", *plantedBugFilter)
	}
}

// runSeeds runs 300 seeds, and stops at the first failure. The flags are passed to go test.
func runSeeds(flags ...string) ([]byte, error) {
	args := append([]string{"test"}, flags...)
	return exec.Command("go", append(args, "-run", "TestSeeds", "-seeds", "300", "-first", "-timeout", "0", ".")...).CombinedOutput()
}
