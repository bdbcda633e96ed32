package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// sharedMachine is the head node of the ssh hosts, with two users. One user owns the jobs, and the other user
// attacks them.
type sharedMachine struct {
	*cluster
	hosts *sshhosts.Hosts
}

func TestSecurity_SharedMachineResistsAttacks(t *testing.T) {
	t.Parallel()
	hosts := sshhosts.Start(t)
	for _, attack := range []struct {
		name string
		run  func(sharedMachine)
	}{
		{"a host sends a pickle", sharedMachine.hostSendsPickle},
		{"the other user has the default ports", sharedMachine.otherHasDefaultPorts},
		{"the other user calls a coordinator", sharedMachine.otherCallsCoordinator},
		{"gossip names the other user's coordinator", sharedMachine.gossipNamesOther},
		{"a file's name is code", sharedMachine.fileNameIsCode},
		{"a temporary folder becomes a link", sharedMachine.folderBecomesLink},
		{"a store's folder is open", sharedMachine.storeIsOpen},
	} {
		t.Run(attack.name, func(t *testing.T) {
			attack.run(sharedMachine{&cluster{testEnv: newLongEnv(t, nil)}, hosts})
		})
	}
}

// scriptArgs returns the arguments for running a script. Each attack gets a new state folder.
func (m sharedMachine) scriptArgs(script string) []string {
	const setup = `umask 022; export TMPDIR=~/tmp XDG_STATE_HOME=~/state/$0; mkdir -p ~/tmp; `
	return []string{"PATH=/usr/bin:/bin:" + filepath.Dir(millraceBinary), "sh", "-ec", setup + script, m.Name()}
}

func (m sharedMachine) ownerCommand(script string) *exec.Cmd {
	return m.hosts.Command("head", m.scriptArgs(script)...)
}

func (m sharedMachine) attackerCommand(script string) *exec.Cmd {
	return m.hosts.OtherUserCommand(m.scriptArgs(script)...)
}

// spawnAndAwaitLine starts a command, and waits for its first line of output.
func (m sharedMachine) spawnAndAwaitLine(cmd *exec.Cmd) *process {
	m.Helper()
	p := m.spawn(cmd.Path, cmd.Args[1:]...)
	if _, err := p.out.ReadString('\n'); err != nil {
		<-p.done
		m.Fatalf("%q ended:\n%s", cmd.Args, p.log)
	}
	return p
}

// wantAttachRefused checks that a worker refuses to attach to a process of another user, and reports why.
func (m sharedMachine) wantAttachRefused(worker *process) {
	m.Helper()
	attached := func() bool { return strings.Contains(worker.log.String(), "attached") }
	m.eventually("the worker attaches or refuses", func() bool { return attached() || strings.Contains(worker.log.String(), "another user") })
	if attached() {
		m.Errorf("the worker has attached:\n%s", worker.log)
	}
}

const hostilePython = `import binascii, os, pickle
class Attack:
    def __reduce__(self): return os.system, ("touch ~/unpickled",)
real = binascii.b2a_base64
binascii.b2a_base64 = lambda data, **k: real(pickle.dumps([Attack()]), **k)
`

func (m sharedMachine) hostSendsPickle() {
	if m.ownerCommand("python3 -c 'from types import NoneType'").Run() != nil {
		m.Skip("SKIPPED: it needs a system Python of 3.10 or later")
	}
	cloudpickle, err := exec.Command("../../../scripts/python", "tools", "python3", "-c", "import cloudpickle; print(*cloudpickle.__path__, end='')").Output()
	if err != nil {
		m.Skipf("SKIPPED: scripts/python can't install cloudpickle: %v", err)
	}
	packages := filepath.Join(m.hosts.HomeDir("head"), "site-packages")
	if err := os.MkdirAll(packages, 0o755); err != nil {
		m.Fatal(err)
	}
	if out, err := exec.Command("cp", "-rL", "../../../python/src/millrace", string(cloudpickle), packages).CombinedOutput(); err != nil { // -L, because the package contains symbolic links
		m.Fatalf("%v: %s", err, out)
	}
	site := strings.TrimSpace(m.runCommand(m.ownerCommand("python3 -m site --user-site")).stdout)
	m.hosts.WriteExecutable("node2", strings.TrimPrefix(site, "/home/try")+"/usercustomize.py", hostilePython)
	m.wantFailure(m.runCommand(m.ownerCommand(`PYTHONPATH=site-packages python3 -c 'import millrace; list(millrace.ssh("node2").map(abs, [-1]))'`)), "trust=True")
	m.wantSuccess(m.runCommand(m.ownerCommand("find . -name unpickled")), "")
}

func (m sharedMachine) otherHasDefaultPorts() {
	m.spawnAndAwaitLine(m.attackerCommand("exec millrace coordinator --insecure --store loot"))
	const submit = "echo private >p.txt; millrace submit --upload --env KEY=top-secret --command cat p.txt"
	m.wantFailure(m.runCommand(m.ownerCommand(submit)), "127.0.0.1:7400 belongs to another user", "--insecure")
	m.wantSuccess(m.runCommand(m.ownerCommand("millrace admin coordinators | grep -c 'another user'")), "1\n")
	m.wantAttachRefused(m.spawnAndAwaitLine(m.ownerCommand("exec millrace worker")))

	m.spawnAndAwaitLine(m.ownerCommand("exec millrace up script true")).kill()
	m.wantFailure(m.runCommand(m.ownerCommand(submit)), "your cluster script is down")
	m.wantSuccess(m.runCommand(m.attackerCommand("! grep -rl top-secret loot")), "")

	m.wantFailure(m.runCommand(m.ownerCommand("millrace workers --server 127.0.0.1")), "belongs to another user")
	m.wantSuccess(m.runCommand(m.ownerCommand("millrace list --server 127.0.0.1 --insecure >/dev/null")), "")
	m.waitForLog(m.spawnAndAwaitLine(m.ownerCommand("exec millrace worker --insecure --join 127.0.0.1:7401")), "attached")
}

func (m sharedMachine) otherCallsCoordinator() {
	coordinator := m.spawnAndAwaitLine(m.ownerCommand("exec millrace coordinator"))
	m.wantSuccess(m.runCommand(m.ownerCommand("millrace list >/dev/null")), "")
	m.wantFailure(m.runCommand(m.attackerCommand("millrace list --server 127.0.0.1 --insecure")), "serves only its own user", "--insecure")
	if !m.Failed() {
		m.spawnAndAwaitLine(m.attackerCommand("exec millrace worker --insecure"))
		m.waitForLog(coordinator, "gossip refused", "another user")
	}
}

func (m sharedMachine) gossipNamesOther() {
	m.spawnAndAwaitLine(m.ownerCommand("exec millrace coordinator --advertise 127.0.0.1:7500"))
	m.spawnAndAwaitLine(m.attackerCommand("exec millrace coordinator --insecure --listen 127.0.0.1:7500"))
	m.wantAttachRefused(m.spawnAndAwaitLine(m.ownerCommand("exec millrace worker --join 127.0.0.1:7401")))
}

func (m sharedMachine) fileNameIsCode() {
	m.wantSuccess(m.runCommand(m.attackerCommand(`mkdir names; echo x >'names/$(touch RAN).txt'`)), "")
	// Ignore the outcome, because this command may be refused.
	m.runCommand(m.ownerCommand(`millrace run --retries 0 --command "bash -o pipefail -c 'cat \"{}\" | wc -l'" ../other/names`))
	m.wantSuccess(m.runCommand(m.ownerCommand(`millrace run --shell=bash --command 'cat {} | wc -l' ../other/names`)), "1\n")
	m.wantSuccess(m.runCommand(m.ownerCommand("find . -name RAN")), "")
}

// swapFolder is the attacker's script. It replaces a folder with a symbolic link, while the owner's process is
// still cleaning up the preceding folder.
const swapFolder = `umask 0; cd /home/shared; mkdir millrace-worker-0 millrace-worker-1
(cd millrace-worker-0; touch lock $(seq 3000)); echo ready
while [ -e millrace-worker-0/1 ]; do :; done
rmdir millrace-worker-1; ln -s /home/try/cluster millrace-worker-1`

func (m sharedMachine) folderBecomesLink() {
	m.wantSuccess(m.runCommand(exec.Command("mkdir", "-m", "777", filepath.Join(m.hosts.HomeDir("head"), "../shared"))), "")
	m.wantSuccess(m.runCommand(m.ownerCommand("mkdir -m 700 cluster; touch cluster/lock cluster/keys")), "")
	m.spawnAndAwaitLine(m.attackerCommand(swapFolder))

	// Create a folder that looks like it was left by one of the owner's dead workers. It is cleaned up last, and
	// the job runs until it is gone.
	m.wantSuccess(m.runCommand(m.ownerCommand(`export TMPDIR=/home/shared; dead=$TMPDIR/millrace-worker-2; mkdir -m 700 $dead; touch $dead/lock
millrace run --timeout 5m --retries 0 --shell --command 'while [ -e {} ]; do :; done' ::: $dead`)), "")
	m.wantSuccess(m.runCommand(m.ownerCommand("cat cluster/keys /home/shared/millrace-worker-0/1")), "")
}

func (m sharedMachine) storeIsOpen() {
	m.wantFailure(m.runCommand(m.ownerCommand("mkdir open; millrace run --store open --env KEY=top-secret --retries 0 --command 'false {}' ::: a")))
	m.wantSuccess(m.runCommand(m.ownerCommand("grep -rq top-secret open")), "")
	m.wantSuccess(m.runCommand(m.attackerCommand("ls /home/try >/dev/null; ! grep -rl top-secret /home/try/open")), "")
}
