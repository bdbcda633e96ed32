package kafka

import (
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
)

// withKafkaSink runs a test in virtual time, with a sink whose topic accepts 2,000 bytes.
func withKafkaSink(t *testing.T, test func(*testing.T, *Sink)) {
	synctest.Test(t, func(t *testing.T) {
		virtual, dial := &kfake.VirtualNetwork{}, Dial
		broker, err := kfake.NewCluster(kfake.NumBrokers(1), kfake.Ports(9092), kfake.ListenFn(virtual.Listen))
		must.OK(t, err)
		defer broker.Close()
		Dial = virtual.DialContext
		defer func() { Dial = dial }()
		to := &Sink{Spec: &pb.Kafka{Brokers: broker.ListenAddrs(), Topics: []string{"t"}}, WriterID: "job"}
		defer to.Close()
		client, err := Connect(t.Context(), nil, to.Spec)
		must.OK(t, err)
		defer client.Close()
		_, err = kadm.NewClient(client).CreateTopic(t.Context(), 1, 1, map[string]*string{"max.message.bytes": new("2000")}, "t")
		must.OK(t, err)
		_, err = to.Fence(t.Context())
		must.OK(t, err)
		test(t, to)
	})
}

func TestSink_DeadLettersOversizedMessages(t *testing.T) {
	withKafkaSink(t, func(t *testing.T, to *Sink) {
		rejected, largest := sinktest.CollectRejects(to), strings.Repeat("x", 2000-batchOverheadBytes)+"\n"
		must.OK(t, to.Commit(t.Context(), &sink.EpochResults{Text: []byte(largest + "x" + largest + largest)}, []byte("1")))
		ends, err := kadm.NewClient(to.producers[0]).ListEndOffsets(t.Context(), "t")
		if end, _ := ends.Lookup("t", 0); err != nil || end.Offset != 3 || len(*rejected) != 1 {
			t.Errorf("%d dead-lettered, offset %d, want 1 and 3 (two messages and a commit): %v", len(*rejected), end.Offset, err)
		}
	})
}

func TestSink_ExtractsMessageKeysFromJSON(t *testing.T) {
	to := &Sink{Spec: &pb.Kafka{Topics: []string{"t"}, Key: "user"}}
	for line, want := range map[string][]byte{
		`{"n":{"user":1},"user":"a\"b"}`: []byte(`a"b`),
		`{"user":9007199254740993}`:      []byte("9007199254740993"),
		`{"User":true}`:                  []byte("true"),
		`{"User":1,"user":2}`:            []byte("2"),
		`{"user":""}`:                    {},
		`{"user":null}`:                  nil,
	} {
		messages, err := to.encodeMessages(t.Context(), &sink.EpochResults{Text: []byte(line + "\n")})
		must.OK(t, err)
		if m := messages[0]; !reflect.DeepEqual(m.Key, want) || string(m.Value) != line {
			t.Errorf("%s: got the key %#v and the value %s", line, m.Key, m.Value)
		}
	}
	for _, line := range []string{`{"name":1}`, `5`} {
		if _, err := to.encodeMessages(t.Context(), &sink.EpochResults{Text: []byte(line)}); err == nil {
			t.Errorf("%s is sent without a key", line)
		}
	}
}

func TestSink_StoresLargeOffsets(t *testing.T) {
	withKafkaSink(t, func(t *testing.T, to *Sink) {
		sinktest.CheckLargeOffsets(t, func() sink.Sink { return &Sink{Spec: to.Spec, WriterID: "large"} })
	})
}

func TestSink_ReadsOffsetsFromPartitionedProgressTopic(t *testing.T) {
	withKafkaSink(t, func(t *testing.T, to *Sink) {
		_, err := kadm.NewClient(to.producers[0]).CreatePartitions(t.Context(), 10, progressTopic)
		must.OK(t, err)
		must.OK(t, to.Commit(t.Context(), sinktest.TextResults("a"), []byte("1")))
		if offsets, err := to.LastOffsets(t.Context()); string(offsets) != "1" {
			t.Errorf("got the offsets %q, want 1: %v", offsets, err)
		}
	})
}

func TestSink_ReadsOffsetsPastOtherOpenTransactions(t *testing.T) {
	withKafkaSink(t, func(t *testing.T, to *Sink) {
		other, err := Connect(t.Context(), nil, to.Spec, kgo.TransactionalID("other"))
		must.OK(t, err)
		defer other.Close()
		must.OK(t, other.BeginTransaction())
		must.OK(t, other.ProduceSync(t.Context(), &kgo.Record{Topic: progressTopic, Key: []byte("other")}).FirstErr())
		must.OK(t, to.Commit(t.Context(), sinktest.TextResults("a"), []byte("1")))
		start := time.Now()
		if offsets, err := to.LastOffsets(t.Context()); string(offsets) != "1" || time.Since(start) > 5*time.Second {
			t.Errorf("got the offsets %q after %s, want 1 at once: %v", offsets, time.Since(start), err)
		}
	})
}

func TestSink_WaitsForItsOwnOpenTransaction(t *testing.T) {
	for outcome, want := range map[kgo.TransactionEndTry]string{kgo.TryAbort: "1", kgo.TryCommit: "2"} {
		withKafkaSink(t, func(t *testing.T, to *Sink) {
			must.OK(t, to.Commit(t.Context(), sinktest.TextResults("a"), []byte("1")))
			client, other := to.producers[1], &Sink{Spec: to.Spec, WriterID: "job2"}
			defer other.Close()
			must.OK(t, client.BeginTransaction())
			must.OK(t, client.ProduceSync(t.Context(), to.encodeOffsetMessages([]byte("2"), nil)...).FirstErr())
			_, err := other.Fence(t.Context())
			must.OK(t, err)
			must.OK(t, other.Commit(t.Context(), sinktest.TextResults("b"), []byte("3")))
			if offsets, err := to.readLastOffsets(t.Context(), time.Millisecond); string(offsets) != "1" {
				t.Errorf("got the offsets %q without waiting, want 1: %v", offsets, err)
			}
			ended := make(chan error, 1)
			time.AfterFunc(time.Second, func() { ended <- client.EndTransaction(t.Context(), outcome) })
			if offsets, err := to.readLastOffsets(t.Context(), time.Hour); string(offsets) != want {
				t.Errorf("got the offsets %q, want %s: %v", offsets, want, err)
			}
			must.OK(t, <-ended)
		})
	}
}

func TestSink_TiesBookmarkToTopicID(t *testing.T) {
	withKafkaSink(t, func(t *testing.T, k *Sink) {
		ctx, to := t.Context(), &pb.Sink{Kafka: k.Spec}
		sinkOf := func(*workpb.JobContext) sink.Sink { return &Sink{Spec: k.Spec, BookmarkPrefix: "b", IsFiniteJob: true} }
		own, other := sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: sinkOf}, sink.BookmarkCommitter{Store: store.NewMemory(), NewSink: sinkOf}
		job, err := sinktest.PlanIncrementalJob(ctx, own, to)
		must.OK(t, err)
		must.OK(t, sinktest.ApplyCommit(ctx, own, job, []byte("a\n")))
		got := sinktest.NextCommitOrNoteKind(ctx, own, to) + " " + sinktest.NextCommitOrNoteKind(ctx, other, to)
		admin := kadm.NewClient(k.producers[0])
		_, err = admin.DeleteTopic(ctx, "t")
		must.OK(t, err)
		_, err = admin.CreateTopic(ctx, 1, 1, nil, "t")
		must.OK(t, err)
		if got += " " + sinktest.NextCommitOrNoteKind(ctx, own, to); got != "2 topic_bookmark 1" {
			t.Errorf("the next run, one with another store, and one into a new topic: %s", got)
		}
	})
}
