// Package sshhosts gives a test the machines of scripts/hosts/ssh-try: head, node1 and node2. An unprivileged user
// can log in from head to the nodes. The machines share no home and no /tmp, and only port 22 is open.
// [StartRateLimited] instead starts the machines of scripts/hosts/link-try, whose links have a limited rate.
package sshhosts

import (
	"bufio"
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// userID is the ID of the user, whose home is /home/try on each machine.
const userID = 5020

// Hosts are running machines. They end with the test.
type Hosts struct {
	t   testing.TB
	dir string
}

// Start starts the machines. It skips the test if this machine can't run them.
func Start(t testing.TB) *Hosts {
	t.Helper()
	return startWithScript(t, "ssh-try")
}

// startWithScript runs a script in scripts/hosts. The script's arguments are a folder, then args, and then a command.
func startWithScript(t testing.TB, script string, args ...string) *Hosts {
	t.Helper()
	longtest.Skip(t)
	const check = `PATH=$PATH:/usr/sbin:/sbin; for p in sshd ssh ip setpriv; do command -v $p || exit; done; unshare --net --mount nft list ruleset`
	if out, err := exec.Command("sh", "-c", check).CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: ssh hosts need root on Linux, openssh-server, iproute2 and nftables: %v\n%s", err, out)
	}
	h := &Hosts{t, filepath.Join(t.TempDir(), "hosts")}
	module, err := exec.Command("go", "env", "GOMOD").Output()
	must.OK(h.t, err)

	// The script keeps the machines running until its command ends. That command announces that they are ready, and
	// then waits for the cleanup to close its standard input.
	cmd := exec.Command(filepath.Join(filepath.Dir(string(module)), "scripts/hosts", script),
		slices.Concat([]string{h.dir}, args, []string{"sh", "-c", "echo ready; read -r end; true"})...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	input, err := cmd.StdinPipe()
	must.OK(h.t, err)
	output, err := cmd.StdoutPipe()
	must.OK(h.t, err)
	must.OK(h.t, cmd.Start())
	t.Cleanup(func() {
		input.Close()
		if err := cmd.Wait(); err != nil {
			t.Errorf("%s: %v\n%s", script, err, &stderr)
		}
	})

	_, err = bufio.NewReader(output).ReadString('\n')
	must.OK(h.t, err)
	return h
}

// Command returns a command that runs on a machine, as the user and in the user's home folder. The arguments may
// start with NAME=VALUE settings. On head, the command's process is the program itself, and it sees the same /tmp
// as the test.
func (h *Hosts) Command(host string, args ...string) *exec.Cmd {
	return exec.CommandContext(h.t.Context(), filepath.Join(h.dir, "on"), append([]string{host}, args...)...)
}

// OtherUserCommand returns a command that a second user runs on head, in the home /home/other.
func (h *Hosts) OtherUserCommand(args ...string) *exec.Cmd {
	h.t.Helper()
	const otherID = userID + 1
	home := filepath.Join(h.dir, "head/home/other")
	id := strconv.Itoa(otherID)
	must.OK(h.t, os.MkdirAll(home, 0o755))
	must.OK(h.t, os.Chown(home, otherID, otherID))
	return exec.CommandContext(h.t.Context(), "nsenter", append([]string{
		"-t", strconv.Itoa(h.namespacePID("head")), "--net", "--mount", "--uts", "-S", id, "-G", id,
		"env", "-i", "-C", "/home/other", "HOME=/home/other", "USER=other", "PATH=/usr/bin:/bin",
	}, args...)...)
}

// HomeDir returns the path at which the test sees a machine's home.
func (h *Hosts) HomeDir(host string) string { return filepath.Join(h.dir, host, "home/try") }

// TempDir returns the path at which the test sees a node's /tmp.
func (h *Hosts) TempDir(node string) string { return filepath.Join(h.dir, node, "tmp") }

// WriteExecutable creates an executable file below a machine's home, owned by the user. It also creates the parent
// folders.
func (h *Hosts) WriteExecutable(host, name, text string) {
	h.t.Helper()
	path := filepath.Join(h.HomeDir(host), name)
	must.OK(h.t, os.MkdirAll(filepath.Dir(path), 0o755))
	must.OK(h.t, os.WriteFile(path, []byte(text), 0o755))
	for ; path != h.HomeDir(host); path = filepath.Dir(path) {
		must.OK(h.t, os.Chown(path, userID, userID))
	}
}

// namespacePID returns the PID of the process whose namespaces make up a machine.
func (h *Hosts) namespacePID(host string) int {
	h.t.Helper()
	text, err := os.ReadFile(filepath.Join(h.dir, host, "pid"))
	must.OK(h.t, err)
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	must.OK(h.t, err)
	return pid
}

// Processes returns the command lines of the user's processes on a machine, except for sshd. It recognizes them by
// their network namespace. The keys are the PIDs as the test sees them.
func (h *Hosts) Processes(host string) map[int]string {
	h.t.Helper()
	machine, err := os.Readlink(fmt.Sprintf("/proc/%d/ns/net", h.namespacePID(host)))
	must.OK(h.t, err)
	entries, err := os.ReadDir("/proc")
	must.OK(h.t, err)
	found := map[int]string{}
	for _, entry := range entries {
		dir := "/proc/" + entry.Name()
		pid, err := strconv.Atoi(entry.Name())
		if network, _ := os.Readlink(dir + "/ns/net"); err != nil || network != machine {
			continue
		}
		status, _ := os.ReadFile(dir + "/status")
		line, _ := os.ReadFile(dir + "/cmdline")
		if bytes.Contains(status, fmt.Appendf(nil, "\nUid:\t%d\t", userID)) && len(line) > 0 && !bytes.HasPrefix(line, []byte("sshd")) {
			found[pid] = strings.ReplaceAll(string(line), "\x00", " ")
		}
	}
	return found
}

// KillNode kills all processes of a node, including its sshd.
func (h *Hosts) KillNode(node string) {
	h.t.Helper()
	must.OK(h.t, syscall.Kill(h.namespacePID(node), syscall.SIGKILL))
}

// Signal sends a signal to the user's processes on a machine. It selects the processes whose command lines contain
// the given text.
func (h *Hosts) Signal(host, text string, signal syscall.Signal) {
	h.t.Helper()
	for pid, line := range h.Processes(host) {
		if strings.Contains(line, text) {
			_ = syscall.Kill(pid, signal) // the process may have ended already
		}
	}
}

// SetNetworkLinkState sets a node's network link "up" or "down". While it is down, the node's connections are silent.
func (h *Hosts) SetNetworkLinkState(node, state string) {
	h.t.Helper()
	must.OK(h.t, exec.Command("nsenter", "-t", strconv.Itoa(h.namespacePID("head")), "--net", "ip", "link", "set", node, state).Run())
}
