//go:build unix

package e2e

import (
	"crypto/sha256"
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/log/consensus"
)

// After an upgrade, a log begins in the old format and continues in the new one. The old version must refuse that
// log, and must not report it as damaged.
func TestStore_LogInNewerFormatIsRefused(t *testing.T) {
	t.Parallel()
	for _, magic := range []string{"mlog", "msnp"} {
		t.Run(magic, func(t *testing.T) {
			c := newQuickEnv(t).newCluster(0)
			c.waitForLog(c.coordinator, "this coordinator leads")
			c.coordinator.kill()
			next := consensus.EntryNumber(1)
			for slices.Contains(c.findFiles("store"), c.path("store/"+next.ObjectName())) {
				next++
			}
			name := next.ObjectName()
			if magic == "msnp" {
				name = consensus.SnapshotRef{Number: next}.ObjectName()
			}
			content := magic + "\xff"
			sum := sha256.Sum256([]byte(content))
			c.write("store/"+name, content+string(sum[:len(consensus.Checksum{})]))
			before := c.listFolder("store/log")

			const refusal = "can't be read, because a newer version"
			c.wantFailure(c.run("admin", "store", "check", "store"), refusal)
			c.wantFailure(c.run("admin", "store", "restored", "--force", "store"), refusal)
			old := c.spawn(millraceBinary, "coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", "store")
			old.mayLogErrors = true
			c.awaitExit(old, 1, refusal)
			if after := c.listFolder("store/log"); !slices.Equal(before, after) {
				t.Errorf("the log contained %q, and now contains %q", before, after)
			}
		})
	}
}
