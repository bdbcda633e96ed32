package e2e

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// slurmSite is a real Slurm cluster. The world's program runs on the cluster's login node.
type slurmSite struct {
	*cluster
	enter []string // the nsenter arguments for running a command on the login node
	polls <-chan time.Time
}

// newSlurm starts Slurm, which ends with the test.
func newSlurm(t *testing.T) *slurmSite {
	if !longtest.Full() {
		t.Skip("SKIPPED: Slurm runs in make long")
	}
	for _, tool := range []string{"slurmctld", "slurmd", "munged", "ip"} {
		needTool(t, tool, "Debian's slurm-wlm, munge and iproute2")
	}
	if err := exec.Command("unshare", "--net", "--pid", "--fork", "--mount-proc", "true").Run(); err != nil {
		t.Skipf("SKIPPED: Slurm needs root, for its namespaces: %v", err)
	}
	script, err := filepath.Abs("../../../scripts/hosts/slurm-try")
	if err != nil {
		t.Fatal(err)
	}
	s := &slurmSite{cluster: &cluster{world: parallel(t, nil), members: map[string]*process{}}}
	// The kernel kills the daemons a moment after the script ends. Unset TMPDIR, so that they don't count as
	// leaked processes.
	host := s.spawn("env", "-u", "TMPDIR", script, s.path("../slurm"), "sh", "-c", "echo Slurm is up >&2; exec sleep 3600")
	s.waitForLog(host, "Slurm is up")
	s.enter = []string{fmt.Sprint("--target=", host.cmd.Process.Pid), "--net", "--uts", "--mount", "env", "-C", s.dir}
	s.world.env = []string{
		"SLURM_CONF=/run/slurm/slurm.conf", "WORK=" + s.dir, "PATH=" + filepath.Dir(millrace) + ":" + os.Getenv("PATH"),
		"XDG_STATE_HOME=" + s.path("../state"), "XDG_CONFIG_HOME=" + s.path("../config"), "XDG_CACHE_HOME=" + s.path("../cache"),
	}
	s.program, s.polls = "nsenter", time.Tick(time.Second/4)
	return s
}

// fullSlurm is like newSlurm, for the tests that `make pools` runs.
func fullSlurm(t *testing.T) *slurmSite {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs it")
	}
	return newSlurm(t)
}

// try runs a shell command on the login node.
func (s *slurmSite) try(command string) outcome {
	return s.run(slices.Concat(s.enter, []string{"sh", "-c", command})...)
}

// sh runs a shell command on the login node, and returns its output. The command must succeed.
func (s *slurmSite) sh(command string) string {
	s.Helper()
	got := s.try(command)
	if got.status != 0 {
		s.Fatalf("%s: %+v\n%s", command, got, s.logs())
	}
	return strings.TrimSpace(got.stdout)
}

// poll is like sh, but for a command that is run in a loop. It limits the rate of calls, to leave CPU time for
// other tests.
func (s *slurmSite) poll(command string) string {
	s.Helper()
	<-s.polls
	return s.sh(command)
}

// shows waits until a command prints the text.
func (s *slurmSite) shows(command, text string) {
	s.Helper()
	s.eventually(command+" shows "+text, func() bool { return strings.Contains(s.poll(command), text) })
}

// up starts the given `millrace up` command. When the test ends, it stops the command and waits until Slurm's
// queue is empty.
func (s *slurmSite) up(command string) {
	p := s.spawn("nsenter", slices.Concat(s.enter, []string{"sh", "-c", "exec " + command})...)
	s.members["up"] = p
	s.waitForLog(p, "workers: ")
	s.Cleanup(func() {
		p.cmd.Process.Signal(syscall.SIGTERM)
		s.exits(p, 0)
		s.queueBecomes("")
	})
}

// upForSteps is the command that starts a pool for the jobs that submitSteps submits.
const upForSteps = "millrace up slurm --data-root . --allow-env WORK "

// queueBecomes waits until the user's jobs have these states, such as "R R PD".
func (s *slurmSite) queueBecomes(states string) {
	s.Helper()
	s.eventually("the queue is "+states, func() bool { return s.poll("echo $(squeue --me -h --sort=i -o %t)") == states })
}

// submitted counts the jobs that Slurm has accepted.
func (s *slurmSite) submitted() int {
	return strings.Count(s.read("../slurm/slurmctld.log"), "_slurm_rpc_submit_batch_job: JobId=")
}

// submitSteps submits a job of n batches. Each batch appends a line to the file "ran", and then runs the shell
// command. The variable $N holds the batch's number.
func (s *slurmSite) submitSteps(n int, command string) (id string) {
	s.write("ran", "")
	for i := range n {
		s.write(fmt.Sprintf("steps/%03d.txt", i), fmt.Sprintf("cd \"$WORK\"; N=%d; echo $N >>ran; %s\n", i, command))
	}
	return s.sh("millrace submit --command sh steps/*.txt")
}

// begun waits until n batches have begun.
func (s *slurmSite) begun(n int) {
	s.Helper()
	for i := range n {
		s.eventually("another batch begins", func() bool { return strings.Count(s.read("ran"), "\n") > i })
	}
}

// ranOnce waits until a job of n batches has succeeded and its workers have left. No batch may have run twice.
func (s *slurmSite) ranOnce(id string, n int) {
	s.Helper()
	s.begun(n)
	s.sh("millrace get --watch " + id)
	s.queueBecomes("")
	if ran := strings.Fields(s.read("ran")); len(ran) != n {
		s.Errorf("these batches ran: %v", ran)
	}
	if states := s.sh("squeue -h --states=all -o %T | sort -u"); states != "COMPLETED" {
		s.Errorf("the workers ended as %s", states)
	}
}

// The guide's commands work as written, even inside the environment of another Slurm allocation.
func TestSlurmGuideAsWritten(t *testing.T) {
	needSQL(t)
	s := newSlurm(t)
	s.copyTracked("examples/weather")
	s.want(s.try("millrace up slurm -- --partition=none"), 2, "", "invalid partition")
	s.want(s.try("millrace up slurm -- --exclusive job.sh"), 2, "", "check the arguments after --")
	for _, step := range readGuide(t, guides+"slurm.md") {
		if command, background := strings.CutSuffix(step.command, " &"); background {
			// Change the flags so that one worker stays alive for the checks below.
			command = strings.Replace(command, "--max 20", "--max 1 --idle-exit 1h", 1)
			s.up("env SLURM_JOB_END_TIME=1 CUDA_VISIBLE_DEVICES=0 SBATCH_ARRAY_INX=1-2 " + command)
		} else if err := step.check(func() outcome { return s.try(step.command) }); err != nil {
			t.Fatalf("%v\n%s", err, s.logs())
		}
	}
	fleet := &pb.ListWorkersResponse{}
	s.decode(fleet, slices.Concat(s.enter, []string{"millrace", "workers"})...)
	fitsAllocation := func(w *pb.Worker) bool { return w.GetSlots() == 2 && w.GetGpus() == 0 && w.GetUntil() != nil }
	if !slices.ContainsFunc(fleet.GetWorkers(), fitsAllocation) {
		t.Errorf("no worker has the allocation's resources: %v", fleet)
	}

	const token = "../state/millrace/pools/*/token"
	s.write("../shown", s.members["up"].log.String()+s.sh("ps -eww -o args"))
	if found := s.sh("grep -rlFf " + token + " .. /run/state | xargs stat -c '%a %n'"); found != s.sh("echo 600 "+token) {
		t.Errorf("the token is in:\n%s", found)
	}
}

func TestPoolSlurmGrowsAndShrinks(t *testing.T) {
	s := fullSlurm(t)
	s.up(upForSteps + "--max 6 --idle-exit 5s")
	s.queueBecomes("")
	began := time.Now()
	id := s.submitSteps(4, "until [ -e go$N ]; do sleep 0.5; done")
	s.begun(4)
	t.Logf("four workers were busy after %.1f s", time.Since(began).Seconds())
	s.queueBecomes("R R R R")
	// Release the first three batches, so that only the newest worker stays busy.
	s.sh("touch go0 go1 go2")
	s.queueBecomes("R")
	s.sh("touch go3")
	s.ranOnce(id, 4)
}

// An allocation lasts one minute, which is enough for two batches. A third batch would be cut off, so the worker
// must not get it.
func TestPoolSlurmTimeLimit(t *testing.T) {
	s := fullSlurm(t)
	s.up(upForSteps + "--max 1 -- --time=1")
	s.ranOnce(s.submitSteps(4, "sleep 21"), 4)
	if n := s.submitted(); n < 2 {
		t.Errorf("%d allocations", n)
	}
}

func TestPoolSlurmFullCluster(t *testing.T) {
	s := fullSlurm(t)
	const stranger = "env -u TMPDIR -C / setpriv --reuid=65534 --regid=65534 --clear-groups sbatch -o /dev/null -N4 --exclusive --wrap 'sleep 3600'"
	s.sh(stranger)
	s.shows("squeue", " R ")
	s.up(upForSteps)
	id := s.submitSteps(4, "true")
	s.shows("millrace workers 2>&1", "Resources")
	s.shows("millrace get --explain "+id, "Resources")
	// Submit a job as another user, with a name like the names of the pool's jobs.
	s.sh(stranger + " -J $(squeue --me -h -o %j)x")

	s.sh("millrace cancel " + id)
	cancelled := time.Now()
	s.queueBecomes("")
	t.Logf("the queue was empty %.1f s after cancel", time.Since(cancelled).Seconds())

	// This job makes the pool request a worker. Stopping the pool must cancel that request.
	s.submitSteps(1, "true")
	s.queueBecomes("PD")
	s.done(s.try("squeue -h --user=65534 --sort=i -o %t"), "R\nPD\n")
}

func TestPoolSlurmBrokenWorker(t *testing.T) {
	s := fullSlurm(t)
	s.up(upForSteps + "--temp-dir /dev/null/broken")
	observed := time.After(5 * time.Minute)
	id := s.submitSteps(8, "true")
	s.shows("millrace get --explain "+id, "/dev/null: not a directory")
	<-observed
	n := s.submitted()
	t.Logf("%d allocations in 5 minutes", n)
	if n < 2 || n > 5 {
		t.Error("want 2 to 5")
	}
}

func TestPoolSlurmGPUs(t *testing.T) {
	s := fullSlurm(t)
	s.up(upForSteps + "--max 1 -- --gpus=2")
	s.done(s.try("millrace submit --wait --gpus 2 --command 'printenv {}' ::: CUDA_VISIBLE_DEVICES"), "0,1\n")
}

// This test logs how much of the allocated time stays unused. Its job takes three minutes on four workers.
func TestPoolSlurmUnusedTime(t *testing.T) {
	const batches, seconds = 72, 10
	s := fullSlurm(t)
	s.up(upForSteps + "--max 4")
	s.ranOnce(s.submitSteps(batches, fmt.Sprint("sleep ", seconds)), batches)
	t.Logf("the batches took %d s, and the allocations %s s", batches*seconds,
		s.sh("SLURM_TIME_FORMAT=%s squeue -h --states=all -o '%S %e' | awk '{sum += $2 - $1} END {print sum}'"))
}

// When an allocation is cancelled, Slurm signals both the worker and its programs. Some of the programs trap the
// signal, and exit with a status of their own.
func TestPoolSlurmCancelledWorkers(t *testing.T) {
	const values = 100
	s := fullSlurm(t)
	s.up(upForSteps + "--max 2 -- --cpus-per-task=2")
	s.write("ran", "")
	s.write("job", `case $1 in *[12]) trap 'exit 143' TERM;; *[34]) trap 'exit 255' TERM;; *5) trap 'exit 1' TERM;; esac
		echo $1 >>"$WORK/ran"; sleep 1 && echo $1`)
	id := s.sh(fmt.Sprintf(`millrace submit --command "sh '$WORK/job'" ::: $(seq %d)`, values))
	for invocations := 1; invocations < values; invocations += 8 + rand.N(8) {
		s.begun(invocations)
		s.sh(fmt.Sprintf("sleep 0.%03d; scancel --me", rand.N(1000)))
	}
	s.begun(values)
	s.done(s.try("millrace get --watch -q "+id+" >&2 && millrace result -q "+id), s.sh(fmt.Sprint("seq ", values))+"\n")
	invocations := strings.Count(s.read("ran"), "\n")
	t.Logf("%d invocations in %d allocations", invocations, s.submitted())
	if log := s.members["up"].log.String(); invocations == values || strings.Contains(log, "failed to start") {
		t.Errorf("after %d invocations, the pool says:\n%s", invocations, log)
	}
}

// The node n1 is broken. Slurm would place every worker there, because n1 has room for two workers, so the pool
// must avoid it explicitly.
func TestPoolSlurmAvoidsABrokenNode(t *testing.T) {
	s := fullSlurm(t)
	s.up(upForSteps + "--allow-env SLURMD_NODENAME -- --exclude=n2")
	// The pool avoids a node only while the job runs, so the second attempt waits for the file "go".
	id := s.sh(`millrace submit --retries 1 --shell --command '[ $SLURMD_NODENAME != n1 ] || exit 1
		until [ -e "$WORK/go" ]; do sleep 0.1; done; echo {} $SLURMD_NODENAME' ::: a`)
	s.shows("millrace workers", "pool slurm avoids n1")
	s.write("go", "")
	s.sh("millrace get --watch " + id)
	got := s.sh("millrace result " + id)
	if got != "a n3" && got != "a n4" {
		t.Fatalf("got %q, want an invocation on n3 or n4", got)
	}
	s.shows("millrace workers", "\n"+got[2:]+"-")
}
