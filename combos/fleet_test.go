//go:build unix

package combos

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/scripts/longtest"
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
}

// newFleet starts so many workers of one slot. All end with the test.
func newFleet(t *testing.T, workers int) *fleet {
	f := &fleet{T: t, dir: t.TempDir(), chance: rand.New(rand.NewPCG(*firstSeed, 1))}
	said := f.start([]string{"listen", "gossip"}, "coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0")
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

// hire starts a worker.
func (f *fleet) hire() {
	f.started++
	name := fmt.Sprintf("w%d", f.started)
	temp := filepath.Join(f.dir, "temp-"+name)
	if err := os.MkdirAll(temp, 0o755); err != nil {
		f.Fatal(err)
	}
	f.start([]string{"name"}, "worker", "--name", name, "--join", f.gossip, "--slots", "1", "--log", "error",
		"--temp-dir", temp, "--data-root", f.dir, "--data-root", *keepIn, "--allow-command", "*")
}

// strike kills a worker and starts another one.
func (f *fleet) strike() {
	at := f.chance.IntN(len(f.workers))
	kill(f.workers[at])
	f.workers = append(f.workers[:at], f.workers[at+1:]...)
	f.hire()
}

// run runs a job; while every other one runs, a worker dies.
func (f *fleet) run(ctx context.Context, _ int, file []byte) (*output, error) {
	// Without retries, a program whose worker dies fails its job.
	file = regexp.MustCompile(`("?retries"?: ?)0`).ReplaceAll(file, []byte("${1}1"))
	f.jobs++
	struck := f.jobs%2 == 0
	return run(ctx, f.client, file, func(job *pb.Job) {
		if !struck && job.GetState() == pb.JobState_JOB_STATE_RUNNING {
			struck = true
			f.strike()
		}
	})
}

// TestFleet runs some jobs on several processes, workers of which are killed. The
// answers must be the same.
func TestFleet(t *testing.T) {
	if !longtest.Full() {
		t.Skip("SKIPPED: fleets of processes run in make long")
	}
	const jobs = 30
	if err := os.MkdirAll(*keepIn, 0o755); err != nil {
		t.Fatal(err)
	}
	f := newFleet(t, 3)
	c, all := newChecker(t, f.run), &finds{T: t, dir: f.dir, seeds: map[string][]uint64{}}
	for i := range uint64(jobs) {
		all.try(c, *firstSeed+i)
	}
	all.tell()
}
