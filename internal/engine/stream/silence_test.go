//go:build cgo

package stream_test

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/kafka"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// stallingConn is a connection that delivers no data during a given period.
type stallingConn struct {
	net.Conn
	from, to time.Time
}

func (f stallingConn) Read(p []byte) (int, error) {
	n, err := f.Conn.Read(p)
	if now := time.Now(); now.After(f.from) && now.Before(f.to) {
		time.Sleep(f.to.Sub(now))
	}
	return n, err
}

// One record arrives every half second. The job loses contact with a broker for 9 s, and a window ends during that
// time.
func TestWindows_StayOpenWhileBrokerIsUnreachable(t *testing.T) {
	longtest.Skip(t)
	for name, c := range map[string]struct {
		brokers   int
		partition func(second int) int32 // the partition of that second's record; negative for no record
	}{
		"a busy partition": {1, func(int) int32 { return 0 }},
		"idle partitions": {1, func(second int) int32 {
			if second > 10 && second < 18 {
				return -1
			}
			return 0
		}},
		"an idle partition beside a busy one on another broker": {2, func(second int) int32 {
			if second == 19 {
				return 0
			}
			return 1
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { outage(t, c.brokers, c.partition) })
		})
	}
}

func outage(t *testing.T, brokers int, partition func(second int) int32) {
	network, start := &kfake.VirtualNetwork{}, time.Now()
	cluster, err := kfake.NewCluster(kfake.Ports([]int{9092, 9093}[:brokers]...), kfake.ListenFn(network.Listen), kfake.SeedTopics(2, "t"))
	if err != nil {
		t.Fatal(err)
	}
	defer cluster.Close()
	for p := range int32(2) {
		if err := cluster.MoveTopicPartition("t", p, p%int32(brokers)); err != nil {
			t.Fatal(err)
		}
	}
	defer func(before func(context.Context, string, string) (net.Conn, error)) { kafka.Dial = before }(kafka.Dial)
	kafka.Dial = func(ctx context.Context, protocol, address string) (net.Conn, error) {
		conn, err := network.DialContext(ctx, protocol, address)
		if err != nil || address != cluster.ListenAddrs()[0] {
			return conn, err
		}
		return stallingConn{conn, start.Add(17500 * time.Millisecond), start.Add(26500 * time.Millisecond)}, nil
	}
	producer, err := kgo.NewClient(kgo.SeedBrokers(cluster.ListenAddrs()...), kgo.Dialer(network.DialContext), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	if err != nil {
		t.Fatal(err)
	}
	defer producer.Close()
	var producing sync.WaitGroup
	want := map[string]int{}
	producing.Go(func() {
		for half := range 60 {
			at := start.Add(time.Duration(half) * time.Second / 2)
			time.Sleep(time.Until(at))
			if p := partition(half / 2); p >= 0 {
				want[at.UTC().Truncate(10*time.Second).Format(jsonTimeLayout)]++
				value := fmt.Appendf(nil, `{"ts":"%s"}`, at.UTC().Format(time.DateTime))
				if err := producer.ProduceSync(t.Context(), &kgo.Record{Topic: "t", Partition: p, Value: value}).FirstErr(); err != nil {
					t.Error(err)
				}
			}
		}
	})

	from, to := &kafka.StreamSource{Spec: &pb.Kafka{Brokers: cluster.ListenAddrs(), Topics: []string{"t"}}, MayBeJSON: true}, &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
	// A high latency keeps the number of epochs low. The outage must last longer than the idle time.
	follow := &pb.Follow{Latency: durationpb.New(2 * time.Second), Idle: durationpb.New(5 * time.Second)}
	step := planStream(t, &workpb.JobContext{JobId: "job"}, "SELECT time_bucket(INTERVAL '10 s', ts) AS t, count(*) AS n FROM input GROUP BY t", follow, from, stream.Deps{
		CheckpointInterval: 40 * time.Second,
		OpenSource:         func(context.Context) (sources.Source, error) { return from, nil },
		OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: to}, nil },
	})()
	defer step.Close()
	if err := step.Run(t.Context(), attempt(0, 1), checkpointOf(nil), &memoryOutput{}); err != nil {
		t.Error(err)
	}
	producing.Wait()
	got := map[string]int{}
	for _, r := range to.rows {
		got[r.T] += r.N
	}
	if !maps.Equal(got, want) {
		t.Errorf("got the counts %v, want %v", got, want)
	}
}

// stallingSource is a source that replays old records from two partitions. The partitions named in its field stalls
// pause for two minutes after their first record, in the middle of a window.
type stallingSource struct {
	replayableSource
	stalls string
	came   time.Time // the arrival time to give each message; zero means the current time
}

func (s *stallingSource) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	var writers sync.WaitGroup
	for name := range s.fragments {
		to.MarkIdle(name)
	}
	for name, records := range s.fragments {
		writers.Go(func() {
			for i, r := range records {
				at := int64(i * len(r.line()))
				p := sources.Chunk{Fragment: name, From: at, To: at + int64(len(r.line())), Text: []byte(r.line()), ProducedAt: cmp.Or(s.came, time.Now())}
				if to.Put(ctx, p) != nil {
					return
				}
				if to.MarkIdle(name); i == 0 && strings.Contains(s.stalls, name) {
					time.Sleep(2 * time.Minute)
				}
			}
		})
	}
	writers.Wait()
	return nil
}

func TestWindows_StalledReplayDropsNoRecord(t *testing.T) {
	longtest.Skip(t)
	for stalls, came := range map[string]time.Time{"a": {}, "ab": {}, "b": time.Unix(1, 0)} {
		synctest.Test(t, func(t *testing.T) {
			records := []record{{1, "k"}, {2, "k"}, {25, "k"}}
			from := &stallingSource{replayableSource{fragments: map[string][]record{"a": records, "b": records}}, stalls, came}
			to := &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
			query := "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
			step := planStream(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{Latency: durationpb.New(2 * time.Second)}, from, stream.Deps{
				CheckpointInterval: time.Hour,
				OpenSource:         func(context.Context) (sources.Source, error) { return from, nil },
				OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: to}, nil },
			})()
			defer step.Close()
			a, notes := attempt(0, 1), 0
			a.Log = func([]byte) { notes++ }
			err := step.Run(t.Context(), a, checkpointOf(nil), &memoryOutput{})
			want := []row{{"1970-01-01T00:00:00", "k", 4}, {"1970-01-01T00:00:20", "k", 2}}
			slices.SortFunc(to.rows, func(a, b row) int { return cmp.Compare(a.T, b.T) })
			if err != nil || !slices.Equal(to.rows, want) || notes != 1 {
				t.Errorf("a stall of %s gave %v, with %d notes: %v", stalls, to.rows, notes, err)
			}
		})
	}
}
