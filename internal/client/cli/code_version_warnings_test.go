package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestRun_WarnsOfEditedScript(t *testing.T) {
	w := newWorkspace(t, map[string]string{"s.sh": "[ $1 = keep ] || echo '# edited' >>s.sh\n"})
	w.runAndWantNotes(w.splitArgs("run --command 'sh s.sh {}' ::: edit"), note.CodeEdited)
	if got := w.run("", w.splitArgs("run --command 'sh s.sh {}' ::: keep")...); strings.Contains(got.stderr, "has changed") {
		t.Errorf("an unchanged script gives %s", got.stderr)
	}
}

func TestRun_WarnsOfMixedPythonVersions(t *testing.T) {
	// The first process claims an old version, and is replaced when it exits at the second item.
	w := newWorkspace(t, map[string]string{"f.py": `import os, sys
is_first = not os.path.exists("loaded")
open("loaded", "w").close()
if is_first:
    sys.version_info = (3, 8, 0)
def f(x):
    if is_first and x == "b":
        os._exit(1)
    return x
`})
	args := w.splitArgs("run --slots 1 --python f.py:f ::: a b")
	if n := w.runAndWantNotes(args, note.MixedPythons); n.Values["first"] != "3.8" {
		t.Errorf("the warning is %q", n.Text)
	}
	if got := w.run("", args...); strings.Contains(got.stderr, "Python 3.") {
		t.Errorf("one version gives %s", got.stderr)
	}
}
