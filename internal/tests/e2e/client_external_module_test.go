//go:build unix

package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// buildUserModule builds the programs in testdata/usermodule and examples/service as a separate module, runs the
// service's test, and returns the folder with the programs. It copies the module out of the repository and makes it
// require Millrace, so the compiler forbids imports of internal packages. The build works offline, because all
// dependencies are in the module cache.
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
		os.CopyFS(filepath.Join(module, "service"), os.DirFS("../../../examples/service")),
		os.WriteFile(filepath.Join(module, "go.mod"), []byte(goMod), 0o644),
		os.WriteFile(filepath.Join(module, "go.sum"), sums, 0o644),
	); err != nil {
		t.Fatal(err)
	}
	goCommand := func(args ...string) string {
		cmd := exec.Command("go", args...)
		cmd.Dir, cmd.Env = module, append(os.Environ(), "GOPROXY=off", "GOWORK=off")
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", cmd.Args, err, out)
		}
		return string(out)
	}
	goCommand("build", "-o", programs, "./...")
	if out := goCommand("test", "-v", "-vet=off", "./service"); !strings.Contains(out, "--- PASS: TestShout") {
		t.Errorf("the module's test did not run:\n%s", out)
	}
	return programs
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
