package e2e

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// addFirewallRules adds a chain of nftables rules to a host.
func (n *network) addFirewallRules(host, chain string) {
	n.Helper()
	n.mustRunTool("ip", "netns", "exec", n.namespacePrefix+host, "nft", "table ip wall { chain rules { "+chain+"; }; }")
}

// A firewall lets the workers reach only one port of each coordinator. They still follow a failover, and a dead
// worker's lease still expires.
func TestPool_WorkersFollowFailoverBehindFirewall(t *testing.T) {
	if _, err := exec.LookPath("nft"); err != nil || os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs this test, with nftables")
	}
	t.Parallel()
	for name, port := range map[string]string{"only 7400": "7400", "a forwarded port": "17400"} {
		t.Run(name, func(t *testing.T) {
			n := newNetwork(newPKIEnv(t))
			c := &cluster{testEnv: n.testEnv, members: map[string]*process{}}
			g := c.newGate()
			first, second := n.addHost("c1"), n.addHost("c2")
			coordinator := func(host, address string) *process {
				n.addFirewallRules(host, "type nat hook prerouting priority 0; tcp dport 17400 dnat to "+address+":7400")
				return c.spawnAndAwaitStartup(n.wrapForHost(host, functionsBinary), "coordinator", "--listen", address+":7400", "--join", first+":7401", "--store", c.path("store"))
			}
			leader := coordinator("c1", first)
			c.writeToken(first+":7401", first+":"+port, second+":"+port)
			worker := func(host string) *process {
				n.addHost(host)
				n.addFirewallRules(host, "type filter hook output priority 0; policy drop; tcp dport "+port+" accept")
				began := time.Now()
				p := c.startPoolWorker(n.wrapForHost(host, functionsBinary), host)
				c.waitForLog(p, "msg=attached")
				t.Logf("%s attached after %v", host, time.Since(began))
				return p
			}
			w1 := worker("w1")
			c.coordinator = coordinator("c2", second)
			w2 := worker("w2")
			c.binary = n.wrapForHost("c2", functionsBinary)
			c.testEnv.extraEnv = append(c.testEnv.extraEnv, "MILLRACE_SERVER="+second+":7400")
			id := c.submitGatedJob("line", 6)
			held := []*gatedCall{g.nextCall(), g.nextCall()}

			began := time.Now()
			leader.kill()
			c.waitForLog(c.coordinator, "worker attached", "w1")
			c.waitForLog(c.coordinator, "worker attached", "w2")
			t.Logf("the failover took %v", time.Since(began))
			w2.kill()
			g.open()
			for _, q := range held {
				q.pass()
			}
			c.wantNumberedResult(id, "line", 6)
			if log := w1.log.String(); strings.Count(log, "\n") > 25 {
				t.Errorf("the worker's log is noisy:\n%s", log)
			}
		})
	}
}
