package main

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
)

// This file lists the benchmarks that print their own reports, and starts the clusters that most of them need. Such a
// cluster consists of real processes on loopback, with its store in a temporary folder. A benchmark calls startCluster,
// adds workers with addWorker, and must call stop.

// standaloneBenchmark is a benchmark that prints its own report.
type standaloneBenchmark struct {
	name        string
	description string
	run         func(b *bench) error
}

var standaloneBenchmarks = []standaloneBenchmark{
	{"leases", "empty batches, leased by a coordinator to three worker processes, against bare gRPC streams with the same messages (wanted: 0.30), and with a log in a synced folder against none (wanted: 0.80)", (*bench).measureLeaseThroughput},
	{"scale", "the CPU time that a coordinator with a log spends on each lease, for 100 and 1,000 simulated workers with real gRPC connections and heartbeats; -size scales their number (wanted: 2,000 leases a second on one core)", (*bench).measureCoordinatorScale},
	{"idle", "from the submission of a job until its batch runs, on an idle cluster (wanted: 0.6 ms with a log)", (*bench).measureIdleStartDelay},
	{"peers", "small durable jobs from 64 clients, against River on PostgreSQL and asynq on Redis (wanted: 1.5 times River's rate), and a lone client's latency; see -older", (*bench).compareSmallJobsWithPeers},
	{"serving", "calls of deployed functions, against Ray Serve, Ray tasks and jobs, with a slow store, and beside a backfill (each row prints what is wanted); see -ray", (*bench).measureServing},
	{"tiny", "batches of one line in one process (wanted: 28,500 a second of a function, and of SQL half the rate of the same queries on DuckDB alone)", (*bench).measureBatchOverhead},
	{"calls", "Python functions that wait, against the ideal time (wanted: 1.3 in 20 processes; 1.25 and 80 MB for async calls)", (*bench).measurePythonCalls},
	{"adjacent", "adjacent slow records among fast ones, against the ideal time (wanted: 1.2)", (*bench).measureAdjacentSlowRecords},
	{"package", "the Python package against the standard library, Daft and Ray Data (each task prints what is wanted)", (*bench).comparePythonPackage},
	{"crowd", "small jobs of one client while ten hostile clients attack the coordinator, against the same jobs alone (wanted: at most 2 times as long)", (*bench).measureUnderAttack},
	{"backlog", "the CPU time that a coordinator spends on each of 1,600 queued jobs with cpus: 2, against plain jobs; -size scales their number (wanted: at most 1.5)", (*bench).measureBacklog},
	{"watchers", "2,000 clients follow a job, each over its own TLS connection, with --max-memory 1GiB (wanted: all served, at most 100 kB each)", (*bench).measureManyWatchers},
	{"page", "each view of the web page with 1,000 workers, 10,000 jobs and a job of 10,000,000 batches (wanted: at most 200 kB, 100 ms and 5 % of a core)", (*bench).measureWebPages},
	{"files", "a query over 1,000,000 files, nearly all empty; -size scales their number (wanted: the coordinator takes at most 200 MB)", (*bench).measureManyFilesMemory},
	{"known", "an incremental run over 100,000 known files and a new one (wanted: under 2 s)", (*bench).measureIncrementalRun},
	{"scaling", "Python functions, a CSV scan, a group by, joins of sorted and unsorted tables and a sort, three times each, on 1 to 16 workers with equal CPU quotas (which needs root) or on the hosts of -ssh", (*bench).measureScaling},
	{"faults", "2,000 tasks of 20 ms on three workers, while a worker or the coordinator is killed or stopped (wanted: all results complete, no gap over 2 s)", (*bench).measureFaultRecovery},
	{"failover", "the same, and a standby takes over from a killed leader (wanted: a complete result, no task run twice, no gap over 2 s)", (*bench).measureFailover},
	{"slow", "jobs on four workers of which one is ten times slower, against three healthy ones (wanted: at most 1.25 times their time, at most 5 % started twice)", (*bench).measureSlowWorker},
	{"bad", "4,000,000 records of which 5 break a query or a function, against the same job without bad records", (*bench).measureBadRecordCost},
	{"buckets", "queries over objects in MinIO, with 20 ms per request, against DuckDB with httpfs and as many threads (wanted: half its time)", (*bench).measureBucketQueries},
	{"postgres", "a table in PostgreSQL to Parquet, against DuckDB's extension in Python (wanted: as fast)", (*bench).measurePostgresExport},
	{"tables", "queries over Delta and Iceberg tables, against their plain files (wanted: at most 1.1 of the time) and DuckDB's extensions in Python, and tables of 100,000 files (wanted: planned in 5 s)", (*bench).measureLakehouseTables},
	{"links", "a sort, a group and a join on 1 and 8 ssh hosts at 20 Mbit/s, by default and with a bucket as the store; it needs root (wanted: by default as fast as with the bucket)", (*bench).measureSlowNetwork},
	{"live", "the latency from producing a Kafka message to reading its result", (*bench).measureStreamLatency},
	{"append", "a stream from Append to ReadResult: its median latency against a followed file to PostgreSQL (wanted: at most 1.5), and its throughput against run --follow on a pipe (wanted: at least 0.25)", (*bench).measureAppendedStreams},
	{"executors", "streams of slow Python functions, Kafka to Kafka, on four workers of four slots (each row prints what is wanted)", (*bench).measureStreamExecutors},
	{"states", "a Python function with a state for each of 100,000 keys, and the same function without states", (*bench).measureKeyedState},
	{"driver", "the CPU time of streams of plain SQL, Kafka to Kafka, over 2,000,000 records of 100 bytes; see -older", (*bench).measureStreamDriverCPU},
	{"avro", "queries over 2,000,000 messages of Avro, against the same records in JSON (wanted: at most their time)", (*bench).compareAvroWithJSON},
	{"standby", "the CPU use of an idle standby (wanted: under 1 % of a core)", (*bench).measureStandbyCPU},
}

// cluster is a coordinator and its workers.
type cluster struct {
	bench               *bench
	binaryPath          string // the Millrace binary; by default the one built from scripts/bench/functions
	tempDir             string
	storeURL            string // by default a folder in tempDir
	dataRoot            string // the workers' data root; by default the whole file system
	extraEnv            []string
	logOutput           *os.File // receives the standard error of the processes; nil means that of this process
	serverAddress       string
	gossipAddress       string
	leader              *exec.Cmd             // the first coordinator; nil if it runs in this process
	standby             *exec.Cmd             // the second coordinator, or nil
	stopInProcessParts  func()                // stops the parts that run in this process
	countFinishedLeases func() (int64, error) // returns the number of finished leases
	waitingClient       *exec.Cmd             // the client process that waits for the job's result
	isStopped           atomic.Bool

	workerRestarters sync.WaitGroup // the goroutines that restart workers

	mu            sync.Mutex
	workersByName map[string]*exec.Cmd
}

// startCluster starts a cluster without workers. Its coordinator writes its log to a folder, with fsync.
func (b *bench) startCluster(env ...string) (*cluster, error) {
	c, err := b.newCluster(env...)
	if err != nil {
		return nil, err
	}
	return c, c.startLeader("127.0.0.1:0", "127.0.0.1:0")
}

// newCluster returns a cluster that has no processes yet.
func (b *bench) newCluster(env ...string) (*cluster, error) {
	folder, err := os.MkdirTemp(b.workDir, "cluster-")
	return &cluster{
		bench: b, binaryPath: b.binaryPath("functions"), tempDir: folder, extraEnv: env, workersByName: map[string]*exec.Cmd{}, stopInProcessParts: func() {},
	}, err
}

// startLeader starts the coordinator.
func (c *cluster) startLeader(listen, gossip string, flags ...string) (err error) {
	var addresses map[string]string
	c.leader, addresses, err = c.startCoordinator(append([]string{"--listen", listen, "--gossip", gossip}, flags...)...)
	c.serverAddress = addresses["listen"]
	c.gossipAddress = addresses["gossip"]
	return err
}

// startStandby starts a second coordinator, and adds its address to c.serverAddress, so that clients can fail
// over to it.
func (c *cluster) startStandby() error {
	standby, addresses, err := c.startCoordinator("--listen", "127.0.0.1:0", "--join", c.gossipAddress)
	c.standby = standby
	c.serverAddress = c.serverAddress + "," + addresses["listen"]
	return err
}

// logLevel returns the processes' default level if their logs go to a file, and otherwise keeps the terminal quiet.
func (c *cluster) logLevel() string {
	if c.logOutput != nil {
		return "info"
	}
	return "error"
}

func (c *cluster) startCoordinator(args ...string) (*exec.Cmd, map[string]string, error) {
	store := cmp.Or(c.storeURL, filepath.Join(c.tempDir, "store"))
	return c.startProcess(append([]string{"coordinator", "--log", c.logLevel(), "--store", store}, args...)...)
}

// addWorker starts a worker with one slot, unless the flags set --slots.
func (c *cluster) addWorker(name string, flags ...string) error {
	if !slices.Contains(flags, "--slots") {
		flags = append([]string{"--slots", "1"}, flags...)
	}
	cmd, _, err := c.startProcess(append([]string{"worker", "--log", c.logLevel(), "--name", name, "--join", c.gossipAddress,
		"--data-root", cmp.Or(c.dataRoot, "/"), "--allow-command", "*", "--allow-connect", "*", "--temp-dir", c.tempDir}, flags...)...)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.workersByName[name] = cmd
	if cmd != nil && c.isStopped.Load() { // the cluster was stopped while this worker was starting
		cmd.Process.Kill()
	}
	return err
}

// startProcess starts a process, and returns the "key value" lines that it prints at startup, as a map. It
// stops reading after the line whose key is "gossip".
func (c *cluster) startProcess(args ...string) (*exec.Cmd, map[string]string, error) {
	cmd := exec.Command(c.binaryPath, args...)
	cmd.Env = append(os.Environ(), c.extraEnv...)
	cmd.Stderr = cmp.Or(c.logOutput, os.Stderr)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, nil, err
	}

	addresses := map[string]string{}
	lines := bufio.NewReader(out)
	for addresses["gossip"] == "" {
		line, err := lines.ReadString('\n')
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", args[0], errors.Join(err, cmd.Wait()))
		}
		name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		addresses[name] = value
	}
	go io.Copy(io.Discard, out)
	return cmd, addresses, nil
}

// clientCommand returns a command that talks to the cluster's coordinator.
func (c *cluster) clientCommand(args ...string) *exec.Cmd {
	cmd := exec.Command(c.binaryPath, args...)
	cmd.Env = append(os.Environ(), "MILLRACE_SERVER="+c.serverAddress)
	return cmd
}

// stop kills all processes, and removes the cluster's folder.
func (c *cluster) stop() {
	c.isStopped.Store(true)
	c.mu.Lock()
	processes := append(slices.Collect(maps.Values(c.workersByName)), c.leader, c.standby)
	c.mu.Unlock()
	for _, cmd := range processes {
		if cmd != nil {
			cmd.Process.Signal(syscall.SIGCONT) // a benchmark may have suspended the process
			cmd.Process.Kill()
			cmd.Wait() // the error only reports the kill
		}
	}

	c.workerRestarters.Wait()
	c.stopInProcessParts()
	os.RemoveAll(c.tempDir)
}
