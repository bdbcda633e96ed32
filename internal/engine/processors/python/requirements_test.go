package python

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/wheeltest"
)

const tinyVersionModule = "import tiny\ndef parse(_): return tiny.VERSION\n"

// startWheelServer also gives the test an empty cache.
func startWheelServer(t *testing.T) wheeltest.Server {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	return wheeltest.Start(t)
}

// afterInstall makes uv run a shell command after each successful installation.
func afterInstall(t *testing.T, command string) {
	folder := t.TempDir()
	t.Setenv("REAL_UV", must.Get(exec.LookPath("uv")))
	t.Setenv("PATH", folder+":"+os.Getenv("PATH"))
	script := "#!/bin/sh\n\"$REAL_UV\" \"$@\" || exit\ncase $* in *'pip install'*) " + command + ";; esac\n"
	must.OK(t, os.WriteFile(folder+"/uv", []byte(script), 0o755))
}

func wantTinyVersion(t *testing.T, server wheeltest.Server, version string) {
	t.Helper()
	newTestFunction(t, tinyVersionModule, &pb.PythonOptions{Requirements: server.Requirement(version)}).expectOutput(linesInput("a\n"), `{"line":"`+version+"\"}\n")
}

func TestRequirements_InstallOncePerContent(t *testing.T) {
	skipWithoutPython(t)
	server := startWheelServer(t)
	afterInstall(t, `echo >>"$XDG_CACHE_HOME/installs"`)
	var slots sync.WaitGroup
	for _, version := range []string{"1", "1", "1", "2"} {
		slots.Go(func() { wantTinyVersion(t, server, version) })
	}
	slots.Wait()

	server.Close()
	wantTinyVersion(t, server, "1")
	if n := len(must.Get(os.ReadFile(os.Getenv("XDG_CACHE_HOME") + "/installs"))); n != 2 {
		t.Errorf("%d installations, want 2", n)
	}
}

func TestRequirements_InterruptedInstallationIsReplaced(t *testing.T) {
	server := startWheelServer(t)
	afterInstall(t, `cd "$XDG_CACHE_HOME"; if mkdir killed; then rm millrace/requirements/*/lib/*/*/tiny.py; kill -9 $PPID; fi`)
	f := newTestFunction(t, tinyVersionModule, &pb.PythonOptions{Requirements: server.Requirement("1")})
	if _, err := f.run(linesInput("a\n")); err == nil || len(f.badRecords) > 0 {
		t.Fatalf("error %v, bad records %v", err, f.badRecords)
	}
	wantTinyVersion(t, server, "1")
}

func TestRequirements_OverlayTheInterpretersPackages(t *testing.T) {
	skipWithoutPython(t)
	server := startWheelServer(t)
	base := t.TempDir()
	must.OK(t, exec.Command("uv", "venv", "--python", "python3", base).Run())
	for _, name := range []string{"tiny.py", "other.py"} {
		packages := must.Get(filepath.Glob(base + "/lib/*/site-packages"))[0]
		must.OK(t, os.WriteFile(filepath.Join(packages, name), []byte("VERSION = 'base'"), 0o644))
	}
	t.Setenv("VIRTUAL_ENV", base)
	t.Setenv("PYTHONDONTWRITEBYTECODE", "1")

	newTestFunction(t, `
import os, other, tiny
def parse(_):
    child = os.popen("python -c 'import tiny; print(tiny.VERSION)'").read().strip()
    return f"{tiny.VERSION} {child} {other.VERSION} {os.path.exists(tiny.__spec__.cached)}"
`, &pb.PythonOptions{Requirements: server.Requirement("1")}).expectOutput(linesInput("a\n"), `{"line":"1 1 base True"}`+"\n")
	newTestFunction(t, tinyVersionModule, nil).expectOutput(linesInput("a\n"), `{"line":"base"}`+"\n")
}

func TestRequirements_FailureMakesWorkerIneligible(t *testing.T) {
	url := strings.Replace(startWheelServer(t).URL, "://", "://ann:hunter2@", 1)
	options := &pb.PythonOptions{Requirements: url + "/absent-1-py3-none-any.whl"}
	failure := newTestFunction(t, tinyVersionModule, options).expectFailure(linesInput("a\n"), ineligible, "cannot install its requirements", "404")
	if len(failure.GetBadRecords()) > 0 || strings.Contains(failure.String(), "hunter2") {
		t.Errorf("the failure has a record or the password: %v", failure)
	}

	options.Interpreter = must.Get(exec.LookPath("python3"))
	t.Setenv("PATH", t.TempDir())
	newTestFunction(t, tinyVersionModule, options).expectFailure(linesInput("a\n"), ineligible, "uv is not on the PATH")
}

// The owner of the cache folder could replace an installation at any time, even if the folders inside are ours.
func TestRequirements_RefuseAnotherUsersCache(t *testing.T) {
	options := &pb.PythonOptions{Requirements: startWheelServer(t).Requirement("1")}
	if err := os.Chown(os.Getenv("XDG_CACHE_HOME"), os.Geteuid()+1, -1); err != nil {
		t.Skip("SKIPPED: only root can give a folder to another user")
	}
	newTestFunction(t, tinyVersionModule, options).expectFailure(linesInput("a\n"), ineligible, "belongs to another user")
}

func TestFindInstaller_RefusesAProgramThatJobsCanReplace(t *testing.T) {
	startWheelServer(t)
	for _, trusted := range []bool{false, true} {
		config := sandbox.Config{TrustedUsers: trusted, CheckUnwritable: func(string) error { return errors.New("writable") }}
		if _, err := findInstaller(&sandbox.Isolator{Config: config}); (err == nil) != trusted {
			t.Errorf("with trusted users %v: %v", trusted, err)
		}
	}
}

func TestAsyncDetector_InstallsRequirementsOnlyForImport(t *testing.T) {
	longtest.Skip(t)
	server := startWheelServer(t)
	for text, requirements := range map[string]string{
		"import tiny\nasync def parse(x): pass": "not a requirement",
		"from tiny import echo as parse":        server.Requirement("1"),
	} {
		step := &workpb.PythonStep{Options: &pb.PythonOptions{Requirements: requirements}}
		attempt := newTestFunctionFromStep(t, text, step).newAttempt()
		step.Async = false
		if async, err := new(AsyncDetector).Detect(t.Context(), attempt, "ann", step, nil, true); !async || err != nil {
			t.Errorf("%q: %v, %v", text, async, err)
		}
	}
}
