// Command readings is a service that sends temperatures to a stream, and receives their one-second averages and alerts.
// It needs a cluster, but no file, broker or database:
//
//	go run ./examples/readings 127.0.0.1:7400
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

const query = `
SELECT time_bucket(INTERVAL '1 second', ts) AS second, sensor, avg(celsius) AS celsius, avg(celsius) > 80 AS alert
FROM input GROUP BY ALL`

type reading struct {
	Time    time.Time `json:"ts"`
	Sensor  string    `json:"sensor"`
	Celsius float64   `json:"celsius"`
}

type average struct {
	Second  time.Time
	Sensor  string
	Celsius float64
	Alert   bool
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: readings SERVER")
	}
	client, err := api.Dial(os.Args[1], api.OnWait(func(cause error) { log.Print("waiting: ", cause) }))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if err := monitor(context.Background(), client, 100*time.Millisecond, os.Stdout); err != nil {
		log.Fatal(err)
	}
}

// monitor starts the stream, and then sends and receives at the same time.
func monitor(ctx context.Context, client *api.Client, pause time.Duration, to io.Writer) error {
	job, err := client.Submit(ctx, &pb.JobSpec{
		Source: &pb.Source{Stdin: true, Types: "ts TIMESTAMPTZ, sensor VARCHAR, celsius DOUBLE"},
		Follow: &pb.Follow{Idle: durationpb.New(time.Minute)}, // keeps windows open while the producer is away
		Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}},
	}, "")
	if err != nil {
		return err
	}

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return send(ctx, client, job.GetId(), pause) })
	group.Go(func() error { return receive(ctx, client, job.GetId(), to) })
	return group.Wait()
}

// send appends three seconds of readings from a boiler that is heating up. Its position counts the readings.
func send(ctx context.Context, client *api.Client, id string, pause time.Duration) error {
	producer, err := client.Producer(ctx, id, "boiler-room")
	if err != nil {
		return err
	}

	start := time.Now().Truncate(time.Second)
	for n := producer.Position(); n < 30; n++ {
		line, err := json.Marshal(reading{start.Add(time.Duration(n) * time.Second / 10), "boiler", float64(60 + n)})
		if err != nil {
			return err
		}
		if err := producer.Append(ctx, append(line, '\n'), n+1); err != nil {
			return err
		}
		time.Sleep(pause)
	}
	return producer.EndInput(ctx)
}

// receive prints the averages until the stream ends. A service that must survive its own restarts would save each
// commit's token together with its results, and pass that token to Follow.
func receive(ctx context.Context, client *api.Client, id string, to io.Writer) error {
	for commit, err := range client.Follow(ctx, id, nil) {
		if err != nil {
			return err
		}
		for line := range bytes.Lines(commit.Data) {
			var a average
			if err := json.Unmarshal(line, &a); err != nil {
				return err
			}
			fmt.Fprintf(to, "%s %s averages %.1f\n", a.Second.Format(time.TimeOnly), a.Sensor, a.Celsius)
			if a.Alert {
				fmt.Fprintf(to, "ALERT: %s is too hot\n", a.Sensor)
			}
		}
		if err := client.ConfirmUpTo(ctx, id, commit.Token); err != nil {
			return err
		}
	}
	return nil
}
