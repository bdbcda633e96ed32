//go:build cgo

package stream_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink/streaming"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// The third of four messages breaks each query.
func TestMessagesOfSeveralLines(t *testing.T) {
	const number = "split_part(line, chr(10), 2)::INT"
	for query, want := range map[string]string{
		"SELECT kafka_headers['h'] AS t, kafka_key AS key, " + number + " + kafka_offset AS n FROM input":                                   "[{v k 10} {v k 21} {v k 43}]",
		"SELECT time_bucket(INTERVAL '1 minute', kafka_time) AS t, kafka_key AS key, sum(" + number + ")::INT AS n FROM input GROUP BY ALL": "[{1970-01-01 00:01:00+00 k 70}]",
	} {
		synctest.Test(t, func(t *testing.T) {
			must := func(err error) {
				if t.Helper(); err != nil {
					t.Fatal(err)
				}
			}
			network, dial := &kfake.VirtualNetwork{}, kafka.Dial
			broker, err := kfake.NewCluster(kfake.Ports(9092), kfake.ListenFn(network.Listen), kfake.SeedTopics(1, "t"))
			must(err)
			defer broker.Close()
			kafka.Dial = network.DialContext
			defer func() { kafka.Dial = dial }()
			topic := &pb.Kafka{Brokers: broker.ListenAddrs(), Topics: []string{"t"}, Group: "g"}
			client, err := kafka.Connect(t.Context(), nil, topic)
			must(err)
			defer client.Close()
			for _, value := range []string{"a\n10", "b\n20\n", "c\nx\ny", "d\n40"} {
				m := &kgo.Record{Topic: "t", Key: []byte("k"), Value: []byte(value), Timestamp: time.Unix(61, 0)}
				m.Headers = []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}
				must(client.ProduceSync(t.Context(), m).FirstErr())
			}

			from, to := &sources.Kafka{Of: topic, Ends: true}, &table{random: rand.New(rand.NewPCG(1, 1))}
			job := &pb.JobContext{JobId: "job", Spec: &pb.JobSpec{Source: &pb.Source{Kafka: topic, Format: pb.Format_FORMAT_LINES}}}
			step := following(t, job, query, &pb.Follow{}, from, stream.Deps{
				Source: func() (sources.Source, error) { return from, nil },
				Sink:   func() (streaming.Sink, error) { return &writer{table: to}, nil },
			})()
			defer step.Close()
			a, bad := attempt(0, 1), []string{}
			a.Last, a.MaySkip = func() {}, true
			a.Skip = func(r *processor.BadRecord) error {
				bad = append(bad, fmt.Sprintf("%d %s", r.Offset, r.Record))
				return nil
			}
			must(step.Run(t.Context(), a, checkpointOf(nil), &bytesOf{}))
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
