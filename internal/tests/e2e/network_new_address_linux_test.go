package e2e

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// A coordinator restarts at a new IP address, to which its host name now resolves. A running worker and a saved login
// both find it there, although their tokens were created before the move.
func TestNetwork_WorkerAndLoginFollowCoordinatorToNewAddress(t *testing.T) {
	n := newNetwork(newParallelEnv(t, nil))
	if err := exec.Command("unshare", "--mount", "--uts", "true").Run(); err != nil {
		t.Skipf("SKIPPED: a process can't have its own host name here: %v", err)
	}
	c := &cluster{testEnv: n.testEnv, members: map[string]*process{}}

	// Each host has its own name, and reads the test's file instead of /etc/hosts.
	programOn := func(host string) string {
		setUp := fmt.Sprintf(`hostname %s && mount --bind hosts /etc/hosts && exec "$0" "$@"`, host)
		return n.wrapForHost(host, fmt.Sprintf("unshare --mount --uts sh -c '%s' %s", setUp, millraceBinary))
	}
	c.write("hosts", n.addHost("head")+" head\n")
	n.addHost("node")
	onHead, onNode := programOn("head"), programOn("node")
	startCoordinator := func() {
		c.coordinator = c.spawnAndAwaitStartup(onHead, "coordinator", "--pki", "pki", "--store", "store", "--share-store")
	}
	mustRun := func(args ...string) string {
		got := c.run(args...)
		if got.status != 0 {
			t.Fatalf("%v: %+v\n%s", args, got, c.logs())
		}
		return strings.TrimSpace(got.stdout)
	}
	isWorkerReady := func() bool { return strings.Contains(mustRun("workers"), " ready ") }

	c.binary = onHead
	mustRun("admin", "certs", "pki")
	startCoordinator()
	workerToken := mustRun("admin", "token", "create", "--pki", "pki", "--role", "worker")
	userToken := mustRun("admin", "token", "create", "--pki", "pki", "--role", "client", "--name", "anna")

	c.binary = onNode
	c.members["node"] = c.spawnAndAwaitStartup(onNode, "worker", "--token", workerToken, "--sandbox", "off", "--temp-dir", c.dir)
	mustRun("login", userToken)
	c.eventually("the worker is ready", isWorkerReady)

	const newAddress = subnetPrefix + "99"
	c.coordinator.Signal(syscall.SIGTERM)
	c.awaitExit(c.coordinator, 0)
	n.mustRunTool("ip", "-n", n.namespacePrefix+"head", "address", "flush", "dev", "eth0")
	n.assignAddress("head", newAddress, "24")
	c.write("hosts", newAddress+" head\n")
	startCoordinator()

	c.eventually("the worker is ready at the new address", isWorkerReady)
}
