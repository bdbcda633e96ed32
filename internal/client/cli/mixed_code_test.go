package cli

import (
	"strings"
	"testing"
)

func TestRun_WarnsOfEditedScript(t *testing.T) {
	w := newWorld(t, map[string]string{"s.sh": "[ $1 = keep ] || echo '# edited' >>s.sh\n"})
	w.want(w.run("", w.words("run --command 'sh s.sh {}' ::: edit")...), 0, "", "s.sh has changed while the job was running")
	if got := w.run("", w.words("run --command 'sh s.sh {}' ::: keep")...); strings.Contains(got.stderr, "has changed") {
		t.Errorf("an unchanged script gives %s", got.stderr)
	}
}

func TestRun_WarnsOfMixedPythons(t *testing.T) {
	// The first process claims an old version, and is replaced when it exits at the second item.
	w := newWorld(t, map[string]string{"f.py": `import os, sys
is_first = not os.path.exists("loaded")
open("loaded", "w").close()
if is_first:
    sys.version_info = (3, 8, 0)
def f(x):
    if is_first and x == "b":
        os._exit(1)
    return x
`})
	args := w.words("run --slots 1 --python f.py:f ::: a b")
	w.want(w.run("", args...), 0, "a\nb\n", "ran under both Python 3.8 and Python 3.")
	if got := w.run("", args...); strings.Contains(got.stderr, "Python 3.") {
		t.Errorf("one version gives %s", got.stderr)
	}
}
