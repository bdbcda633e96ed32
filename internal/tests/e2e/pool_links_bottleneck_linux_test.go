package e2e

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// When a slow link limits a job, the summary names that link. The test file takes 12 s to cross a link, however it
// is compressed.
func TestPool_SummaryNamesBottleneckLink(t *testing.T) {
	for name, c := range map[string]struct {
		rate string
		args []string
		want string // text expected in the summary; empty if it must name no link
	}{
		"origin":      {"2mbit", []string{"run", "--ssh", "1/n1", "--command", "sha256sum {}"}, "the machine that runs --ssh"},
		"coordinator": {"2mbit", []string{"submit", "--wait", "--upload", "--command", "sha256sum {}"}, "a bucket as --store"},
		"work":        {"none", []string{"run", "--ssh", "1/n1", "--shell", "--command", "sleep 12; sha256sum {}"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSlowLinkCluster(t, 1, c.rate)
			noise := make([]byte, 3_000_000)
			rand.Read(noise)
			if err := os.WriteFile(filepath.Join(s.hosts.SharedDir(), "noise.bin"), noise, 0o644); err != nil {
				t.Fatal(err)
			}
			if c.args[0] == "submit" {
				s.startPool()
			}
			_, log := s.mustRunOnHead(append(c.args, "/srv/noise.bin")...)
			if named := strings.Contains(log, "The network is the limit"); named != (c.want != "") || !strings.Contains(log, c.want) {
				t.Errorf("want %q in the summary:\n%s", c.want, log)
			}
		})
	}
}
