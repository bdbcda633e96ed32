package agent

import (
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/python"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// pythonSetup begins each script below. It runs in a folder that has the writable root `data`, and makes the
// environment `venv`. The function plant writes a module that leaves the file `ran`. The function stdlib makes a
// standard library from links, and plants a module that Python imports at every start.
const pythonSetup = `
IFS= # don't split variables into words, because the folder's path may contain a space
"$0" -m venv --without-pip venv
site=$(echo "$PWD"/venv/lib/*/site-packages)
version=$(basename "$(dirname "$site")")
plant() { mkdir -p "$(dirname "$1")"; echo "import posix; posix.open('$PWD/ran', posix.O_CREAT)" >"$1"; }
stdlib() { mkdir -p "$1"; ln -s "$LIBRARY"/* "$1"; rm "$1/encodings"; plant "$1/encodings/__init__.py"; }
program() { mkdir -p "$(dirname "$1")"; printf '#!/bin/sh\n: >"%s/ran"\n' "$PWD" >"$1"; chmod +x "$1"; }
`

func TestAccessControl_RefusesJobWritablePythonEnv(t *testing.T) {
	out, err := exec.Command("python3", "-c", "import os, sys; print(sys.executable); print(os.path.dirname(os.__file__))").Output()
	if err != nil {
		t.Skipf("SKIPPED: Python doesn't run: %v", err)
	}
	interpreter, library, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	t.Setenv("LIBRARY", library)
	const writable = "the writable root"
	for _, c := range []struct{ name, script, want string }{
		{"missing folder", `echo $PWD/data/project >$site/p.pth`, writable},
		{"planted module", `echo $PWD/data/project >$site/p.pth; plant data/project/sitecustomize.py`, writable},
		{"relative line", `printf '# a\r../../../../data/project \r\n' >$site/p.pth`, writable},
		{"dangling link", `ln -s data/project link; echo $PWD/link >$site/p.pth`, writable},
		{"linked pth file", `ln -s $PWD/data/p.pth $site`, writable},
		{"linked package", `plant data/m.py; ln -s $PWD/data/m.py $site; echo import m >$site/p.pth`, writable},
		{"linked site-packages", `rmdir $site; ln -s $PWD/data/packages $site`, writable},
		{"import line", `plant data/m.py; echo "import sys; sys.path.append('$PWD/data'); import m" >$site/p.pth`, writable},
		{"added site", `mkdir more; echo $PWD/data/p >more/p.pth; echo "import site; site.addsitedir('$PWD/more')" >$site/p.pth`, writable},
		{"editable finder", `echo "MAPPING = {'m': '$PWD/data/m'}" >$site/__editable___m_1_finder.py`, writable},
		{"linked interpreter", `program data/python; ln -sf $PWD/data/python venv/bin/python3`, writable},
		{"linked pyvenv.cfg", `mv venv/pyvenv.cfg data; ln -s ../data/pyvenv.cfg venv`, writable},
		{"home", `stdlib data/lib/$version; echo "home = $PWD/data/bin" >venv/pyvenv.cfg`, writable},
		{"linked library", `stdlib data/lib/$version; mkdir base; ln -s ../data/lib base; echo "home = $PWD/base/bin" >venv/pyvenv.cfg`, writable},
		{"link in the library", `stdlib base/lib/$version; mv base/lib/$version/encodings data
			ln -s $PWD/data/encodings base/lib/$version; echo "home = $PWD/base/bin" >venv/pyvenv.cfg`, writable},
		{"file that overrides -S", `printf '%s\nimport site\n' $LIBRARY >venv/bin/python3._pth; plant $site/m.py; echo import m >$site/p.pth`, "._pth"},
		{"harmless", `plant project/sitecustomize.py; plant $site/m.py; printf '%s\nimport m\n#%s\n' $PWD/project $PWD/data >$site/p.pth`, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			setup := exec.Command("sh", "-ec", "mkdir data"+pythonSetup+c.script, interpreter)
			setup.Dir = dir
			if out, err := setup.CombinedOutput(); err != nil {
				t.Fatalf("%v\n%s", err, out)
			}
			data, err := dataroots.Open([]string{dir + "/data"})
			if err != nil {
				t.Fatal(err)
			}
			defer data.Close()
			a := &Agent{logger: slog.New(slog.DiscardHandler), config: Config{DataRoots: data, Sandbox: &sandbox.Config{}, PythonEnvs: map[string]string{"default": dir + "/venv"}}}
			err = a.inspectPythonEnvs()
			if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
			if _, err := os.Stat(dir + "/ran"); err == nil {
				t.Error("planted code has run")
			}
		})
	}
}

func TestAccessControl_AllowsAnyEnvVarOnlyForPython(t *testing.T) {
	a := &Agent{
		config:           Config{AllowCommands: []string{"wc", "python3-config", "python3", "/opt/bin/python3.12"}},
		pythonEnvsByName: map[string]python.Environment{defaultPythonEnvName: {Interpreter: "/opt/wrapper"}},
		sandbox:          &sandbox.Isolator{},
	}
	for interpreter, want := range map[string]bool{
		"": true, "python3": true, "/opt/bin/python3.12": true, "wc": false, "python3-config": false, "/data/python3": false,
	} {
		options := &pb.PythonOptions{Interpreter: interpreter, Env: map[string]string{"HF_TOKEN": "x"}}
		step, err := a.resolveAllowedPython(nil, &workpb.PythonStep{Options: options})
		if got := err == nil && step.GetOptions().GetEnv()["HF_TOKEN"] == "x"; got != want {
			t.Errorf("interpreter %q: allowed is %t (%v)", interpreter, got, err)
		}
	}
}
