package kafka

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// topicFixture is a test fixture: a Kafka topic named "t" with two partitions, in virtual time.
type topicFixture struct {
	*testing.T
	source *StreamSource
	client *kgo.Client
	buffer *sources.Buffer
}

func withTopic(t *testing.T, test func(*topicFixture)) {
	synctest.Test(t, func(t *testing.T) {
		virtual, dial := &kfake.VirtualNetwork{}, Dial
		k := &topicFixture{T: t, buffer: sources.NewBuffer()}
		broker, err := kfake.NewCluster(kfake.Ports(9092), kfake.ListenFn(virtual.Listen), kfake.SeedTopics(2, "t"))
		must.OK(k, err)
		defer broker.Close()
		Dial = virtual.DialContext
		defer func() { Dial = dial }()
		k.source = &StreamSource{Spec: &pb.Kafka{Brokers: broker.ListenAddrs(), Topics: []string{"t"}}, StopsAtCurrentEnd: true}
		k.client, err = Connect(t.Context(), nil, k.source.Spec, kgo.DefaultProduceTopic("t"), kgo.RecordPartitioner(kgo.ManualPartitioner()))
		must.OK(k, err)
		defer k.client.Close()
		test(k)
	})
}

func (k *topicFixture) produce(values ...string) {
	var messages []*kgo.Record
	for _, value := range values {
		messages = append(messages, &kgo.Record{Value: []byte(value)})
	}
	must.OK(k, k.client.ProduceSync(k.Context(), messages...).FirstErr())
}

// startSource reads lines in the background.
func (k *topicFixture) startSource() (stop func()) {
	ctx, cancel := context.WithCancel(k.Context())
	var running sync.WaitGroup
	running.Go(func() {
		k.buffer.EndInput(k.source.Run(ctx, sources.TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: 100}}, nil, k.buffer))
	})
	return func() { cancel(); running.Wait() }
}

// readRows returns some columns of the topic as JSON lines, and the offsets of the bad records.
func (k *topicFixture) readRows(f pb.Format, columns ...*workpb.Column) (rows string, bad []int64) {
	in := processor.Input{Format: f, MaxRecordBytes: 100, Columns: []*workpb.Column{{Name: "line"}}}
	dialect, err := format.InputDialect(in)
	must.OK(k, err)
	must.OK(k, k.source.Run(k.Context(), sources.TextFormat{Dialect: *dialect, MetadataColumns: format.ColumnNames(format.KafkaMetadataColumns())}, nil, k.buffer))
	positions := sources.Positions{}
	for _, p := range k.buffer.Take(1<<30, time.Now(), nil) {
		positions[p.Fragment] = p.To
		open := func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(p.Text)), nil }
		in.Parts = append(in.Parts, processor.Part{Messages: p.MessageEnds, OpenText: open})
	}
	skip := func(r *processor.BadRecord) error { bad = append(bad, r.Offset); return nil }
	for batch, err := range format.DecodeText(k.Context(), in, format.ReadRequest{Columns: columns, OnBadRecord: skip}) {
		must.OK(k, err)
		rows += string(format.FormatJSONLines(batch))
	}
	for _, piece := range k.buffer.TakeSkipped(positions) {
		bad = append(bad, piece.DeadLetter.Offset)
	}
	return strings.ReplaceAll(rows, "\n", ""), bad
}

func TestStreamSource_ReadsEachMessageAsOneRecord(t *testing.T) {
	for f, c := range map[pb.Format]struct {
		messages []string
		rows     string
		bad      []int64
	}{
		pb.Format_FORMAT_LINES: {
			[]string{"Error: x\n  at a\r\n", "\xff\nb", strings.Repeat("x", 101), ""},
			`{"line":"Error: x\n  at a\r\n","kafka_offset":0}{"line":"","kafka_offset":3}`, []int64{1, 2},
		},
		pb.Format_FORMAT_JSON: {
			[]string{"{\n\"line\": \"a\"\n}\n", "{\"line\":\"b\nc\"}", "{", "", "{}\n{}", `{"line":"d"}`},
			`{"line":"a","kafka_offset":0}{"line":"d","kafka_offset":5}`, []int64{1, 2, 4},
		},
		pb.Format_FORMAT_CSV: {
			[]string{`"open`, "\"a\nb\"", "c\nd", "e,f", "g\r\n"},
			`{"line":"a\nb","kafka_offset":1}{"line":"g","kafka_offset":4}`, []int64{0, 2, 3},
		},
	} {
		withTopic(t, func(k *topicFixture) {
			k.produce(c.messages...)
			rows, bad := k.readRows(f, &workpb.Column{Name: "line"}, &workpb.Column{Name: format.KafkaOffsetColumn, Type: "BIGINT"})
			if rows != c.rows || !slices.Equal(bad, c.bad) {
				k.Errorf("%s: got %s and bad records at %d, want %s and %d", f, rows, bad, c.rows, c.bad)
			}
		})
	}
}

func TestStreamSource_ReadsMetadataOfSelectedPartition(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		k.produce("in the other partition")
		at, value := time.UnixMilli(1500), []byte("v")
		headers := []kgo.RecordHeader{{Key: "a", Value: []byte("old")}, {Key: "b"}, {Key: "a", Value: []byte("\"é\n")}}
		must.OK(k, k.client.ProduceSync(k.Context(),
			&kgo.Record{Partition: 1, Timestamp: at, Key: []byte("\xff1"), Value: value, Headers: headers},
			&kgo.Record{Partition: 1, Timestamp: at, Key: []byte("a tombstone")},
			&kgo.Record{Partition: 1, Timestamp: at, Value: value}).FirstErr())
		k.source.Spec.Partitions = []uint32{1}
		const same = `"kafka_time":"1970-01-01T00:00:01.5Z","kafka_topic":"t","kafka_partition":1,`
		want := `{"kafka_key":"\\xFF\\x31",` + same + `"kafka_offset":0,"kafka_headers":{"b":null,"a":"\"é\n"},"kafka_tombstone":false}` +
			`{"kafka_key":"a tombstone",` + same + `"kafka_offset":1,"kafka_headers":{},"kafka_tombstone":true}` +
			`{"kafka_key":null,` + same + `"kafka_offset":2,"kafka_headers":{},"kafka_tombstone":false}`
		if rows, _ := k.readRows(pb.Format_FORMAT_LINES, format.KafkaMetadataColumns()...); rows != want {
			k.Errorf("got %s\nwant %s", rows, want)
		}
		k.source.Spec.Partitions = []uint32{2}
		if _, _, err := k.source.Sample(k.Context(), acceptAnySample); err == nil || !strings.Contains(err.Error(), "are 0 to 1") {
			k.Errorf("a partition that doesn't exist: %v", err)
		}
	})
}

func TestStreamSource_CommitsProcessedOffsetsToGroup(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		wantOffset := func(want int64) {
			k.Helper()
			time.Sleep(2 * partitionDiscoveryInterval)
			offsets, err := kadm.NewClient(k.client).FetchOffsets(k.Context(), "g")
			if got, _ := offsets.Lookup("t", 0); got.At != want {
				k.Errorf("got the offset %d, want %d: %v", got.At, want, err)
			}
		}
		k.produce("a", "b", "c")
		k.source.Spec.Group = "g"
		list, err := ListPartitions(k.Context(), k.client, k.source.Spec)
		must.OK(k, err)
		stop := k.startSource()
		wantOffset(0)
		k.buffer.SetProcessed(sources.Positions{PartitionKey(list[0]): 1})
		wantOffset(1)
		k.buffer.SetProcessed(sources.Positions{PartitionKey(list[0]): 3})
		stop()
		wantOffset(3)
	})
}

func TestStreamSource_ReportsOutagesOfGroupAndRegistry(t *testing.T) {
	registry := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Connection", "close") // an idle connection would stop the fake clock
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	defer registry.Close()

	withTopic(t, func(k *topicFixture) {
		k.produce(helloAvroMessage)
		member, err := Connect(k.Context(), nil, k.source.Spec, kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"))
		must.OK(k, err)
		defer member.Close()
		member.PollFetches(k.Context())

		k.source.StopsAtCurrentEnd = false
		k.source.Spec.Group = "g"
		k.source.Spec.Registry = registry.URL
		defer k.startSource()()
		k.buffer.SetProcessed(nil)
		time.Sleep(3 * groupCommitInterval)
		notes := k.buffer.TakeLosses().Notes
		if note.GroupNotCommitted.FindIn(notes) == nil || note.WaitingForRegistry.FindIn(notes) == nil {
			k.Errorf("got the notes %v", notes)
		}
	})
}

func TestStreamSource_CountsArrivalsUnderBackpressure(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		k.source.StopsAtCurrentEnd, k.buffer.MaxBytes = false, 1
		k.produce("abc", "abc")
		defer k.startSource()()
		for range 10 {
			time.Sleep(time.Second)
			k.produce("abc")
		}
		time.Sleep(time.Second)
		if arrived, backlog := k.buffer.ArrivalMetrics(); arrived != 40 || backlog != 48 {
			k.Errorf("%d bytes arrived and %d wait, want 40 and 48", arrived, backlog)
		}
	})
}

func TestStreamSource_FiniteSampleFailsOnEmptyTopic(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		ctx, cancel := context.WithTimeout(k.Context(), time.Minute)
		defer cancel()
		if _, _, err := k.source.Sample(ctx, acceptAnySample); err == nil || !strings.Contains(err.Error(), "no message in t") {
			k.Errorf("got %v", err)
		}
	})
}

// A restarted stream closes windows only after its source has started, so that must not need a new message.
func TestStreamSource_StartsOnEmptyTopic(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		k.source.StopsAtCurrentEnd = false
		defer k.startSource()()
		time.Sleep(time.Second)
		if fragments := k.buffer.IdleSinceByFragment(); !k.buffer.AreFragmentsAnnounced() || len(fragments) != 2 {
			k.Errorf("started: %v, with the fragments %v; want both partitions", k.buffer.AreFragmentsAnnounced(), fragments)
		}
	})
}

// A new partition must hold back the watermark within the default lateness, or its first records are late.
func TestStreamSource_AnnouncesNewPartitionWithinSecond(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		k.source.StopsAtCurrentEnd = false
		defer k.startSource()()
		time.Sleep(time.Second)
		_, err := kadm.NewClient(k.client).CreatePartitions(k.Context(), 1, "t")
		must.OK(k, err)
		time.Sleep(time.Second)
		if fragments := k.buffer.IdleSinceByFragment(); len(fragments) != 3 {
			k.Errorf("got the fragments %v, want three partitions", fragments)
		}
	})
}

// A replay skips a fragment only after the source has started, even if the source ends at once.
func TestStreamSource_FiniteRunStartsOnEmptyTopic(t *testing.T) {
	withTopic(t, func(k *topicFixture) {
		if must.OK(k, k.source.Run(k.Context(), sources.TextFormat{}, nil, k.buffer)); !k.buffer.AreFragmentsAnnounced() {
			k.Error("the source has ended, but has not started")
		}
	})
}

// Messages that were deleted before they were read either fail the job or are counted.
func TestStreamSource_FailsOnOrSkipsDeletedMessages(t *testing.T) {
	longtest.Skip(t)
	broker, err := testservers.StartKafka()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer broker.Close()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker.Address), kgo.DefaultProduceTopic("t"))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	admin := kadm.NewClient(client)
	// Turn off retention, because the test's messages have timestamps from 1970.
	keep := map[string]*string{"retention.ms": new("-1")}
	created, err := admin.CreateTopic(t.Context(), 1, 1, keep, "t")
	if err != nil {
		t.Fatal(err)
	}
	key := fmt.Sprintf("t/0/%x", created.ID[:])
	for i := range 10 {
		m := &kgo.Record{Value: []byte{'0' + byte(i)}, Timestamp: time.Unix(int64(i)*60, 0)}
		if err := client.ProduceSync(t.Context(), m).FirstErr(); err != nil {
			t.Fatal(err)
		}
	}
	topic := &StreamSource{Spec: &pb.Kafka{Brokers: []string{broker.Address}, Topics: []string{"t"}}, StopsAtCurrentEnd: true}
	if at, err := topic.Since(t.Context(), time.Unix(180, 0)); err != nil || at[key] != 3 {
		t.Errorf("since the third minute: %v, %v", at, err)
	}
	before := kadm.Offsets{}
	before.AddOffset("t", 0, 6, -1)
	if _, err := admin.DeleteRecords(t.Context(), before); err != nil {
		t.Fatal(err)
	}
	from, text := sources.Positions{key: 2}, sources.TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: 100}}
	if err := topic.Run(t.Context(), text, from, sources.NewBuffer()); err == nil || !strings.Contains(err.Error(), "offsets 2 to 5 of t/0 were deleted") {
		t.Errorf("a gap: %v", err)
	}
	topic.SkipsDeletedMessages = true
	buffer := sources.NewBuffer()
	if err := topic.Run(t.Context(), text, from, buffer); err != nil {
		t.Fatal(err)
	}
	got := ""
	for _, p := range buffer.Take(1<<20, time.Now(), nil) {
		got += string(p.Text)
	}
	if lost := buffer.TakeLosses(); got != "6\n7\n8\n9\n" || lost.MissedRecords != 4 {
		t.Errorf("%q came, and %d are missing", got, lost.MissedRecords)
	}

	newest := strings.Repeat("new\n", newestOffsetsToSample)
	for range newestOffsetsToSample {
		client.Produce(t.Context(), &kgo.Record{Value: []byte("new")}, nil)
	}
	if err := client.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	topic.SamplesNewestMessages = true
	if sample, _, err := topic.Sample(t.Context(), acceptAnySample); err != nil || string(sample) != newest {
		t.Errorf("the sample of the newest messages: %q, %v", sample, err)
	}
}

func acceptAnySample([]byte, string) bool { return true }
