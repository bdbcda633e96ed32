//go:build cgo

package stream_test

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// withTopic runs a test in virtual time, with a topic of one partition.
func withTopic(t *testing.T, test func(*testing.T, *pb.Kafka, *kgo.Client)) {
	synctest.Test(t, func(t *testing.T) {
		network, dial := &kfake.VirtualNetwork{}, kafka.Dial
		broker, err := kfake.NewCluster(kfake.Ports(9092), kfake.ListenFn(network.Listen), kfake.SeedTopics(1, "t"))
		must.OK(t, err)
		defer broker.Close()
		kafka.Dial = network.DialContext
		defer func() { kafka.Dial = dial }()
		topic := &pb.Kafka{Brokers: broker.ListenAddrs(), Topics: []string{"t"}, Group: "g"}
		client, err := kafka.Connect(t.Context(), nil, topic, kgo.DefaultProduceTopic("t"))
		must.OK(t, err)
		defer client.Close()
		test(t, topic, client)
	})
}

// followLines plans a query over a topic of text.
func followLines(t *testing.T, query string, from *kafka.StreamSource, to sink.Sink) func() processor.Step {
	job := &workpb.JobContext{JobId: "job", Spec: &pb.JobSpec{Source: &pb.Source{Kafka: from.Spec, Format: pb.Format_FORMAT_LINES}}}
	return planStream(t, job, query, &pb.Follow{Idle: durationpb.New(5 * time.Second)}, from, stream.Deps{
		OpenSource: func(context.Context) (sources.Source, error) { return from, nil },
		OpenSink:   func() (sink.Sink, error) { return to, nil },
	})
}

func reliableWriter() *flakyTableWriter {
	return &flakyTableWriter{flakyTable: &flakyTable{random: rand.New(rand.NewPCG(1, 1))}}
}

// There are four messages, and the third makes each query fail.
func TestKafka_MultilineMessageIsOneRecord(t *testing.T) {
	const number = "split_part(line, chr(10), 2)::INT"
	for query, want := range map[string]string{
		"SELECT kafka_headers['h'] AS t, kafka_key AS key, " + number + " + kafka_offset AS n FROM input":                                   "[{v k 10} {v k 21} {v k 43}]",
		"SELECT time_bucket(INTERVAL '1 minute', kafka_time) AS t, kafka_key AS key, sum(" + number + ")::INT AS n FROM input GROUP BY ALL": "[{1970-01-01T00:01:00Z k 70}]",
	} {
		withTopic(t, func(t *testing.T, topic *pb.Kafka, client *kgo.Client) {
			for _, value := range []string{"a\n10", "b\n20\n", "c\nx\ny", "d\n40"} {
				m := &kgo.Record{Topic: "t", Key: []byte("k"), Value: []byte(value), Timestamp: time.Unix(61, 0)}
				m.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
				must.OK(t, client.ProduceSync(t.Context(), m).FirstErr())
			}

			to := reliableWriter()
			step := followLines(t, query, &kafka.StreamSource{Spec: topic, StopsAtCurrentEnd: true}, to)()
			defer step.Close()
			a, bad := attempt(0, 1), []string{}
			a.MarkLastBatch, a.MaySkipBadRecords = func() {}, true
			a.SkipBadRecord = func(r *processor.BadRecord) error {
				bad = append(bad, fmt.Sprintf("%d %s", r.Offset, r.Record))
				return nil
			}
			must.OK(t, step.Run(t.Context(), a, checkpointOf(nil), &memoryOutput{}))
			if fmt.Sprint(to.rows) != want || !slices.Equal(bad, []string{"2 c\nx\ny"}) {
				t.Errorf("got %v and the bad records %q, want %s and the third message", to.rows, bad, want)
			}
			offsets, err := kadm.NewClient(client).FetchOffsets(t.Context(), "g")
			if got, _ := offsets.Lookup("t", 0); got.At != 4 {
				t.Errorf("the group has the offset %d, want 4: %v", got.At, err)
			}
		})
	}
}

// crashAfterCommitSink is a sink that ends its driver after each commit.
type crashAfterCommitSink struct{ *flakyTableWriter }

func (d crashAfterCommitSink) Commit(ctx context.Context, r *sink.EpochResults, offsets []byte) error {
	return cmp.Or(d.flakyTableWriter.Commit(ctx, r, offsets), errBroken)
}

// A driver's first bundle is as small as possible, but never splits a message. So each driver commits exactly one
// whole message before it is killed.
func TestKafka_CrashAfterEachCommitLosesNoMessage(t *testing.T) {
	withTopic(t, func(t *testing.T, topic *pb.Kafka, client *kgo.Client) {
		var messages []*kgo.Record
		var want []row
		for i, value := range []string{"a\nb", "\n\nc\n", "d", "e\r\nf\ng"} {
			messages, want = append(messages, kgo.StringRecord(value)), append(want, row{Key: value, N: i})
		}
		must.OK(t, client.ProduceSync(t.Context(), messages...).FirstErr())
		to := reliableWriter()
		again := followLines(t, "SELECT line AS key, kafka_offset AS n FROM input", &kafka.StreamSource{Spec: topic, StopsAtCurrentEnd: true}, crashAfterCommitSink{to})
		for i := range len(want) + 1 {
			step := stream.WithSimulatedExecutors(again(), &slowCopy{})
			err := step.Run(t.Context(), attempt(0, 1), checkpointOf(nil), &memoryOutput{})
			must.OK(t, step.Close())
			if ended := err == nil; ended != (i == len(want)) || !slices.Equal(to.rows, want[:min(i+1, len(want))]) {
				t.Fatalf("driver %d left %+v: %v", i, to.rows, err)
			}
		}
	})
}

func TestKafka_TombstoneHoldsNoWindowOpen(t *testing.T) {
	withTopic(t, func(t *testing.T, topic *pb.Kafka, client *kgo.Client) {
		must.OK(t, client.ProduceSync(t.Context(), kgo.StringRecord("a")).FirstErr())
		to := reliableWriter()
		step := followLines(t, "SELECT time_bucket(INTERVAL '1 s', kafka_time) AS t, count(*) AS n FROM input GROUP BY t", &kafka.StreamSource{Spec: topic}, to)()
		defer step.Close()
		time.AfterFunc(2*time.Second, func() { client.Produce(t.Context(), &kgo.Record{}, nil) })
		must.OK(t, step.Run(t.Context(), attempt(0, 1), checkpointOf(nil), &memoryOutput{}))
		offsets, err := kadm.NewClient(client).FetchOffsets(t.Context(), "g")
		if got, _ := offsets.Lookup("t", 0); len(to.rows) != 1 || got.At != 2 {
			t.Errorf("got %v and the offset %d, want one window and 2: %v", to.rows, got.At, err)
		}
	})
}
