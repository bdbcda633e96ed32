package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// measurement is something about fleets, which no other program does beside us.
type measurement struct {
	name  string
	about string
	run   func(b *bench) error
}

var measurements = []measurement{
	{"leases", "empty batches, leased by a coordinator to three worker processes, against bare streams of the same messages (wanted: 0.30), and with a log in a synced folder against none (wanted: 0.80)", (*bench).leases},
	{"scale", "1,000 simulated workers, 10,000 jobs and 1,000,000 batches through a coordinator with a log, and a tenth of that; -size scales both (wanted: at most 50 µs of processor time per batch, equal at both sizes)", (*bench).scale},
	{"idle", "from the submission of a job until its batch runs, with all idle (wanted: 0.6 ms with a log)", (*bench).idle},
	{"small", "jobs of one batch, from their submission to their results (wanted: 200 a second over 20 connections, and p50 under 50 ms over one)", (*bench).small},
	{"tiny", "batches of one line in one process (wanted: 28,500 a second of a function, and of SQL half the rate of the same queries on DuckDB alone)", (*bench).tiny},
	{"crowd", "small jobs of one client while ten others do what they can against the coordinator, against the same alone (wanted: at most 2 times as long)", (*bench).crowd},
	{"watchers", "2,000 clients follow a job, each over its own TLS connection, with --max-memory 1GiB (wanted: all served, at most 100 kB each)", (*bench).watchers},
	{"files", "a query over 1,000,000 files, nearly all empty; -size scales their number (wanted: the coordinator takes at most 200 MB)", (*bench).files},
	{"scaling", "two worker processes of one slot against one, CPU-bound (wanted: 1.8 times the speed, on two free cores)", (*bench).scaling},
	{"faults", "2,000 tasks of 20 ms on three workers, of which one is killed or stopped, or the coordinator (wanted: all whole, no gap over 2 s)", (*bench).faults},
	{"failover", "the same, and a stand-by takes over from a leader that is killed (wanted: whole, none twice, no gap over 2 s)", (*bench).failover},
	{"slow", "jobs on four workers of which one is ten times slower, against three healthy ones (wanted: at most 1.25 times their time, at most 5 % begun twice)", (*bench).slow},
	{"bad", "4,000,000 records of which 5 break a query or a function, against the same without them", (*bench).bad},
	{"live", "messages of Kafka until their results are there, from production on", (*bench).live},
	{"standby", "what an idle stand-by costs (wanted: under 1 % of a core)", (*bench).standby},
}

// fleet is a coordinator and workers of the program with functions.
type fleet struct {
	bench   *bench
	folder  string
	env     []string
	server  string
	gossip  string
	head    *exec.Cmd // the coordinator; nil where it is in this process
	second  *exec.Cmd // the one that stands by, if any
	end     func()    // ends what is in this process
	leased  func() (int64, error)
	waiting *exec.Cmd // a client
	stopped atomic.Bool

	supervisors sync.WaitGroup // of workers that are started again

	mu      sync.Mutex
	workers map[string]*exec.Cmd
}

// newFleet begins one whose log is in a synced folder.
func (b *bench) newFleet(env ...string) (*fleet, error) {
	f, err := b.fleet(env...)
	if err != nil {
		return nil, err
	}
	return f, f.start("127.0.0.1:0", "127.0.0.1:0")
}

// fleet is one without anybody.
func (b *bench) fleet(env ...string) (*fleet, error) {
	folder, err := os.MkdirTemp(b.folder, "fleet-")
	return &fleet{bench: b, folder: folder, env: env, workers: map[string]*exec.Cmd{}, end: func() {}}, err
}

// start starts the coordinator.
func (f *fleet) start(listen, gossip string) (err error) {
	var said map[string]string
	f.head, said, err = f.coordinator("--listen", listen, "--gossip", gossip)
	f.server, f.gossip = said["listen"], said["gossip"]
	return err
}

// standBy starts a second coordinator, of which clients know, too.
func (f *fleet) standBy() error {
	second, said, err := f.coordinator("--listen", "127.0.0.1:0", "--join", f.gossip)
	f.second, f.server = second, f.server+","+said["listen"]
	return err
}

func (f *fleet) coordinator(args ...string) (*exec.Cmd, map[string]string, error) {
	return f.launch(append([]string{"coordinator", "--log", "error", "--store", filepath.Join(f.folder, "store")}, args...)...)
}

// add starts a worker of one slot.
func (f *fleet) add(name string, flags ...string) error {
	cmd, _, err := f.launch(append([]string{"worker", "--log", "error", "--name", name, "--join", f.gossip, "--slots", "1",
		"--data-root", "/", "--allow-command", "*", "--allow-connect", "*", "--temp-dir", f.folder}, flags...)...)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.workers[name] = cmd
	if cmd != nil && f.stopped.Load() { // meanwhile
		cmd.Process.Kill()
	}
	return err
}

// launch starts a process, and reads what it prints of itself: two lines of a
// coordinator, three of a worker.
func (f *fleet) launch(args ...string) (*exec.Cmd, map[string]string, error) {
	cmd := exec.Command(f.bench.program("functions"), args...)
	cmd.Env, cmd.Stderr = append(os.Environ(), f.env...), os.Stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, nil, err
	}
	said, lines := map[string]string{}, bufio.NewReader(out)
	for said["gossip"] == "" {
		line, err := lines.ReadString('\n')
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", args[0], errors.Join(err, cmd.Wait()))
		}
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		said[name] = value
	}
	go io.Copy(io.Discard, out)
	return cmd, said, nil
}

// client is a client's command.
func (f *fleet) client(args ...string) *exec.Cmd {
	cmd := exec.Command(f.bench.program("functions"), args...)
	cmd.Env = append(os.Environ(), "MILLRACE_SERVER="+f.server)
	return cmd
}

// stop ends all processes at once.
func (f *fleet) stop() {
	f.stopped.Store(true)
	f.mu.Lock()
	processes := append(slices.Collect(maps.Values(f.workers)), f.head, f.second)
	f.mu.Unlock()
	for _, cmd := range processes {
		if cmd != nil {
			cmd.Process.Signal(syscall.SIGCONT) // it may be stopped
			cmd.Process.Kill()
			cmd.Wait() // it was killed, and says so
		}
	}
	f.supervisors.Wait()
	f.end()
	os.RemoveAll(f.folder)
}

// scaling runs the same job with one worker and with two, and a program by hand
// on one core and on two: no fleet is faster than the machine lets it be. All in
// turn.
func (b *bench) scaling() error {
	lines, err := b.lineFiles()
	if err != nil {
		return err
	}
	input := filepath.Join(lines, "*.txt")
	fmt.Println("submit --wait --function sha, 2,000,000 lines, workers with --slots 1")
	ours, hand := map[int][]time.Duration{}, map[int][]time.Duration{}
	for range b.runs {
		for _, n := range []int{1, 2} {
			took, err := b.shaOn(n, input)
			if err != nil {
				return err
			}
			ours[n] = append(ours[n], took)
			cmd := exec.Command(b.program("baseline"), "sha", input)
			cmd.Env = append(os.Environ(), "GOMAXPROCS="+strconv.Itoa(n))
			by, err := measure(cmd)
			if err != nil {
				return err
			}
			hand[n] = append(hand[n], by.wall)
		}
	}
	printScaling("workers", ours)
	printScaling("by hand, on cores", hand)
	return nil
}

func printScaling(name string, times map[int][]time.Duration) {
	middle := func(n int) float64 {
		slices.Sort(times[n])
		return times[n][len(times[n])/2].Seconds()
	}
	fmt.Printf("%-18s one %.2f s, two %.2f s: %.2f times the speed\n", name, middle(1), middle(2), middle(1)/middle(2))
}

func (b *bench) shaOn(workers int, input string) (time.Duration, error) {
	f, err := b.newFleet("GOMAXPROCS=1") // of all, the coordinator has little to do
	if err != nil {
		return 0, err
	}
	defer f.stop()
	for i := range workers {
		if err := f.add("w" + strconv.Itoa(i)); err != nil {
			return 0, err
		}
	}
	start := time.Now()
	cmd := f.client("submit", "--wait", "--quiet", "--function", "sha", "--output", filepath.Join(f.folder, "out"), input)
	if out, err := cmd.CombinedOutput(); err != nil {
		return 0, fmt.Errorf("submit: %w\n%s", err, out)
	}
	return time.Since(start), nil
}
