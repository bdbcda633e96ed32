//go:build cgo

package stream_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var simulated = flag.Uint64("simulated", 6, "how many streams from Kafka to Kafka are simulated")

// A stream from one topic to another writes each message and each window once, whatever happens to connections and
// drivers. A driver may be killed, die before it reports, or keep running after another driver has replaced it.
// The test runs in virtual time.
func TestExactlyOnce_SimulatedKafkaFaults(t *testing.T) {
	longtest.Skip(t)
	for seed := range *simulated {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &simulation{T: t, random: rand.New(rand.NewPCG(seed, 7)), query: "SELECT id AS key, 1 AS n FROM input", want: map[string]int{}}
				if s.windows = seed%2 == 1; s.windows {
					s.query = "SELECT time_bucket(INTERVAL '2 s', ts) AS key, count(*) AS n FROM input GROUP BY key"
				}
				s.run()
			})
		})
	}
}

// simulation holds a broker, a producer, and a succession of drivers.
type simulation struct {
	*testing.T
	random  *rand.Rand
	query   string
	windows bool // the query computes windows instead of copying messages
	broker  *kfake.Cluster
	running sync.WaitGroup

	lock sync.Mutex
	want map[string]int // how many messages there are of each key
}

// messages is the number of messages that a simulation produces.
const messages = 300

func (s *simulation) run() {
	network := &kfake.VirtualNetwork{}
	var err error
	s.broker, err = kfake.NewCluster(kfake.NumBrokers(1), kfake.Ports(9092), kfake.ListenFn(network.Listen), kfake.SeedTopics(3, "numbers"), kfake.SeedTopics(2, "copy"))
	if err != nil {
		s.Fatal(err)
	}
	s.Cleanup(s.broker.Close)
	before := kafka.Dial
	kafka.Dial = network.DialContext
	s.Cleanup(func() { kafka.Dial = before })
	s.running.Go(s.produce)

	at := func(topic string) *pb.Kafka {
		return &pb.Kafka{Brokers: s.broker.ListenAddrs(), Topics: []string{topic}}
	}
	follow := &pb.Follow{Latency: durationpb.New(100 * time.Millisecond), Late: durationpb.New(30 * time.Second)}
	// The last windows close once the topic is idle, and no driver lives for the default minute.
	follow.Idle = durationpb.New(5 * time.Second)
	from := &kafka.StreamSource{Spec: at("numbers"), MayBeJSON: true}
	again := planStream(s, &workpb.JobContext{JobId: "job"}, s.query, follow, from, stream.Deps{
		CheckpointInterval: 2 * time.Second,
		OpenSource:         func(context.Context) (sources.Source, error) { return from, nil },
		OpenSink:           func() (sink.Sink, error) { return &kafka.Sink{Spec: at("copy"), WriterID: "job"}, nil },
	})
	s.breakConnections()
	ctx, stop := context.WithCancel(s.Context())
	told := make(chan error, 1)
	go func() { told <- s.awaitResults() }()
	s.runDrivers(ctx, again, told)
	stop()
	s.running.Wait()
}

// produce writes numbered messages to the input topic, a few at a time.
func (s *simulation) produce() {
	client, err := kgo.NewClient(kgo.SeedBrokers(s.broker.ListenAddrs()...), kgo.Dialer(kafka.Dial), kgo.DefaultProduceTopic("numbers"), kgo.RecordPartitioner(kgo.RoundRobinPartitioner()))
	if err != nil {
		s.Error(err)
		return
	}
	defer client.Close()
	random := rand.New(rand.NewPCG(1, 8))
	for i := range messages {
		now := time.Now().UTC()
		key := fmt.Sprint(i)
		if s.windows {
			key = now.Truncate(2 * time.Second).Format(jsonTimeLayout)
		}
		s.lock.Lock()
		s.want[key]++
		s.lock.Unlock()
		client.Produce(context.Background(), &kgo.Record{Value: fmt.Appendf(nil, `{"id":%d,"ts":"%s"}`, i, now.Format("2006-01-02 15:04:05.000"))}, func(_ *kgo.Record, err error) {
			if err != nil {
				s.Error(err)
			}
		})
		if random.IntN(3) == 0 {
			time.Sleep(time.Duration(random.IntN(1000)) * time.Millisecond)
		}
	}
	if err := client.Flush(context.Background()); err != nil {
		s.Error(err)
	}
}

// breakConnections makes the broker occasionally close a connection instead of handling a request.
func (s *simulation) breakConnections() {
	random := rand.New(rand.NewPCG(2, 8))
	s.broker.Control(func(kmsg.Request) (kmsg.Response, error, bool) {
		s.broker.KeepControl()
		if random.IntN(100) == 0 {
			return nil, errors.New("hung up"), true
		}
		return nil, nil, false
	})
}

// runDrivers runs drivers over the topic, from checkpoint to checkpoint, until all results are written.
func (s *simulation) runDrivers(ctx context.Context, again func() processor.Step, told <-chan error) {
	var checkpoint []byte
	leases, failed := int64(0), uint32(0)
	step := again()
	for {
		ended := make(chan []byte, 1)
		number := failed + 1
		life, kill := context.WithCancel(ctx)
		s.running.Go(func() {
			out := &memoryOutput{}
			if err := step.Run(life, attempt(leases, number), checkpointOf(checkpoint), out); err != nil {
				s.Log(err)
				out.Reset()
			}
			ended <- bytes.Clone(out.Bytes())
		})
		abandoned := time.After(time.Duration(1+s.random.IntN(20)) * time.Second)
		select {
		case err := <-told:
			if err != nil {
				s.Error(err)
			}
			kill()
			<-ended
			step.Close()
			return
		case next := <-ended:
			kill()
			if len(next) > 0 && s.random.IntN(5) > 0 {
				checkpoint, leases, failed = next, leases+1, 0
				continue
			}
			step.Close()
		case <-abandoned:
			old, longer := step, time.Duration(s.random.IntN(2))*5*time.Second
			s.running.Go(func() {
				time.Sleep(longer) // the old driver may not know yet that it was replaced
				kill()
				<-ended
				old.Close()
			})
		}
		failed++
		step = again()
	}
}

// awaitResults waits until all results have arrived, and checks that none arrives twice.
func (s *simulation) awaitResults() error {
	client, err := kgo.NewClient(kgo.SeedBrokers(s.broker.ListenAddrs()...), kgo.Dialer(kafka.Dial), kgo.ConsumeTopics("copy"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		return err
	}
	defer client.Close()
	got, n := map[string]int{}, 0
	for began := time.Now(); ; {
		ctx, cancel := context.WithTimeout(s.Context(), 30*time.Second)
		fetches := client.PollFetches(ctx)
		cancel()
		fetches.EachRecord(func(r *kgo.Record) {
			var row struct {
				Key any
				N   int
			}
			err = errors.Join(err, json.Unmarshal(r.Value, &row))
			key := fmt.Sprint(row.Key)
			if got[key] > 0 {
				err = errors.Join(err, fmt.Errorf("%s was told before, with %d", r.Value, got[key]))
			}
			got[key], n = row.N, n+row.N
		})
		s.lock.Lock()
		whole := n >= messages && maps.Equal(got, s.want)
		s.lock.Unlock()
		switch {
		case err != nil, whole && fetches.NumRecords() == 0:
			return err
		case time.Since(began) > time.Hour:
			return fmt.Errorf("after an hour %v have come of %v", got, s.want)
		}
	}
}

func attempt(position int64, number uint32) *processor.Attempt {
	return &processor.Attempt{
		JobID: "job", StartPosition: position, AttemptNumber: number, Threads: 1, MemoryBytes: 256 << 20, ReportRead: func(int64, int64) {}, ReportDelivered: func(*pb.Counters) {},
		SetStatus: func(string) {}, MarkLastBatch: func() {}, AddToCounter: func(string, int64) {}, SkipBadRecord: func(*processor.BadRecord) error { return nil },
	}
}

func checkpointOf(text []byte) (in processor.Input) {
	if text != nil {
		in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(text)), nil }}}
	}
	return in
}
