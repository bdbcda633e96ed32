package sshhosts

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// RateLimitedHosts is the set of machines that scripts/hosts/link-try starts: head, n1, n2 and so on. All ports are
// open. Each machine has the Millrace binary on its PATH and in its cache. All machines share /srv, and using it causes
// no network traffic.
type RateLimitedHosts struct{ *Hosts }

// StartRateLimited starts the machine head and the given number of nodes. It skips the test if this machine can't run
// them. The rate limits each link in each direction. It uses the syntax of tc, such as "20mbit", or is "none".
func StartRateLimited(t testing.TB, program string, nodes int, rate string) *RateLimitedHosts {
	t.Helper()
	return &RateLimitedHosts{startWithScript(t, "link-try", program, strconv.Itoa(nodes), rate)}
}

// Command returns a command that runs on a machine, as the user and in the user's home folder. The arguments may
// start with NAME=VALUE settings. The command's process is only the program's parent, so use Signal to signal the
// program.
func (h *RateLimitedHosts) Command(host string, args ...string) *exec.Cmd {
	id := strconv.Itoa(userID)
	return h.RootCommand(host, append([]string{
		"setpriv", "--reuid", id, "--regid", id, "--clear-groups", "--pdeathsig", "KILL",
		"env", "-i", "-C", "/home/try", "HOME=/home/try", "USER=try", "PATH=/run/bin:/usr/bin:/bin",
	}, args...)...)
}

// RootCommand returns a command that root runs on a machine, such as tc, nft or mount.
func (h *RateLimitedHosts) RootCommand(host string, args ...string) *exec.Cmd {
	enter := []string{"-t", strconv.Itoa(h.namespacePID(host)), "--net", "--mount", "--uts", "--pid"}
	return exec.CommandContext(h.t.Context(), "nsenter", append(enter, args...)...)
}

// SharedDir returns the path at which the test sees /srv.
func (h *RateLimitedHosts) SharedDir() string { return filepath.Join(h.dir, "srv") }

// NetworkBytes returns the bytes that a machine has received and sent so far, including packet headers.
func (h *RateLimitedHosts) NetworkBytes(host string) (received, sent int64) {
	h.t.Helper()
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/dev", h.namespacePID(host)))
	must.OK(h.t, err)

	// In the interface's row, the first number is the bytes received, and the ninth is the bytes sent.
	_, row, _ := strings.Cut(string(table), "eth0:")
	var other int64
	_, err = fmt.Sscan(row, &received, &other, &other, &other, &other, &other, &other, &other, &sent)
	must.OK(h.t, err)
	return received, sent
}
