//go:build unix

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

var allStreamFaults = flag.Bool("all-stream-faults", false, "run streams into every sink, and kill and freeze everything")

// The input is sized so that processing it needs more slots than one worker has.
const (
	waitingFunction = "import time\ndef wait(r):\n    time.sleep(0.05)\n    return r\n"
	recordInterval  = 15 * time.Millisecond
	workerSlots     = 3
	topicPartitions = 3 // record n is in partition n % partitions, and its event time is second n
	// The producer pauses when it is this many records ahead, so that a slow machine can catch up.
	maxRecordsBehind = 400
)

// streamCluster is a cluster whose streams run a slow function over records that contain consecutive numbers.
type streamCluster struct {
	*cluster
	standby         *process
	leader          *api.Client
	kafka, postgres *testservers.Server
	client          *kgo.Client
	jobIDsByName    map[string]string // job IDs by stream name
	workersAdded    int               // the number of workers added so far
	sent, copied    atomic.Int64
	copies          []int // the numbers read from the topic "copy"
}

// Whatever fails, each record reaches each sink exactly once, in the order of its partition. Each window is
// complete.
func TestStream_ExecutorsDeliverExactlyOnceUnderFaults(t *testing.T) {
	needSQL(t)
	if !longtest.UsesLargeSizes() || pythonFolders() == "" {
		t.Skip("SKIPPED: it needs Python, and runs in make long")
	}
	s := newStreamCluster(newParallelEnv(t, map[string]string{"waiting.py": waitingFunction}))
	stop := s.produce()
	defer stop()
	defer s.explainFailure()
	s.submitStream("copy", "", "kafka: {brokers: ['"+s.kafka.Address+"'], topics: [copy]}")
	s.submitStream("windows", ", {sql: \"SELECT time_bucket(INTERVAL '1 minute', ts) AS t, count(*) AS n, sum(id) AS sum FROM input GROUP BY t\"}", s.tableSink("windows"))
	faults := streamFaults[:3]
	if *allStreamFaults {
		s.submitStream("rows", "", s.tableSink("rows"))
		s.submitStream("files", "", "files: {folder: out, every: 3s}, format: json")
		faults = streamFaults
	}
	for _, fault := range faults {
		s.awaitExecutors()
		began := time.Now()
		fault.inject(s)
		s.awaitNewResults()
		t.Logf("%s: caught up after %.1f s", fault.name, time.Since(began).Seconds())
	}
	s.awaitExecutors()
	stop()
	minutes := int(s.sent.Load())/60 + 1
	// Send enough records to close all windows except the last.
	for int(s.sent.Load()) < minutes*60+30 {
		s.send()
	}
	s.awaitAllRecords("copy", s.readCopies)
	s.awaitWindows(minutes)
	if *allStreamFaults {
		s.awaitAllRecords("rows", func() []int { return s.query("SELECT id FROM rows ORDER BY arrival") })
		s.awaitAllRecords("files", s.readFiles)
	}
}

func newStreamCluster(w *testEnv) *streamCluster {
	s := &streamCluster{kafka: startServerForTest(w.T, testservers.StartKafka), postgres: startServerForTest(w.T, testservers.StartPostgres), cluster: w.newCluster(0), jobIDsByName: map[string]string{}}
	s.addStandby()
	var err error
	s.client, err = kgo.NewClient(kgo.SeedBrokers(s.kafka.Address), kgo.AlwaysRetryEOF(), kgo.MetadataMinAge(100*time.Millisecond), kgo.UnknownTopicRetries(-1),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	must.OK(s, err)
	s.Cleanup(s.client.Close)
	for topic, n := range map[string]int32{"numbers": topicPartitions, "copy": 1} {
		s.eventually("the topic exists", func() bool {
			_, err := kadm.NewClient(s.client).CreateTopic(s.Context(), n, 1, nil, topic)
			return err == nil || errors.Is(err, kerr.TopicAlreadyExists)
		})
	}
	s.client.AddConsumeTopics("copy")
	s.query("CREATE TABLE rows (arrival serial, id bigint, ts timestamp)")
	s.query("CREATE TABLE windows (t timestamp, n bigint, sum bigint)")
	return s
}

// explainFailure logs what the leader knows about each stream.
func (s *streamCluster) explainFailure() {
	if !s.Failed() {
		return
	}
	for name := range s.jobIDsByName {
		s.Logf("%s: %v", name, s.status(name))
	}
}

// submitStream submits a stream, and adds workers for it.
func (s *streamCluster) submitStream(name, laterStages, sink string) {
	s.addWorker()
	s.addWorker()
	s.write(name+".yaml", fmt.Sprintf(`
source: {kafka: {brokers: ['%s'], topics: [numbers]}, format: json}
follow: {%s}
stages: [{python: "waiting.py:wait", columns: "id BIGINT, ts TIMESTAMP"}%s]
sink: {%s}
`, s.kafka.Address, optionsIfWindowed(laterStages, "idle: 1h"), laterStages, sink))
	s.jobIDsByName[name] = s.submitAsync(name + ".yaml")
}

// produce sends records at a steady rate, until stop is called.
func (s *streamCluster) produce() (stop func()) {
	ctx, cancel := context.WithCancel(s.Context())
	var producer sync.WaitGroup
	producer.Go(func() {
		for tick := time.Tick(recordInterval); ctx.Err() == nil; <-tick {
			if s.sent.Load()-s.copied.Load() < maxRecordsBehind {
				s.send()
			}
		}
	})
	return func() { cancel(); producer.Wait() }
}

// send sends the next record, as a message of two lines.
func (s *streamCluster) send() {
	n := s.sent.Add(1) - 1
	at := time.Date(2020, 1, 1, 0, 0, int(n), 0, time.UTC)
	value := fmt.Appendf(nil, "{\"id\": %d,\n \"ts\": %q}", n, at.Format(time.DateTime))
	s.client.Produce(s.Context(), &kgo.Record{Topic: "numbers", Partition: int32(n % topicPartitions), Value: value}, nil)
}

// await waits for a condition while the producer continues. It fails at once if a stream has ended.
func (s *streamCluster) await(what string, is func() bool) {
	s.Helper()
	s.eventually(what, func() bool {
		s.readCopies()
		for name := range s.jobIDsByName {
			if job := s.status(name); job.GetState() == pb.JobState_JOB_STATE_FAILED {
				s.Fatalf("%s has failed: %v\n%s", name, job, s.logs())
			}
		}
		return is()
	})
}

// awaitExecutors waits until each stream has had an executor on a different worker than its driver.
func (s *streamCluster) awaitExecutors() {
	s.Helper()
	for name := range s.jobIDsByName {
		s.await(name+" runs on several workers", func() bool { return s.status(name).GetStats().GetStream().GetExecutors() > workerSlots })
	}
}

// awaitNewResults waits until the output topic has a record that was sent after this call began.
func (s *streamCluster) awaitNewResults() {
	s.Helper()
	sent := s.sent.Load()
	s.await("the stream continues", func() bool { return s.copied.Load() > sent })
}

func (s *streamCluster) parseID(row []byte) int {
	var fields struct{ ID int }
	must.OK(s, json.Unmarshal(row, &fields))
	return fields.ID
}

func (s *streamCluster) readCopies() []int {
	ctx, cancel := context.WithTimeout(s.Context(), 50*time.Millisecond)
	defer cancel()
	s.client.PollFetches(ctx).EachRecord(func(r *kgo.Record) { s.copies = append(s.copies, s.parseID(r.Value)) })
	s.copied.Store(int64(len(s.copies)))
	return s.copies
}

func (s *streamCluster) readFiles() (numbers []int) {
	files, err := os.ReadDir(s.path("out"))
	must.OK(s, err)
	for _, file := range files {
		if strings.HasPrefix(file.Name(), "part-") {
			for line := range strings.Lines(s.read("out/" + file.Name())) {
				numbers = append(numbers, s.parseID([]byte(line)))
			}
		}
	}
	return numbers
}

func (s *streamCluster) databaseURL() string {
	return "postgres://postgres@" + s.postgres.Address + "/postgres"
}

func (s *streamCluster) tableSink(name string) string {
	return fmt.Sprintf("postgres: {url: '%s', table: %s}", s.databaseURL(), name)
}

func (s *streamCluster) query(sql string) []int {
	var db *pgx.Conn
	s.eventually("PostgreSQL has started", func() bool {
		db, _ = pgx.Connect(s.Context(), s.databaseURL())
		return db != nil
	})
	defer db.Close(s.Context())
	// Ignore the error, because CollectRows returns it too.
	rows, _ := db.Query(s.Context(), sql)
	numbers, err := pgx.CollectRows(rows, pgx.RowTo[int])
	must.OK(s, err)
	return numbers
}

// awaitAllRecords waits until a sink has all records. It fails at the first record that is out of order.
func (s *streamCluster) awaitAllRecords(sink string, read func() []int) {
	s.await(sink+" has all records", func() bool {
		var seen [topicPartitions]int
		numbers := read()
		for _, n := range numbers {
			p := n % topicPartitions
			if want := seen[p]*topicPartitions + p; n != want {
				s.Fatalf("%s has record %d in place of %d\n%s", sink, n, want, s.logs())
			}
			seen[p]++
		}
		return len(numbers) == int(s.sent.Load())
	})
	s.Logf("%s has %d records", sink, s.sent.Load())
}

// awaitWindows checks the count and the sum of each minute.
func (s *streamCluster) awaitWindows(minutes int) {
	var want []int
	for m := range minutes {
		want = append(want, 60, 60*60*m+59*60/2)
	}
	s.await("all windows are closed", func() bool {
		got := s.query("SELECT unnest(ARRAY[n, sum]) FROM (SELECT * FROM windows ORDER BY t) AS sorted")
		if !slices.Equal(got, want[:min(len(got), len(want))]) {
			s.Fatalf("got the counts and sums %v, want %v\n%s", got, want, s.logs())
		}
		return len(got) == len(want)
	})
}
