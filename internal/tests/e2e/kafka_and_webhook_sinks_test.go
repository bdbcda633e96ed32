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
	*testEnv
	name, url string
	client    *kgo.Client
	messages  []string // each entry holds a message's key and value
}

func TestKafka_JobsWriteEachMessageOnce(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	for name, test := range map[string]func(*outputTopic){
		"steps": testTopicBasics, "kills": testTopicKills, "interrupt": testTopicInterrupt, "retries": testTopicRetries, "stream": testTopicStream,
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
			test(&outputTopic{testEnv: newLongEnv(t, map[string]string{"a.csv": "k,n\na,1\nb,2\n"}), name: name, url: "kafka://" + broker + "/" + name, client: client})
		})
	}
}

// poll waits for more messages.
func (o *outputTopic) poll() {
	o.Helper()
	ctx, cancel := context.WithTimeout(o.Context(), defaultWaitTimeout)
	defer cancel()
	fetches := o.client.PollFetches(ctx)
	if err := fetches.Err0(); err != nil {
		o.Fatalf("after %d messages: %v", len(o.messages), err)
	}
	fetches.EachRecord(func(r *kgo.Record) { o.messages = append(o.messages, string(r.Key)+string(r.Value)) })
}

// wantMessages checks that the topic has received exactly these messages since the last call. To know when it has read them
// all, it produces a sentinel message.
func (o *outputTopic) wantMessages(want ...string) {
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

func testTopicBasics(o *outputTopic) {
	o.wantFailure(o.run("run", "--command", "touch ran", "a.csv", "-o", "kafka://127.0.0.1:1/t"), "connect to Kafka")
	o.wantFailure(o.run("run", "SELECT error('ran') AS k FROM input", "a.csv", "-o", o.url+"?key=id"), `is "id", but the results have the columns k`)
	if slices.Contains(o.listFolder("."), "ran") {
		o.Error("the job ran without a broker")
	}
	o.wantSuccess(o.run("run", "FROM input WHERE n > 9", "a.csv", "-o", o.url), "", "wrote 0 rows to the topic steps")
	o.wantSuccess(o.run("run", "SELECT k, 'nan'::DOUBLE x FROM input ORDER BY k DESC", "a.csv", "-o", o.url+"?key=K"), "", "has NaN", "wrote 2 rows")
	o.wantSuccess(o.run("run", "-q", "-o", o.url, "--command", "echo {}", ":::", "x", "y"), "")
	o.wantMessages(`b{"k":"b","x":null}`, `a{"k":"a","x":null}`, "x", "y")
	o.wantSuccess(o.run("run", "-q", "SELECT 1234567::DOUBLE k", "-o", o.url+"?key=k"), "")
	o.wantRewriteRefused("{kafka: {brokers: ['"+strings.Split(o.url, "/")[2]+"'], topics: [steps]}}", "the topic steps can't take")
	o.wantMessages(`1234567.0{"k":1234567.0}`, `{"k":"x"}`)
}

// writeOrdersFile writes a Parquet file that is large enough for several transactions, and returns the expected messages.
func (o *outputTopic) writeOrdersFile(n int) (messages []string) {
	o.wantSuccess(o.run("run", "-q", fmt.Sprintf("FROM range(%d) t(id)", n), "-o", "orders.parquet"), "")
	for id := range n {
		messages = append(messages, fmt.Sprintf(`%d{"id":%[1]d}`, id))
	}
	return messages
}

// The worker that sends the result dies after its first transaction. Later, the coordinator dies together with the
// second sending worker.
func testTopicKills(o *outputTopic) {
	want, b := o.writeOrdersFile(600_000), storetest.NewBucket(o.T, "s3")
	b.PutFile("orders/1.parquet", o.path("orders.parquet"))
	o.extraEnv = append(o.extraEnv, b.Server.Env()...)
	c := o.newCluster(0)
	start := func(name string) *process {
		return c.startWorker(name, "--data-root", b.URL("orders")+"?endpoint="+b.Server.Endpoint())
	}
	first := start("w1")
	id := c.submitAsync("FROM input", b.URL("orders/*.parquet"), "-o", o.url+"?key=id")
	o.poll()
	first.kill()
	second := start("w2")
	for len(o.messages) < len(want)/2 {
		o.poll()
	}
	listen, gossip := c.serverAddress(), c.gossipAddress()
	c.coordinator.kill()
	second.kill()
	c.coordinator = c.startCoordinator(listen, gossip)
	o.Logf("after the kills, the job's state is %s", c.job(id).GetState())
	start("w3")
	c.awaitJobEnd(id, "done")
	o.wantMessages(want...)
}

func testTopicInterrupt(o *outputTopic) {
	want, said := o.writeOrdersFile(300_000), &strings.Builder{}
	cmd := o.command("run", "FROM input", "orders.parquet", "-o", o.url+"?key=id")
	cmd.Stderr = said
	if err := cmd.Start(); err != nil {
		o.Fatal(err)
	}
	o.poll()
	if _ = cmd.Process.Signal(os.Interrupt); cmd.Wait() != nil {
		o.Log(said)
		o.wantSuccess(o.run("retry"), "", "wrote 300,000 rows")
	}
	o.wantMessages(want...)
}

// Sending stops halfway at a message that is too large. This happens once for a job, and once for its retry. In
// both cases the stored result must not be recomputed, even though the records that were dead-lettered would succeed
// by then.
func testTopicRetries(o *outputTopic) {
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
	run := func() runResult {
		return o.run("run", "--store", "store", "--key=k", "--retries", "0", "--max-bad", "1", "-o", o.url, "--command", "cat {}", ":::", "x", "y")
	}
	y := file("y", 1_500_000)
	o.wantFailure(run(), "max.message.bytes", "at least 20000 of 30001", "millrace retry")
	x := file("x", 2_500_000)
	allow("2000000")
	run()
	o.wantMessages(y...)
	o.wantFailure(run(), "at least 20000 of 30001")
	allow("3000000")
	o.wantSuccess(run(), "", "done")
	o.wantMessages(x...)
}

func TestSink_WebhookResumesWithIdempotencyKeys(t *testing.T) {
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
	w := newParallelEnv(t, map[string]string{
		"a.csv":    "k,n\nb,1\nb,1\na,2\n",
		"job.yaml": "source: {files: [a.csv]}\nstages: [{sql: FROM input}]\nsink: {webhook: {url: '" + server.URL + "', key: [k]}}\n",
	})
	w.wantFailure(w.run("run", "job.yaml", "--store", "store", "--key=k"), "400", "at least 1 of 3")
	w.wantSuccess(w.run("run", "job.yaml", "--store", "store", "--key=k"), "", "wrote 3 rows to the webhook")
	w.wantRewriteRefused("{webhook: {url: '"+server.URL+"'}}", "the webhook can't take")
	server.Close()
	w.wantFailure(w.run("run", "job.yaml"), "connect to the webhook")
	if got := fmt.Sprint(rows); got != "[b b a x]" || len(clients) > 3 {
		t.Errorf("got %s, over %d connections for 3 runs", got, len(clients))
	}
}

// Each run of a stream is killed when it emits its first total. The next run adds to that total, and doesn't emit
// it again.
func testTopicStream(o *outputTopic) {
	c, rows := &cluster{testEnv: o.testEnv}, "n\n"
	var want []string
	for i, stop := range []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGINT} {
		rows, want = rows+"1\n", append(want, fmt.Sprintf(`{"n":%d}`, i+1))
		o.write("a.csv", rows)
		p := c.spawn(millraceBinary, "run", "--follow", "SELECT sum(n) AS n FROM input", "a.csv", "-o", o.url)
		o.poll()
		o.signal(p.cmd, stop)
		c.eventually("the stream has stopped", p.HasExited)
	}
	o.wantMessages(want...)
}
