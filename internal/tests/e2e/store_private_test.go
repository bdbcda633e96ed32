//go:build unix

package e2e

import (
	"os"
	"strings"
	"testing"
)

// hideStore deletes the probe object by which workers recognize the store. Local workers then behave like workers
// on other machines: they don't find the store, and access it through the coordinator.
func (c *cluster) hideStore() {
	c.Helper()
	c.waitForLog(c.coordinator, "this coordinator leads")
	if err := os.RemoveAll(c.path("store/probe")); err != nil {
		c.Fatal(err)
	}
}

// A worker that can read the store directly is refused, unless the coordinator allows direct access.
func TestSecurity_DirectStoreAccessNeedsShareStore(t *testing.T) {
	t.Parallel()
	for _, share := range []string{"false", "true"} {
		t.Run("share="+share, func(t *testing.T) {
			w := newParallelEnv(t, nil)
			w.binary = functionsBinary
			if got := w.run("admin", "certs", "pki"); got.status != 0 {
				t.Fatalf("certs: %+v", got)
			}
			c := w.newCluster(0, append(memberTLSFlags("coordinator"), "--share-store="+share)...)
			worker := c.startRestrictedWorker(functionsBinary, "w1", append(memberTLSFlags("worker"), "--data-root", c.dir)...)
			if share == "false" {
				c.awaitExit(worker, 1, "--share-store")
				return
			}
			name := c.writeLines("line", 10)
			c.wantSuccess(c.runAs("client", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
		})
	}
}

// With a private store, all data passes through the coordinator: uploads, large outputs, the inputs of a later
// stage, and logs. Each such call needs a signed lease.
func TestStore_PrivateDataPassesThroughCoordinator(t *testing.T) {
	c := newTLSCluster(t)
	c.startRestrictedWorker(functionsBinary, "w2", append(memberTLSFlags("worker"), "--allow-command", "*", "--sandbox", "off")...)
	text := strings.Repeat("a line\n", 50_000)
	c.write("in.txt", text)
	c.write("copy.sh", "#!/bin/sh\necho copying >&2\ncat\n")
	c.write("job.yaml", "source: {files: [in.txt]}\nbatch: {batches: 2}\nstages: [{command: ./copy.sh}, {command: cat, exchange: collect}]\n")
	id := strings.TrimSpace(c.runAs("client", "submit", "--upload", "job.yaml").stdout)
	c.wantSuccess(c.runAs("client", "result", id), text)
	c.eventually("the log arrives", func() bool { return strings.Contains(c.runAs("client", "logs", id).stdout, "copying") })
}
