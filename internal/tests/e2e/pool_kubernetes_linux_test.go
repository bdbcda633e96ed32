package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// This test takes a pool through its whole life on a real Kubernetes cluster with running pods. The steps are in
// the script that it runs.
func TestPool_KubernetesCompletesLifecycle(t *testing.T) {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs it")
	}
	t.Parallel()
	needSQL(t)
	cache, _ := os.UserCacheDir()
	minio := needTool(t, filepath.Join(cache, "millrace/servers/minio"), "scripts/servers")
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(root+"/scripts/hosts/kube-try", t.TempDir()+"/cluster", "timeout", "20m", root+"/internal/tests/e2e/testdata/kubernetes.sh", root)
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
