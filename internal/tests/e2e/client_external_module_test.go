//go:build unix

package e2e

import (
	"debug/buildinfo"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// runGo runs the go command in a module, and returns its output. It works offline, because all dependencies are in the
// module cache.
func runGo(t *testing.T, module string, env []string, args ...string) string {
	t.Helper()
	cmd := exec.Command("go", args...)
	cmd.Dir = module
	cmd.Env = slices.Concat(os.Environ(), []string{"GOPROXY=off", "GOWORK=off"}, env)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v with %v: %v\n%s", cmd.Args, env, err, out)
	}
	return string(out)
}

// serviceModuleDir is the example of a program that links only the core.
const serviceModuleDir = "../../../examples/service"

// buildUserModule builds the programs in testdata/usermodule and examples/service, and returns the folder with the
// programs. It copies the former out of the repository and makes it a module that requires Millrace, so the compiler
// forbids imports of internal packages.
func buildUserModule(t *testing.T) string {
	t.Helper()
	repository, errAbs := filepath.Abs("../../..")
	ourMod, errMod := os.ReadFile("../../../go.mod")
	sums, errSums := os.ReadFile("../../../go.sum")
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
	runGo(t, module, nil, "build", "-o", programs, "./...")
	runGo(t, serviceModuleDir, nil, "build", "-o", programs, ".")
	return programs
}

func TestExample_ServiceIsSmallAndNeedsNoCXXCompiler(t *testing.T) {
	const maxModules, maxStrippedBytes = 50, 65_000_000
	program := newParallelEnv(t, nil).path("service")
	runGo(t, serviceModuleDir, []string{"CGO_ENABLED=0"}, "build", "-o", program, ".")

	// Build as a user would, because the tests' flags change the size. -trimpath only shares the build cache.
	runGo(t, serviceModuleDir, []string{"GOFLAGS=-trimpath -buildvcs=false", "CXX=/bin/false"}, "build", "-ldflags=-s -w", "-o", program, ".")
	modules := len(must.Get(buildinfo.ReadFile(program)).Deps)
	size := must.Get(os.Stat(program)).Size()
	t.Logf("the service links %d modules, and has %d bytes", modules, size)
	if modules > maxModules || size > maxStrippedBytes {
		t.Errorf("want at most %d modules and %d bytes: move the new dependency into a driver", maxModules, maxStrippedBytes)
	}
}

func TestClient_ExternalModuleBuildsWorkerAndClient(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"words.txt": "the old mill\nby the race\n"})
	programs := buildUserModule(t)
	const counts = "key,value\n2,1\n3,3\n4,2\n"

	w.binary = filepath.Join(programs, "lengths")
	w.wantSuccess(w.run("run", "-q", "--function", "lengths", "words.txt"), counts)

	// The user's worker joins a coordinator of the standard build.
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("certs: %+v", got)
	}
	c := w.newCluster(0, "--pki", "pki")
	c.hideStore()
	c.startWorker("own", memberTLSFlags("worker")...)
	w.extraEnv = append(w.extraEnv, "MILLRACE_PKI=pki")
	c.awaitWorkerReady("own")

	w.binary = filepath.Join(programs, "client")
	w.wantSuccess(w.run(c.serverAddress(), "pki", w.path("words.txt")), counts)

	// The user's service hosts a worker, which joins with a token alone. The service handles the signal itself.
	w.binary = millraceBinary
	w.writeToken(c.gossipAddress(), c.serverAddress())
	w.extraEnv = append(w.extraEnv, "MILLRACE_TOKEN="+w.read("token"))
	service := c.spawn(filepath.Join(programs, "service"), c.dir)
	w.wantSuccess(w.run("submit", "-q", "--wait", "--function", "shout", "words.txt"), "THE OLD MILL\nBY THE RACE\n")
	if err := service.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	c.awaitExit(service, 0, "tls=true", "worker drains")
}
