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

// slurmCluster is a real Slurm cluster. The world's program runs on the cluster's login node.
type slurmCluster struct {
	*cluster
	nsenterArgs []string // the nsenter arguments for running a command on the login node
	pollTicks   <-chan time.Time
}

// newSlurmCluster starts Slurm, which ends with the test.
func newSlurmCluster(t *testing.T) *slurmCluster {
	longtest.SkipCostly(t)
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
	s := &slurmCluster{cluster: &cluster{testEnv: newParallelEnv(t, nil), members: map[string]*process{}}}
	// The kernel kills the daemons a moment after the script ends. Unset TMPDIR, so that they don't count as
	// leaked processes.
	host := s.spawn("env", "-u", "TMPDIR", script, s.path("../slurm"), "sh", "-c", "echo Slurm is up >&2; exec sleep 3600")
	s.waitForLog(host, "Slurm is up")
	s.nsenterArgs = []string{fmt.Sprint("--target=", host.cmd.Process.Pid), "--net", "--uts", "--mount", "env", "-C", s.dir}
	s.testEnv.extraEnv = []string{
		"SLURM_CONF=/run/slurm/slurm.conf", "WORK=" + s.dir, "PATH=" + filepath.Dir(millraceBinary) + ":" + os.Getenv("PATH"),
		"XDG_STATE_HOME=" + s.path("../state"), "XDG_CONFIG_HOME=" + s.path("../config"), "XDG_CACHE_HOME=" + s.path("../cache"),
	}
	s.binary, s.pollTicks = "nsenter", time.Tick(time.Second/4)
	return s
}

// newSlurmClusterForPools is like newSlurmCluster, for the tests that `make pools` runs.
func newSlurmClusterForPools(t *testing.T) *slurmCluster {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs it")
	}
	return newSlurmCluster(t)
}

// runOnLogin runs a shell command on the login node.
func (s *slurmCluster) runOnLogin(command string) runResult {
	return s.run(slices.Concat(s.nsenterArgs, []string{"sh", "-c", command})...)
}

// mustRunOnLogin runs a shell command on the login node, and returns its output. The command must succeed.
func (s *slurmCluster) mustRunOnLogin(command string) string {
	s.Helper()
	got := s.runOnLogin(command)
	if got.status != 0 {
		s.Fatalf("%s: %+v\n%s", command, got, s.logs())
	}
	return strings.TrimSpace(got.stdout)
}

// poll is like sh, but for a command that is run in a loop. It limits the rate of calls, to leave CPU time for
// other tests.
func (s *slurmCluster) poll(command string) string {
	s.Helper()
	<-s.pollTicks
	return s.mustRunOnLogin(command)
}

// awaitOutput waits until a command prints the text.
func (s *slurmCluster) awaitOutput(command, text string) {
	s.Helper()
	s.eventually(command+" shows "+text, func() bool { return strings.Contains(s.poll(command), text) })
}

// startPool starts the given `millrace up` command. When the test ends, it stops the command and waits until Slurm's
// queue is empty.
func (s *slurmCluster) startPool(command string) {
	p := s.spawn("nsenter", slices.Concat(s.nsenterArgs, []string{"sh", "-c", "exec " + command})...)
	s.members["up"] = p
	s.waitForLog(p, "workers: ")
	s.Cleanup(func() {
		p.cmd.Process.Signal(syscall.SIGTERM)
		s.awaitExit(p, 0)
		s.awaitQueueStates("")
	})
}

// upForSteps is the command that starts a pool for the jobs that submitSteps submits.
const upForSteps = "millrace up slurm --data-root . --allow-env WORK "

// awaitQueueStates waits until the user's jobs have these states, such as "R R PD".
func (s *slurmCluster) awaitQueueStates(states string) {
	s.Helper()
	s.eventually("the queue is "+states, func() bool { return s.poll("echo $(squeue --me -h --sort=i -o %t)") == states })
}

// countAllocations counts the jobs that Slurm has accepted.
func (s *slurmCluster) countAllocations() int {
	return strings.Count(s.read("../slurm/slurmctld.log"), "_slurm_rpc_submit_batch_job: JobId=")
}

// submitSteps submits a job of n batches. Each batch appends a line to the file "ran", and then runs the shell
// command. The variable $N holds the batch's number.
func (s *slurmCluster) submitSteps(n int, command string) (id string) {
	s.write("ran", "")
	for i := range n {
		s.write(fmt.Sprintf("steps/%03d.txt", i), fmt.Sprintf("cd \"$WORK\"; N=%d; echo $N >>ran; %s\n", i, command))
	}
	return s.mustRunOnLogin("millrace submit --command sh steps/*.txt")
}

// awaitBatchesStarted waits until n batches have begun.
func (s *slurmCluster) awaitBatchesStarted(n int) {
	s.Helper()
	for i := range n {
		s.eventually("another batch begins", func() bool { return strings.Count(s.read("ran"), "\n") > i })
	}
}

// wantEachBatchRanOnce waits until a job of n batches has succeeded and its workers have left. No batch may have run twice.
func (s *slurmCluster) wantEachBatchRanOnce(id string, n int) {
	s.Helper()
	s.awaitBatchesStarted(n)
	s.mustRunOnLogin("millrace get --watch " + id)
	s.awaitQueueStates("")
	if ran := strings.Fields(s.read("ran")); len(ran) != n {
		s.Errorf("these batches ran: %v", ran)
	}
	if states := s.mustRunOnLogin("squeue -h --states=all -o %T | sort -u"); states != "COMPLETED" {
		s.Errorf("the workers ended as %s", states)
	}
}

// The guide's commands work as written, even inside the environment of another Slurm allocation.
func TestLauncher_SlurmGuideRunsAsWritten(t *testing.T) {
	needSQL(t)
	s := newSlurmCluster(t)
	s.copyTracked("examples/weather")
	s.wantExit(s.runOnLogin("millrace up slurm -- --partition=none"), 2, "", "invalid partition")
	s.wantExit(s.runOnLogin("millrace up slurm -- --exclusive job.sh"), 2, "", "check the arguments after --")
	for _, step := range readGuideSection(t, "ssh.md", "Run on Slurm") {
		if command, background := strings.CutSuffix(step.command, " &"); background {
			// Change the flags so that one worker stays alive for the checks below.
			command = strings.Replace(command, "--max 20", "--max 1 --idle-exit 1h", 1)
			s.startPool("env SLURM_JOB_END_TIME=1 CUDA_VISIBLE_DEVICES=0 SBATCH_ARRAY_INX=1-2 " + command)
		} else if err := step.check(func() runResult { return s.runOnLogin(step.command) }); err != nil {
			t.Fatalf("%v\n%s", err, s.logs())
		}
	}
	fleet := &pb.ListWorkersResponse{}
	s.runAndDecode(fleet, slices.Concat(s.nsenterArgs, []string{"millrace", "workers"})...)
	fitsAllocation := func(w *pb.Worker) bool { return w.GetSlots() == 2 && w.GetGpus() == 0 && w.GetUntil() != nil }
	if !slices.ContainsFunc(fleet.GetWorkers(), fitsAllocation) {
		t.Errorf("no worker has the allocation's resources: %v", fleet)
	}

	const token = "../state/millrace/pools/*/token"
	s.write("../shown", s.members["up"].log.String()+s.mustRunOnLogin("ps -eww -o args"))
	if found := s.mustRunOnLogin("grep -rlFf " + token + " .. /run/state | xargs stat -c '%a %n'"); found != s.mustRunOnLogin("echo 600 "+token) {
		t.Errorf("the token is in:\n%s", found)
	}
}

func TestPool_SlurmGrowsAndShrinks(t *testing.T) {
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--max 6 --idle-exit 5s")
	s.awaitQueueStates("")
	began := time.Now()
	id := s.submitSteps(4, "until [ -e go$N ]; do sleep 0.5; done")
	s.awaitBatchesStarted(4)
	t.Logf("four workers were busy after %.1f s", time.Since(began).Seconds())
	s.awaitQueueStates("R R R R")
	// Release the first three batches, so that only the newest worker stays busy.
	s.mustRunOnLogin("touch go0 go1 go2")
	s.awaitQueueStates("R")
	s.mustRunOnLogin("touch go3")
	s.wantEachBatchRanOnce(id, 4)
}

// An allocation lasts one minute, which is enough for two batches. A third batch would be cut off, so the worker
// must not get it.
func TestPool_SlurmGrantsNoBatchPastTimeLimit(t *testing.T) {
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--max 1 -- --time=1")
	s.wantEachBatchRanOnce(s.submitSteps(4, "sleep 21"), 4)
	if n := s.countAllocations(); n < 2 {
		t.Errorf("%d allocations", n)
	}
}

func TestPool_SlurmExplainsAndCancelsPendingAllocations(t *testing.T) {
	s := newSlurmClusterForPools(t)
	const stranger = "env -u TMPDIR -C / setpriv --reuid=65534 --regid=65534 --clear-groups sbatch -o /dev/null -N4 --exclusive --wrap 'sleep 3600'"
	s.mustRunOnLogin(stranger)
	s.awaitOutput("squeue", " R ")
	s.startPool(upForSteps)
	id := s.submitSteps(4, "true")
	s.awaitOutput("millrace workers 2>&1", "Resources")
	s.awaitOutput("millrace get --explain "+id, "Resources")
	// Submit a job as another user, with a name like the names of the pool's jobs.
	s.mustRunOnLogin(stranger + " -J $(squeue --me -h -o %j)x")

	s.mustRunOnLogin("millrace cancel " + id)
	cancelled := time.Now()
	s.awaitQueueStates("")
	t.Logf("the queue was empty %.1f s after cancel", time.Since(cancelled).Seconds())

	// This job makes the pool request a worker. Stopping the pool must cancel that request.
	s.submitSteps(1, "true")
	s.awaitQueueStates("PD")
	s.wantSuccess(s.runOnLogin("squeue -h --user=65534 --sort=i -o %t"), "R\nPD\n")
}

func TestPool_SlurmBacksOffAfterFailedStarts(t *testing.T) {
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--temp-dir /dev/null/broken")
	observed := time.After(5 * time.Minute)
	id := s.submitSteps(8, "true")
	s.awaitOutput("millrace get --explain "+id, "/dev/null: not a directory")
	<-observed
	n := s.countAllocations()
	t.Logf("%d allocations in 5 minutes", n)
	if n < 2 || n > 5 {
		t.Error("want 2 to 5")
	}
}

func TestPool_SlurmExposesAllocatedGPUs(t *testing.T) {
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--max 1 -- --gpus=2")
	s.wantSuccess(s.runOnLogin("millrace submit --wait --gpus 2 --command 'printenv {}' ::: CUDA_VISIBLE_DEVICES"), "0,1\n")
}

// This test logs how much of the allocated time stays unused. Its job takes three minutes on four workers.
func TestPool_SlurmMeasuresUnusedTime(t *testing.T) {
	const batches, seconds = 72, 10
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--max 4")
	s.wantEachBatchRanOnce(s.submitSteps(batches, fmt.Sprint("sleep ", seconds)), batches)
	t.Logf("the batches took %d s, and the allocations %s s", batches*seconds,
		s.mustRunOnLogin("SLURM_TIME_FORMAT=%s squeue -h --states=all -o '%S %e' | awk '{sum += $2 - $1} END {print sum}'"))
}

// When an allocation is cancelled, Slurm signals both the worker and its programs. Some of the programs trap the
// signal, and exit with a status of their own.
func TestPool_SlurmJobSurvivesCancelledAllocations(t *testing.T) {
	const values = 100
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--max 2 -- --cpus-per-task=2")
	s.write("ran", "")
	s.write("job", `case $1 in *[12]) trap 'exit 143' TERM;; *[34]) trap 'exit 255' TERM;; *5) trap 'exit 1' TERM;; esac
		echo $1 >>"$WORK/ran"; sleep 1 && echo $1`)
	id := s.mustRunOnLogin(fmt.Sprintf(`millrace submit --command "sh '$WORK/job'" ::: $(seq %d)`, values))
	for invocations := 1; invocations < values; invocations += 8 + rand.N(8) {
		s.awaitBatchesStarted(invocations)
		s.mustRunOnLogin(fmt.Sprintf("sleep 0.%03d; scancel --me", rand.N(1000)))
	}
	s.awaitBatchesStarted(values)
	s.wantSuccess(s.runOnLogin("millrace get --watch -q "+id+" >&2 && millrace result -q "+id), s.mustRunOnLogin(fmt.Sprint("seq ", values))+"\n")
	invocations := strings.Count(s.read("ran"), "\n")
	t.Logf("%d invocations in %d allocations", invocations, s.countAllocations())
	if log := s.members["up"].log.String(); invocations == values || strings.Contains(log, "failed to start") {
		t.Errorf("after %d invocations, the pool says:\n%s", invocations, log)
	}
}

// The node n1 is broken. Slurm would place every worker there, because n1 has room for two workers, so the pool
// must avoid it explicitly.
func TestPool_SlurmAvoidsBrokenNode(t *testing.T) {
	s := newSlurmClusterForPools(t)
	s.startPool(upForSteps + "--allow-env SLURMD_NODENAME -- --exclude=n2")
	// The pool avoids a node only while the job runs, so the second attempt waits for the file "go".
	id := s.mustRunOnLogin(`millrace submit --retries 1 --shell --command '[ $SLURMD_NODENAME != n1 ] || exit 1
		until [ -e "$WORK/go" ]; do sleep 0.1; done; echo {} $SLURMD_NODENAME' ::: a`)
	s.awaitOutput("millrace workers", "pool slurm avoids n1")
	s.write("go", "")
	s.mustRunOnLogin("millrace get --watch " + id)
	got := s.mustRunOnLogin("millrace result " + id)
	if got != "a n3" && got != "a n4" {
		t.Fatalf("got %q, want an invocation on n3 or n4", got)
	}
	s.awaitOutput("millrace workers", "\n"+got[2:]+"-")
}
