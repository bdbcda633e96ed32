package worker_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/worker"
)

// Host a worker in a program that has other work too. The worker drains when the context ends.
func ExampleRun() {
	gossip, client, stop := startCoordinator() // a real program joins a running cluster
	defer stop()

	shout := worker.Map("shout", func(_ context.Context, line string, emit func(string)) error {
		emit(strings.ToUpper(line))
		return nil
	})
	ctx, drain := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- worker.Run(ctx, worker.Config{Join: []string{gossip}}, shout) }()

	result := submit(client, "{source: {records: [mill, race]}, stages: [{function: shout}]}")
	fmt.Print(result())
	drain()
	fmt.Println(<-ended)
	// Output:
	// MILL
	// RACE
	// <nil>
}

// Count words. A real program passes the function to cli.Main instead of run, and is started with:
//
//	./program run --function words 'books/*.txt'
func ExampleKeyed() {
	words := worker.Keyed("words", func(_ context.Context, line string, emit func(string, int64)) error {
		for word := range strings.FieldsSeq(line) {
			emit(word, 1)
		}
		return nil
	}, func(a, b int64) int64 { return a + b })

	runAndPrint(words, "source: {records: [the mill race, the mill]}", "sink: {format: json}")
	// Output:
	// {"key":"mill","value":2}
	// {"key":"race","value":1}
	// {"key":"the","value":2}
}

// Filter and convert records. Input columns are matched to the struct's fields by name. The fields of the output
// struct become the result's columns.
func ExampleMap() {
	type sale struct {
		Item  string `json:"item"`
		Cents int64  `json:"cents"`
	}
	type tax struct {
		Item string `json:"item"`
		Tax  int64  `json:"tax"`
	}
	taxes := worker.Map("taxes", func(_ context.Context, s sale, emit func(tax)) error {
		if s.Cents >= 1000 {
			emit(tax{s.Item, s.Cents / 5})
		}
		return nil
	})

	runAndPrint(taxes, "source: {files: [testdata/sales.jsonl]}", "sink: {format: json}")
	// Output:
	// {"item":"wheel","tax":18000}
	// {"item":"stone","tax":5000}
}

// Dead-letter a record. The job allows one bad record, so it finishes the others.
func ExampleBadRecord() {
	domains := worker.Map("domains", func(_ context.Context, address string, emit func(string)) error {
		_, domain, found := strings.Cut(address, "@")
		if !found {
			return &worker.BadRecord{Reason: "the address has no @"}
		}
		emit(domain)
		return nil
	})

	runAndPrint(domains, "source: {records: [ann@example.com, bob, cy@example.org]}", "limits: {max_bad: 1}")
	// Output:
	// example.com
	// example.org
	// dead-lettered "bob": the address has no @
}

// Process each batch as a whole, as for a bulk request to another service.
func ExampleBatch() {
	join := worker.Batch("join", func(ctx context.Context, batch *worker.Input[string], emit func(string)) error {
		var ids []string
		for id := range batch.All() {
			ids = append(ids, id)
		}
		batch.Count("requests", 1)
		emit(strings.Join(ids, ","))
		return ctx.Err()
	})

	runAndPrint(join, "source: {records: [a, b, c, d, e]}", "batch: {records: 2}")
	// Output:
	// a,b
	// c,d
	// e
}

// Look records up in a table. On the command line, the table is --table sales=testdata/sales.jsonl.
func ExampleTable() {
	type sale struct {
		Item  string `json:"item"`
		Cents int64  `json:"cents"`
	}
	prices := worker.Batch("prices", func(_ context.Context, batch *worker.Input[string], emit func(string)) error {
		sales, err := worker.Table[sale](batch, "sales")
		if err != nil {
			return err
		}
		cents := map[string]int64{}
		for _, s := range sales {
			cents[s.Item] = s.Cents
		}
		for item := range batch.All() {
			emit(fmt.Sprint(item, " costs ", cents[item]))
		}
		return nil
	})

	runAndPrint(prices, "source: {records: [stone, sack]}", "tables: {sales: testdata/sales.jsonl}")
	// Output:
	// stone costs 25000
	// sack costs 300
}
