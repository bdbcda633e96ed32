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

// kafkaWorkspace has a topic with two partitions.
type kafkaWorkspace struct {
	*workspace
	brokerAddr, topic string
	compactTopics     func() // compacts the fake broker's topics; does nothing for a real broker
}

// This test uses a real Kafka broker when the full test suite runs, and a fake one otherwise.
func TestKafka_TopicsWorkInJobsAndStreams(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	broker, compact := startKafkaBroker(t)
	for name, test := range map[string]func(*kafkaWorkspace){
		"jobs": testKafkaBoundedJobs, "holes": testKafkaOffsetGaps, "compacted": testKafkaCompactedTopic, "retry": testKafkaRetryKeepsOffsets, "cluster": testKafkaOnCluster,
		"incremental": testKafkaIncremental, "remade-in-job": testKafkaRecreatedDuringJob, "remade-in-stream": testKafkaRecreatedDuringStream,
		"join": testKafkaSuggestedJoin, "keys-of-function": testKafkaKeysFromFunction,
	} {
		t.Run(name, func(t *testing.T) {
			w := &kafkaWorkspace{newWorkspace(t, noteCaseFiles), broker, name, compact}
			w.recreateTopic(nil)
			test(w)
		})
	}
}

func startKafkaBroker(t *testing.T) (address string, compact func()) {
	if longtest.UsesLargeSizes() {
		server, err := testservers.StartKafka()
		if errors.Is(err, testservers.ErrNotInstalled) {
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

func (w *kafkaWorkspace) failOnError(_ any, err error) {
	if w.Helper(); err != nil {
		w.Fatal(err)
	}
}

// newKafkaClient returns a new Kafka client. Unlike an older client, it has no cached metadata about a topic that was
// since replaced.
func (w *kafkaWorkspace) newKafkaClient(more ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(more, kgo.SeedBrokers(w.brokerAddr), kgo.DefaultProduceTopic(w.topic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(10*time.Millisecond))...)
	w.failOnError(nil, err)
	w.Cleanup(client.Close)
	return client
}

// recreateTopic replaces the topic by an empty one.
func (w *kafkaWorkspace) recreateTopic(settings map[string]*string) {
	admin := kadm.NewClient(w.newKafkaClient())
	w.failOnError(admin.DeleteTopics(w.Context(), w.topic))
	created, err := admin.CreateTopic(w.Context(), 2, 1, settings, w.topic)
	w.failOnError(nil, err)
	for known := (kadm.TopicDetails{}); known[w.topic].ID != created.ID; {
		known, _ = admin.ListTopics(w.Context(), w.topic)
	}
	w.awaitEndOffset(1, 0)
}

// awaitEndOffset waits until readers can see a partition up to an offset.
func (w *kafkaWorkspace) awaitEndOffset(partition int32, offset int64) {
	for admin := kadm.NewClient(w.newKafkaClient()); ; {
		ends, _ := admin.ListCommittedOffsets(w.Context(), w.topic)
		if end, ok := ends.Lookup(w.topic, partition); ok && ends.Error() == nil && end.Offset >= offset {
			return
		}
	}
}

func (w *kafkaWorkspace) produce(messages ...*kgo.Record) {
	w.failOnError(nil, w.newKafkaClient().ProduceSync(w.Context(), messages...).FirstErr())
}

// produceNumbers sends the messages {"n":from} to {"n":to}.
func (w *kafkaWorkspace) produceNumbers(partition int32, from, to int) {
	var messages []*kgo.Record
	for n := from; n <= to; n++ {
		messages = append(messages, &kgo.Record{Partition: partition, Key: []byte("k"), Value: fmt.Appendf(nil, `{"n":%d}`, n)})
	}
	w.produce(messages...)
}

func (w *kafkaWorkspace) deleteRecordsBefore(offset int64) {
	before := kadm.Offsets{}
	before.AddOffset(w.topic, 0, offset, -1)
	w.failOnError(kadm.NewClient(w.newKafkaClient()).DeleteRecords(w.Context(), before))
}

func (w *kafkaWorkspace) argsWithTopic(line string) []string {
	return append(w.splitArgs(line), "kafka://"+w.brokerAddr+"/"+w.topic)
}

func (w *kafkaWorkspace) runUntilNow(line string) commandResult {
	return w.run("", w.argsWithTopic("run --until now "+line)...)
}

// startCommand starts a command, and returns its standard output and error.
func (w *kafkaWorkspace) startCommand(args ...string) (*exec.Cmd, io.Reader, *strings.Builder) {
	cmd, stderr := w.newCommand(args...), &strings.Builder{}
	cmd.Stderr = stderr
	stdout, err := cmd.StdoutPipe()
	w.failOnError(nil, err)
	w.failOnError(nil, cmd.Start())
	return cmd, stdout, stderr
}

func (w *kafkaWorkspace) wantNumbersInFolder(folder, want string) {
	w.Helper()
	w.want(w.run("", "run", "SELECT string_agg(n, ' ' ORDER BY n) AS n FROM input", folder), 0, "n\n"+want+"\n")
}

func testKafkaBoundedJobs(w *kafkaWorkspace) {
	w.want(w.runUntilNow("'SELECT count(*) n FROM input'"), 0, "n\n0\n")
	w.want(w.runUntilNow("'SELECT n FROM input'"), 1, "", "no message", "--types")
	w.want(w.runUntilNow("'SELECT n FROM input' --types 'n INT'"), 0, "n\n")
	w.produce(&kgo.Record{Value: []byte("{\n\"n\": 0\n}"), Timestamp: time.Now().Add(-2 * time.Hour)})
	w.produceNumbers(0, 1, 9000)
	w.produceNumbers(1, 9001, 9004)
	for line, want := range map[string]string{
		"'SELECT count(*) n, sum(n) s, median(n) m FROM input' --batch 1/7":                   "n,s,m\n9005,40540510,4502.0\n",
		"'SELECT n, kafka_key k, kafka_offset o FROM input ORDER BY n DESC LIMIT 1' --follow": "n,k,o\n9004,k,3\n",
		"'SELECT min(n) n FROM input' --since 1h":                                             "n\n1\n",
		"'SELECT n FROM input' --since now":                                                   "n\n",
		"--command 'grep -c .'":                                                               "9001\n4\n",
		"--mapper 'cut -c1' --reducer uniq --output-format lines":                             "{\n",
	} {
		w.want(w.runUntilNow(line), 0, want)
	}
	w.want(w.runUntilNow("'FROM input LIMIT 2' -o a.csv --overwrite"), 0, "")
	w.wantFileContent("a.csv", "n\n0\n1\n")
}

// The query in the refusal of a join pairs the messages of two topics as a join does.
func testKafkaSuggestedJoin(w *kafkaWorkspace) {
	pays := &kafkaWorkspace{w.workspace, w.brokerAddr, w.topic + "-pays", nil}
	pays.recreateTopic(nil)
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
	w.produce(ordered...)
	pays.produce(paid...)

	refused := w.run("", "run", "--follow", "FROM input JOIN 'kafka://"+w.brokerAddr+"/"+pays.topic+"' USING (id)", "t.json")
	query := regexp.MustCompile(`SELECT .*session_start.*`).FindString(refused.stderr)
	if query == "" {
		w.Fatalf("the refusal shows no query: %+v", refused)
	}
	// The flags keep the result independent of the order in which the partitions arrive.
	got := w.run("", "run", "--dry-run", "--late", "1h", "--types", "price INT, paid INT", query, "kafka://"+w.brokerAddr+"/"+w.topic+","+pays.topic)
	rows := regexp.MustCompile(`(?m)^\d+,\d*,\d*`).FindAllString(got.stdout, -1)
	slices.Sort(rows)
	slices.Sort(want)
	if got.exitStatus != 0 || !slices.Equal(rows, want) {
		w.Errorf("got %d rows, want %d: %+v", len(rows), len(want), got)
	}
}

// A topic has offsets that yield no record: the messages of aborted and open transactions, transaction markers,
// and tombstones.
func testKafkaOffsetGaps(w *kafkaWorkspace) {
	client := w.newKafkaClient(kgo.TransactionalID(w.topic))
	for _, value := range []string{"a,1", "aborted,2", "b,3", "aborted,4", "open,5"} {
		w.failOnError(nil, client.BeginTransaction())
		w.failOnError(nil, client.ProduceSync(w.Context(), kgo.StringRecord(value), &kgo.Record{Key: []byte("gone")}).FirstErr())
		if value != "open,5" {
			w.failOnError(nil, client.EndTransaction(w.Context(), kgo.TransactionEndTry(len(value) == 3)))
		}
	}
	w.awaitEndOffset(0, 12)
	w.want(w.runUntilNow("'SELECT *, kafka_offset o FROM input' --format csv --batch 1"), 0, "column0,column1,o\na,1,0\nb,3,6\n")
	w.want(w.runUntilNow("--each-line --command 'expr {} : a' --events=events"), 1, "1\n", "b,3: exited")
	if got := w.readEvents("events").concatField(eventDeadLetterLocation); got != "holes/0 6" {
		w.Errorf("the dead letter is at %q", got)
	}
	w.want(w.runUntilNow(`--command "awk '/b/ { exit 1 } 1'" --max-bad 1 --retries 0`), 0, "a,1\n", "holes/0 at offset 6")
}

func eventDeadLetterLocation(e *pb.Event) string {
	if letter := e.GetDeadLetter(); letter != nil {
		return fmt.Sprint(letter.GetFile(), " ", letter.GetOffset())
	}
	return ""
}

func testKafkaCompactedTopic(w *kafkaWorkspace) {
	w.recreateTopic(map[string]*string{"cleanup.policy": new("compact"), "segment.ms": new("1"), "min.cleanable.dirty.ratio": new("0")})
	w.produceNumbers(0, 1, 50)
	w.produce(&kgo.Record{Key: []byte("other"), Value: []byte(`{"n":51}`), Timestamp: time.Now().Add(time.Minute)})
	for w.compactTopics(); ; {
		got := w.mustStdout(w.runUntilNow("'SELECT n, kafka_offset o FROM input' --batch 1/5"))
		if !strings.HasSuffix(got, "\n50,49\n51,50") {
			w.Fatal(got)
		} else if got == "n,o\n50,49\n51,50" {
			return
		}
	}
}

// A retry reads the same range of offsets as the original job, even if the topic's start and end have moved since.
func testKafkaRetryKeepsOffsets(w *kafkaWorkspace) {
	w.produceNumbers(0, 1, 4)
	w.writeFile("f.sh", `[ $1 != 3 -o -e fixed ] && echo "{\"n\":$1}"`)
	first := w.runUntilNow("--each-line --command 'sh f.sh {n}' --command-output json -o new/")
	w.want(first, 1, "", `{"n":3}: exited`)
	w.produceNumbers(0, 5, 5)
	w.produceNumbers(1, 6, 6)
	w.deleteRecordsBefore(1)
	w.writeFile("fixed", "")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 0, "")
	w.wantNumbersInFolder("new", "1 2 3 4")
}

func testKafkaOnCluster(w *kafkaWorkspace) {
	w.produceNumbers(1, 1, 20)
	c, args := w.startCluster(), w.argsWithTopic("submit --wait --until now --batch 1/10 'SELECT sum(n) n FROM input'")
	c.startWorker("closed")
	w.want(c.runClient(args...), 1, "", "--allow-connect")
	c.startWorker("open", "--allow-connect", "*")
	w.want(c.runClient(args...), 0, "n\n210\n")
}

func testKafkaIncremental(w *kafkaWorkspace) {
	args := w.argsWithTopic("run --incremental 'FROM input' -o new/")
	w.runAndWantNotes(args, note.NothingNew)
	w.produceNumbers(0, 1, 2)
	w.want(w.run("", args...), 0, "")
	w.runAndWantNotes(args, note.NothingNew)

	w.failOnError(kadm.NewClient(w.newKafkaClient()).CreatePartitions(w.Context(), 1, w.topic))
	w.awaitEndOffset(2, 0)
	w.produceNumbers(0, 3, 3)
	w.produceNumbers(2, 4, 4)
	w.brokerAddr = strings.Replace(w.brokerAddr, "127.0.0.1", "localhost", 1)
	w.want(w.runUntilNow("--incremental --since now 'FROM input' -o new/"), 0, "")

	w.produceNumbers(0, 5, 6)
	w.deleteRecordsBefore(4)
	w.rerunWithRemedy(args, w.runAndWantNotes(args, note.MessagesGone), 0, remedyCase{})
	if note.SkippedMessages.FindIn(w.readNotesFromEvents("events")) == nil {
		w.Error("no note names the skipped message")
	}

	w.recreateTopic(nil)
	w.produceNumbers(0, 7, 13)
	w.rerunWithRemedy(args, w.runAndWantNotes(args, note.TopicReplaced), 0, remedyCase{})
	w.runAndWantNotes(args, note.NothingNew)

	w.topic += "-mirror"
	w.recreateTopic(nil)
	w.produceNumbers(0, 14, 14)
	args = w.argsWithTopic("run --incremental 'FROM input' -o new/")
	w.rerunWithRemedy(args, w.runAndWantNotes(args, note.TopicsDiffer), 0, remedyCase{})
	w.runAndWantNotes(args, note.NothingNew)
	w.want(w.runLine("run --incremental 'FROM input' t.json -o new/"), 1, "", "between files, a table and a topic")
	w.wantNumbersInFolder("new", "1 2 3 4 6 7 8 9 10 11 12 13 14")
}

func testKafkaRecreatedDuringJob(w *kafkaWorkspace) {
	w.produceNumbers(0, 1, 2)
	w.makeFIFO("gate")
	w.writeFile("f.sh", "cat; if mkdir once; then cat gate; fi")
	cmd, _, stderr := w.startCommand(w.argsWithTopic("run --until now --command 'sh f.sh' --command-output json --batch 1 --slots 1 -j 1 -o new/")...)
	gate, err := os.OpenFile(filepath.Join(w.dir, "gate"), os.O_WRONLY, 0)
	w.failOnError(nil, err)
	w.recreateTopic(nil)
	w.produceNumbers(0, 3, 5)
	gate.Close()
	if cmd.Wait() == nil || !strings.Contains(stderr.String(), "recreated") {
		w.Fatal(stderr)
	}
	w.want(w.run("", w.suggestedRetryArgs(commandResult{stderr: stderr.String()}, "--on-gap", "skip")...), 0, "", "skipped any unread messages")
	w.wantNumbersInFolder("new", "1")
}

func testKafkaRecreatedDuringStream(w *kafkaWorkspace) {
	args := w.argsWithTopic("run --command cat --key k")
	wantLines := func(from *bufio.Reader, numbers ...int) {
		for _, n := range numbers {
			if got, _ := from.ReadString('\n'); got != fmt.Sprintf("{\"n\":%d}\n", n) {
				w.Fatalf("got %q, want the number %d", got, n)
			}
		}
	}
	w.produceNumbers(0, 1, 1)
	cmd, stdout, _ := w.startCommand(args...)
	wantLines(bufio.NewReader(stdout), 1)
	w.failOnError(nil, cmd.Process.Signal(syscall.SIGINT))
	_ = cmd.Wait()
	w.recreateTopic(nil)
	w.produceNumbers(0, 2, 4)
	w.want(w.run("", args...), 1, "", "recreated", "--on-gap skip")

	another := &kafkaWorkspace{w.workspace, w.brokerAddr, w.topic + "-mirror", nil}
	another.recreateTopic(nil)
	another.produceNumbers(0, 1, 1)
	w.want(w.run("", another.argsWithTopic("run --command cat --key k")...), 1, "", "specify the same topic")

	skipping, stdout, _ := w.startCommand(append(slices.Clip(args), "--on-gap", "skip")...)
	failing, other, stderr := w.startCommand(w.argsWithTopic("run --command cat")...)
	all, first := bufio.NewReader(stdout), bufio.NewReader(other)
	wantLines(all, 2, 3, 4)
	wantLines(first, 2, 3, 4)
	w.recreateTopic(nil)
	w.produceNumbers(0, 5, 9)
	wantLines(all, 5, 6, 7, 8, 9)
	w.failOnError(nil, skipping.Process.Signal(syscall.SIGINT))
	_ = skipping.Wait()
	if rest, _ := io.ReadAll(first); failing.Wait() == nil || len(rest) > 0 || !strings.Contains(stderr.String(), "--on-gap skip") {
		w.Errorf("got %q and %s", rest, stderr)
	}
}

// A function in a stream sets the keys of its messages without declaring its columns.
func testKafkaKeysFromFunction(w *kafkaWorkspace) {
	if _, err := exec.LookPath("python3"); err != nil {
		w.Skip("SKIPPED: python3 is missing")
	}
	w.writeFile("users.py", "def f(line): return {'user': line, line: 1}\n")
	to := "kafka://" + w.brokerAddr + "/" + w.topic + "?key=user"
	w.want(w.run("a\nb\n", "run", "--follow", "--format", "lines", "--python", "users.py:f", "-", "-o", to), 0, "")
	for w.runUntilNow("'SELECT count(*) < 2 AS few FROM input' --format lines").stdout == "few\ntrue\n" {
		// A real broker shows a transaction's messages shortly after its commit.
	}
	w.want(w.runUntilNow("'SELECT kafka_key k, a, b FROM input ORDER BY k'"), 0, "k,a,b\na,1,\nb,,1\n")
}
