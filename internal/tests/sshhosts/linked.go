package sshhosts

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// Linked are the machines of scripts/hosts/link-try: head, and n1, n2 and so on. All ports are open. Each machine
// has the program as millrace on its PATH and in its cache. All share /srv, which costs no traffic.
type Linked struct{ *Hosts }

// StartLinked starts head and a number of nodes, or skips the test if this machine can't run them. The rate limits
// each link in each direction. It is in the syntax of tc, such as "20mbit", or "none".
func StartLinked(t testing.TB, program string, nodes int, rate string) *Linked {
	t.Helper()
	return &Linked{start(t, "link-try", program, strconv.Itoa(nodes), rate)}
}

// Command returns a command that the user runs in a machine's home. NAME=VALUE may come before the program. The
// command's process is only the program's parent, so use Signal to reach the program.
func (l *Linked) Command(host string, args ...string) *exec.Cmd {
	id := strconv.Itoa(userID)
	return l.RootCommand(host, append([]string{
		"setpriv", "--reuid", id, "--regid", id, "--clear-groups", "--pdeathsig", "KILL",
		"env", "-i", "-C", "/home/try", "HOME=/home/try", "USER=try", "PATH=/run/bin:/usr/bin:/bin",
	}, args...)...)
}

// RootCommand returns a command that root runs on a machine, such as tc, nft or mount.
func (l *Linked) RootCommand(host string, args ...string) *exec.Cmd {
	enter := []string{"-t", strconv.Itoa(l.firstProcess(host)), "--net", "--mount", "--uts", "--pid"}
	return exec.CommandContext(l.t.Context(), "nsenter", append(enter, args...)...)
}

// Shared returns the path at which the test sees /srv.
func (l *Linked) Shared() string { return filepath.Join(l.dir, "srv") }

// Bytes returns the bytes that a machine has received and sent so far, including packet headers.
func (l *Linked) Bytes(host string) (received, sent int64) {
	l.t.Helper()
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/dev", l.firstProcess(host)))
	l.check(err)
	_, row, _ := strings.Cut(string(table), "eth0:")
	var other int64
	_, err = fmt.Sscan(row, &received, &other, &other, &other, &other, &other, &other, &other, &sent)
	l.check(err)
	return received, sent
}

// SetLink sets a machine's network link "up" or "down". While it is down, its connections are silent.
func (l *Linked) SetLink(host, state string) {
	l.t.Helper()
	l.check(l.RootCommand(host, "ip", "link", "set", "eth0", state).Run())
}
