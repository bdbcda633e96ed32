package cli

import (
	"strings"
	"testing"
)

func TestSuggestions_CorrectAlternativeSpellings(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for typed, hint := range map[string]string{
		"watch -q x": "did you mean millrace get --watch?", "drain w1": "did you mean millrace workers drain?",
		"run --batches 3": "--batch 1/N", "run --size 3": "did you mean --call-size?", "submit --slots 2": "-j N",
		"get --watch --explain x": "keep one", "get -q x": "add --watch", "check --schema a.csv": "millrace describe",
	} {
		w.want(w.run("", strings.Fields(typed)...), 2, "", hint)
	}
}

func TestSuggestions_NameExistingCommands(t *testing.T) {
	root := newTestApp(t).rootCommand()
	root.InitDefaultHelpCmd()
	for _, meant := range commandCorrections {
		cmd, rest, err := root.Find(strings.Fields(meant))
		if err != nil || cmd == root || cmd.ParseFlags(rest) != nil || cmd.Flags().NArg() > 0 {
			t.Errorf("there is no millrace %s", meant)
		}
	}
}
