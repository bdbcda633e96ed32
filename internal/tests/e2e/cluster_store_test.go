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
func TestAWorkerThatCanReadTheStore(t *testing.T) {
	t.Parallel()
	for _, share := range []string{"false", "true"} {
		t.Run("share="+share, func(t *testing.T) {
			w := parallel(t, nil)
			w.program = functions
			if got := w.run("admin", "certs", "pki"); got.status != 0 {
				t.Fatalf("certs: %+v", got)
			}
			c := w.newCluster(0, append(certificate("coordinator"), "--share-store="+share)...)
			worker := c.startProgram(functions, "w1", append(certificate("worker"), "--data-root", c.dir)...)
			if share == "false" {
				c.exits(worker, 1, "--share-store")
				return
			}
			name := c.lines("line", 10)
			c.done(c.as("client", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
		})
	}
}

// With a private store, all data passes through the coordinator: uploads, large outputs, the inputs of a later
// stage, and logs. Each such call needs a signed lease.
func TestAJobWithAPrivateStore(t *testing.T) {
	c := secured(t)
	c.startProgram(functions, "w2", append(certificate("worker"), "--allow-command", "*", "--sandbox", "off")...)
	text := strings.Repeat("a line\n", 50_000)
	c.write("in.txt", text)
	c.write("copy.sh", "#!/bin/sh\necho copying >&2\ncat\n")
	c.write("job.yaml", "source: {files: [in.txt]}\nbatch: {batches: 2}\nstages: [{command: ./copy.sh}, {command: cat, exchange: collect}]\n")
	id := strings.TrimSpace(c.as("client", "submit", "--upload", "job.yaml").stdout)
	c.done(c.as("client", "result", id), text)
	c.eventually("the log arrives", func() bool { return strings.Contains(c.as("client", "logs", id).stdout, "copying") })
}
