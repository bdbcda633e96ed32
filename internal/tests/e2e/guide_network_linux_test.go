package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// networkSections are the sections of operations.md that run on several machines, which their prompts name.
var networkSections = []string{"Share a cluster", "Add a standby"}

// machineSetupScript is the start of a script that simulates one machine. It mounts the machine's own disk at /srv, the data
// that all machines share at /srv/data and, on coordinators, a shared disk at /mnt. It replaces scp with a plain copy to
// the other machine's disk.
const machineSetupScript = `mount --bind "%[1]s/%[2]s" /srv && mount --bind "%[1]s/hosts" /etc/hosts && cd /srv/home || exit
mkdir -p /srv/data && mount --bind "%[1]s/data" /srv/data || exit
case %[2]s in head*) mount --bind "%[1]s/shared" /mnt || exit; esac
unset XDG_STATE_HOME XDG_CONFIG_HOME
export HOME=/srv/home MILLRACE_TEMP_DIR=/srv PATH="%[3]s:$PATH" LC_ALL=C
scp() { [ "$1" != -r ] || shift; cp -r "$1" "%[1]s/${2%%:}/home"; }
`

func TestGuide_MultiMachinePagesRunAsWritten(t *testing.T) {
	t.Parallel()
	needSQL(t)
	if err := exec.Command("bwrap", "--unshare-user", "--disable-userns", "--ro-bind", "/", "/", "test", "-d", "/srv").Run(); err != nil {
		t.Skipf("SKIPPED: the guides need bubblewrap: %v", err)
	}
	for _, heading := range networkSections {
		t.Run(heading, func(t *testing.T) {
			newNetwork(newParallelEnv(t, nil)).followGuideOnMachines(readGuideSection(t, "operations.md", heading))
		})
	}
}

// addMachines creates each machine that the steps name, with a network namespace, a host name and a disk. It
// returns a shell for each machine, by name.
func (n *network) addMachines(steps []guideStep) map[string]string {
	shells, hosts := map[string]string{}, ""
	for _, s := range steps {
		if shells[s.machine] == "" {
			hosts += n.addHost(s.machine) + " " + s.machine + "\n"
			shells[s.machine] = n.wrapForHost(s.machine, "sh")
			n.write(s.machine+"/home/.profile", "")
		}
	}
	n.write("hosts", hosts)
	n.write("shared/.keep", "")
	n.write("data/a.log", "one\ntwo\nthree\n")
	return shells
}

// followGuideOnMachines runs each step on the machine that the step's prompt names.
func (n *network) followGuideOnMachines(steps []guideStep) {
	shells := n.addMachines(steps)
	c := &cluster{testEnv: n.testEnv, members: map[string]*process{}}
	for _, s := range steps {
		script := fmt.Sprintf(machineSetupScript, c.dir, s.machine, filepath.Dir(millraceBinary))
		command, background := strings.CutSuffix(s.command, " &")
		if !background {
			c.binary = shells[s.machine]
			if err := s.check(func() runResult { return c.run("-c", script+command) }); err != nil {
				c.Fatalf("%v\n%s", err, c.logs())
			}
			continue
		}
		// This step restarts a process. The guide has already told the old process to exit, so wait for that.
		if earlier := c.members[s.machine]; earlier != nil {
			c.eventually("the process on "+s.machine+" exits", earlier.HasExited)
		}
		kind := strings.Fields(command)[1]
		c.members[s.machine] = c.awaitStartup(c.spawn(shells[s.machine], "-c", script+"exec "+command))
		if at := c.members[s.machine].startupFields["gossip"]; kind == "worker" && !strings.HasSuffix(at, ":7403") {
			c.Errorf("a worker gossips at %s, but the guide opens port 7403", at)
		}
	}
}
