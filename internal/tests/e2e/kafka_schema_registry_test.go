//go:build unix

package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// registryEnv has a broker, and a schema registry that needs a login. Confluent's client writes the messages.
type registryEnv struct {
	*testEnv
	broker   *testservers.SecuredBroker
	registry *srfake.Registry
	address  string // the registry's address
	isDown   atomic.Bool
}

func TestKafka_SchemaRegistryDecodesEvolvingSchemas(t *testing.T) {
	needSQL(t)
	longtest.SkipCostly(t)
	if said, err := exec.Command("python3", "-c", "import confluent_kafka, fastavro, grpc_tools").CombinedOutput(); err != nil {
		t.Skipf("SKIPPED: %v: %s", err, said)
	}
	t.Parallel()
	broker := startSecuredKafka(t)
	if err := broker.AddProgressTopic(t.Context()); err != nil {
		t.Fatal(err)
	}
	for name, test := range map[string]func(*registryEnv){"formats": testRegistryFormats, "field": testSchemaGainsField, "executors": testExecutorsSeeNewField} {
		t.Run(name, func(t *testing.T) {
			w := &registryEnv{testEnv: newParallelEnv(t, nil), broker: broker, registry: srfake.NewRegistry()}
			server := httptest.NewServer(w)
			t.Cleanup(server.Close)
			w.address, w.extraEnv = server.Listener.Addr().String(), append(w.extraEnv, "MILLRACE_REGISTRY_PASSWORD=secret")
			test(w)
		})
	}
}

func (w *registryEnv) ServeHTTP(to http.ResponseWriter, r *http.Request) {
	if _, password, _ := r.BasicAuth(); password != "secret" {
		to.WriteHeader(http.StatusUnauthorized)
	} else if w.isDown.Load() && r.UserAgent() == "millrace" {
		to.WriteHeader(http.StatusServiceUnavailable)
	} else {
		w.registry.Handler().ServeHTTP(to, r)
	}
}

func (w *registryEnv) url(broker, topic string) string {
	return fmt.Sprintf("kafka://%s/%s?registry=http://me@%s", broker, topic, w.address)
}

func (w *registryEnv) clientCommand(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(w.Context(), "python3", append([]string{"testdata/registry/client.py", w.broker.Address, "http://me:secret@" + w.address}, args...)...)
	cmd.Stderr = w.Output()
	return cmd
}

// startOrderProducer creates a topic, and returns a function that sends orders to it. That function sends the IDs [from, to),
// encoded with the given version of the schema. Version 2 adds the field coupon, and has a wider type for the ID.
func (w *registryEnv) startOrderProducer(topic string) (send func(version, from, to int)) {
	must.OK(w, w.broker.AddTopics(w.Context(), topic))
	cmd := w.clientCommand("orders", topic)
	commands, _ := cmd.StdinPipe()
	answers, _ := cmd.StdoutPipe()
	must.OK(w, cmd.Start())
	w.Cleanup(func() { cmd.Wait() })
	return func(version, from, to int) {
		fmt.Fprintln(commands, version, from, to)
		_, err := bufio.NewReader(answers).ReadString('\n')
		must.OK(w, err)
	}
}

// protobufAsText returns a fake registry that serves Protobuf schemas as text. Confluent's registry does the same,
// even for schemas that were registered as descriptors.
func (w *registryEnv) protobufAsText() *srfake.Registry {
	registry := srfake.NewRegistry()
	for _, names := range [][2]string{{"place.proto", "place.proto"}, {"protobuf-value", "order.proto"}} {
		s, _ := w.registry.GetSchema(names[0], 1)
		text, err := os.ReadFile(filepath.Join("testdata/registry", names[1]))
		must.OK(w, err)
		s.Schema.Schema = string(text)
		s.References = slices.DeleteFunc(s.References, func(r sr.SchemaReference) bool { return r.Name != "place.proto" })
		registry.SeedSchema(names[0], 1, s.ID, s.Schema)
	}
	return registry
}

func textOfNote(kind *note.Kind, values ...string) string { return kind.New(values...).GetText() }

func testRegistryFormats(w *registryEnv) {
	must.OK(w, w.broker.AddTopics(w.Context(), "avro", "protobuf", "json", "copy"))
	must.OK(w, w.clientCommand("formats").Run())
	want := func(name string) string {
		text, err := os.ReadFile("testdata/registry/" + name + ".txt")
		must.OK(w, err)
		return string(text)
	}
	in := func(topic string) string { return w.url(w.broker.Address, topic) }
	const typed = "SELECT typeof(COLUMNS(*)) FROM (FROM input LIMIT 1) UNION ALL BY NAME SELECT COLUMNS(*)::VARCHAR, kafka_key FROM input ORDER BY id"
	for _, topic := range []string{"avro", "protobuf", "json"} {
		w.wantSuccess(w.run("run", "--until", "now", "--time-zone=UTC", "--output-format=json", typed, in(topic)), want(topic))
	}
	w.write("f.py", "def f(order):\n    return {'types': ' '.join(type(order[n]).__name__ for n in ('raw', 'price', 'at', 'ref'))}\n")
	w.wantSuccess(w.run("run", "--dry-run", "--python", "f.py:f", in("avro")), strings.Repeat(`{"types":"bytes Decimal datetime UUID"}`+"\n", 2))
	w.wantSuccess(w.run("run", "--dry-run", "--command", "cut -d, -f1,2", in("json")), `{"id":1,"zip":"007"`+"\n"+`{"id":2,"zip":null`+"\n")
	for _, mode := range []string{"--follow", "--until=now"} {
		w.wantFailure(w.run("run", mode, "FROM input", "kafka://"+w.broker.Address+"/json"), textOfNote(note.NeedsRegistry))
	}
	asLines := w.run("run", "--until=now", "--format=lines", "SELECT count(*) AS n FROM input", "kafka://"+w.broker.Address+"/json")
	w.wantSuccess(asLines, "n\n2\n", textOfNote(note.RegistryUnused))

	w.wantSuccess(w.run("run", "--until", "now", "FROM input", in("avro"), "-o", in("copy")+"&key=id"), "")
	read, err := w.clientCommand("read", "copy", "2").Output()
	if err != nil || string(read) != want("copy") {
		w.Errorf("Confluent's client reads %s: %v", read, err)
	}
	w.wantFailure(w.run("run", "--until", "now", "SELECT count(*) FROM input", in("avro"), "-o", in("copy")), "rename it with AS")

	incremental := []string{"run", "--incremental", "SELECT id FROM input", in("json"), "-o", "ids/"}
	w.wantSuccess(w.run(incremental...), "")
	producer, err := kgo.NewClient(kgo.SeedBrokers(w.broker.Address), kgo.DefaultProduceTopic("json"))
	must.OK(w, err)
	defer producer.Close()
	s, _ := w.registry.GetSchema("json-value", 1)
	must.OK(w, producer.ProduceSync(w.Context(), kgo.StringRecord(`{"id":0}`), kgo.SliceRecord(append([]byte{0, 0, 0, 0, byte(s.ID)}, "{\n\"id\": 3}"...))).FirstErr())
	w.wantExit(w.run(append(incremental, "--max-bad", "1")...), 0, "", "doesn't begin with a schema's ID")
	w.wantSuccess(w.run("run", "SELECT id FROM 'ids/' ORDER BY id"), "id\n1\n2\n3\n")

	w.registry = w.protobufAsText()
	w.wantSuccess(w.run("run", "--until", "now", "--time-zone=UTC", "--output-format=json", typed, in("protobuf")), want("protobuf"))
}

// Two streams copy a topic into two tables. Their user logs in with a client certificate, and may only read. The
// schema gains a field while the registry is down, and the streams are killed. Each message must still arrive
// exactly once.
func testSchemaGainsField(w *registryEnv) {
	send := w.startOrderProducer("orders")
	certificate, err := w.broker.AddUser(w.Context(), "shop", testservers.ReadACLs("orders")...)
	must.OK(w, err)
	w.extraEnv = append(w.extraEnv, "MILLRACE_KAFKA_CA="+w.broker.CAFile, "MILLRACE_KAFKA_CERT="+certificate)
	db := &postgresSchema{testEnv: w.testEnv, server: startServerForTest(w.T, testservers.StartPostgres).Address, name: "public"}
	db.conn, err = pgconn.Connect(w.Context(), "postgres://postgres@"+db.server+"/postgres")
	must.OK(w, err)
	defer db.conn.Close(w.Context())
	db.query("CREATE TABLE theirs (id bigint)")
	c := &cluster{testEnv: w.testEnv}
	start := func(table string) *process {
		return c.spawn(millraceBinary, "run", "FROM input", w.url(w.broker.MutualTLSAddress, "orders"), "-o", db.url(db.server, table))
	}
	has := func(p *process, table string, rows int) {
		c.eventually(fmt.Sprint(table, " has ", rows, " rows"), func() bool {
			if p.HasExited() {
				w.Fatalf("the stream has ended: %s", p.log)
			}
			return db.query("SELECT to_regclass('"+table+"')") != "" && db.query(fmt.Sprint("SELECT count(*) >= ", rows, " FROM ", table)) == "t"
		})
	}
	_, _, err = w.registry.RegisterSchema("orders-value", sr.Schema{Schema: `{"type": "record", "name": "Order", "namespace": "shop", "fields": [{"name": "id", "type": "int"}]}`})
	must.OK(w, err)
	ours, theirs := start("ours"), start("theirs")
	send(1, 0, 1000)
	has(ours, "ours", 1000)
	has(theirs, "theirs", 1000)

	w.isDown.Store(true)
	send(1, 1000, 1100)
	send(2, 1100, 2000)
	send(1, 2000, 2100)
	c.waitForLog(ours, "schema registry", "waits")
	w.isDown.Store(false)
	has(ours, "ours", 1101)
	ours.kill()
	ours = start("ours")
	const alter = `ALTER TABLE "public"."theirs" ADD COLUMN IF NOT EXISTS "coupon" text`
	c.waitForLog(theirs, alter)
	c.eventually("the stream has stopped before the new field", theirs.HasExited)
	db.query(alter)
	theirs = start("theirs")
	send(2, 1<<40, 1<<40+900)
	has(ours, "ours", 3000)
	has(theirs, "theirs", 3000)
	const counts = "SELECT count(*), count(DISTINCT id), count(coupon), count(*) FILTER (WHERE coupon = 'c' || id) FROM "
	db.wantRows(counts+"ours", "3000|3000|1800|1800")
	db.wantRows(counts+"theirs", "3000|3000|1800|1800")
	for _, p := range []*process{ours, theirs} {
		c.signal(p.cmd, syscall.SIGINT)
		c.eventually("the stream has stopped", p.HasExited)
	}
}

// The schema gains a field while a stream runs on a cluster. A slow function sees the new field in the stream's
// executors too. When the driver moves to another worker, it learns the field from the checkpoint.
func testExecutorsSeeNewField(w *registryEnv) {
	send := w.startOrderProducer("slow")
	must.OK(w, w.broker.AddTopics(w.Context(), "slow-out"))
	w.write("f.py", "import time, uuid\nprocess = str(uuid.uuid4())\ndef f(order):\n    time.sleep(0.05)\n"+
		"    return {'id': order['id'], 'coupon': order.get('coupon', 'unknown') or 'null', 'process': process}\n")
	w.extraEnv = append(w.extraEnv, "SECRET=secret")
	c := w.newCluster(0)
	c.startWorker("w1", "--slots", "3", "--allow-connect", w.address+"=SECRET")
	send(1, 0, 3)
	submitted := c.run("submit", "--python", "f.py:f", w.url(w.broker.Address, "slow"), "-o", "kafka://"+w.broker.Address+"/slow-out")
	job := strings.TrimSpace(submitted.stdout)
	results, err := kgo.NewClient(kgo.SeedBrokers(w.broker.Address), kgo.ConsumeTopics("slow-out"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	must.OK(w, err)
	defer results.Close()
	next, processes := 0, map[string]bool{}
	gives := func(to int, coupon string) {
		c.eventually("the results have come", func() bool {
			//lint:ignore SA1012 With nil, the call doesn't wait.
			for _, m := range results.PollFetches(nil).Records() {
				var got struct {
					ID              int
					Coupon, Process string
				}
				if json.Unmarshal(m.Value, &got) != nil || got.ID != next || got.Coupon != strings.ReplaceAll(coupon, "ID", fmt.Sprint(next)) {
					w.Fatalf("result %d is %s\n%s", next, m.Value, c.logs())
				}
				next, processes[got.Process] = next+1, true
			}
			if failure := c.job(job).GetFailure(); failure != nil {
				w.Fatalf("the stream has failed: %v", failure)
			}
			return next >= to
		})
	}
	gives(3, "unknown")
	for clear(processes); len(processes) < 2; {
		send(2, next, next+100)
		gives(next+100, "cID")
	}
	if note.SchemaChanged.FindIn(c.job(job).GetNotes()) == nil {
		w.Errorf("no note tells of the field: %v", c.job(job).GetNotes())
	}
	c.members["w1"].kill()
	c.startWorker("w2", "--allow-connect", w.address+"=SECRET")
	send(1, next, next+3)
	gives(next+3, "null")
}
