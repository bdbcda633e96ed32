package cli

import (
	"regexp"
	"strings"
	"testing"
)

func TestLogs_NameItemOfEachInvocation(t *testing.T) {
	for flags, want := range map[string]string{
		"--command 'sh warn.sh {}' ::: x y":        `batch \d+ \[y\]: low coverage`,
		"--each-line --command 'sh warn.sh' a.txt": `batch \d+ \[second\]: low coverage`,
		"--command 'sh warn.sh {}' a.txt":          `batch \d+ \[.*a\.txt\]: low coverage`,
		"--command 'sh warn.sh' a.txt":             `batch \d+: low coverage`,
	} {
		t.Run(flags, func(t *testing.T) {
			w := newWorkspace(t, fileContents{"a.txt": "first\nsecond\n", "warn.sh": "echo low coverage >&2"})
			w.mustStdout(w.runLine("run --key k " + flags))
			_, jobs, _ := strings.Cut(w.mustStdout(w.runLine("list")), "\n")
			if got := w.mustStdout(w.runLine("logs " + strings.Fields(jobs)[0])); !regexp.MustCompile(want).MatchString(got) {
				t.Errorf("the log doesn't match %q:\n%s", want, got)
			}
		})
	}
}
