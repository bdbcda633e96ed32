package cli

import (
	"os"
	"os/exec"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestUploadedPackage_IsReportedAndOutlastsItsJob(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := startDefaultCluster(t, fileContents{
		"a.txt": "a\n", "pk/__init__.py": "", "pk/words": "", "pk/.env": "",
		"f.py": "import os, pk\ndef f(_): return [name for name in os.listdir('pk') if name[0] != '_']",
	})
	must.OK(t, os.Symlink("../f.py", c.dir+"/pk/link"))
	const submit = "submit --wait --upload --keep-warm 1m --python f.py:f a.txt --output-format lines"
	for _, kind := range []*note.Kind{note.PackageData, note.PackageDataOmitted, note.ReusedProcess} {
		c.runAndWantNotes(c.splitArgs(submit), kind)
	}
	c.want(c.runLine(submit), 0, "words\n")
}

func TestUploadedPackage_PrecedesAnInstalledOne(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	const function = "import pk\ndef f(_): return pk.VERSION"
	c := startDefaultCluster(t, fileContents{
		"installed/pk.py": "VERSION = 'old'", "pk/__init__.py": "VERSION = 'new'",
		"f.py": function, "scripts/f.py": function, "pk/f.py": function,
	})
	for _, script := range []string{"f.py", "scripts/f.py", "pk/f.py"} {
		submit := append(c.splitArgs("submit --wait --upload --output-format lines"), "--env", "PYTHONPATH="+c.dir+"/installed")
		c.want(c.run("", append(submit, "--python", script+":f", ":::", "1")...), 0, "new\n")
	}
}

func TestReusedProcess_WarnsOfWrittenFiles(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := startDefaultCluster(t, fileContents{"helper.py": "", "f.py": "import helper\ndef f(name): open(name, 'w').close()"})
	const submit = "submit --wait --upload --keep-warm 1m --python f.py:f ::: "
	c.want(c.runLine(submit+".hidden"), 0, "")
	c.runAndWantNotes(c.splitArgs(submit+"model.bin"), note.ReusedProcess, note.DeletedFiles)
}

func TestUploadedPackage_IsFoundThroughPythonPath(t *testing.T) {
	longtest.Skip(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	const code = "import pk\ndef f(_): return pk.VERSION\nif __name__ == '__main__': print(f(0))"
	c := startDefaultCluster(t, fileContents{
		"installed/pk.py": "VERSION = 'old'", "src/pk/__init__.py": "VERSION = 'new'",
		"src/pk/f.py": code, "f.py": code, "scripts/f.py": code,
	})
	c.extraEnv = append(c.extraEnv, "PYTHONPATH="+c.dir+"/src")
	for _, step := range []string{
		"--python=src/pk/f.py:f", "--python=f.py:f", "--python=scripts/f.py:f",
		"--command=python3 src/pk/f.py", "--command=python3 scripts/f.py", "--command=python3 -m pk.f",
	} {
		submit := append(c.splitArgs("submit --wait --upload --output-format lines"), "--env", "PYTHONPATH="+c.dir+"/installed")
		c.want(c.run("", append(submit, step, ":::", "1")...), 0, "new\n")
	}
}
