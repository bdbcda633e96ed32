package cli

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// openPseudoTerminal returns the two sides of a new pseudo-terminal.
func openPseudoTerminal(t *testing.T) (screen, terminal *os.File) {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("SKIPPED: no terminal: %v", err)
	}
	t.Cleanup(func() { screen.Close() })
	number, err := unix.IoctlGetInt(int(screen.Fd()), unix.TIOCGPTN)
	if err == nil {
		err = unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0)
	}
	if err == nil {
		terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	}
	if err != nil {
		t.Fatal(err)
	}
	return screen, terminal
}

// runOnTerminal runs a process whose standard output is a terminal, and returns the text that the terminal shows. It
// calls the given function once the process has emitted its first event.
func (w *workspace) runOnTerminal(cmd *exec.Cmd, started func()) string {
	w.Helper()
	screen, terminal := openPseudoTerminal(w.T)
	events, theirs := socketPair(w.T)
	cmd.Args, cmd.Stdout, cmd.ExtraFiles = append(cmd.Args, "--events", "/dev/fd/3"), terminal, []*os.File{theirs}
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	terminal.Close()
	theirs.Close()
	io.CopyN(io.Discard, events, 1)
	started()
	go io.Copy(io.Discard, events)
	shown, _ := io.ReadAll(screen) // ends with EIO when the process exits
	if err := cmd.Wait(); err != nil {
		w.Errorf("%v: %v", cmd.Args[1:], err)
	}
	return strings.TrimSpace(string(shown))
}

func TestTerminal_FiltersEscapesInOtherUsersResult(t *testing.T) {
	longtest.SkipCostly(t)
	const escape, filtered = "a\x1b[2Jb", "a?[2Jb"
	w := newWorkspace(t, map[string]string{"e.txt": escape + "\n"})
	w.run("", "admin", "certs", "pki")
	as := func(name string, args ...string) []string {
		return append(args, "--tls-cert", "pki/"+name+".crt", "--tls-key", "pki/"+name+".key", "--tls-ca", "pki/ca.crt")
	}
	gossip := []string{"--gossip-key-file", "pki/gossip.key"}
	c := &testCluster{w, w.startServer(slices.Concat(as("coordinator", "coordinator", "--listen", "127.0.0.1:0", "--share-store"), gossip)...)}
	w.startServer(slices.Concat(as("worker", "worker", "--join", c.coordinator.startupInfo["gossip"], "--data-root", ".", "--allow-command", "*", "--sandbox", "auto"), gossip)...)
	c.makeFIFO("go")
	result := func(user, id string, started func()) string {
		return w.runOnTerminal(c.clientCommand(as(user, "result", "-q", id)...), started)
	}
	var id string
	for _, keep := range []string{"0", "1h"} {
		id = c.submit(as("client", "--keep", keep, "--shell", "--command", "cat '"+w.dir+"/go' >/dev/null; cat", "e.txt")...)
		if got := result("operator", id, func() { c.unblockFIFO("go") }); got != filtered {
			t.Errorf("a running job with --keep %s shows %q", keep, got)
		}
	}
	if got := result("operator", id, func() {}); got != filtered {
		t.Errorf("an ended job shows %q", got)
	}
	if got := result("client", id, func() {}); got != escape {
		t.Errorf("the user's own job shows %q", got)
	}
}
