//go:build unix

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/must"
)

// A client reads a windowed count over Kafka from a stream that has no sink. The worker is killed while a window is open.
func TestKafka_ClientReadsWindowsAcrossKilledWorker(t *testing.T) {
	needSQL(t)
	const topic, windowsPerWorker = "windows-for-client", 10
	broker := parallelWithKafka(t)
	c := newLongEnv(t, nil).newCluster(1)
	ctx, cancel := context.WithTimeout(t.Context(), c.waitTimeout)
	defer cancel()

	kafka := must.Get(kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic(topic), kgo.AllowAutoTopicCreation(),
		kgo.UnknownTopicRetries(-1), kgo.RecordPartitioner(kgo.RoundRobinPartitioner())))
	defer kafka.Close()
	// produce sends the records for windowsPerWorker more windows, and half of those for the next window.
	sent := int64(0)
	produce := func(round int64) {
		var records []*kgo.Record
		for ; sent < round*windowsPerWorker*recordsPerWindow+recordsPerWindow/2; sent++ {
			records = append(records, kgo.StringRecord(strings.TrimSpace(numberedRecord("a", sent))))
		}
		must.OK(t, kafka.ProduceSync(ctx, records...).FirstErr())
	}
	produce(1)

	jobFile := fmt.Appendf(nil, `
source: {kafka: {brokers: ['%s'], topics: [%s]}, format: json}
follow: {late: 0s, idle: 1h}
stages: [{sql: "SELECT time_bucket(INTERVAL '100 ms', ts) AS t, count(*) AS count, min(n) AS first FROM input GROUP BY t"}]
`, broker, topic)
	client := must.Get(api.Dial(c.serverAddress()))
	defer client.Close()
	job, err := client.Submit(ctx, must.Get(jobspec.ParseJob(jobFile, "job.yaml")), "")
	must.OK(t, err)

	seen := map[int]bool{}
	for commit, err := range client.Follow(ctx, job.GetId(), nil) {
		if err != nil {
			t.Fatalf("after %d windows: %v\n%s", len(seen), err, c.logs())
		}
		for line := range strings.Lines(string(commit.Data)) {
			var window struct{ Count, First int }
			must.OK(t, json.Unmarshal([]byte(line), &window))
			if window.Count != recordsPerWindow || seen[window.First] {
				t.Fatalf("this window is wrong or repeated: %s", line)
			}
			seen[window.First] = true
		}
		must.OK(t, client.ConfirmUpTo(ctx, job.GetId(), commit.Token))

		switch len(seen) {
		case windowsPerWorker:
			c.members["w1"].kill()
			c.startWorker("w2")
			produce(2)
		case 2 * windowsPerWorker:
			return
		}
	}
	t.Fatalf("the stream has ended after %d windows", len(seen))
}
