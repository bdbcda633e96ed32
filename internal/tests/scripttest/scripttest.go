// Package scripttest runs the scripts in a package's testdata folder. A script has one event per
// line, followed by the responses in lines that start with >. Lines that start with # are comments.
package scripttest

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

var updateScripts = flag.Bool("update", false, "rewrite the responses in the scripts")

// ShouldUpdate reports whether -update is set, for tests that record other expected values.
func ShouldUpdate() bool { return *updateScripts }

// LineHandler handles a script's line and returns the responses.
type LineHandler func(line string) []string

// Run runs each of testdata/*.txt with a new handler, and compares the responses with those in the
// script. Each response's line starts with prefix.
func Run(t *testing.T, prefix string, newHandler func(*testing.T) LineHandler) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}

	for _, path := range files {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			script, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}

			handle := newHandler(t)
			got := &strings.Builder{}
			defer func() {
				if t.Failed() {
					t.Logf("got:\n%s", got)
				}
			}()

			for line := range strings.Lines(string(script)) {
				line = strings.TrimSpace(line)
				if strings.HasPrefix(line, ">") {
					continue
				}
				fmt.Fprintln(got, line)
				if line != "" && line[0] != '#' {
					for _, response := range handle(line) {
						fmt.Fprintln(got, prefix+strings.ReplaceAll(response, "\n", "\n"+prefix))
					}
				}
			}

			if *updateScripts {
				if err := os.WriteFile(path, []byte(got.String()), 0o644); err != nil {
					t.Fatal(err)
				}
			} else if got.String() != string(script) {
				t.Error("the responses differ from the script; -update rewrites it")
			}
		})
	}
}
