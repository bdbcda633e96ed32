//go:build unix

package combos

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// fleet is a coordinator and workers, each a process of its own.
type fleet struct {
	*testing.T
	dir    string // that the workers may read and write
	gossip string
	client *api.Client

	chance  *rand.Rand
	workers []*exec.Cmd
	started int
	jobs    int
	// readersKilled counts the workers that were killed while they had a batch of an exchange.
	readersKilled int
}

// newFleet starts a coordinator with flags, and workers of one slot. All end with the test.
func newFleet(t *testing.T, workers int, flags ...string) *fleet {
	if err := os.MkdirAll(*keepIn, 0o755); err != nil {
		t.Fatal(err)
	}
	f := &fleet{T: t, dir: t.TempDir(), chance: rand.New(rand.NewPCG(*firstSeed, 1))}
	said := f.start([]string{"listen", "gossip"}, append([]string{"coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0"}, flags...)...)
	f.gossip = said["gossip"]
	client, err := api.Dial(said["listen"])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	f.client = client
	for range workers {
		f.hire()
	}
	return f
}

// start starts a process, and waits until it has said these things of itself.
func (f *fleet) start(said []string, args ...string) map[string]string {
	self, err := os.Executable()
	if err != nil {
		f.Fatal(err)
	}
	cmd := exec.Command(self, args...)
	cmd.Env = append(os.Environ(), actAsMillrace+"=1", "TMPDIR="+f.dir)
	cmd.Stderr = f.Output()
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { kill(cmd) })
	if args[0] == "worker" {
		f.workers = append(f.workers, cmd)
	}
	told := map[string]string{}
	for lines := bufio.NewScanner(out); len(told) < len(said); {
		if !lines.Scan() {
			f.Fatalf("%q ended", args)
		}
		if name, value, _ := strings.Cut(lines.Text(), " "); strings.Contains(strings.Join(said, " "), name) {
			told[name] = value
		}
	}
	return told
}

func kill(cmd *exec.Cmd) {
	cmd.Process.Kill()
	cmd.Wait() // its status says that it was killed
}

// folder makes a folder that the workers may use.
func (f *fleet) folder(name string) string {
	path := filepath.Join(f.dir, name)
	if err := os.MkdirAll(path, 0o755); err != nil {
		f.Fatal(err)
	}
	return path
}

// hire starts a worker.
func (f *fleet) hire() {
	f.started++
	name := fmt.Sprintf("w%d", f.started)
	f.start([]string{"name"}, "worker", "--name", name, "--join", f.gossip, "--slots", "1", "--log", "error",
		"--temp-dir", f.folder("temp-"+name), "--data-root", f.dir, "--data-root", *keepIn, "--allow-command", "*")
}

// strike kills a worker and starts another one.
func (f *fleet) strike(at int) {
	kill(f.workers[at])
	f.workers = slices.Delete(f.workers, at, at+1)
	f.hire()
}

// strikeReader waits until a worker runs a batch that reads an exchange, and kills that worker. It
// returns early if the job has no exchange left. Such batches are too short for Watch to show them.
func (f *fleet) strikeReader(ctx context.Context, id string) bool {
	for poll := time.Tick(2 * time.Millisecond); ; <-poll {
		explained, err := f.client.Explain(ctx, id)
		stages := explained.GetPlan().GetStages()
		if err != nil || !slices.ContainsFunc(stages, func(s *pb.StagePlan) bool { return readsExchange(s) || s.GetReplans() }) {
			return false
		}
		running, err := f.client.Running(ctx, id)
		for _, batch := range running {
			var number int
			if fmt.Sscan(batch.GetStage(), &number); number == 0 || number > len(stages) || !readsExchange(stages[number-1]) || batch.GetWaiting() {
				continue
			}
			if at := slices.IndexFunc(f.workers, func(w *exec.Cmd) bool { return slices.Contains(w.Args, batch.GetWorker()) }); at >= 0 {
				f.strike(at)
				f.readersKilled++
				return true
			}
		}
		if job, failed := f.client.Get(ctx, id); err != nil || failed != nil || api.Ended(job.GetState()) {
			return false
		}
	}
}

func readsExchange(stage *pb.StagePlan) bool {
	return stage.GetInput() == pb.StageInput_STAGE_INPUT_PARTITIONS
}

// run runs a job. If it has an exchange, a worker that reads it dies. Otherwise a random worker dies
// in every third job.
func (f *fleet) run(ctx context.Context, _ int, file []byte) (*output, error) {
	// Without retries, a program whose worker dies fails its job.
	file = regexp.MustCompile(`("?retries"?: ?)0`).ReplaceAll(file, []byte("${1}1"))
	f.jobs++
	struck := false
	return run(ctx, f.client, file, func(job *pb.Job) {
		if struck || job.GetState() != pb.JobState_JOB_STATE_RUNNING {
			return
		}
		struck = true
		if !f.strikeReader(ctx, job.GetId()) && f.jobs%3 == 0 {
			f.strike(f.chance.IntN(len(f.workers)))
		}
	})
}

// TestFleet runs some jobs on several processes, workers of which are killed. The
// answers must be the same.
func TestFleet(t *testing.T) {
	if !longtest.Full() {
		t.Skip("SKIPPED: fleets of processes run in make long")
	}
	jobs := cmp.Or(*manySeeds, 30)
	f := newFleet(t, 3)
	c, all := newChecker(t, f.run), &finds{T: t, dir: f.dir, seeds: map[string][]uint64{}}
	for i := range uint64(jobs) {
		all.try(c, *firstSeed+i)
	}
	all.tell()
	t.Logf("%d workers were killed while they read an exchange", f.readersKilled)
	if f.readersKilled == 0 {
		t.Error("no worker was killed while it read an exchange")
	}
}
