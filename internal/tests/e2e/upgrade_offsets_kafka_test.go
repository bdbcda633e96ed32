//go:build unix

package e2e

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// The positions in wideTopic take over 16 KiB, so a sink stores them in two parts: a base and a head.
var wideTopic = strings.Repeat("wide", 50)

const wideTopicPartitions = 80

func TestRecord_KafkaStreams(t *testing.T) {
	b := startFixtureBroker(newRecordingEnv(t, "kafka-streams"), nil)
	must.OK(t, b.fake.CreateTopic(wideTopic, wideTopicPartitions, nil))
	for _, topic := range []string{"copies", "events", "totals"} {
		must.OK(t, b.fake.CreateTopic(topic, 1, nil))
	}

	b.copyWideTopic(1, wideTopicPartitions, syscall.SIGINT)
	b.copyWideTopic(wideTopicPartitions+1, wideTopicPartitions+2, syscall.SIGKILL)
	b.sumEventsByMinute(0, 2, syscall.SIGINT)
	b.sumEventsByMinute(3, 4, syscall.SIGKILL)

	if !slices.ContainsFunc(b.readCommitted("millrace-progress"), func(m dumpedMessage) bool { return len(m.Headers) > 0 }) {
		t.Error("no offsets were large enough to have a base")
	}
	b.saveDump()
}

// One stream has no state, so it skips to the offsets in the progress topic. The other rebuilds its open window, by
// reading the messages between its checkpoint and these offsets again.
func TestUpgrade_ResumesKafkaStreams(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "kafka-streams", func(w *testEnv) {
		b := restoreFixtureBroker(w)
		b.copyWideTopic(wideTopicPartitions+3, 2*wideTopicPartitions+2, syscall.SIGINT)
		w.wantNumbers("copies", b.readNumbers("copies"), numberRange(1, 2*wideTopicPartitions+2))

		b.sumEventsByMinute(5, 6, syscall.SIGINT)
		w.wantNumbers("totals", b.readNumbers("totals"), []int{0 + 1, 2 + 3, 4 + 5})
	})
}

// copyWideTopic produces numbers, and runs a stream until it has copied them.
func (b *fixtureBroker) copyWideTopic(first, last int, stop syscall.Signal) {
	b.Helper()
	b.produceNumbers(wideTopic, first, last)
	isCaughtUp := func() bool { return len(slices.Compact(b.readNumbers("copies"))) >= last }
	b.runUntilCaughtUp(isCaughtUp, stop, bookmarkedRunArgs("--key", "copies", "--sql", "SELECT n FROM input", b.url(wideTopic), "-o", b.url("copies"))...)
}

// sumEventsByMinute produces numbers, and runs a stream until it has written the minutes that they complete.
func (b *fixtureBroker) sumEventsByMinute(first, last int, stop syscall.Signal) {
	b.Helper()
	const query = "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, sum(n) AS n FROM input GROUP BY minute"
	b.produceNumbers("events", first, last)
	isCaughtUp := func() bool { return len(slices.Compact(b.readNumbers("totals"))) >= last/2 }
	b.runUntilCaughtUp(isCaughtUp, stop, bookmarkedRunArgs("--key", "totals", "--sql", query, b.url("events"), "-o", b.url("totals"))...)
}

func TestRecord_KafkaIncremental(t *testing.T) {
	b := startFixtureBroker(newRecordingEnv(t, "kafka-incremental"), nil)
	must.OK(t, b.fake.CreateTopic("numbers", 2, nil), b.fake.CreateTopic("copies", 1, nil))
	b.produceNumbers("numbers", 1, 3)
	b.wantSuccess(b.run(b.incrementalCopyArgs()...), "")

	b.produceNumbers("numbers", 4, 6)
	killer := make(chan func(), 1)
	b.fake.ControlKey(kmsg.EndTxn.Int16(), func(kmsg.Request) (_ kmsg.Response, _ error, isHandled bool) {
		b.fake.DropControl()
		(<-killer)()
		return nil, nil, false
	})
	b.runUntilServerKills(killer, b.incrementalCopyArgs()...)
	b.wantNumbers("copies", b.readNumbers("copies"), numberRange(1, 6))
	b.saveDump()
}

// The job's second run was killed while the broker committed its transaction. The bookmark's commit is therefore still
// pending, and only the count and the digest in the progress topic prevent its messages from being sent again.
func TestUpgrade_ResumesIncrementalKafkaJob(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "kafka-incremental", func(w *testEnv) {
		b := restoreFixtureBroker(w)
		b.produceNumbers("numbers", 7, 9)
		w.wantSuccess(w.run(b.incrementalCopyArgs()...), "")
		w.wantNumbers("copies", b.readNumbers("copies"), numberRange(1, 9))
	})
}

func (b *fixtureBroker) incrementalCopyArgs() []string {
	return bookmarkedRunArgs("--incremental", "--sql", "SELECT n, ts FROM input", b.url("numbers"), "-o", b.url("copies"))
}

// fixtureBroker is a fake Kafka broker whose topics can be saved in a fixture.
type fixtureBroker struct {
	*testEnv
	fake   *kfake.Cluster
	client *kgo.Client
}

// dumpedTopic is a line of kafka/topics.jsonl. Positions and keys in the progress topic depend on a topic's ID.
type dumpedTopic struct {
	Name       string `json:"name"`
	ID         []byte `json:"id"`
	Partitions int    `json:"partitions"`
}

// dumpedMessage is a line of kafka/INDEX.jsonl, where INDEX is the topic's line in kafka/topics.jsonl, from 0.
type dumpedMessage struct {
	Partition int32              `json:",omitempty"`
	Key       string             `json:",omitempty"`
	Headers   []kgo.RecordHeader `json:",omitempty"`
	Value     string
}

// startFixtureBroker starts a broker with empty topics.
func startFixtureBroker(w *testEnv, topics []dumpedTopic) *fixtureBroker {
	w.Helper()
	// The only way to choose the ID of a topic in kfake is to load it from a data folder.
	folder := w.TempDir()
	harness.WriteFile(w, filepath.Join(folder, "meta.json"), `{"version": 1, "cluster_id": "fixture"}`)
	harness.WriteFile(w, filepath.Join(folder, "topics.json"), encodeJSONLines([]map[string]any{{"version": 1, "topics": topics}}))
	fake, err := kfake.NewCluster(kfake.NumBrokers(1), kfake.DataDir(folder))
	must.OK(w, err)
	w.Cleanup(fake.Close)

	b := &fixtureBroker{testEnv: w, fake: fake}
	b.client = b.connect(kgo.RecordPartitioner(kgo.ManualPartitioner()))
	w.Cleanup(b.client.Close)
	return b
}

// restoreFixtureBroker starts a broker with the topics that saveDump has saved.
func restoreFixtureBroker(w *testEnv) *fixtureBroker {
	w.Helper()
	topics := decodeJSONLines[dumpedTopic](w.read("kafka/topics.jsonl"))
	b := startFixtureBroker(w, topics)
	for i, topic := range topics {
		var records []*kgo.Record
		for _, m := range decodeJSONLines[dumpedMessage](w.read(fmt.Sprintf("kafka/%d.jsonl", i))) {
			records = append(records, &kgo.Record{Topic: topic.Name, Partition: m.Partition, Key: []byte(m.Key), Headers: m.Headers, Value: []byte(m.Value)})
		}
		must.OK(w, b.client.ProduceSync(w.Context(), records...).FirstErr())
	}

	// A dump has no configurations, so restore the one with which the release created the progress topic.
	compact := []kadm.AlterConfig{{Name: "cleanup.policy", Value: new("compact")}}
	must.Get(kadm.NewClient(b.client).AlterTopicConfigs(w.Context(), compact, "millrace-progress"))
	return b
}

// saveDump saves all topics. Messages keep their offsets when they are restored, unless a transaction has written them.
func (b *fixtureBroker) saveDump() {
	b.Helper()
	var topics []dumpedTopic
	for i, topic := range must.Get(kadm.NewClient(b.client).ListTopics(b.Context())).Sorted() {
		topics = append(topics, dumpedTopic{Name: topic.Topic, ID: topic.ID[:], Partitions: len(topic.Partitions)})
		b.write(fmt.Sprintf("kafka/%d.jsonl", i), encodeJSONLines(b.readCommitted(topic.Topic)))
	}
	b.write("kafka/topics.jsonl", encodeJSONLines(topics))
}

func (b *fixtureBroker) connect(options ...kgo.Opt) *kgo.Client {
	return must.Get(kgo.NewClient(append(options, kgo.SeedBrokers(b.fake.ListenAddrs()...))...))
}

func (b *fixtureBroker) url(topic string) string {
	return "kafka://" + b.fake.ListenAddrs()[0] + "/" + topic
}

// produceNumbers distributes numbers over a topic's partitions in turn. Each has a time, and a minute has two numbers.
func (b *fixtureBroker) produceNumbers(topic string, first, last int) {
	b.Helper()
	partitions := len(b.fake.PartitionInfos(topic))
	var records []*kgo.Record
	for _, n := range numberRange(first, last) {
		at := time.Date(2026, time.January, 1, 0, 0, 10+30*n, 0, time.UTC)
		value := fmt.Appendf(nil, `{"n":%d,"ts":%q}`, n, at.Format(time.DateTime))
		records = append(records, &kgo.Record{Topic: topic, Partition: int32(n % partitions), Value: value})
	}
	must.OK(b, b.client.ProduceSync(b.Context(), records...).FirstErr())
}

// readCommitted returns a topic's committed messages, up to the first open transaction.
func (b *fixtureBroker) readCommitted(topic string) (messages []dumpedMessage) {
	b.Helper()
	unreadEnds := map[int32]int64{}
	for _, p := range b.fake.PartitionInfos(topic) {
		unreadEnds[p.Partition] = p.LastStableOffset
	}
	maps.DeleteFunc(unreadEnds, func(_ int32, end int64) bool { return end == 0 })

	reader := b.connect(kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	defer reader.Close()
	ctx, cancel := context.WithTimeout(b.Context(), b.waitTimeout)
	defer cancel()
	for len(unreadEnds) > 0 {
		fetches := reader.PollFetches(ctx)
		must.OK(b, fetches.Err0())
		for _, r := range fetches.Records() {
			if !r.Attrs.IsControl() {
				messages = append(messages, dumpedMessage{Partition: r.Partition, Key: string(r.Key), Headers: r.Headers, Value: string(r.Value)})
			}
			if r.Offset+1 >= unreadEnds[r.Partition] {
				delete(unreadEnds, r.Partition)
			}
		}
	}
	return messages
}

// readNumbers returns the sorted numbers in a topic's committed messages.
func (b *fixtureBroker) readNumbers(topic string) []int {
	b.Helper()
	var rows strings.Builder
	for _, m := range b.readCommitted(topic) {
		rows.WriteString(m.Value)
	}
	return parseNumberColumn(rows.String())
}
