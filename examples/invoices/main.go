// Command invoices sends orders from memory to a cluster, where a query adds the tax, and decodes the result into
// structs. The workers need no access to the caller's files:
//
//	go run ./examples/invoices 127.0.0.1:7400
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: invoices SERVER")
	}
	client, err := api.Dial(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if err := printInvoices(context.Background(), client); err != nil {
		log.Fatal(err)
	}
}

func printInvoices(ctx context.Context, client *api.Client) error {
	spec := &pb.JobSpec{
		Source: &pb.Source{Records: []string{`{"id": 1, "cents": 250}`, `{"id": 2, "cents": 100}`}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "SELECT id, cents * 120 // 100 AS gross FROM input"}}},
		Sink:   &pb.Sink{Format: pb.Format_FORMAT_JSON},
	}
	job, err := client.Submit(ctx, spec, "")
	if err != nil {
		return err
	}
	result, err := client.Result(ctx, job.GetId()) // waits for the job
	if err != nil {
		return err
	}
	defer result.Close()

	rows := json.NewDecoder(result)
	for {
		var invoice struct{ ID, Gross int }
		err := rows.Decode(&invoice)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		fmt.Printf("%+v\n", invoice)
	}
}
