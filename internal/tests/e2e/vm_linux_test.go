package e2e

import (
	"flag"
	"fmt"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

var vmImage = flag.String("vm-image", "", "the disk that scripts/hosts/vm-image has built, for TestVM_InstalledClusterSurvivesHostFaults")

// installation is the cluster that docs/guides/install.md sets up. Each worker has one core, and therefore one slot.
type installation struct {
	head, node1, node2 *guest
}

// TestVM_InstalledClusterSurvivesHostFaults follows the installation guide on three virtual hosts, and then tests what
// only real hosts can show. Any selection of the cases can run, but the last ones dismantle the cluster, so their order
// matters.
func TestVM_InstalledClusterSurvivesHostFaults(t *testing.T) {
	if *vmImage == "" {
		t.Skip("SKIPPED: make vm runs this test")
	}
	guests := bootGuests(t, *vmImage, "head", "node1", "node2")
	defer logJournalsOnFailure(t, guests)
	deb := buildPackage(t, "1.0")
	for _, g := range guests {
		g.upload(t, "admin", deb)
	}
	c := installation{guests[0], guests[1], guests[2]}
	c.followGuide(t)

	t.Run("Jobs", c.testJobs)
	t.Run("PrivateFiles", c.testPrivateFiles)
	t.Run("MemoryLimit", c.testMemoryLimit)
	t.Run("CachedLookup", c.testCachedLookup)
	t.Run("PowerCutOfWorker", c.testPowerCutOfWorker)
	t.Run("PowerCutOfCoordinator", c.testPowerCutOfCoordinator)
	t.Run("Reboot", c.testReboot)
	t.Run("PowerCutAfterSuccess", c.testPowerCutAfterSuccess)
	t.Run("Upgrade", c.testUpgrade)
	t.Run("StartupCheck", c.testStartupCheck)
	t.Run("Compose", c.testCompose)
	t.Run("PackageWithoutSystemd", c.testPackageWithoutSystemd)
	t.Run("Removal", c.testRemoval)
}

func logJournalsOnFailure(t *testing.T, guests []*guest) {
	for _, g := range guests {
		if t.Failed() && !g.kernel.HasExited() {
			t.Log(g.mustRun(t, "root", "journalctl --unit 'millrace*' --unit srv-data.mount --lines 100"))
		}
	}
}

// buildPackage packages the binary under test, and returns the package's path.
func buildPackage(t *testing.T, version string) string {
	dir := t.TempDir()
	runOnHost(t, `cd ../../..; mkdir "$1/release"; cp -r LICENSE deploy examples "$1/release"
		strip -o "$1/release/millrace" "$2"; "$2" help --man >"$1/release/millrace.1"
		DPKG_DEB_COMPRESSOR_TYPE=none scripts/deb "$1/release" $3 amd64 2.28`, dir, millraceBinary, version)
	return dir + "/millrace_" + version + "_amd64.deb"
}

func (c installation) followGuide(t *testing.T) {
	prompts := map[string]struct {
		user   string
		guests []*guest
	}{
		"head":  {"admin", []*guest{c.head}},
		"nodes": {"admin", []*guest{c.node1, c.node2}},
		"anna":  {"anna", []*guest{c.head}},
	}
	for _, step := range readGuide(t, guidesDir+"install.md") {
		t.Logf("%s$ %s", step.machine, step.command)
		prompt, known := prompts[step.machine]
		if !known {
			t.Fatal("unknown prompt")
		}
		for _, g := range prompt.guests {
			must.OK(t, step.check(func() runResult { return g.run(t, prompt.user, step.command, nil) }))
			if strings.Contains(step.command, ".deb") { // the package starts nothing
				g.wantOutput(t, "root", "systemctl list-units --no-legend 'millrace*'; ls /var/lib/millrace-pki", "")
			}
		}
	}
	c.head.wantOutput(t, "root", "systemd-analyze verify --man=no millrace-coordinator.service millrace-worker@main.service 2>&1", "")
}

// An ordinary user runs each kind of job on each worker, with input and output on NFS, and reads the output.
func (c installation) testJobs(t *testing.T) {
	const weatherQuery = "SELECT year(day) AS year, round(sum(rain_mm)) AS rain_mm FROM input GROUP BY ALL ORDER BY year"
	c.head.mustRun(t, "anna", `echo 'def double(row): return {"twice": 2 * row["n"]}' >f.py; printf 'n\n1\n2\n' >/srv/data/n.csv`)

	for node, other := range map[string]string{"node1": "node2", "node2": "node1"} {
		c.head.mustRun(t, "root", "millrace workers cordon --pki /var/lib/millrace-pki "+other)
		for i, job := range []struct{ args, want string }{
			{"'" + weatherQuery + "' '/srv/data/weather/*.csv'", "year,rain_mm\n2012,1226.0\n2013,828.0\n2014,1233.0\n2015,1139.0\n"},
			{"--shell --command 'uname -n; id -u; wc -l <{}; test ! -e /etc/millrace' /srv/data/n.csv", node + "\n740\n3\n"},
			{"--upload --python f.py:double --sql 'SELECT sum(twice) AS total FROM input' /srv/data/n.csv", "total\n6\n"},
		} {
			out := fmt.Sprintf("/srv/data/%s-%d/", node, i)
			c.head.wantOutput(t, "anna", fmt.Sprintf("millrace submit --wait %s -o %s; cat %[2]spart-*", job.args, out), job.want)
		}
		c.head.mustRun(t, "root", "millrace workers uncordon --pki /var/lib/millrace-pki "+other)
	}
}

// Users can read no token, key, setting, store, temporary file or cache.
func (c installation) testPrivateFiles(t *testing.T) {
	const listPublic = "find %s -maxdepth 0 -perm /o+rwx"
	c.head.wantOutput(t, "root", fmt.Sprintf(listPublic, "/var/lib/millrace-{pki,coordinator} /etc/millrace/* /home/*/*.token"), "")
	c.node1.wantOutput(t, "root", fmt.Sprintf(listPublic, "/var/{lib,cache}/millrace/main /etc/millrace/* /home/*/*.token"), "")
}

// An item that exceeds its memory limit fails alone, and the worker's processes survive.
func (c installation) testMemoryLimit(t *testing.T) {
	const listProcesses = "pgrep --uid millrace-worker --full 'millrace worker'"
	before1, before2 := c.node1.mustRun(t, "root", listProcesses), c.node2.mustRun(t, "root", listProcesses)

	// The item fills a file in memory, because under user-mode Linux a large heap first exhausts the host's vm.max_map_count.
	const item = `[ {} != 3 ] || python3 -c "import os; os.posix_fallocate(os.memfd_create(str()), 0, 4 << 30)"; echo {}`
	got := c.head.run(t, "anna", "millrace submit --wait --shell --command '"+item+"' ::: 1 2 3 4 5", nil)
	if got.status == 0 || got.stdout != "1\n2\n4\n5\n" || !strings.Contains(got.stderr, "needs more memory") {
		t.Errorf("want only item 3 to fail, for lack of memory: %+v", got)
	}

	c.node1.wantOutput(t, "root", listProcesses, before1)
	c.node2.wantOutput(t, "root", listProcesses, before2)
	const listKills = "dmesg | grep -o 'constraint=[A-Z_]*' || true"
	kills := c.node1.mustRun(t, "root", listKills) + c.node2.mustRun(t, "root", listKills)
	if !regexp.MustCompile(`^(constraint=CONSTRAINT_MEMCG\n)+$`).MatchString(kills) {
		t.Errorf("want the item's cgroup to run out of memory, and never a whole host: %q", kills)
	}

	// A program that exceeds one slot's memory is told to use --memory, which gives it both slots.
	const settings = "/etc/millrace/worker-main.env"
	const restart = "; systemctl restart millrace-worker@main"
	const showsAttached = "journalctl --invocation 0 --unit millrace-worker@main | grep attached"
	for _, node := range []*guest{c.node1, c.node2} {
		node.mustRun(t, "root", "echo MILLRACE_SLOTS=2 >>"+settings+restart)
		defer node.await(t, "root", showsAttached)
		defer node.mustRun(t, "root", "sed -i '$d' "+settings+restart)
		node.await(t, "root", showsAttached)
	}
	const submit = `millrace submit --wait --max-memory 700MiB --shell ` +
		`--command 'python3 -c "import os; os.posix_fallocate(os.memfd_create(str()), 0, 400 << 20)" && echo {}' `
	if got := c.head.run(t, "anna", submit+"::: 1", nil); got.status == 0 || !strings.Contains(got.stderr, "--memory") {
		t.Errorf("want a failure that recommends --memory: %+v", got)
	}
	c.head.wantOutput(t, "anna", submit+"--memory 500MiB ::: 1", "1\n")
}

// A job finds an input that another host has just created, although the NFS client remembers that it was missing.
func (c installation) testCachedLookup(t *testing.T) {
	c.node1.mustRun(t, "root", "mount --mkdir -o nosharecache,acdirmin=3600,acdirmax=3600 head:/srv/data /mnt/cached")
	defer c.node1.mustRun(t, "root", "umount /mnt/cached")

	for i, input := range []string{"in", "in/a.txt", "in/*.txt", "*/a.txt"} {
		dir := fmt.Sprint("lookup", i)
		c.head.mustRun(t, "anna", "mkdir /srv/data/"+dir)
		c.node1.mustRun(t, "anna", "ls /mnt/cached; cd /mnt/cached/"+dir+"; test ! -e in")
		c.head.mustRun(t, "anna", "cd /srv/data/"+dir+"; mkdir in; seq 5 >in/a.txt")
		c.node1.mustRun(t, "anna", "test ! -e /mnt/cached/"+dir+"/in") // the stale answer
		c.node1.wantOutput(t, "anna", "millrace run 'SELECT count(*) AS n FROM input' '/mnt/cached/"+dir+"/"+input+"'", "n\n5\n")
	}
}

func (c installation) testPowerCutOfWorker(t *testing.T) {
	c.checkJobSurvives(t, c.node1.cutPower)
	c.node1.powerOn(t)
	c.awaitWorkers(t)
}

// The coordinator's host is also the NFS server.
func (c installation) testPowerCutOfCoordinator(t *testing.T) {
	c.checkJobSurvives(t, func() {
		c.head.cutPower()
		c.head.powerOn(t)
		c.awaitWorkers(t)
	})
}

// All hosts reboot, and the workers' hosts come back before the NFS server does.
func (c installation) testReboot(t *testing.T) {
	c.checkJobSurvives(t, func() {
		shutDown(t, c.node1, c.node2)
		shutDown(t, c.head)
		c.node1.powerOn(t)
		c.node2.powerOn(t)
		c.node1.await(t, "root", "pgrep mount.nfs")
		c.node1.wantOutput(t, "root", "systemctl show --value --property ActiveState millrace-worker@main", "inactive\n")
		c.head.powerOn(t)
		c.awaitWorkers(t)
	})
}

// checkJobSurvives causes a fault when half of a job's items have finished and each worker is running another one.
// The output must contain every item once, and no finished item may run again.
func (c installation) checkJobSurvives(t *testing.T, fault func()) {
	name := path.Base(t.Name())
	dir := "/srv/data/" + name
	item := "cd " + dir + `; echo >>started-{}
		if [ {} -gt 4 ]; then touch blocked-$(uname -n); until read line <gate; do sleep 1; done; fi; echo {}`
	c.head.mustRun(t, "anna", fmt.Sprintf(`mkdir -m 777 %s; cd %[1]s; touch gate; sync . gate
		millrace submit --name %s --batch 1 --shell --command '%s' -o out/ ::: {1..8}`, dir, name, item))
	c.head.await(t, "anna", "ls "+dir+"/blocked-node{1,2} 2>/dev/null")

	fault()

	c.head.wantOutput(t, "anna", "cd "+dir+"; echo >gate; millrace get --watch "+name+" >&2; cat out/part-*", "1\n2\n3\n4\n5\n6\n7\n8\n")
	c.head.wantOutput(t, "anna", "cat "+dir+"/started-{1..4} | wc -l", "4\n")
}

func (c installation) awaitWorkers(t *testing.T) {
	c.head.await(t, "anna", "millrace workers | grep -c ' ready ' | grep -x 2")
}

// Whatever a command has reported as complete survives a power cut. Each command needs a cut of its own, because
// one fsync commits the journal of the whole file system.
func (c installation) testPowerCutAfterSuccess(t *testing.T) {
	token := c.head.mustRun(t, "root", "millrace admin token create --pki /var/lib/millrace-pki --role client --name ben")
	c.node2.mustRun(t, "anna", "seq 3 >in.txt; echo yesterday >out.csv; echo >ben.token "+token)

	// The run's journal must be on another file system than its output, or syncing it would save the output too.
	for _, step := range []struct{ command, files string }{
		{"XDG_STATE_HOME=/srv/data/state millrace run --key night 'FROM input' in.txt -o out.csv --overwrite", "out.csv"},
		{"millrace admin certs new/pki", "new/pki/*"},
		{"millrace login ben.token", ".local/state/millrace/login/*"},
	} {
		c.node2.await(t, "root", "journalctl --boot --unit millrace-worker@main | grep attached")
		c.node2.mustRun(t, "root", "mount -o remount,commit=600 /dev/ubda /; sync")
		checksums := c.node2.mustRun(t, "anna", step.command+" >&2; cksum "+step.files)
		c.node2.cutPower()
		c.node2.powerOn(t)
		c.node2.wantOutput(t, "anna", "cksum "+step.files+" || true", checksums)
	}
	c.awaitWorkers(t)
}

// An upgrade keeps the settings and the running worker, and the new version starts with these settings.
func (c installation) testUpgrade(t *testing.T) {
	const showState = "cat /etc/millrace/worker-main.env; systemctl show --property MainPID millrace-worker@main"
	before := c.node1.mustRun(t, "root", showState)
	c.node1.upload(t, "root", buildPackage(t, "1.1"))
	c.node1.mustRun(t, "root", "apt install -y ./millrace_1.1_*.deb")
	c.node1.wantOutput(t, "root", showState, before)

	c.node1.mustRun(t, "root", "systemctl restart millrace-worker@main")
	c.node1.await(t, "root", "journalctl --invocation 0 --unit millrace-worker@main | grep attached")
}

// A worker whose unit blocks clone3 says so when it starts, instead of failing every job.
func (c installation) testStartupCheck(t *testing.T) {
	c.node1.mustRun(t, "root", `printf '[Service]\nRestrictNamespaces=user mnt pid ipc\nRestart=no\n' |
		systemctl edit --stdin millrace-worker@main; systemctl restart millrace-worker@main`)
	const showLog = "journalctl --invocation 0 --unit millrace-worker@main"
	c.node1.await(t, "root", showLog+" | grep -e attached -e 'Failed with result'")
	if log := c.node1.mustRun(t, "root", showLog); !strings.Contains(log, "RestrictNamespaces") {
		t.Errorf("the worker did not report the setting:\n%s", log)
	}
}

// The Compose file builds the Dockerfile's last stage, and starts a cluster that is published only on the loopback
// interface. The installed binary replaces the build stage, and the workers' limit is lowered to the guest's one core.
func (c installation) testCompose(t *testing.T) {
	dockerfile := readDeployFile(t, "Dockerfile")
	lastStage := dockerfile[strings.LastIndex(dockerfile, "\nFROM "):]
	c.node2.mustRun(t, "root", `systemctl start docker; docker import base-image.tar `+strings.Fields(lastStage)[1]+`
		mkdir checkout /srv/compose; cp -r /usr/share/doc/millrace/deploy /usr/bin/millrace checkout
		echo 'services: {worker: {cpus: 1}}' >one-core.yaml; printf 'n\n1\n2\n' >/srv/compose/a.csv`)
	c.node2.run(t, "root", "cat >checkout/deploy/Dockerfile", strings.NewReader("FROM scratch AS build\nCOPY millrace /out/"+lastStage))

	const compose = "cd /srv/compose; docker compose -f ~/checkout/deploy/compose.yaml -f ~/one-core.yaml "
	c.node2.mustRun(t, "root", compose+"build")
	c.node2.mustRun(t, "root", compose+"up --detach --scale worker=2")
	c.node2.await(t, "admin", "millrace workers --server 127.0.0.1:7400 | grep -c ' ready ' | grep -x 2")
	c.node2.wantOutput(t, "root", "docker ps --quiet | xargs -n 1 docker port", "7400/tcp -> 127.0.0.1:7400\n")

	const submit = "cd /srv/compose; millrace submit --server 127.0.0.1:7400 --wait "
	c.node2.wantOutput(t, "admin", submit+"'SELECT count(*) AS n FROM input' '*.csv'", "n\n2\n")
	c.node2.wantOutput(t, "admin", submit+"--shell --command 'id -u; wc -l <{}' a.csv", "10001\n3\n")
	c.node2.wantOutput(t, "root", compose+"stop; docker wait $(docker ps --all --quiet)", "0\n0\n0\n")
}

func (c installation) testPackageWithoutSystemd(t *testing.T) {
	c.node1.mustRun(t, "root", `mkdir bare; tar -xf base-image.tar -C bare; ln ~admin/*.deb bare
		chroot bare sh -ec 'test ! -e /bin/systemctl; dpkg --install *.deb; millrace version; dpkg --purge millrace'`)
}

// Purging the package stops the coordinator, and keeps its keys and its store. An installation without the package,
// as at the end of the guide, then continues with them.
func (c installation) testRemoval(t *testing.T) {
	const listJobs = "millrace list | cut -d ' ' -f 1"
	jobs := c.head.mustRun(t, "anna", listJobs)
	c.head.mustRun(t, "root", "cp /usr/bin/millrace /usr/local/bin; cp -r /usr/share/doc/millrace/deploy .; apt purge -y millrace")
	c.head.wantOutput(t, "root", "pgrep --uid millrace || true; find /etc -name '*millrace*'", "")

	guide := must.Get(os.ReadFile(guidesDir + "install.md"))
	manualSteps := regexp.MustCompile("(?s)```sh\n(.*?)```").FindSubmatch(guide)[1]
	c.head.mustRun(t, "root", "cd deploy/systemd\n"+string(manualSteps)+"systemctl enable --now millrace-coordinator")
	c.head.wantOutput(t, "anna", listJobs, jobs)
}
