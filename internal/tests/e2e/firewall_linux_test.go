package e2e

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// firewall adds a chain of nftables rules to a host.
func (n *network) firewall(host, chain string) {
	n.Helper()
	n.do("ip", "netns", "exec", n.prefix+host, "nft", "table ip wall { chain rules { "+chain+"; }; }")
}

// A firewall lets the workers reach only one port of each coordinator. They still follow a failover, and a dead
// worker's lease still expires.
func TestPoolWorkersBehindAFirewall(t *testing.T) {
	if _, err := exec.LookPath("nft"); err != nil || os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs this test, with nftables")
	}
	t.Parallel()
	for name, port := range map[string]string{"only 7400": "7400", "a forwarded port": "17400"} {
		t.Run(name, func(t *testing.T) {
			n := newNetwork(withKeys(t))
			c := &cluster{world: n.world, members: map[string]*process{}}
			g := c.newGate()
			first, second := n.host("c1"), n.host("c2")
			coordinator := func(host, address string) *process {
				n.firewall(host, "type nat hook prerouting priority 0; tcp dport 17400 dnat to "+address+":7400")
				return c.launch(n.on(host, functions), "coordinator", "--listen", address+":7400", "--join", first+":7401", "--store", c.path("store"))
			}
			leader := coordinator("c1", first)
			c.writeToken(first+":7401", first+":"+port, second+":"+port)
			worker := func(host string) *process {
				n.host(host)
				n.firewall(host, "type filter hook output priority 0; policy drop; tcp dport "+port+" accept")
				began := time.Now()
				p := c.startInPool(n.on(host, functions), host)
				c.waitForLog(p, "msg=attached")
				t.Logf("%s attached after %v", host, time.Since(began))
				return p
			}
			w1 := worker("w1")
			c.coordinator = coordinator("c2", second)
			w2 := worker("w2")
			c.program = n.on("c2", functions)
			c.world.env = append(c.world.env, "MILLRACE_SERVER="+second+":7400")
			id := c.asks("line", 6)
			held := []*question{g.next(), g.next()}

			began := time.Now()
			leader.kill()
			c.waitForLog(c.coordinator, "worker attached", "w1")
			c.waitForLog(c.coordinator, "worker attached", "w2")
			t.Logf("the failover took %v", time.Since(began))
			w2.kill()
			g.opens()
			for _, q := range held {
				q.pass()
			}
			c.has(id, "line", 6)
			if log := w1.log.String(); strings.Count(log, "\n") > 25 {
				t.Errorf("the worker's log is noisy:\n%s", log)
			}
		})
	}
}
