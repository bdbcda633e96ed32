package main_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// onMachine begins a script. It mounts a machine's own disk at /srv, and replaces scp by a
// copy to another machine's disk.
const onMachine = `mount --bind "%[1]s/%[2]s" /srv && cd /srv/home || exit
unset XDG_STATE_HOME XDG_CONFIG_HOME
export HOME=/srv/home MILLRACE_TEMP_DIR=/srv PATH="%[3]s:$PATH" LC_ALL=C
scp() { cp "$1" "%[1]s/${2%%:}/home"; }
`

// The test runs every command of the guide as it is written, and compares the output. Each
// machine has a network namespace and a disk of its own.
func TestSharedFleetAsDocumented(t *testing.T) {
	needSQL(t)
	if err := exec.Command("bwrap", "--unshare-user", "--disable-userns", "--ro-bind", "/", "/", "test", "-d", "/srv").Run(); err != nil {
		t.Skipf("SKIPPED: the guide needs bubblewrap: %v", err)
	}
	n := newNetwork(parallel(t, nil))
	c := &cluster{world: n.world, members: map[string]*process{}}
	steps, shells := readGuide(t, "../../docs/shared-fleet.md"), map[string]string{}
	for _, s := range steps {
		if shells[s.machine] == "" {
			n.host(s.machine)
			shells[s.machine] = n.on(s.machine, "sh")
			c.write(s.machine+"/home/.profile", "")
		}
	}
	for _, worker := range []string{"node1", "node2"} {
		c.write(worker+"/data/a.log", "one\ntwo\nthree\n")
	}
	for _, s := range steps {
		script := fmt.Sprintf(onMachine, c.dir, s.machine, filepath.Dir(millrace))
		if command, background := strings.CutSuffix(s.command, " &"); background {
			c.members[s.machine] = c.started(c.spawn(shells[s.machine], "-c", script+"exec "+command), strings.Fields(command)[1])
			continue
		}
		c.program = shells[s.machine]
		got := c.run("-c", script+s.command)
		if !s.matches(got) {
			t.Fatalf("%s$ %s\n%+v\nwant:\n%s\n%s", s.machine, s.command, got, s.output, c.logs())
		}
	}
	if at := c.members["node2"].said["gossip"]; !strings.HasSuffix(at, ":7403") {
		t.Errorf("a worker gossips at %s, and the guide opens port 7403", at)
	}
}
