package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// inputMessage is a Kafka message that bench produces.
type inputMessage struct {
	ID           int    `json:"id"`
	SentAtMillis int64  `json:"sent"`
	Key          string `json:"key"`
}

// runKafkaPipeline reads one Kafka topic and writes another. Its argument is "BROKER IN OUT WINDOW ONCE". If WINDOW
// is 0, it copies every tenth message. Otherwise it writes each key's count per time window. It saves no
// state. If ONCE is true, it writes the results of each poll in a transaction, as exactly-once delivery
// requires.
func runKafkaPipeline(argument string) error {
	var broker, in, out, window string
	var exactlyOnce bool
	if _, err := fmt.Sscan(argument, &broker, &in, &out, &window, &exactlyOnce); err != nil {
		return err
	}

	length, err := time.ParseDuration(window)
	if err != nil {
		return err
	}

	options := []kgo.Opt{kgo.SeedBrokers(broker), kgo.ConsumeTopics(in), kgo.DefaultProduceTopic(out), kgo.ProducerLinger(0)}
	if exactlyOnce {
		options = append(options, kgo.TransactionalID(out))
	}

	client, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer client.Close()
	w := windowCounter{
		windowMillis: length.Milliseconds(), latestTimeByPartition: map[int32]int64{},
		countsByWindowAndKey: map[int64]map[string]int{},
	}
	emit := func(row any) {
		value, _ := json.Marshal(row)
		client.Produce(context.Background(), &kgo.Record{Value: value}, nil)
	}
	for {
		fetches := client.PollFetches(context.Background())
		if err := fetches.Err(); err != nil {
			return err
		}
		if exactlyOnce {
			if err := client.BeginTransaction(); err != nil {
				return err
			}
		}

		var failed error
		fetches.EachRecord(func(r *kgo.Record) {
			var m inputMessage
			if err := json.Unmarshal(r.Value, &m); err != nil {
				failed = err
			}
			switch {
			case w.windowMillis > 0:
				w.add(r.Partition, m)
			case m.ID%10 == 0:
				emit(map[string]any{"id": m.ID, "sent": m.SentAtMillis})
			}
		})

		if failed != nil {
			return failed
		}
		w.emitClosedWindows(emit)
		if exactlyOnce {
			if err := errors.Join(
				client.Flush(context.Background()), client.EndTransaction(context.Background(), kgo.TryCommit),
			); err != nil {
				return err
			}
		}
	}
}

// windowCounter counts messages by time window and key.
type windowCounter struct {
	windowMillis          int64           // the length of a window in milliseconds; 0 for no windows
	latestTimeByPartition map[int32]int64 // each partition's latest message time
	countsByWindowAndKey  map[int64]map[string]int
}

func (w *windowCounter) add(partition int32, m inputMessage) {
	w.latestTimeByPartition[partition] = max(w.latestTimeByPartition[partition], m.SentAtMillis)
	start := m.SentAtMillis / w.windowMillis * w.windowMillis
	if w.countsByWindowAndKey[start] == nil {
		w.countsByWindowAndKey[start] = map[string]int{}
	}
	w.countsByWindowAndKey[start][m.Key]++
}

// emitClosedWindows emits and deletes the finished windows. A window is finished when every partition has delivered
// a message from after the window's end.
func (w *windowCounter) emitClosedWindows(emit func(row any)) {
	var watermark int64
	for _, at := range w.latestTimeByPartition {
		if watermark == 0 || at < watermark {
			watermark = at
		}
	}

	for start, keys := range w.countsByWindowAndKey {
		if start+w.windowMillis > watermark {
			continue
		}
		for key, n := range keys {
			emit(map[string]any{"t": time.UnixMilli(start).UTC().Format("2006-01-02T15:04:05"), "key": key, "n": n, "sent": start})
		}
		delete(w.countsByWindowAndKey, start)
	}
}
