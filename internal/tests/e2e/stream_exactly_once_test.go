//go:build unix

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

var (
	faultDuration = flag.Duration("striking", 12*time.Second, "how long processes and servers are killed and stopped while streams run")
	faultSeed     = flag.Uint64("strikes", 1, "the seed of what is struck when")
)

// produceNumbers produces messages with consecutive numbers at a steady rate until ctx ends, and returns how many it has
// produced.
func produceNumbers(ctx context.Context, t *testing.T, broker string) int {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic("numbers"), kgo.AllowAutoTopicCreation(), kgo.AlwaysRetryEOF(), kgo.UnknownTopicRetries(-1))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	n := 0
	for tick := time.NewTicker(10 * time.Millisecond); ctx.Err() == nil; <-tick.C {
		for range 20 {
			at := time.Now().UTC().Format("2006-01-02 15:04:05.000")
			client.Produce(context.Background(), &kgo.Record{Value: fmt.Appendf(nil, `{"id":%d,"ts":"%s","key":"k%d"}`, n, at, n%7)}, func(_ *kgo.Record, err error) {
				if err != nil {
					t.Errorf("produce: %v", err)
				}
			})
			n++
		}
	}
	if err := client.Flush(context.Background()); err != nil {
		t.Fatal(err)
	}
	return n
}

// injectRandomFault causes a random fault for a while, and then repairs it.
func (c *cluster) injectRandomFault(r *rand.Rand, kafka, postgres *testservers.Server, fresh int) string {
	pause := time.Duration(r.IntN(2000)) * time.Millisecond
	wait := func() { time.Sleep(pause) }
	names := make([]string, 0, len(c.members))
	for name, p := range c.members {
		if p.cmd.ProcessState == nil {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	name := names[r.IntN(len(names))]
	switch r.IntN(5) {
	case 0:
		c.members[name].kill()
		delete(c.members, name)
		// The worker needs several slots, because each stream keeps its slot until it ends.
		c.startWorker(fmt.Sprint("fresh", fresh), "--slots", "4")
		return "killed " + name
	case 1:
		c.signalWorker(name, syscall.SIGSTOP)
		wait()
		c.signalWorker(name, syscall.SIGCONT)
		return fmt.Sprintf("stopped %s for %v", name, pause)
	case 2:
		listen, gossip := c.serverAddress(), c.gossipAddress()
		c.coordinator.kill()
		c.coordinator = c.startCoordinator(listen, gossip)
		return "killed the coordinator"
	}
	server, what := kafka, "Kafka"
	if r.IntN(2) == 0 {
		server, what = postgres, "PostgreSQL"
	}
	if err := server.Kill(); err != nil {
		c.Fatal(err)
	}
	wait()
	if err := server.Start(); err != nil {
		c.Fatal(err)
	}
	return fmt.Sprintf("killed %s for %v", what, pause)
}

// While processes and servers are killed or suspended, each message reaches each sink exactly once. Each window is
// emitted once, with all of its messages except for late messages. Messages can be late because a broker may be
// down for longer than a window waits.
func TestStream_DeliversExactlyOnceUnderRandomFaults(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	kafka := startServerForTest(t, testservers.StartKafka)
	postgres := startServerForTest(t, testservers.StartPostgres)
	c := w.newCluster(0)
	for _, name := range []string{"w1", "w2", "w3"} {
		c.startWorker(name, "--slots", "4")
	}
	url := "postgres://postgres@" + postgres.Address + "/postgres"
	for name, job := range map[string][2]string{
		"rows":    {"SELECT id, key FROM input", "postgres: {url: '" + url + "', table: rows}"},
		"windows": {"SELECT time_bucket(INTERVAL '1 s', ts) AS t, key, count(*) AS n, sum(id) AS sum FROM input GROUP BY t, key", "postgres: {url: '" + url + "', table: windows}"},
		"latest":  {"SELECT key, count(*) AS n, max(id) AS last FROM input GROUP BY key", "postgres: {url: '" + url + "', table: latest, key: [key]}"},
		"copy":    {"SELECT id FROM input", "kafka: {brokers: ['" + kafka.Address + "'], topics: [copy]}"},
	} {
		c.write(name+".yaml", fmt.Sprintf("name: %s\nsource: {kafka: {brokers: ['%s'], topics: [numbers]}, format: json}\nfollow: {%s}\nstages: [{sql: \"%s\"}]\nsink: {%s}\n",
			name, kafka.Address, optionsIfWindowed(job[0], "late: 15s, idle: 2s"), job[0], job[1]))
	}
	ctx, stop := context.WithTimeout(t.Context(), *faultDuration)
	defer stop()
	produced := make(chan int, 1)
	go func() { produced <- produceNumbers(ctx, t, kafka.Address) }()
	windows := ""
	for _, name := range []string{"rows", "latest", "copy", "windows"} {
		got := c.run("submit", name+".yaml")
		if got.status != 0 {
			t.Fatalf("%+v", got)
		}
		windows = strings.TrimSpace(got.stdout)
	}
	r := rand.New(rand.NewPCG(*faultSeed, 0))
	for n := 0; ctx.Err() == nil; n++ {
		t.Log(c.injectRandomFault(r, kafka, postgres, n))
		select {
		case <-time.After(time.Duration(r.IntN(2000)) * time.Millisecond):
		case <-ctx.Done():
		}
	}
	n := <-produced
	sum := n * (n - 1) / 2
	t.Logf("%d messages", n)

	db, err := pgx.Connect(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close(context.Background())
	asks := func(query string) (answer string) {
		if err := db.QueryRow(t.Context(), query).Scan(&answer); err != nil {
			return err.Error()
		}
		return answer
	}
	// comes waits for a query's expected result as long as the stream makes progress, because the backlog may be
	// large after an outage.
	comes := func(query, want string) {
		for last, since := "", time.Now(); last != want; time.Sleep(100 * time.Millisecond) {
			if now := asks(query); now != last {
				last, since = now, time.Now()
			} else if time.Since(since) > defaultWaitTimeout {
				t.Fatalf("%s gives %s, want %s\n%s", query, now, want, c.logs())
			}
		}
	}
	for query, want := range map[string]string{
		"SELECT concat(count(*), ' ', count(DISTINCT id), ' ', sum(id)) FROM rows": fmt.Sprint(n, n, sum),
		"SELECT concat(sum(n), ' ', max(last)) FROM latest":                        fmt.Sprint(n, n-1),
	} {
		comes(query, want)
	}
	c.eventually("all windows are emitted", func() bool {
		job := &pb.Job{}
		if err := protojson.Unmarshal([]byte(c.run("get", "--json", windows).stdout), job); err != nil {
			return false
		}
		late := int(job.GetStats().GetCounters().GetCustom()["late"])
		return asks("SELECT concat(sum(n), ' ', count(*) - count(DISTINCT (t, key))) FROM windows") == fmt.Sprint(n-late, 0) &&
			(late > 0 || asks("SELECT sum(sum) FROM windows") == fmt.Sprint(sum))
	})
	wantCopiedOnce(t, kafka.Address, n)
}

// startServerForTest starts a server, or skips the test if the server is not installed.
func startServerForTest(t *testing.T, start func() (*testservers.Server, error)) *testservers.Server {
	t.Helper()
	longtest.Skip(t)
	s := startServer(t, start)
	t.Cleanup(func() { s.Close() })
	return s
}

// startServer is like serve, but the caller closes the server.
func startServer(t *testing.T, start func() (*testservers.Server, error)) *testservers.Server {
	t.Helper()
	s, err := start()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// sharedBroker is the broker of parallelWithKafka.
var sharedBroker struct {
	sync.Mutex
	server *testservers.Server
	users  int // the tests that use the broker, or wait for their turn
}

// parallelWithKafka marks the test as parallel, and returns the address of a broker that it shares with other
// tests. Each test needs its own topics. Only one of them may run jobs that write to Kafka, because a killed job's
// open transaction delays all readers of the topic millrace-progress.
func parallelWithKafka(t *testing.T) string {
	t.Helper()
	longtest.Skip(t)
	b := &sharedBroker
	b.users++ // no parallel test runs yet
	t.Cleanup(func() {
		b.Lock()
		defer b.Unlock()
		b.users--
		if b.users == 0 && b.server != nil {
			b.server.Close()
			b.server = nil
		}
	})
	t.Parallel()
	b.Lock()
	defer b.Unlock()
	if b.server == nil {
		b.server = startServer(t, testservers.StartKafka)
	}
	return b.server.Address
}

// wantCopiedOnce checks that a reader of committed messages finds each number exactly once in a topic.
func wantCopiedOnce(t *testing.T, broker string, n int) {
	t.Helper()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.ConsumeTopics("copy"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	seen := make([]int, n)
	for left := n; left > 0; {
		ctx, cancel := context.WithTimeout(t.Context(), defaultWaitTimeout)
		fetches := client.PollFetches(ctx)
		cancel()
		if err := fetches.Err0(); err != nil {
			t.Fatalf("%d of %d are missing: %v", left, n, err)
		}
		fetches.EachRecord(func(r *kgo.Record) {
			var row struct{ ID int }
			if err := json.Unmarshal(r.Value, &row); err != nil {
				t.Fatal(err)
			}
			seen[row.ID]++
			left--
		})
	}
	for id, times := range seen {
		if times != 1 {
			t.Errorf("%d was copied %d times", id, times)
		}
	}
}

// optionsIfWindowed returns the given options if the query has a time window, and "" otherwise. A stream without a window
// would refuse these options.
func optionsIfWindowed(query, options string) string {
	if strings.Contains(query, "time_bucket") {
		return options
	}
	return ""
}
