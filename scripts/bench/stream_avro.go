package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"time"

	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	"github.com/millrace/millrace/internal/tests/testservers"
)

const orderAvroSchema = `{"type": "record", "name": "Order", "fields": [
	{"name": "id", "type": "long"}, {"name": "placed", "type": {"type": "long", "logicalType": "timestamp-millis"}},
	{"name": "customer", "type": "string"}, {"name": "country", "type": "string"}, {"name": "quantity", "type": "int"},
	{"name": "price", "type": "double"}, {"name": "paid", "type": "boolean"}, {"name": "coupon", "type": ["null", "string"]}]}`

type orderRecord struct {
	ID       int64     `avro:"id" json:"id"`
	PlacedAt time.Time `avro:"placed" json:"placed"`
	Customer string    `avro:"customer" json:"customer"`
	Country  string    `avro:"country" json:"country"`
	Quantity int32     `avro:"quantity" json:"quantity"`
	Price    float64   `avro:"price" json:"price"`
	IsPaid   bool      `avro:"paid" json:"paid"`
	Coupon   *string   `avro:"coupon" json:"coupon"`
}

var orderQueries = [][2]string{
	{"two columns", "SELECT country, sum(quantity) FROM input GROUP BY ALL ORDER BY ALL"},
	{"all columns", "SELECT max(COLUMNS(*)) FROM input"},
}

// compareAvroWithJSON compares jobs over two Kafka topics that hold the same records, as JSON and as Avro.
func (b *bench) compareAvroWithJSON() error {
	kafka, err := testservers.StartKafka()
	if err != nil {
		return err
	}
	defer kafka.Close()

	registry := srfake.New()
	defer registry.Close()
	registry.SeedSchema("avro-value", 1, 1, sr.Schema{Schema: orderAvroSchema})
	err = errors.Join(createTopic(kafka.Address, "avro"), createTopic(kafka.Address, "json"), produceOrders(kafka.Address, max(int(2_000_000*b.sizeFactor), 1)))
	if err != nil {
		return err
	}

	topics := []string{"json", "avro?registry=" + registry.URL()}
	fmt.Printf("%-14s %9s %9s %11s %11s\n", "", "JSON s", "Avro s", "JSON CPU s", "Avro CPU s")
	for _, q := range orderQueries {
		var wall, cpu [2][]float64
		var results [2]string

		// Alternate between the topics: index 0 is JSON, and index 1 is Avro.
		for n := range 2 * b.runCount {
			cmd := exec.Command(b.binaryPath("millrace"), "run", "-q", "--until", "now", q[1], "kafka://"+kafka.Address+"/"+topics[n%2])
			began := time.Now()
			output, err := cmd.CombinedOutput()
			if err != nil {
				return fmt.Errorf("%w\n%s", err, output)
			}
			wall[n%2] = append(wall[n%2], time.Since(began).Seconds())
			results[n%2] = string(output)
			cpu[n%2] = append(cpu[n%2], (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Seconds())
		}

		if results[0] != results[1] {
			return fmt.Errorf("JSON gives\n%s\nbut Avro gives\n%s", results[0], results[1])
		}
		median := func(of []float64) float64 { return medianOf(b.runCount, func(n int) float64 { return of[n] }) }
		fmt.Printf("%-14s %9.2f %9.2f %11.2f %11.2f\n", q[0], median(wall[0]), median(wall[1]), median(cpu[0]), median(cpu[1]))
	}
	return nil
}

// produceOrders sends n orders to each of the topics json and avro.
func produceOrders(broker string, n int) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.MaxBufferedRecords(100_000), kgo.MetadataMinAge(100*time.Millisecond))
	if err != nil {
		return err
	}
	defer client.Close()

	ctx := context.Background()
	schema := avro.MustParse(orderAvroSchema)
	for i := range n {
		o := orderRecord{
			ID: int64(i), PlacedAt: time.UnixMilli(1_800_000_000_000 + 37*int64(i)).UTC(), Customer: fmt.Sprint("customer-", i*7919%100_000),
			Country: []string{"AT", "DE", "FR", "US"}[i%4], Quantity: int32(i % 20), Price: float64(i*31%100_000) / 100, IsPaid: i%3 > 0,
		}
		if i%5 == 0 {
			o.Coupon = new("WINTER")
		}

		// An Avro message begins with the schema registry's header: a zero byte, and the schema's ID.
		text, jsonErr := json.Marshal(o)
		binary, avroErr := schema.AppendEncode([]byte{0, 0, 0, 0, 1}, o)
		if err := errors.Join(jsonErr, avroErr); err != nil {
			return err
		}
		client.Produce(ctx, &kgo.Record{Topic: "json", Value: text}, nil)
		client.Produce(ctx, &kgo.Record{Topic: "avro", Value: binary}, nil)
	}
	return client.Flush(ctx)
}
