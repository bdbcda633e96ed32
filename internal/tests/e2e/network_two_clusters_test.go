//go:build unix

package e2e

import (
	"strings"
	"syscall"
	"testing"
)

// Two clusters with separate stores meet through gossip. Each worker stays with its coordinator, and each
// coordinator runs its own jobs. When one coordinator stops, only a worker that joined both may move to the other.
func TestNetwork_ClustersSharingGossipStaySeparate(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(1)
	other := &cluster{testEnv: w, members: map[string]*process{}, coordinatorFlags: []string{"--store", w.path("other")}}
	other.coordinator = other.startCoordinator("127.0.0.1:0", "127.0.0.1:0")
	other.startWorker("w2")
	other.waitForLog(other.coordinator, "worker attached", "w2")
	c.startWorker("w3", "--join", other.gossipAddress()) // this connects the two clusters
	name := c.writeLines("line", 20)
	for _, each := range []*cluster{c, other} {
		at := []string{"--server", each.serverAddress()}
		c.wantSuccess(c.submitAndWait(append(at, "-q", "--function", "same", "--batch", "1/5", name)...), c.read(name))
	}
	c.eventually("each shows whose workers are with the other", func() bool {
		here, there := c.run("workers"), c.run("workers", "--server", other.serverAddress())
		return tableHas(here, "w1 ready", "w2 unattached", "at "+other.serverAddress()) &&
			tableHas(there, "w1 unattached", "w2 ready", "at "+c.serverAddress())
	})
	for _, p := range []*process{c.members["w1"], other.members["w2"], c.members["w3"]} {
		if n := strings.Count(p.log.String(), "msg=attached"); n != 1 {
			t.Errorf("it went to and fro, %d times:\n%s", n, p.log)
		}
	}

	c.signal(other.coordinator.cmd, syscall.SIGTERM)
	c.awaitExit(other.coordinator, 0)
	c.awaitWorkerReady("w3")
	c.waitForLog(other.members["w2"], "no session", "connection refused")
	if state := c.workerState("w2"); state != "unattached" {
		t.Errorf("the other cluster's worker is %s here", state)
	}
}

// tableHas reports whether a table contains all the texts, ignoring the widths of its columns.
func tableHas(table runResult, texts ...string) bool {
	words := strings.Join(strings.Fields(table.stdout), " ")
	for _, text := range texts {
		if !strings.Contains(words, text) {
			return false
		}
	}
	return true
}
