//go:build unix

package e2e

import (
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// A topic's batches have the named size, also if its messages are old and come from several partitions. The next run
// continues with another size and interval.
func TestKafka_BatchesHaveRequestedSize(t *testing.T) {
	broker := parallelWithKafka(t)
	c := &cluster{testEnv: newLongEnv(t, nil)}
	c.workerEnv = []string{"XDG_STATE_HOME=" + c.path("state")}
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic("sizes"), kgo.RecordPartitioner(kgo.RoundRobinPartitioner()),
		kgo.UnknownTopicRetries(-1), kgo.AlwaysRetryEOF(), kgo.MetadataMinAge(100*time.Millisecond))
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := kadm.NewClient(client).CreateTopic(t.Context(), 3, 1, nil, "sizes"); err != nil {
		t.Fatal(err)
	}
	produce := func(n int) {
		var messages []*kgo.Record
		for range n {
			messages = append(messages, &kgo.Record{Value: []byte("x"), Timestamp: time.Now().Add(-2 * time.Hour)})
		}
		if err := client.ProduceSync(t.Context(), messages...).FirstErr(); err != nil {
			t.Fatal(err)
		}
	}
	await := func(sizes string) {
		t.Helper()
		want := strings.Fields(sizes)
		c.eventually("the batches are "+sizes, func() bool { return len(c.readPartWords("out")) >= len(want) })
		if got := c.readPartWords("out"); !slices.Equal(got, want) {
			t.Fatalf("got batches of %v, want %v", got, want)
		}
	}
	stop := func(p *process) {
		c.signal(p.cmd, syscall.SIGINT)
		c.eventually("the stream has stopped", p.HasExited)
	}
	c.write("job.yaml", "{source: {kafka: {brokers: ['"+broker+"'], topics: [sizes]}, format: lines}, follow: {}, "+
		"batch: {records: 64, delay: 1h}, stages: [{command: wc -l}], sink: {files: {folder: out, every: 1s}}}")

	produce(200)
	p := c.spawn(millraceBinary, "run", "job.yaml")
	await("64 64 64")
	produce(56)
	await("64 64 64 64")
	stop(p)

	produce(1)
	p = c.spawn(millraceBinary, "run", "job.yaml", "--batch", "500", "--delay", "100ms")
	await("1 64 64 64 64")
	stop(p)
}
