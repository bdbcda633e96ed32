//go:build unix

package e2e

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// The producers advance in steps. The first steps let windows begin to close, each of the next eight has a fault, and
// the last one ends the input.
const (
	warmUpSteps        = 3
	recordsPerStep     = 28_000
	recordsPerProducer = (warmUpSteps + 8 + 1) * recordsPerStep
	recordsPerWindow   = 100
	readerName         = "reader"
)

var producerNames = []string{"a", "b", "c"}

// No producer is more than two steps, or 56 s of event time, ahead of another, so no record is late. The input must
// never count as idle, however long a fault lasts.
const appendedCountJob = `
source: {stdin: true}
follow: {late: 57s, idle: 1h}
stages:
- sql: |
    SELECT time_bucket(INTERVAL '100 ms', ts) AS t, producer, count(*) AS count, sum(n) AS sum FROM input GROUP BY t, producer
`

const appendedFunctionJob = "{source: {stdin: true}, follow: {}, stages: [{function: same}]}"

// Three producers append a million records, and a reader saves the results, while each kind of process is killed once and
// frozen once, in random order. A frozen process wakes up only after its successor has made progress.
func TestStream_AppendsArriveExactlyOnceUnderFaults(t *testing.T) {
	needSQL(t)
	longtest.SkipCostly(t)
	for i, c := range []struct {
		name, job string
		onBucket  bool
		check     func(t *testing.T, results string)
	}{
		{"count on a folder", appendedCountJob, false, wantEachWindowOnce},
		{"function on a folder", appendedFunctionJob, false, wantEachRecordOnceInOrder},
		{"count on a bucket", appendedCountJob, true, wantEachWindowOnce},
		{"function on a bucket", appendedFunctionJob, true, wantEachRecordOnceInOrder},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Logf("the seed is -strikes=%d", *faultSeed)
			s := &appendCluster{tlsPairCluster: newTLSPairCluster(newParallelEnv(t, nil), c.onBucket)}
			s.random = rand.New(rand.NewPCG(*faultSeed, uint64(i)))
			s.startStream(c.job)
			s.produceUnderFaults()
			c.check(t, s.endStream())
			s.wantQueuesDeleted()
		})
	}
}

// appendCluster runs one stream and its clients.
type appendCluster struct {
	*tlsPairCluster
	random *rand.Rand
	jobID  string
}

func (s *appendCluster) startClient(name string) {
	s.clients[name] = s.spawn(functionsBinary, "stream-client", loopbackAddresses(s.ports[:2]...), s.jobID, name)
	s.members["client "+name] = s.clients[name] // so that a failure prints its log
}

func (s *appendCluster) startStream(jobFile string) {
	owner := must.Get(api.Dial(loopbackAddresses(s.ports[:2]...), api.WithPKI(s.path("pki"), "client")))
	defer owner.Close()
	job, err := owner.Submit(s.ctx, must.Get(jobspec.ParseJob([]byte(jobFile), "job.yaml")), "")
	must.OK(s, err)
	s.jobID = job.GetId()

	must.OK(s, os.Mkdir(s.path("saved"), 0o755))
	s.write("target", "0")
	for _, name := range append(producerNames, readerName) {
		s.startClient(name)
	}
}

func (s *appendCluster) produceUnderFaults() {
	anyProducer := func() string { return producerNames[s.random.IntN(len(producerNames))] }
	faults := []struct {
		name   string
		inject func()
	}{
		{"the leader is killed", s.killLeader},
		{"the leader is frozen", func() { s.freezeLeader(func() { s.awaitProgress(readerName) }) }},
		{"the driver is killed", s.killDriver},
		{"the driver is frozen", s.freezeDriver},
		{"a producer is killed", func() { s.killClient(anyProducer()) }},
		{"a producer is frozen", func() { s.freezeClient(anyProducer()) }},
		{"the reader is killed", func() { s.killClient(readerName) }},
		{"the reader is frozen", func() { s.freezeClient(readerName) }},
	}
	order := s.random.Perm(len(faults))

	for target := int64(recordsPerStep); target <= recordsPerProducer; target += recordsPerStep {
		s.write("next-target", fmt.Sprint(target))
		must.OK(s, os.Rename(s.path("next-target"), s.path("target")))

		if target > warmUpSteps*recordsPerStep && len(order) > 0 {
			fault := faults[order[0]]
			order = order[1:]
			s.awaitProgress(readerName)
			time.Sleep(time.Duration(s.random.IntN(500)) * time.Millisecond)

			began := time.Now()
			fault.inject()
			s.awaitProgress(readerName)
			s.Logf("%s; it is over after %.1f s", fault.name, time.Since(began).Seconds())
		}
		for _, name := range producerNames {
			s.await(fmt.Sprintf("producer %s reaches %d", name, target), func() bool { return s.progress(name) >= target })
		}
	}
}

// progress returns a producer's position, or the number of commits that the reader has saved.
func (s *appendCluster) progress(client string) int64 {
	if client == readerName {
		return int64(len(s.listFolder("saved")))
	}
	producer, err := s.operator.Producer(s.ctx, s.jobID, client)
	must.OK(s, err)
	return producer.Position()
}

// awaitProgress waits until a client has advanced twice, because the first advance may have been under way before.
func (s *appendCluster) awaitProgress(client string) {
	s.Helper()
	for range 2 {
		before := s.progress(client)
		s.await("client "+client+" advances", func() bool { return s.progress(client) > before })
	}
}

// awaitDriver waits until a worker other than the given one holds the driver's lease, and returns its name.
func (s *appendCluster) awaitDriver(except string) (worker string) {
	s.Helper()
	s.await("a worker runs the driver", func() bool {
		leases, _ := rpc.ListRunningBatches(s.ctx, s.operator, s.jobID)
		return slices.ContainsFunc(leases, func(lease *pb.RunningBatch) bool {
			worker = lease.GetWorker()
			return lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS && worker != except
		})
	})
	return worker
}

func (s *appendCluster) killDriver() {
	old := s.awaitDriver("")
	s.replaceWorker(old)
	s.awaitDriver(old)
}

func (s *appendCluster) freezeDriver() {
	old := s.awaitDriver("")
	s.signalWorker(old, syscall.SIGSTOP)
	defer s.signalWorker(old, syscall.SIGCONT)
	s.awaitDriver(old)
	s.awaitProgress(readerName)
}

func (s *appendCluster) killClient(name string) {
	s.clients[name].kill()
	s.startClient(name)
	s.awaitProgress(name)
}

// freezeClient lets a client wake up beside its successor, and kills it once it has noticed that.
func (s *appendCluster) freezeClient(name string) {
	old := s.clients[name]
	timesOvertaken := strings.Count(old.log.String(), overtakenMessage)
	old.Signal(syscall.SIGSTOP)
	s.startClient(name)
	s.awaitProgress(name)

	old.Signal(syscall.SIGCONT)
	s.await("the old client "+name+" is overtaken", func() bool {
		if old.HasExited() {
			s.Fatalf("the old client %s has ended:\n%s", name, old.log)
		}
		return strings.Count(old.log.String(), overtakenMessage) > timesOvertaken
	})
	old.kill()
}

// endStream ends the input, checks that the job is done, and returns the results that the reader has saved.
func (s *appendCluster) endStream() string {
	producer, err := s.operator.Producer(s.ctx, s.jobID, producerNames[0])
	must.OK(s, err)
	must.OK(s, producer.EndInput(s.ctx))
	for _, p := range s.clients {
		s.awaitExit(p, 0)
	}
	job, err := s.operator.Get(s.ctx, s.jobID)
	must.OK(s, err)
	if job.GetState() != pb.JobState_JOB_STATE_DONE {
		s.Errorf("the job is not done: %v", job)
	}

	var results strings.Builder
	for _, name := range s.listFolder("saved") {
		_, data, _ := strings.Cut(s.read("saved/"+name), "\n")
		results.WriteString(data)
	}
	return results.String()
}

// wantQueuesDeleted checks that only orphans remain of the queues' hundreds of objects, and that these go with the job.
func (s *appendCluster) wantQueuesDeleted() {
	// An orphan is an object that a frozen leader has finished creating after it was replaced.
	const maxOrphans = 10
	var objects []string
	hasAtMost := func(limit int) bool {
		objects = s.findFiles("store/jobs")
		if s.bucket != nil {
			objects = s.bucket.Keys("store/jobs/")
		}
		objects = slices.DeleteFunc(objects, func(name string) bool {
			return !strings.Contains(name, fmt.Sprint("/stage-", jobdata.StreamInputStage)) &&
				!strings.Contains(name, fmt.Sprint("/stage-", jobdata.StreamResultsStage))
		})
		return len(objects) <= limit
	}
	if !harness.Eventually(s.waitTimeout, func() bool { return hasAtMost(maxOrphans) }) {
		s.Fatalf("the queues still have %d objects: %q", len(objects), objects)
	}
	s.Logf("at most %d orphans remain", len(objects))

	must.OK(s, s.operator.Remove(s.ctx, s.jobID))
	s.eventually("the orphans are deleted with the job", func() bool { return hasAtMost(0) })
}

func wantEachRecordOnceInOrder(t *testing.T, results string) {
	next := map[string]int64{}
	for line := range strings.Lines(results) {
		producer, _, _ := strings.Cut(strings.TrimPrefix(line, `{"producer":"`), `"`)
		if want := numberedRecord(producer, next[producer]); line != want {
			t.Fatalf("got %q, want %q", line, want)
		}
		next[producer]++
	}
	for _, name := range producerNames {
		if next[name] != recordsPerProducer {
			t.Errorf("%d records of producer %s have arrived, want %d", next[name], name, recordsPerProducer)
		}
	}
}

func wantEachWindowOnce(t *testing.T, results string) {
	type window struct {
		T, Producer string
		Count, Sum  int64
	}
	missing := map[window]bool{}
	for _, name := range producerNames {
		for first := int64(0); first < recordsPerProducer; first += recordsPerWindow {
			missing[window{eventTimeOf(first), name, recordsPerWindow, recordsPerWindow * (2*first + recordsPerWindow - 1) / 2}] = true
		}
	}

	for line := range strings.Lines(results) {
		var got window
		must.OK(t, json.Unmarshal([]byte(line), &got))
		start, err := time.Parse("2006-01-02T15:04:05", got.T)
		must.OK(t, err)
		got.T = start.Format(eventTimeLayout)
		if !missing[got] {
			t.Fatalf("this window is wrong or repeated: %s", line)
		}
		delete(missing, got)
	}
	if len(missing) > 0 {
		t.Errorf("%d windows are missing", len(missing))
	}
}
