//go:build unix

package main_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// buildUserModule builds the programs in testdata/usermodule as a separate module, and returns the folder that
// contains them. It copies the module out of the repository and makes it require Millrace, so the compiler forbids
// imports of internal packages. The build works offline, because all dependencies are in the module cache.
func buildUserModule(t *testing.T) string {
	t.Helper()
	repository, errAbs := filepath.Abs("../..")
	ourMod, errMod := os.ReadFile("../../go.mod")
	sums, errSums := os.ReadFile("../../go.sum")
	module, programs := t.TempDir(), t.TempDir()
	// Copy the requirements from Millrace's go.mod, because go mod tidy would need the network to add them.
	goMod := strings.Replace(string(ourMod), "module github.com/millrace/millrace", "module example.com/user", 1) + fmt.Sprintf(`
require github.com/millrace/millrace v0.0.0
replace github.com/millrace/millrace => %q
`, repository)
	if err := errors.Join(errAbs, errMod, errSums,
		os.CopyFS(module, os.DirFS("testdata/usermodule")),
		os.WriteFile(filepath.Join(module, "go.mod"), []byte(goMod), 0o644),
		os.WriteFile(filepath.Join(module, "go.sum"), sums, 0o644),
	); err != nil {
		t.Fatal(err)
	}
	build := exec.Command("go", "build", "-o", programs, "./...")
	build.Dir, build.Env = module, append(os.Environ(), "GOPROXY=off", "GOWORK=off")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", build.Args, err, out)
	}
	return programs
}

func TestUserModuleBuildsItsOwnWorkerAndClient(t *testing.T) {
	w := parallel(t, map[string]string{"words.txt": "the old mill\nby the race\n"})
	programs := buildUserModule(t)
	const counts = "key,value\n2,1\n3,3\n4,2\n"

	w.program = filepath.Join(programs, "lengths")
	w.done(w.run("run", "-q", "--function", "lengths", "words.txt"), counts)

	// The user's worker joins a coordinator of the standard build.
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("certs: %+v", got)
	}
	c := w.newCluster(0, certificate("coordinator")...)
	c.hideStore()
	c.start("own", certificate("worker")...)
	w.env = append(w.env, "MILLRACE_PKI=pki")
	c.attached("own")

	w.program = filepath.Join(programs, "client")
	w.done(w.run(c.server(), "pki", w.path("words.txt")), counts)
}
