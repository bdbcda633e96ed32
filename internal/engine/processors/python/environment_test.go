package python

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// writePthFilesScript fills a virtual environment with each kind of line that a .pth file can have.
const writePthFilesScript = `
site=$(echo venv/lib/*/site-packages)
mkdir -p project plain/site-packages relative/dist-packages added/site-packages nested/site-packages comment/site-packages
printf '%s\n' "$PWD/project" "$PWD/plain/site-packages/ " "" "#$PWD/comment/site-packages" "$PWD/missing/site-packages" \
	../../../../relative/dist-packages "import site; site.addsitedir('$PWD/added/site-packages')" >$site/a.pth
echo ../../nested/site-packages >added/site-packages/b.pth
`

// The inspection must find the same folders as a normal start of Python.
func TestInspectEnvironment_MatchesSysPath(t *testing.T) {
	for _, name := range []string{"python3", "/usr/bin/python3"} {
		t.Run(name, func(t *testing.T) {
			interpreter, err := exec.LookPath(name)
			if err != nil {
				t.Skipf("SKIPPED: %v", err)
			}
			t.Parallel()
			compareWithPython(t, interpreter)
			for _, options := range []string{"", "--system-site-packages --copies"} {
				setup := exec.Command("sh", "-ec", `"$0" -m venv --without-pip venv `+options+writePthFilesScript, interpreter)
				setup.Dir = t.TempDir()
				if out, err := setup.CombinedOutput(); err != nil {
					t.Skipf("SKIPPED: no virtual environment can be made: %v\n%s", err, out)
				}
				compareWithPython(t, setup.Dir+"/venv")
			}
		})
	}
}

func compareWithPython(t *testing.T, path string) {
	t.Helper()
	checked := map[string]bool{}
	env, err := InspectEnvironment(path, func(path string) error {
		checked[path] = true
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	const question = `import sys; print(sys.prefix, sys.base_prefix, getattr(sys, "_base_executable", sys.executable), *sys.path, sep="\n")`
	out, err := exec.Command(env.Interpreter, "-I", "-c", question).Output()
	if err != nil {
		t.Fatal(err)
	}
	answer := strings.Split(strings.TrimSpace(string(out)), "\n")
	want := append(slices.Clone(answer[:3]), env.Interpreter)
	for _, folder := range answer[3:] {
		if !checked[folder] {
			t.Errorf("%s: %s was not checked", path, folder)
		}
		isInside := strings.HasPrefix(folder, answer[0]+"/") || strings.HasPrefix(folder, answer[1]+"/")
		if isSitePackagesDir(folder) && !isInside {
			want = append(want, folder)
		}
	}
	if !slices.Equal(env.SandboxPaths, want) {
		t.Errorf("%s: the paths are %q, want %q", path, env.SandboxPaths, want)
	}
}
