package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sinktest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// brokerSessionTimeout is Kafka's default for how long a crashed broker remains the leader of its partitions.
const brokerSessionTimeout = 9 * time.Second

// crashableBroker is the network link to one fake broker.
type crashableBroker struct {
	network  *kfake.VirtualNetwork
	address  string
	isSilent bool // the broker's host dies with it, so that connections time out instead of being refused

	mu         sync.Mutex
	hasCrashed bool
	conns      []net.Conn
}

func (b *crashableBroker) dial(ctx context.Context, network, address string) (net.Conn, error) {
	if address != b.address {
		return b.network.DialContext(ctx, network, address)
	}
	if b.isDown() && b.isSilent {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		<-ctx.Done()
		return nil, &net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded}
	}
	if b.isDown() {
		return nil, &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}
	}

	conn, err := b.network.DialContext(ctx, network, address)
	if err == nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.conns = append(b.conns, conn)
	}
	return conn, err
}

func (b *crashableBroker) isDown() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.hasCrashed
}

func (b *crashableBroker) crash() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.hasCrashed = true
	for _, conn := range b.conns {
		conn.Close()
	}
}

// checkSurvivesCrash prepares each kind of work on the topic "t", calls crash, and then does all that work at once.
func checkSurvivesCrash(t *testing.T, brokers []string, crash func()) {
	ctx, spec := t.Context(), &pb.Kafka{Brokers: brokers, Topics: []string{"t"}}
	newSink := func(id string) *Sink {
		s := &Sink{Spec: spec, WriterID: id, IsFiniteJob: true}
		t.Cleanup(func() { s.Close() })
		return s
	}
	stopped, running := newSink("stopped"), newSink("running")
	for _, s := range []*Sink{stopped, running} {
		must.Get(s.Fence(ctx))
		must.OK(t, s.Commit(ctx, sinktest.TextResults(s.WriterID), []byte("1")))
		must.Get(s.LastOffsets(ctx))
	}

	client, reader := must.Get(Connect(ctx, nil, spec)), must.Get(NewClient(nil, spec))
	defer client.Close()
	defer reader.Close()
	partitions := must.Get(ListPartitions(ctx, client, spec))
	read := func(client *kgo.Client) error {
		for messages, err := range ReadOffsetRange(ctx, client, partitions[0], 0, 1) {
			if err != nil || string(messages[0].Value) != `{"v":"stopped"}` {
				return fmt.Errorf("got %v: %w", messages, err)
			}
		}
		return nil
	}
	must.OK(t, read(reader))
	wantOffsets := func(offsets []byte, err error) error {
		if string(offsets) != "1" {
			return fmt.Errorf("got the offsets %q: %w", offsets, err)
		}
		return nil
	}

	crash()
	var working sync.WaitGroup
	for name, work := range map[string]func() error{
		"continue to read": func() error { return read(reader) },
		"begin to read": func() error {
			client := must.Get(NewClient(nil, spec))
			defer client.Close()
			return read(client)
		},
		"list partitions": func() error {
			_, err := ListPartitions(ctx, client, spec)
			return err
		},
		"find a time": func() error {
			_, err := FirstOffsetsAfter(ctx, client, spec, partitions, time.Time{})
			return err
		},
		"commit":        func() error { return running.Commit(ctx, sinktest.TextResults("a"), []byte("2")) },
		"read progress": func() error { return wantOffsets(newSink("stopped").LastOffsets(ctx)) },
		"fence":         func() error { return wantOffsets(newSink("stopped").Fence(ctx)) },
	} {
		working.Go(func() {
			if err := work(); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
	working.Wait()
}

func TestFailover_OutlastsCrashedBroker(t *testing.T) {
	for name, test := range map[string]struct{ isSilent, isFirstSeed bool }{
		"process, first seed": {false, true}, "process, last seed": {false, false},
		"host, first seed": {true, true}, "host, last seed": {true, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				network := &kfake.VirtualNetwork{}
				fake := must.Get(kfake.NewCluster(kfake.Ports(9092, 9093), kfake.ListenFn(network.Listen), kfake.SeedTopics(1, "t")))
				defer fake.Close()
				must.OK(t, fake.CreateTopic(progressTopic, 1, map[string]string{"cleanup.policy": "compact"}))
				must.OK(t, fake.MoveTopicPartition("t", 0, 1), fake.MoveTopicPartition(progressTopic, 0, 1))
				leader := &crashableBroker{network: network, address: fake.ListenAddrs()[1], isSilent: test.isSilent}
				defer func(dial func(context.Context, string, string) (net.Conn, error)) { Dial = dial }(Dial)
				Dial = leader.dial

				seeds := fake.ListenAddrs()
				if test.isFirstSeed {
					slices.Reverse(seeds)
				}
				elected := make(chan error, 1)
				checkSurvivesCrash(t, seeds, func() {
					leader.crash()
					time.AfterFunc(brokerSessionTimeout, func() { elected <- fake.RemoveNode(1) })
				})
				must.OK(t, <-elected)
			})
		})
	}
}

func TestFailover_GivesUpIfNoBrokerReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer func(dial func(context.Context, string, string) (net.Conn, error)) { Dial = dial }(Dial)
		Dial = (&crashableBroker{address: "127.0.0.1:9092", hasCrashed: true}).dial
		spec := &pb.Kafka{Brokers: []string{"127.0.0.1:9092"}, Topics: []string{"t"}}
		client := must.Get(NewClient(nil, spec))
		defer client.Close()
		if _, err := ListPartitions(t.Context(), client, spec); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("got %v, want the connection's error", err)
		}
	})
}

// A simulation must never reach the real network, not even while a failed connection is diagnosed.
func TestConnect_TriesTLSThroughDial(t *testing.T) {
	const tlsHandshakeRecord = 22
	var hasTriedTLS atomic.Bool
	defer func(dial func(context.Context, string, string) (net.Conn, error)) { Dial = dial }(Dial)
	Dial = func(context.Context, string, string) (net.Conn, error) {
		client, broker := net.Pipe()
		go func() {
			defer broker.Close()
			first := make([]byte, 1)
			if _, err := broker.Read(first); err == nil && first[0] == tlsHandshakeRecord {
				hasTriedTLS.Store(true)
			}
		}()
		return client, nil
	}

	_, err := Connect(t.Context(), nil, &pb.Kafka{Brokers: []string{"127.0.0.1:1"}})
	if err == nil || !hasTriedTLS.Load() {
		t.Errorf("got the error %v, and tried TLS: %v", err, hasTriedTLS.Load())
	}
}

func TestFailover_OutlastsKilledRealBroker(t *testing.T) {
	longtest.Skip(t)
	first, second, err := testservers.StartKafkaPair()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(t, err)
	defer first.Close()
	defer second.Close()

	client := must.Get(kgo.NewClient(kgo.SeedBrokers(first.Address), kgo.AlwaysRetryEOF()))
	defer client.Close()
	for len(must.Get(kadm.NewClient(client).BrokerMetadata(t.Context())).Brokers) < 2 {
		time.Sleep(100 * time.Millisecond)
	}

	// The first replica of a partition is its leader.
	request := kmsg.NewPtrCreateTopicsRequest()
	for _, name := range []string{"t", progressTopic} {
		request.Topics = append(request.Topics, kmsg.CreateTopicsRequestTopic{
			Topic: name, NumPartitions: -1, ReplicationFactor: -1,
			ReplicaAssignment: []kmsg.CreateTopicsRequestTopicReplicaAssignment{{Replicas: []int32{2, 1}}},
		})
	}
	request.Topics[1].Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "cleanup.policy", Value: new("compact")}}
	created := must.Get(request.RequestWith(t.Context(), client)).Topics
	must.OK(t, kerr.ErrorForCode(cmp.Or(created[0].ErrorCode, created[1].ErrorCode)))

	checkSurvivesCrash(t, []string{second.Address, first.Address}, func() { must.OK(t, second.Kill()) })
}
