package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// This test follows the Kubernetes guide on a real cluster with running pods, and deletes, freezes and upgrades pods
// during jobs. The steps are in the script that it runs.
func TestPool_KubernetesFollowsGuide(t *testing.T) {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs it")
	}
	t.Parallel()
	needSQL(t)
	needTool(t, "grpcurl", "conda-forge")
	cache, _ := os.UserCacheDir()
	minio := needTool(t, filepath.Join(cache, "millrace/servers/minio"), "scripts/servers")
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	sandboxTests := t.TempDir() + "/command.test"
	if out, err := exec.Command("go", "test", "-c", "-o", sandboxTests, root+"/internal/engine/processors/command").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}

	script := root + "/internal/tests/e2e/testdata/kubernetes.sh"
	cmd := exec.Command(root+"/scripts/hosts/kube-try", t.TempDir()+"/cluster", "timeout", "45m", script, root, sandboxTests)
	cmd.Env = append(os.Environ(), "PATH="+strings.Join([]string{filepath.Dir(millraceBinary), filepath.Dir(minio), os.Getenv("PATH")}, ":"))
	out, err := cmd.CombinedOutput()
	const lacksTools = 77
	if cmd.ProcessState.ExitCode() == lacksTools {
		t.Skipf("SKIPPED: %s", out)
	}
	t.Logf("%s", out)
	if err != nil {
		t.Error(err)
	}
}
