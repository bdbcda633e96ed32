package runner

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"

	"github.com/millrace/millrace/internal/engine/processors/python/pyimports"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// If a command names a file by a relative path, the file is uploaded once. A word with a placeholder is not
// treated as a file.
func TestUploads_IncludeRelativeCommandFilesOnce(t *testing.T) {
	folder := t.TempDir()
	t.Chdir(folder)
	for _, name := range []string{"run", "rules", "out", ".txt", "sh"} {
		if err := os.WriteFile(name, []byte(name), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for command, shell := range map[string]pb.Shell{
		"./run -f './rules' ./made {out} /bin/sh ./run": pb.Shell_SHELL_UNSPECIFIED, "cat | ./run >./made; (./rules)": pb.Shell_SHELL_SH,
		"sh run --with=rules": pb.Shell_SHELL_UNSPECIFIED, "sh -c './run {} <rules'": pb.Shell_SHELL_UNSPECIFIED, "sh run rules $out >{out}.txt": pb.Shell_SHELL_SH,
	} {
		u := newUploadList(folder)
		stage := &pb.Stage{Processor: &pb.Stage_Command{Command: command}, CommandOptions: &pb.CommandOptions{Shell: shell}}
		if err := u.addStageFiles(stage); err != nil {
			t.Fatal(err)
		}
		if len(u.files) != 2 || u.files[0].GetName() != "run" || u.files[1].GetName() != "rules" || !u.files[1].GetProgram() || totalUploadBytes(u.files) != 8 {
			t.Errorf("%s: %v", command, u.files)
		}
	}
	u := newUploadList(filepath.Join(folder, "below"))
	if err := u.addStageFiles(&pb.Stage{Processor: &pb.Stage_Command{Command: "../run"}}); err != nil {
		t.Errorf("a missing program: %v", err)
	}
	if err := u.addProgramFile(filepath.Join(folder, "run")); err == nil || !strings.Contains(err.Error(), "from a folder that contains it") {
		t.Errorf("a program above the working directory: %v", err)
	}
}

func TestUploads_IncludeTransitivePythonImports(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("Python parses this test's modules:", err)
	}
	folder := t.TempDir()
	for name, text := range map[string]string{
		"main.py":              "import os, first as f, second.part\nfrom json import dumps\nif True:\n\tfrom third import (\n\t\tone)\n# import unused\n",
		"first.py":             "import main, fourth\n",
		"second/__init__.py":   "",
		"second/part.py":       "from fifth import x",
		"second/words.txt":     "data",
		"second/__pycache__/x": "no source",
		"third.py":             "",
		"fourth.py":            "import first",
		"fifth.py":             "",
		"unused.py":            "",
		"script.sh":            "import first",
	} {
		path := filepath.Join(folder, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	var got []string
	for _, path := range pyimports.LocalImports(filepath.Join(folder, "main.py")) {
		got = append(got, strings.TrimPrefix(path, folder+"/"))
	}
	slices.Sort(got)
	if want := "fifth.py first.py fourth.py second/__init__.py second/part.py second/words.txt third.py"; strings.Join(got, " ") != want {
		t.Errorf("got %q", got)
	}
	if got := pyimports.LocalImports(filepath.Join(folder, "script.sh")); got != nil {
		t.Errorf("a shell script imports %q", got)
	}
}

func TestAbsolutePath(t *testing.T) {
	for _, test := range []struct{ here, path, want string }{
		{"/a/b", "c", "/a/b/c"}, {"/a/b", "./c/../d", "/a/b/d"}, {"/a/b", "..", "/a"},
		{"/a/b", "/c/d", "/c/d"}, {"/a/b", "s3://bucket/x", "s3://bucket/x"}, {"/a[1]", "x", "/a[1]/x"},
	} {
		if got := absolutePath(test.here, test.path); got != test.want {
			t.Errorf("%s in %s: %s, want %s", test.path, test.here, got, test.want)
		}
	}
}

// Only the user's own source code is taken from PYTHONPATH, and a retry sends it under the same names.
func TestUploads_TakeOwnModulesFromPythonPath(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("Python parses this test's modules:", err)
	}
	folder := t.TempDir()
	for name, text := range map[string]string{
		"work/bin/main.py": "import own, fast, pipped, system, millrace",
		"lib/own.py":       "import indirect", "lib/indirect.py": "", "lib/unused.py": "", "lib/millrace/__init__.py": "",
		"lib/fast/__init__.py": "", "lib/fast/inner/core.so": "", "site-packages/system.py": "",
		"lib/pipped/__init__.py": "", "lib/Pipped-1.dist-info/RECORD": "pipped/__init__.py,,\n",
	} {
		must.OK(t, os.MkdirAll(filepath.Dir(filepath.Join(folder, name)), 0o755))
		must.OK(t, os.WriteFile(filepath.Join(folder, name), []byte(text), 0o644))
	}
	t.Chdir(folder + "/work")
	t.Setenv("PYTHONPATH", "../lib:"+folder+"/site-packages")
	wantNames := func(files []*pb.Upload) {
		t.Helper()
		var names []string
		for _, file := range files {
			names = append(names, file.GetName())
		}
		if slices.Sort(names); strings.Join(names, " ") != "bin/indirect.py bin/main.py bin/own.py" {
			t.Errorf("got %q", names)
		}
	}

	u := newUploadList(folder + "/work")
	must.OK(t, u.addStageFiles(&pb.Stage{Processor: &pb.Stage_Command{Command: "python3 bin/main.py"}}))
	wantNames(u.files)
	if got := u.pythonFileSelection.Compiled; !slices.Equal(got, []string{folder + "/lib/fast"}) {
		t.Errorf("the compiled packages are %q", got)
	}

	must.OK(t, os.WriteFile("../lib/own.py", []byte("import indirect # changed"), 0o644))
	retry := &pb.RetryJobRequest{}
	must.OK(t, new(jobRun).addCurrentCodeToRetry(retry, &journalpb.Header{WorkDir: u.workDir, Programs: u.files}))
	wantNames(retry.GetPrograms())
}
