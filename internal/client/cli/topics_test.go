package cli

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// topicWorld has a topic with two partitions.
type topicWorld struct {
	*world
	broker, topic string
	compact       func() // compacts the fake broker's topics; does nothing for a real broker
}

// This test uses a real Kafka broker when the full test suite runs, and a fake one otherwise.
func TestTopicsAsInput(t *testing.T) {
	needSQL(t)
	t.Parallel()
	broker, compact := startBroker(t)
	for name, test := range map[string]func(*topicWorld){
		"jobs": topicJobs, "holes": topicHoles, "compacted": topicCompacted, "retry": topicRetry, "cluster": topicOnCluster,
		"incremental": topicIncremental, "remade-in-job": topicRemadeInJob, "remade-in-stream": topicRemadeInStream,
		"join": topicJoin, "keys-of-function": topicKeysOfFunction,
	} {
		t.Run(name, func(t *testing.T) {
			w := &topicWorld{newWorld(t, noteFiles), broker, name, compact}
			w.create(nil)
			test(w)
		})
	}
}

func startBroker(t *testing.T) (address string, compact func()) {
	if longtest.Full() {
		server, err := testservers.Kafka()
		if errors.Is(err, testservers.ErrMissing) {
			t.Skipf("SKIPPED: %v", err)
		} else if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { server.Close() })
		return server.Address, func() {}
	}
	fake, err := kfake.NewCluster()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fake.Close)
	return fake.ListenAddrs()[0], fake.Compact
}

func (w *topicWorld) must(_ any, err error) {
	if w.Helper(); err != nil {
		w.Fatal(err)
	}
}

// connect returns a new Kafka client. Unlike an older client, it has no cached metadata about a topic that was
// since replaced.
func (w *topicWorld) connect(more ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(more, kgo.SeedBrokers(w.broker), kgo.DefaultProduceTopic(w.topic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))...)
	w.must(nil, err)
	w.Cleanup(client.Close)
	return client
}

// create replaces the topic by an empty one.
func (w *topicWorld) create(settings map[string]*string) {
	admin := kadm.NewClient(w.connect())
	w.must(admin.DeleteTopics(w.Context(), w.topic))
	created, err := admin.CreateTopic(w.Context(), 2, 1, settings, w.topic)
	w.must(nil, err)
	for known := (kadm.TopicDetails{}); known[w.topic].ID != created.ID; {
		known, _ = admin.ListTopics(w.Context(), w.topic)
	}
	w.awaitEnd(1, 0)
}

// awaitEnd waits until readers can see a partition up to an offset.
func (w *topicWorld) awaitEnd(partition int32, offset int64) {
	for admin := kadm.NewClient(w.connect()); ; {
		ends, _ := admin.ListCommittedOffsets(w.Context(), w.topic)
		if end, ok := ends.Lookup(w.topic, partition); ok && ends.Error() == nil && end.Offset >= offset {
			return
		}
	}
}

func (w *topicWorld) send(messages ...*kgo.Record) {
	w.must(nil, w.connect().ProduceSync(w.Context(), messages...).FirstErr())
}

// numbers sends the messages {"n":from} to {"n":to}.
func (w *topicWorld) numbers(partition int32, from, to int) {
	var messages []*kgo.Record
	for n := from; n <= to; n++ {
		messages = append(messages, &kgo.Record{Partition: partition, Key: []byte("k"), Value: fmt.Appendf(nil, `{"n":%d}`, n)})
	}
	w.send(messages...)
}

func (w *topicWorld) deleteBefore(offset int64) {
	before := kadm.Offsets{}
	before.AddOffset(w.topic, 0, offset, -1)
	w.must(kadm.NewClient(w.connect()).DeleteRecords(w.Context(), before))
}

func (w *topicWorld) args(line string) []string {
	return append(w.words(line), "kafka://"+w.broker+"/"+w.topic)
}

func (w *topicWorld) untilNow(line string) outcome {
	return w.run("", w.args("run --until now "+line)...)
}

// start starts a command, and returns its standard output and error.
func (w *topicWorld) start(args ...string) (*exec.Cmd, io.Reader, *strings.Builder) {
	cmd, stderr := w.command(args...), &strings.Builder{}
	cmd.Stderr = stderr
	stdout, err := cmd.StdoutPipe()
	w.must(nil, err)
	w.must(nil, cmd.Start())
	return cmd, stdout, stderr
}

func (w *topicWorld) wantNumbers(folder, want string) {
	w.Helper()
	w.want(w.run("", "run", "SELECT string_agg(n, ' ' ORDER BY n) AS n FROM input", folder), 0, "n\n"+want+"\n")
}

func topicJobs(w *topicWorld) {
	w.want(w.untilNow("'SELECT count(*) n FROM input'"), 0, "n\n0\n")
	w.want(w.untilNow("'SELECT n FROM input'"), 1, "", "no message", "--types")
	w.want(w.untilNow("'SELECT n FROM input' --types 'n INT'"), 0, "n\n")
	w.send(&kgo.Record{Value: []byte("{\n\"n\": 0\n}"), Timestamp: time.Now().Add(-2 * time.Hour)})
	w.numbers(0, 1, 9000)
	w.numbers(1, 9001, 9004)
	for line, want := range map[string]string{
		"'SELECT count(*) n, sum(n) s, median(n) m FROM input' --batch 1/7":                   "n,s,m\n9005,40540510,4502.0\n",
		"'SELECT n, kafka_key k, kafka_offset o FROM input ORDER BY n DESC LIMIT 1' --follow": "n,k,o\n9004,k,3\n",
		"'SELECT min(n) n FROM input' --since 1h":                                             "n\n1\n",
		"'SELECT n FROM input' --since now":                                                   "n\n",
		"--command 'grep -c .'":                                                               "9001\n4\n",
		"--mapper 'cut -c1' --reducer uniq --output-format lines":                             "{\n",
	} {
		w.want(w.untilNow(line), 0, want)
	}
	w.want(w.untilNow("'FROM input LIMIT 2' -o a.csv --overwrite"), 0, "")
	w.wantContent("a.csv", "n\n0\n1\n")
}

// The query in the refusal of a join pairs the messages of two topics as a join does.
func topicJoin(w *topicWorld) {
	pays := &topicWorld{w.world, w.broker, w.topic + "-pays", nil}
	pays.create(nil)
	message := func(partition, second int, field string, id, value int) *kgo.Record {
		at := time.Date(2020, 1, 1, 0, 0, second, 0, time.UTC).Format(time.DateTime)
		return &kgo.Record{Partition: int32(partition % 2), Value: fmt.Appendf(nil, `{"id":%d,"ts":%q,%q:%d}`, id, at, field, value)}
	}
	var ordered, paid []*kgo.Record
	var want []string
	for id := range 200 {
		// Some orders have no payment, and some payments no order. A payment comes up to 12 s late or 3 s early.
		hasOrder, hasPayment, after := id%7 > 0, id%5 > 0, id%16-3
		if hasOrder {
			ordered = append(ordered, message(id, id, "price", id, 2*id))
		}
		if hasPayment {
			paid = append(paid, message(id/3, id+after, "paid", id, 3*id))
		}
		if hasOrder && hasPayment && after < 10 {
			want = append(want, fmt.Sprintf("%d,%d,%d", id, 2*id, 3*id))
		}
	}
	w.send(ordered...)
	pays.send(paid...)

	refused := w.run("", "run", "--follow", "FROM input JOIN 'kafka://"+w.broker+"/"+pays.topic+"' USING (id)", "t.json")
	query := regexp.MustCompile(`SELECT .*session_start.*`).FindString(refused.stderr)
	if query == "" {
		w.Fatalf("the refusal shows no query: %+v", refused)
	}
	// The flags keep the result independent of the order in which the partitions arrive.
	got := w.run("", "run", "--dry-run", "--late", "1h", "--types", "price INT, paid INT", query, "kafka://"+w.broker+"/"+w.topic+","+pays.topic)
	rows := regexp.MustCompile(`(?m)^\d+,\d*,\d*`).FindAllString(got.stdout, -1)
	slices.Sort(rows)
	slices.Sort(want)
	if got.status != 0 || !slices.Equal(rows, want) {
		w.Errorf("got %d rows, want %d: %+v", len(rows), len(want), got)
	}
}

// A topic has offsets that yield no record: the messages of aborted and open transactions, transaction markers,
// and tombstones.
func topicHoles(w *topicWorld) {
	client := w.connect(kgo.TransactionalID(w.topic))
	for _, value := range []string{"a,1", "aborted,2", "b,3", "aborted,4", "open,5"} {
		w.must(nil, client.BeginTransaction())
		w.must(nil, client.ProduceSync(w.Context(), kgo.StringRecord(value), &kgo.Record{Key: []byte("gone")}).FirstErr())
		if value != "open,5" {
			w.must(nil, client.EndTransaction(w.Context(), kgo.TransactionEndTry(len(value) == 3)))
		}
	}
	w.awaitEnd(0, 12)
	w.want(w.untilNow("'SELECT *, kafka_offset o FROM input' --format csv --batch 1"), 0, "column0,column1,o\na,1,0\nb,3,6\n")
	w.want(w.untilNow("--each-line --command 'expr {} : a' --events=events"), 1, "1\n", "b,3: exited")
	if got := w.events("events").join(placeOfLetter); got != "holes/0 6" {
		w.Errorf("the dead letter is at %q", got)
	}
	w.want(w.untilNow(`--command "awk '/b/ { exit 1 } 1'" --max-bad 1 --retries 0`), 0, "a,1\n", "holes/0 at offset 6")
}

func placeOfLetter(e *pb.Event) string {
	if letter := e.GetDeadLetter(); letter != nil {
		return fmt.Sprint(letter.GetFile(), " ", letter.GetOffset())
	}
	return ""
}

func topicCompacted(w *topicWorld) {
	w.create(map[string]*string{"cleanup.policy": new("compact"), "segment.ms": new("1"), "min.cleanable.dirty.ratio": new("0")})
	w.numbers(0, 1, 50)
	w.send(&kgo.Record{Key: []byte("other"), Value: []byte(`{"n":51}`), Timestamp: time.Now().Add(time.Minute)})
	for w.compact(); ; {
		got := w.output(w.untilNow("'SELECT n, kafka_offset o FROM input' --batch 1/5"))
		if !strings.HasSuffix(got, "\n50,49\n51,50") {
			w.Fatal(got)
		} else if got == "n,o\n50,49\n51,50" {
			return
		}
	}
}

// A retry reads the same range of offsets as the original job, even if the topic's start and end have moved since.
func topicRetry(w *topicWorld) {
	w.numbers(0, 1, 4)
	w.write("f.sh", `[ $1 != 3 -o -e fixed ] && echo "{\"n\":$1}"`)
	first := w.untilNow("--each-line --command 'sh f.sh {n}' --command-output json -o new/")
	w.want(first, 1, "", `{"n":3}: exited`)
	w.numbers(0, 5, 5)
	w.numbers(1, 6, 6)
	w.deleteBefore(1)
	w.write("fixed", "")
	w.want(w.run("", w.continuing(first)...), 0, "")
	w.wantNumbers("new", "1 2 3 4")
}

func topicOnCluster(w *topicWorld) {
	w.numbers(1, 1, 20)
	c, args := w.cluster(), w.args("submit --wait --until now --batch 1/10 'SELECT sum(n) n FROM input'")
	c.worker("closed")
	w.want(c.ask(args...), 1, "", "--allow-connect")
	c.worker("open", "--allow-connect", "*")
	w.want(c.ask(args...), 0, "n\n210\n")
}

func topicIncremental(w *topicWorld) {
	args := w.args("run --incremental 'FROM input' -o new/")
	w.provoke(args, note.NothingNew)
	w.numbers(0, 1, 2)
	w.want(w.run("", args...), 0, "")
	w.provoke(args, note.NothingNew)

	w.must(kadm.NewClient(w.connect()).CreatePartitions(w.Context(), 1, w.topic))
	w.awaitEnd(2, 0)
	w.numbers(0, 3, 3)
	w.numbers(2, 4, 4)
	w.broker = strings.Replace(w.broker, "127.0.0.1", "localhost", 1)
	w.want(w.untilNow("--incremental --since now 'FROM input' -o new/"), 0, "")

	w.numbers(0, 5, 6)
	w.deleteBefore(4)
	w.follow(args, w.provoke(args, note.MessagesGone), 0, followed{})
	if note.SkippedMessages.In(w.notesIn("events")) == nil {
		w.Error("no note names the skipped message")
	}

	w.create(nil)
	w.numbers(0, 7, 13)
	w.follow(args, w.provoke(args, note.TopicReplaced), 0, followed{})
	w.provoke(args, note.NothingNew)

	w.topic += "-mirror"
	w.create(nil)
	w.numbers(0, 14, 14)
	args = w.args("run --incremental 'FROM input' -o new/")
	w.follow(args, w.provoke(args, note.TopicsDiffer), 0, followed{})
	w.provoke(args, note.NothingNew)
	w.want(w.line("run --incremental 'FROM input' t.json -o new/"), 1, "", "between files, a table and a topic")
	w.wantNumbers("new", "1 2 3 4 6 7 8 9 10 11 12 13 14")
}

func topicRemadeInJob(w *topicWorld) {
	w.numbers(0, 1, 2)
	w.fifo("gate")
	w.write("f.sh", "cat; if mkdir once; then cat gate; fi")
	cmd, _, stderr := w.start(w.args("run --until now --command 'sh f.sh' --command-output json --batch 1 --slots 1 -j 1 -o new/")...)
	gate, err := os.OpenFile(filepath.Join(w.dir, "gate"), os.O_WRONLY, 0)
	w.must(nil, err)
	w.create(nil)
	w.numbers(0, 3, 5)
	gate.Close()
	if cmd.Wait() == nil || !strings.Contains(stderr.String(), "recreated") {
		w.Fatal(stderr)
	}
	w.want(w.run("", w.continuing(outcome{stderr: stderr.String()}, "--on-gap", "skip")...), 0, "", "skipped any unread messages")
	w.wantNumbers("new", "1")
}

func topicRemadeInStream(w *topicWorld) {
	args := w.args("run --command cat --key k")
	wantLines := func(from *bufio.Reader, numbers ...int) {
		for _, n := range numbers {
			if got, _ := from.ReadString('\n'); got != fmt.Sprintf("{\"n\":%d}\n", n) {
				w.Fatalf("got %q, want the number %d", got, n)
			}
		}
	}
	w.numbers(0, 1, 1)
	cmd, stdout, _ := w.start(args...)
	wantLines(bufio.NewReader(stdout), 1)
	w.must(nil, cmd.Process.Signal(syscall.SIGINT))
	_ = cmd.Wait()
	w.create(nil)
	w.numbers(0, 2, 4)
	w.want(w.run("", args...), 1, "", "recreated", "--on-gap skip")

	another := &topicWorld{w.world, w.broker, w.topic + "-mirror", nil}
	another.create(nil)
	another.numbers(0, 1, 1)
	w.want(w.run("", another.args("run --command cat --key k")...), 1, "", "specify the same topic")

	skipping, stdout, _ := w.start(append(slices.Clip(args), "--on-gap", "skip")...)
	failing, other, stderr := w.start(w.args("run --command cat")...)
	all, first := bufio.NewReader(stdout), bufio.NewReader(other)
	wantLines(all, 2, 3, 4)
	wantLines(first, 2, 3, 4)
	w.create(nil)
	w.numbers(0, 5, 9)
	wantLines(all, 5, 6, 7, 8, 9)
	w.must(nil, skipping.Process.Signal(syscall.SIGINT))
	_ = skipping.Wait()
	if rest, _ := io.ReadAll(first); failing.Wait() == nil || len(rest) > 0 || !strings.Contains(stderr.String(), "--on-gap skip") {
		w.Errorf("got %q and %s", rest, stderr)
	}
}

// A function in a stream sets the keys of its messages without declaring its columns.
func topicKeysOfFunction(w *topicWorld) {
	if _, err := exec.LookPath("python3"); err != nil {
		w.Skip("SKIPPED: python3 is missing")
	}
	w.write("users.py", "def f(line): return {'user': line, line: 1}\n")
	to := "kafka://" + w.broker + "/" + w.topic + "?key=user"
	w.want(w.run("a\nb\n", "run", "--follow", "--format", "lines", "--python", "users.py:f", "-", "-o", to), 0, "")
	for w.untilNow("'SELECT count(*) < 2 AS few FROM input' --format lines").stdout == "few\ntrue\n" {
		// A real broker shows a transaction's messages shortly after its commit.
	}
	w.want(w.untilNow("'SELECT kafka_key k, a, b FROM input ORDER BY k'"), 0, "k,a,b\na,1,\nb,,1\n")
}
