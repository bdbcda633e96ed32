package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// message is a Kafka message that bench produces.
type message struct {
	ID   int    `json:"id"`
	Sent int64  `json:"sent"`
	Key  string `json:"key"`
}

// live reads one Kafka topic and writes another. Its argument is "BROKER IN OUT WINDOW ONCE". If WINDOW
// is 0, it copies every tenth message. Otherwise it writes each key's count per time window. It saves no
// state. If ONCE is true, it writes the results of each poll in a transaction, as exactly-once delivery
// requires.
func live(argument string) error {
	var broker, in, out, window string
	var once bool
	if _, err := fmt.Sscan(argument, &broker, &in, &out, &window, &once); err != nil {
		return err
	}
	length, err := time.ParseDuration(window)
	if err != nil {
		return err
	}
	options := []kgo.Opt{kgo.SeedBrokers(broker), kgo.ConsumeTopics(in), kgo.DefaultProduceTopic(out), kgo.ProducerLinger(0)}
	if once {
		options = append(options, kgo.TransactionalID(out))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer client.Close()
	w := windows{length: length.Milliseconds(), reached: map[int32]int64{}, counts: map[int64]map[string]int{}}
	emit := func(row any) {
		value, _ := json.Marshal(row)
		client.Produce(context.Background(), &kgo.Record{Value: value}, nil)
	}
	for {
		fetches := client.PollFetches(context.Background())
		if err := fetches.Err(); err != nil {
			return err
		}
		if once {
			if err := client.BeginTransaction(); err != nil {
				return err
			}
		}
		var failed error
		fetches.EachRecord(func(r *kgo.Record) {
			var m message
			if err := json.Unmarshal(r.Value, &m); err != nil {
				failed = err
			}
			switch {
			case w.length > 0:
				w.add(r.Partition, m)
			case m.ID%10 == 0:
				emit(map[string]any{"id": m.ID, "sent": m.Sent})
			}
		})
		if failed != nil {
			return failed
		}
		w.flush(emit)
		if once {
			if err := errors.Join(
				client.Flush(context.Background()), client.EndTransaction(context.Background(), kgo.TryCommit),
			); err != nil {
				return err
			}
		}
	}
}

// windows counts messages by time window and key.
type windows struct {
	length  int64           // the length of a window in milliseconds; 0 for no windows
	reached map[int32]int64 // each partition's latest message time
	counts  map[int64]map[string]int
}

func (w *windows) add(partition int32, m message) {
	w.reached[partition] = max(w.reached[partition], m.Sent)
	start := m.Sent / w.length * w.length
	if w.counts[start] == nil {
		w.counts[start] = map[string]int{}
	}
	w.counts[start][m.Key]++
}

// flush emits and deletes the finished windows. A window is finished when every partition has delivered
// a message from after the window's end.
func (w *windows) flush(emit func(row any)) {
	var watermark int64
	for _, at := range w.reached {
		if watermark == 0 || at < watermark {
			watermark = at
		}
	}
	for start, keys := range w.counts {
		if start+w.length > watermark {
			continue
		}
		for key, n := range keys {
			emit(map[string]any{"t": time.UnixMilli(start).UTC().Format(time.DateTime), "key": key, "n": n, "sent": start})
		}
		delete(w.counts, start)
	}
}
