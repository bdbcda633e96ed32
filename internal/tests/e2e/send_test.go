//go:build unix

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// outputTopic is a Kafka topic that belongs to one test. It has one partition, and a consumer that reads only
// committed messages.
type outputTopic struct {
	*world
	name, url string
	client    *kgo.Client
	messages  []string // each entry holds a message's key and value
}

func TestJobsWriteTopics(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	for name, test := range map[string]func(*outputTopic){
		"steps": topicSteps, "kills": topicKills, "interrupt": topicInterrupt, "retries": topicRetries, "stream": topicStream,
	} {
		t.Run(name, func(t *testing.T) {
			client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			if _, err := kadm.NewClient(client).CreateTopic(t.Context(), 1, 1, nil, name); err != nil {
				t.Fatal(err)
			}
			client.AddConsumeTopics(name)
			test(&outputTopic{world: place(t, map[string]string{"a.csv": "k,n\na,1\nb,2\n"}), name: name, url: "kafka://" + broker + "/" + name, client: client})
		})
	}
}

// poll waits for more messages.
func (o *outputTopic) poll() {
	o.Helper()
	ctx, cancel := context.WithTimeout(o.Context(), patience)
	defer cancel()
	fetches := o.client.PollFetches(ctx)
	if err := fetches.Err0(); err != nil {
		o.Fatalf("after %d messages: %v", len(o.messages), err)
	}
	fetches.EachRecord(func(r *kgo.Record) { o.messages = append(o.messages, string(r.Key)+string(r.Value)) })
}

// got checks that the topic has received exactly these messages since the last call. To know when it has read them
// all, it produces a sentinel message.
func (o *outputTopic) got(want ...string) {
	o.Helper()
	if err := o.client.ProduceSync(o.Context(), &kgo.Record{Topic: o.name, Value: []byte("end")}).FirstErr(); err != nil {
		o.Fatal(err)
	}
	for len(o.messages) == 0 || o.messages[len(o.messages)-1] != "end" {
		o.poll()
	}
	if got := o.messages[:len(o.messages)-1]; !slices.Equal(got, want) {
		o.Errorf("got %d messages, want %d: %.300s", len(got), len(want), fmt.Sprint(got))
	}
	o.messages = nil
}

func topicSteps(o *outputTopic) {
	o.fails(o.run("run", "--command", "touch ran", "a.csv", "-o", "kafka://127.0.0.1:1/t"), "connect to Kafka")
	o.fails(o.run("run", "SELECT error('ran') AS k FROM input", "a.csv", "-o", o.url+"?key=id"), `is "id", but the results have the columns k`)
	if slices.Contains(o.list("."), "ran") {
		o.Error("the job ran without a broker")
	}
	o.done(o.run("run", "FROM input WHERE n > 9", "a.csv", "-o", o.url), "", "wrote 0 rows to the topic steps")
	o.done(o.run("run", "SELECT k, 'nan'::DOUBLE x FROM input ORDER BY k DESC", "a.csv", "-o", o.url+"?key=K"), "", "has NaN", "wrote 2 rows")
	o.done(o.run("run", "-q", "-o", o.url, "--command", "echo {}", ":::", "x", "y"), "")
	o.got(`b{"k":"b","x":null}`, `a{"k":"a","x":null}`, "x", "y")
	o.done(o.run("run", "-q", "SELECT 1234567::DOUBLE k", "-o", o.url+"?key=k"), "")
	o.refusesRewrite("{kafka: {brokers: ['"+strings.Split(o.url, "/")[2]+"'], topics: [steps]}}", "the topic steps can't take")
	o.got(`1234567.0{"k":1234567.0}`, `{"k":"x"}`)
}

// orders writes a Parquet file that is large enough for several transactions, and returns the expected messages.
func (o *outputTopic) orders(n int) (messages []string) {
	o.done(o.run("run", "-q", fmt.Sprintf("FROM range(%d) t(id)", n), "-o", "orders.parquet"), "")
	for id := range n {
		messages = append(messages, fmt.Sprintf(`%d{"id":%[1]d}`, id))
	}
	return messages
}

// The worker that sends the result dies after its first transaction. Later, the coordinator dies together with the
// second sending worker.
func topicKills(o *outputTopic) {
	want, b := o.orders(600_000), storetest.NewBucket(o.T, "s3")
	b.PutFile("orders/1.parquet", o.path("orders.parquet"))
	o.env = append(o.env, b.Server.Env()...)
	c := o.newCluster(0)
	start := func(name string) *process {
		return c.start(name, "--data-root", b.URL("orders")+"?endpoint="+b.Server.Endpoint())
	}
	first := start("w1")
	id := c.begin("FROM input", b.URL("orders/*.parquet"), "-o", o.url+"?key=id")
	o.poll()
	first.kill()
	second := start("w2")
	for len(o.messages) < len(want)/2 {
		o.poll()
	}
	listen, gossip := c.server(), c.gossip()
	c.coordinator.kill()
	second.kill()
	c.coordinator = c.startCoordinator(listen, gossip)
	o.Logf("after the kills, the job's state is %s", c.job(id).GetState())
	start("w3")
	c.ends(id, "done")
	o.got(want...)
}

func topicInterrupt(o *outputTopic) {
	want, said := o.orders(300_000), &strings.Builder{}
	cmd := o.command("run", "FROM input", "orders.parquet", "-o", o.url+"?key=id")
	cmd.Stderr = said
	if err := cmd.Start(); err != nil {
		o.Fatal(err)
	}
	o.poll()
	if _ = cmd.Process.Signal(os.Interrupt); cmd.Wait() != nil {
		o.Log(said)
		o.done(o.run("retry"), "", "wrote 300,000 rows")
	}
	o.got(want...)
}

// Sending stops halfway at a message that is too large. This happens once for a job, and once for its retry. In
// both cases the stored result must not be recomputed, even though the records that were dead-lettered would succeed
// by then.
func topicRetries(o *outputTopic) {
	file := func(name string, large int) []string {
		lines := append(slices.Repeat([]string{name}, 30_000), strings.Repeat(name, large))
		o.write(name, strings.Join(lines, "\n")+"\n")
		return lines
	}
	allow := func(bytes string) {
		admin := kadm.NewClient(o.client)
		if _, err := admin.AlterTopicConfigs(o.Context(), []kadm.AlterConfig{{Name: "max.message.bytes", Value: &bytes}}, o.name); err != nil {
			o.Fatal(err)
		}
	}
	run := func() outcome {
		return o.run("run", "--store", "store", "--key=k", "--retries", "0", "--max-bad", "1", "-o", o.url, "--command", "cat {}", ":::", "x", "y")
	}
	y := file("y", 1_500_000)
	o.fails(run(), "max.message.bytes", "at least 20000 of 30001", "millrace retry")
	x := file("x", 2_500_000)
	allow("2000000")
	run()
	o.got(y...)
	o.fails(run(), "at least 20000 of 30001")
	allow("3000000")
	o.done(run(), "", "done")
	o.got(x...)
}

func TestJobsCallWebhooks(t *testing.T) {
	needSQL(t)
	var lock sync.Mutex
	var rows, keys []string
	clients := map[string]bool{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		lock.Lock()
		defer lock.Unlock()
		var body struct{ Row struct{ K string } }
		_ = json.NewDecoder(r.Body).Decode(&body)
		if key := r.Header.Get("Idempotency-Key"); !slices.Contains(keys, key) {
			rows, keys = append(rows, body.Row.K), append(keys, key)
			w.WriteHeader([]int{http.StatusBadGateway, http.StatusBadRequest, http.StatusOK}[min(len(rows)-1, 2)])
		}
		clients[r.RemoteAddr] = true
		fmt.Fprint(w, "ok")
	}))
	defer server.Close()
	w := parallel(t, map[string]string{
		"a.csv":    "k,n\nb,1\nb,1\na,2\n",
		"job.yaml": "source: {files: [a.csv]}\nstages: [{sql: FROM input}]\nsink: {webhook: {url: '" + server.URL + "', key: [k]}}\n",
	})
	w.fails(w.run("run", "job.yaml", "--store", "store", "--key=k"), "400", "at least 1 of 3")
	w.done(w.run("run", "job.yaml", "--store", "store", "--key=k"), "", "wrote 3 rows to the webhook")
	w.refusesRewrite("{webhook: {url: '"+server.URL+"'}}", "the webhook can't take")
	server.Close()
	w.fails(w.run("run", "job.yaml"), "connect to the webhook")
	if got := fmt.Sprint(rows); got != "[b b a x]" || len(clients) > 3 {
		t.Errorf("got %s, over %d connections for 3 runs", got, len(clients))
	}
}

// Each run of a stream is killed when it emits its first total. The next run adds to that total, and doesn't emit
// it again.
func topicStream(o *outputTopic) {
	c, rows := &cluster{world: o.world}, "n\n"
	var want []string
	for i, stop := range []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGINT} {
		rows, want = rows+"1\n", append(want, fmt.Sprintf(`{"n":%d}`, i+1))
		o.write("a.csv", rows)
		p := c.spawn(millrace, "run", "--follow", "SELECT sum(n) AS n FROM input", "a.csv", "-o", o.url)
		o.poll()
		o.signal(p.cmd, stop)
		c.eventually("the stream has stopped", p.Exited)
	}
	o.got(want...)
}
