package e2e

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// guest is a virtual host that runs under user-mode Linux. Its disk comes from scripts/hosts/vm-image, which also
// defines the guests' names, addresses and users. All time limits are kept outside the guest, whose clock may stall.
type guest struct {
	name    string
	number  int    // from 1
	dir     string // contains the disk
	kernel  *harness.Process
	clients map[string]*ssh.Client // by user
}

// bootGuests boots a guest for each name, and connects the guests and the test with a bridge.
func bootGuests(t *testing.T, image string, names ...string) (guests []*guest) {
	if addresses := must.Get(net.InterfaceAddrs()); len(addresses) > 0 {
		t.Fatalf("the guests have no passwords, and need an empty network namespace, but this one has %v; run make vm", addresses)
	}
	runOnHost(t, "ip link add name lan address 52:54:00:00:00:ff up type bridge; ip address add 10.77.0.1/24 dev lan")

	for i, name := range names {
		g := &guest{name: name, number: i + 1, dir: t.TempDir(), clients: map[string]*ssh.Client{}}
		runOnHost(t, `cp --sparse=always "$1" "$2/disk"; ip tuntap add $3 mode tap; ip link set $3 master lan up`, image, g.dir, name)
		g.powerOn(t)
		t.Cleanup(g.cutPower)
		guests = append(guests, g)
	}
	return guests
}

// runOnHost runs a script outside the guests, and stops the test if a command fails.
func runOnHost(t *testing.T, script string, args ...string) {
	t.Helper()
	cmd := harness.Command(t, defaultWaitTimeout, "bash", append([]string{"-ec", script, "bash"}, args...)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// powerOn starts the guest's kernel. The next command waits until the guest has booted.
func (g *guest) powerOn(t *testing.T) {
	// A guest is much faster on a single core, because each of its system calls switches between two host processes.
	cmd := exec.Command("timeout", "2h", "taskset", "--cpu-list", fmt.Sprint(g.number%runtime.NumCPU()),
		"linux.uml", "mem=2G", "uml_dir=.", "ubda=disk", "root=/dev/ubda", "rw", "con=null", "con0=null,fd:2", "ssl=null", "audit=0",
		fmt.Sprintf("eth0=tuntap,%s,52:54:00:00:00:0%d", g.name, g.number), "systemd.hostname="+g.name)
	cmd.Dir = g.dir
	// In a PID namespace, all of the kernel's processes die together with the first one.
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID, Pdeathsig: syscall.SIGKILL}
	kernel, err := harness.Launch(cmd)
	must.OK(t, err)
	g.kernel = kernel
}

// cutPower kills the guest's kernel, which loses everything that it has not yet written to its disk.
func (g *guest) cutPower() {
	g.kernel.Close()
	for _, client := range g.clients {
		client.Close()
	}
	clear(g.clients)
}

// shutDown lets systemd stop the guests in an orderly way, and waits until they are off.
func shutDown(t *testing.T, guests ...*guest) {
	t.Helper()
	for _, g := range guests {
		g.run(t, "root", "systemctl poweroff", nil) // the connection may break before the command returns
	}
	for _, g := range guests {
		if !harness.Eventually(defaultWaitTimeout, g.kernel.HasExited) {
			t.Fatalf("%s did not shut down:\n%s", g.name, g.kernel.Log)
		}
		g.cutPower()
	}
}

// connect returns the user's SSH connection, and waits for the guest to boot if necessary.
func (g *guest) connect(t *testing.T, user string) *ssh.Client {
	t.Helper()
	if client := g.clients[user]; client != nil {
		return client
	}

	config := &ssh.ClientConfig{User: user, HostKeyCallback: ssh.InsecureIgnoreHostKey(), Timeout: time.Second}
	for deadline := time.Now().Add(defaultWaitTimeout); ; time.Sleep(time.Second) {
		client, err := ssh.Dial("tcp", fmt.Sprintf("10.77.0.1%d:22", g.number), config)
		if err == nil {
			g.clients[user] = client
			return client
		}
		if g.kernel.HasExited() || time.Now().After(deadline) {
			t.Fatalf("cannot log in as %s@%s: %v\n%s", user, g.name, err, g.kernel.Log)
		}
	}
}

// run runs a shell command in the user's home folder. The status is -1 after a timeout or a broken connection.
func (g *guest) run(t *testing.T, user, command string, stdin io.Reader) runResult {
	t.Helper()
	client := g.connect(t, user)
	defer time.AfterFunc(defaultWaitTimeout, func() { client.Close() }).Stop()
	session, err := client.NewSession()
	must.OK(t, err)
	defer session.Close()

	var stdout, stderr strings.Builder
	session.Stdin = stdin
	session.Stdout = &stdout
	session.Stderr = &stderr
	err = session.Run(command)

	got := runResult{stdout: stdout.String(), stderr: stderr.String()}
	if exit, ok := errors.AsType[*ssh.ExitError](err); ok {
		got.status = exit.ExitStatus()
	} else if err != nil {
		got.status = -1
		delete(g.clients, user)
	}
	return got
}

// mustRun runs a script, and returns its standard output. It stops the test if a command fails.
func (g *guest) mustRun(t *testing.T, user, script string) string {
	t.Helper()
	got := g.run(t, user, "set -e -o pipefail\n"+script, nil)
	if got.status != 0 {
		t.Fatalf("%s@%s$ %s\n%s%s(exit status %d)", user, g.name, script, got.stdout, got.stderr, got.status)
	}
	return got.stdout
}

// wantOutput is like mustRun, and checks the script's standard output.
func (g *guest) wantOutput(t *testing.T, user, script, want string) {
	t.Helper()
	if got := g.mustRun(t, user, script); got != want {
		t.Errorf("%s@%s$ %s\n%s\nwant:\n%s", user, g.name, script, got, want)
	}
}

// await repeats a shell command until it succeeds.
func (g *guest) await(t *testing.T, user, condition string) {
	t.Helper()
	g.mustRun(t, user, "set +o pipefail; until "+condition+"; do sleep 1; done")
}

// upload copies a file into the user's home folder.
func (g *guest) upload(t *testing.T, user, path string) {
	t.Helper()
	file, err := os.Open(path)
	must.OK(t, err)
	defer file.Close()
	if got := g.run(t, user, "cat >"+filepath.Base(path), file); got.status != 0 {
		t.Fatalf("copy %s to %s: %+v", path, g.name, got)
	}
}
